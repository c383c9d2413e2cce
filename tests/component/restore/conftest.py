"""A cluster on loopback for a module's tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.prefect.restore_deployment import RestoreDeployment
from tests.support.prefect.server import PrefectServer


@pytest.fixture(scope="module")
def members(server: PrefectServer, etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    """Three members, whose runs the Prefect server records."""
    environ = {"PREFECT_API_URL": server.url, "PREFECT_HOME": str(server.home / "client")}
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], environ) as loopback_cluster:
        yield loopback_cluster


@pytest.fixture(scope="module")
def deployed(server: PrefectServer, members: LoopbackCluster) -> Iterator[RestoreDeployment]:
    """The cluster's deployments with a worker; ``kept`` is ``before`` in the newest snapshot, and ``after`` now."""
    members.etcdctl(NAMES[0], "put kept before")
    members.run("snapshot-backup")
    members.etcdctl(NAMES[0], "put kept after")
    deployment = RestoreDeployment(server, members)
    deployment.start_worker()
    try:
        yield deployment
    finally:
        deployment.stop()
