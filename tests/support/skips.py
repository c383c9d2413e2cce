"""Skipping a test that this machine can't run, so that the summary reports it as NOT RUN."""

from __future__ import annotations

import pytest

NOT_RUN = "NOT RUN: "


def not_run(reason: str) -> pytest.MarkDecorator:
    """Mark a test that this machine can't run: reported loudly at the end, and a failure on CI."""
    return pytest.mark.skip(reason=NOT_RUN + reason)
