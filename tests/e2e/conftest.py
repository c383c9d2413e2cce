"""A real Prefect server for all end-to-end tests of a run, and the product as its users have it."""

from __future__ import annotations

import pytest

from tests.support.cli.cluster_cli import ClusterCli
from tests.support.cli.fixtures import MakeProduct, make_product
from tests.support.prefect.fixtures import prefect_server
from tests.support.prefect.server import PrefectServer

__all__ = ["make_product", "prefect_server"]


@pytest.fixture
def product(make_product: MakeProduct) -> ClusterCli:
    """An operator for one test."""
    return make_product()


@pytest.fixture
def visible_product(product: ClusterCli, prefect_server: PrefectServer) -> ClusterCli:
    """The same, whose runs are recorded by the Prefect server."""
    product.environ["PREFECT_API_URL"] = prefect_server.url
    return product
