"""Histories with an upgrade that once failed. Unlike those of ``test_robustness.py``, they start with etcd 3.6."""

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.support.cli.fixtures import MakeProduct
from tests.support.robustness.histories import parse_history
from tests.support.robustness.replay import replay_history
from tests.support.robustness.site import Site
from tests.support.skips import needs_real_power_cuts

pytestmark = [*needs_real_power_cuts(), pytest.mark.extended]


@pytest.fixture(scope="module")
def site(make_product: MakeProduct) -> Site:
    return Site(make_product(), version=NEWEST_ETCD_VERSIONS["3.6"])


@pytest.mark.parametrize(
    "history",
    [
        # Most hosts have an older version than the cluster.
        "etcd-3.6; upgrade; force-new-cluster 3; reset 1 2",
        # The others make these hosts log a newer version than their programs have.
        "etcd-3.6; upgrade; reset 2 3",
    ],
)
def test_the_advice_ends_in_a_healthy_cluster_and_keeps_the_writes(site: Site, history: str) -> None:
    violation = replay_history(site, parse_history(history), seed=1)
    assert violation is None, "\n".join([*site.log, str(violation)])
