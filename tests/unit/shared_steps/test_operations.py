"""The operations for users' own flows take a member down only if the cluster can do without it."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster, Host
from tasks.errors import Refused
from tasks.machines.ssh.shell import close_all_connections
from tasks.operations.shared_steps.operations import check_others_healthy, reboot_one_host, stop_one_member
from tests.support.members.member_facts import HOSTS, Condition, make_cluster_state
from tests.support.plans.local_hosts import LocalHosts
from tests.support.ports import free_port


@pytest.mark.parametrize("own_condition", ["runs", "stopped", "corrupt", "off"])
def test_a_member_may_be_taken_down_if_all_others_are_healthy(own_condition: Condition) -> None:
    check_others_healthy(make_cluster_state(own_condition, "runs", "runs"), HOSTS[0])


@pytest.mark.parametrize(
    ("conditions", "unhealthy"),
    [
        (("runs", "runs", "stopped"), "etcd-03"),
        (("runs", "off", "runs"), "etcd-02"),
        (("runs", "runs", "stalled"), "etcd-03"),
        (("runs", "runs", "corrupt"), "etcd-03"),
        (("runs", "runs", "removed"), "etcd-03"),
        (("runs", "stopped", "stopped"), "etcd-02, etcd-03"),
    ],
)
def test_a_member_is_not_taken_down_while_another_is_unhealthy(
    conditions: tuple[Condition, ...], unhealthy: str
) -> None:
    with pytest.raises(Refused, match=f"not all other members are healthy: {unhealthy}"):
        check_others_healthy(make_cluster_state(*conditions), HOSTS[0])


def test_a_member_is_not_taken_down_if_the_quorum_would_depend_on_one_that_is_not_in_the_cluster_file() -> None:
    with pytest.raises(Refused, match="etcd-09 is a member, but not in the cluster file"):
        check_others_healthy(make_cluster_state("runs", "runs", "runs", member_count=4), HOSTS[0])


@pytest.mark.parametrize("operation", [stop_one_member, partial(reboot_one_host, seconds=1)], ids=["stop", "reboot"])
def test_operations_check_the_others_before_they_take_a_member_down(
    operation: Callable[[Cluster, Host], None], tmp_path: Path
) -> None:
    cluster = LocalHosts(tmp_path).cluster
    # Nothing listens on that port: without the check, the test must not stop or reboot anything on this machine.
    host = replace(cluster.host("a"), connection="ssh", ssh=cluster.host("a").ssh.replace(port=free_port()))
    try:
        with pytest.raises(Refused, match="not all other members are healthy"):
            operation(cluster, host)
    finally:
        close_all_connections()
