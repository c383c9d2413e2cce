"""Hosts of the cluster file that have yet to join the cluster. Pure."""

from collections.abc import Iterable

from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import Catalog
from tasks.machines.install.unmanaged import effective_etcd_settings


def list_hosts_to_add(state: ClusterState) -> list[str]:
    """Return the names of the hosts that can be added without being named: a learner, then those without data.

    A host with data may be that of a member which was removed on purpose. Without a quorum, there are none.
    """
    if state.quorum is None:
        return []
    entries = state.quorum.membership_by_host
    learners = [name for name, entry in entries.items() if entry.learner]
    with_data = {name for name, facts in state.facts.items() if facts.data_dir.has_wal}
    return [*learners, *(host.name for host in state.cluster.hosts if host.name not in {*entries, *with_data})]


def list_future_members(state: ClusterState, catalogs: Iterable[Catalog]) -> list[str]:
    """Return the names of the hosts that have never been members, so that the cluster lacks nothing without them.

    A member whose replacement was interrupted is not listed either, but backups or the settings of its peers name it.
    """
    if state.quorum is None:
        return []
    known = {*state.quorum.membership_by_host}
    known |= {member.name for catalog in catalogs for entry in catalog.entries for member in entry.manifest.members}
    for name in state.quorum.healthy:
        if name in state.facts:
            peers = effective_etcd_settings(state.cluster.host(name), state.facts[name]).get("ETCD_INITIAL_CLUSTER", "")
            known |= {peer.partition("=")[0] for peer in peers.split(",")}
    return [name for name in list_hosts_to_add(state) if name not in known]
