"""The next step if etcd is healthy, by the states of the API servers."""

from typing import Any

import pytest

from tasks.data.kubernetes.api_server import ApiServerStatus
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.kubeadm import advise_on_api_servers
from tests.support.members.member_facts import CLUSTER, make_cluster_state


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        (("working", "working", "unknown"), None),
        (("working", "failing", "unknown"), (False, "bootstrap-cluster", ("etcd-02",))),
        (("missing", "failing", "failing"), (True, "bootstrap-cluster", ("etcd-02", "etcd-03"))),
        (("missing", "working", "working"), (False, "", ("etcd-01",))),
    ],
)
def test_a_restart_is_advised_only_where_it_can_help(states: tuple[Any, ...], expected: object) -> None:
    statuses = {host.name: ApiServerStatus(state) for host, state in zip(CLUSTER.hosts, states, strict=True)}
    advice = advise_on_api_servers(Evidence(make_cluster_state("runs", "runs", "runs"), api_servers=statuses))
    assert (advice and (str(advice.headline).startswith("KUBERNETES IS DOWN"), advice.flow, advice.members)) == expected
