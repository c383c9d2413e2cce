"""Skipping a test that this machine can't run, so that the summary reports it as NOT RUN."""

import pytest

from tests.lab.disks import disks_unavailable_reason

NOT_RUN = "NOT RUN: "


def not_run(reason: str) -> pytest.MarkDecorator:
    """Skip a test that this machine can't run; the summary lists it as NOT RUN, and CI fails."""
    return pytest.mark.skip(reason=NOT_RUN + reason)


def needs_real_power_cuts() -> list[pytest.MarkDecorator]:
    """Return the ``pytestmark`` of a module whose tests need disks that lose unsynced data."""
    reason = disks_unavailable_reason()
    return [not_run(reason)] if reason else []
