"""A failure at each phase of a bootstrap starts no member too early, and the next run continues from there."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from flows.bootstrap_cluster import bootstrap_cluster
from flows.declarations.clusters import BootstrapCluster
from flows.runtime.cluster_flow import get_direct_flow
from tasks.data.cluster.inspect import inspect_cluster
from tasks.errors import CommandFailed
from tests.lab.releases import VERSIONS
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster, bare_loopback_hosts
from tests.support.interruptions.failing_step import failing_step

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

FIRST, SECOND, THIRD = NAMES
#: For each phase of a new cluster: a step that fails, the members that have a state file afterwards, and those that
#: run.
NEW_CLUSTER_FAILURES = [
    (f"{SECOND}/pki", [], []),
    (f"{SECOND}/directory", [], []),
    (f"{SECOND}/state", [FIRST, THIRD], []),
    (f"{SECOND}/start", [*NAMES], [FIRST, THIRD]),
    (f"{SECOND}/gate", [*NAMES], [*NAMES]),
]


@pytest.fixture
def members(etcd_release_dir: Path) -> Iterator[LoopbackCluster]:
    with bare_loopback_hosts(etcd_release_dir, VERSIONS[0], {}) as loopback_cluster:
        yield loopback_cluster


def bootstrap(members: LoopbackCluster) -> None:
    get_direct_flow(bootstrap_cluster)(str(members.file), BootstrapCluster.from_parameters({}))


def wait_until_running(members: LoopbackCluster, names: list[str]) -> None:
    """The step that starts a member only asks its service manager to do so."""
    wait_until(f"exactly {names} run", lambda: sorted(members.pids()) == names, 60)


def fail_bootstrap(members: LoopbackCluster, point: str) -> CommandFailed:
    with failing_step(point), pytest.raises(CommandFailed, match="injected failure") as failure:
        bootstrap(members)
    return failure.value


@pytest.mark.extended
def test_a_new_cluster_is_healthy_after_each_of_its_phases_has_failed_once(members: LoopbackCluster) -> None:
    for point, assigned, running_members in NEW_CLUSTER_FAILURES:
        assert fail_bootstrap(members, point).host == SECOND
        wait_until_running(members, running_members)
        hosts = inspect_cluster(members.cluster).observed.hosts
        assert [host.name for host in hosts if host.runs] == assigned, point
    bootstrap(members)
    assert sorted(inspect_cluster(members.cluster).statuses) == [*NAMES]


@pytest.mark.extended
def test_a_member_that_fails_to_restart_gets_its_settings_back_and_no_other_is_changed(
    members: LoopbackCluster,
) -> None:
    bootstrap(members)
    pids = members.pids()
    settings = {host.name: Path(host.paths.env_file).read_text() for host in members.cluster.hosts}
    members.file.write_text(members.file.read_text().replace("\netcd:\n", "\netcd:\n  heartbeat_ms: 150\n"))
    error = fail_bootstrap(members, "restart")
    assert error.state == (
        f"{error.host} has its previous settings again and is healthy; the remaining members were not changed"
    )
    assert {host.name: Path(host.paths.env_file).read_text() for host in members.cluster.hosts} == settings
    assert {name for name, pid in members.pids().items() if pid != pids[name]} <= {error.host}
    assert sorted(inspect_cluster(members.cluster).statuses) == [*NAMES]
