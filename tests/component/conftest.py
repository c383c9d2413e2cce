"""A Prefect server for runs of component tests."""

from tests.support.prefect.fixtures import server

__all__ = ["server"]
