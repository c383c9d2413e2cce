"""Benchmarks run the product as the end-to-end tests do.

`make bench` measures. Anywhere else, as in `make test-hosts`, each benchmark only shows that it still works: once,
with tiny data and one host, and without a Prefect server or tools that would have to be downloaded.
"""

from dataclasses import replace

import pytest

from tests.support.bench.measure import MEASURING
from tests.support.cli.fixtures import MakeProduct
from tests.support.cli.fixtures import make_product as make_forked_product

__all__ = ["make_forked_product"]


@pytest.fixture(scope="package")
def make_product(make_forked_product: MakeProduct) -> MakeProduct:
    """A forked run would lack the start of Python, and have the memory of all flows."""
    return lambda: replace(make_forked_product(), forked=not MEASURING)
