"""Which hosts add-member takes without a name, and for which of them nobody is called."""

from dataclasses import replace

from tasks.data.cluster.new_hosts import list_future_members, list_hosts_to_add
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tests.support.members.member_facts import CLUSTER, make_cluster_state, make_cluster_views


def make_state_with_empty_host(name: str) -> ClusterState:
    """Two members that were set up with etcd-03 as their peer, and an empty host that they do not list."""
    facts = dict(make_cluster_state("runs", "runs", "new").facts)
    facts[name] = facts.pop("etcd-03")
    cluster = replace(CLUSTER, hosts=(*CLUSTER.hosts[:2], replace(CLUSTER.hosts[2], name=name)))
    return build_cluster_state(cluster, facts, {}, make_cluster_views(("runs", "runs", "removed")))


def test_only_hosts_without_data_are_added_without_a_name() -> None:
    assert list_hosts_to_add(make_state_with_empty_host("etcd-03")) == ["etcd-03"]
    assert list_hosts_to_add(make_cluster_state("runs", "runs", "removed")) == []
    assert list_hosts_to_add(make_cluster_state("runs", "runs", "emptied")) == []


def test_a_host_that_its_peers_were_set_up_with_is_a_lost_member() -> None:
    assert list_future_members(make_state_with_empty_host("etcd-03"), ()) == []
    assert list_future_members(make_state_with_empty_host("etcd-04"), ()) == ["etcd-04"]
