"""A site with a past, for our own clusters and for one of another tool."""

import pytest

from tests.support.cli.fixtures import MakeProduct
from tests.support.promises.trial import give_past
from tests.support.robustness.site import Site


@pytest.fixture(scope="module", params=["own", "existing"])
def site(request: pytest.FixtureRequest, make_product: MakeProduct) -> Site:
    site = Site(make_product(), is_existing=request.param == "existing")
    give_past(site)
    return site
