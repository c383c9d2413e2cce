"""Fixtures of the end-to-end tests: the command line, with and without a Prefect server."""

import pytest

from tests.support.cli.cluster_cli import ClusterCli
from tests.support.cli.fixtures import MakeProduct, make_product
from tests.support.prefect.fixtures import prefect_server
from tests.support.prefect.server import PrefectServer

__all__ = ["make_product", "prefect_server"]


@pytest.fixture
def product(make_product: MakeProduct) -> ClusterCli:
    """The command line of a new operator."""
    return make_product()


@pytest.fixture
def visible_product(product: ClusterCli, prefect_server: PrefectServer) -> ClusterCli:
    """Like ``product``, with runs recorded by the Prefect server."""
    product.environ["PREFECT_API_URL"] = prefect_server.url
    return product
