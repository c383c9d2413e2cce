"""A Prefect server for runs of component tests."""

from __future__ import annotations

from tests.support.prefect.fixtures import server

__all__ = ["server"]
