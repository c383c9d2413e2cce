"""Benchmarks run the product as the end-to-end tests do."""

from tests.support.cli.fixtures import make_product
from tests.support.prefect.fixtures import prefect_server

__all__ = ["make_product", "prefect_server"]
