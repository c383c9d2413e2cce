"""Benchmarks run the product as the end-to-end tests do.

`make bench` measures. Anywhere else, as in `make test-hosts`, each benchmark only shows that it still works: once,
with tiny data and one host, and without a Prefect server or tools that would have to be downloaded.
"""

from tests.support.cli.fixtures import make_product

__all__ = ["make_product"]
