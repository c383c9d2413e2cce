"""Members whose data has other ids than their cluster, so that starting them can't help. Pure.

One that was restored by hand would serve clients as a cluster of its own. One that was removed and added again is
refused by its peers. One with a copy of another member's directory acts as that member, and takes its connections.
Our own files show none of that, but the ids in etcd's log do.

The ids are the same if another tool's members have started again without their data. The member list shows that.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from tasks.base.config.cluster import Cluster
from tasks.data.cluster.quorum import Quorum
from tasks.machines.etcd.members import MemberListEntry, match_hosts_to_members
from tasks.machines.hosts.facts import EtcdIds, HostFacts
from tasks.machines.timelines.host_timelines import get_state_file, get_timeline_in_use
from tasks.machines.timelines.record import compute_cluster_id_of_founders


def find_copied_members(
    cluster: Cluster, facts: Mapping[str, HostFacts], entries: Iterable[MemberListEntry]
) -> dict[str, str]:
    """Return the name of the original, by the name of each member that has a copy of another one's data.

    Args:
        entries: The member list. Only its peer URLs show which is the original: a copy that runs enters its own name.
    """
    id_by_peer_url = {url: entry.member_id for entry in entries for url in entry.peer_urls}
    originals = {}
    for host in cluster.with_only_hosts(facts).hosts:
        ids = facts[host.name].data_dir.ids
        if ids and id_by_peer_url.get(host.peer_url) == ids.member:
            originals[ids] = host.name
    return {
        name: originals[ids]
        for name, host_facts in facts.items()
        if (ids := host_facts.data_dir.ids) and originals.get(ids, name) != name
    }


def find_members_with_other_ids(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    serving: Collection[str],
    quorum: Quorum | None,
    member_list: Sequence[MemberListEntry] = (),
) -> dict[str, str]:
    """Return the reason, by the name of each member that does not serve, and can't join the others with its data.

    Args:
        serving: Names of the members through which a linearizable read has succeeded.
        member_list: As members without a quorum know it. They may be the emptied ones, so it counts only against data
            that has never been in use.
    """
    reasons, entries = {}, match_hosts_to_members(cluster.hosts, member_list, {})
    for name, host_facts in facts.items():
        ids = host_facts.data_dir.ids
        if ids is None or name in serving:
            continue
        if quorum and ids.cluster == quorum.cluster_id:
            entry = quorum.membership_by_host.get(name)
            if entry and not entry.learner and entry.member_id != ids.member:
                reasons[name] = "the data is from before the member was removed and added again"
        elif name in entries and entries[name].member_id != ids.member and not host_facts.data_dir.has_seen_election:
            reasons[name] = "it was started without its data, and has got an id that the cluster does not list"
        elif _find_expected_cluster_id(cluster, facts, host_facts) not in ("", ids.cluster):
            reasons[name] = "the data is of another etcd cluster, as after a restore by hand"
    left_behind = find_members_left_behind(cluster, facts, quorum)
    return reasons | dict.fromkeys(left_behind, "the data is from before the other members started empty")


def find_members_left_behind(cluster: Cluster, facts: Mapping[str, HostFacts], quorum: Quorum | None) -> list[str]:
    """Return the members that have run on their data, although the quorum has never seen them start.

    The quorum is then a new cluster with the old ids. If such a member connects, etcd merges both histories, or all
    members hang (design.md#emptied-members).
    """
    if quorum is None:
        return []
    names = []
    for name in find_unstarted_founders(cluster, quorum):
        listed_ids = EtcdIds(quorum.membership_by_host[name].member_id, quorum.cluster_id)
        if name in facts and facts[name].data_dir.has_seen_election and facts[name].data_dir.ids == listed_ids:
            names.append(name)
    return names


def find_unstarted_founders(cluster: Cluster, quorum: Quorum | None) -> list[str]:
    """Return the members with which another tool's cluster was founded, and that it has never seen start.

    A member that was added later looks the same while it catches up; but the cluster's id is not made from its id. Our
    own unit does not start without data.
    """
    if quorum is None or not cluster.is_externally_managed:
        return []
    names = [name for name, entry in quorum.membership_by_host.items() if not entry.client_urls]
    member_ids = [entry.member_id for entry in quorum.members]
    return names if names and compute_cluster_id_of_founders(member_ids) == quorum.cluster_id else []


def _find_expected_cluster_id(cluster: Cluster, facts: Mapping[str, HostFacts], host_facts: HostFacts) -> str:
    """The id that a majority of all hosts has for this host's timeline, else the recorded one; empty if unknown."""
    number = _state_file_timeline(host_facts)
    peers = [peer for peer in facts.values() if _state_file_timeline(peer) == number]
    votes = Counter(peer.data_dir.ids.cluster for peer in peers if peer.data_dir.ids)
    cluster_id, count = votes.most_common(1)[0]
    if count >= cluster.quorum:
        return cluster_id
    timeline = get_timeline_in_use(host_facts)
    return timeline.etcd_id if timeline else ""


def _state_file_timeline(facts: HostFacts) -> int:
    state_file = get_state_file(facts)
    return state_file.timeline if state_file else 0
