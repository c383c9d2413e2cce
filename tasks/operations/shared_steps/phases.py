"""Steps and phases that several flows use when they change the members of a cluster."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from tasks.base.config.cluster import Host
from tasks.base.output.units import plural
from tasks.data.cluster.facts import gather_all_facts
from tasks.data.cluster.hashes import check_members_have_same_data
from tasks.data.cluster.quorum import Quorum
from tasks.machines.etcd.members import MemberListEntry, cluster_with_running_settings
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Step
from tasks.machines.plans.phases import ClusterPhase, HostPhase, build_steps_task
from tasks.operations.shared_steps.member_list import UpdatePeerUrl


def plan_peer_url_update(via: str, host: Host, entry: MemberListEntry, peer_url: str) -> Step:
    """Plan to change a member's address in the member list. Its data and its id stay the same.

    Args:
        via: Name of the host on which etcdctl runs.
        entry: The current entry of ``host`` in the member list.
    """
    summary = f"change the peer URL of {host.name} in the member list"
    changes = (*(f"- {url}" for url in entry.peer_urls), f"+ {peer_url}")
    return Step(via, f"address-{host.name}", summary, UpdatePeerUrl(entry.member_id, peer_url), changes=changes)


def plan_address_updates(hosts: Iterable[Host], quorum: Quorum | None) -> list[Phase]:
    """Plan to give these hosts' members their addresses in the member list, one phase per address.

    etcd refuses an address that another member has in the list, so the order matters. If members have swapped their
    addresses, one of them gets an unused port in between.
    """
    if quorum is None:
        return []
    entries = {host: entry for host in hosts if (entry := quorum.membership_of(host))}
    phases = list[Phase]()
    while moved_hosts := [host for host, entry in entries.items() if host.peer_url not in entry.peer_urls]:
        taken_urls = {url for host in moved_hosts for url in entries[host].peer_urls}
        host = next((host for host in moved_hosts if host.peer_url not in taken_urls), moved_hosts[0])
        url = f"{host.peer_url.rpartition(':')[0]}:1" if host.peer_url in taken_urls else host.peer_url
        via = (*quorum.other_healthy_members(host), *quorum.healthy)[0]
        step = plan_peer_url_update(via, host, entries[host], url)
        phases.append(HostPhase("update-address", f"update the address of {host.name}", (step,)))
        entries[host] = replace(entries[host], peer_urls=(url,))
    return phases


def plan_member_list_change(task: str, name: str, step: Step | None) -> ClusterPhase:
    """Plan a phase that changes the member list. It is retried after a transient SSH error.

    The step runs on the host of a member that stays. A task for that host would be named after the wrong member
    (``remove etcd-01`` when etcd-02 is removed), so this is one task for the cluster.

    Args:
        task: Name of the phase's task.
        name: Heading of the phase.
        step: None if there is nothing to change.
    """
    steps: tuple[Step, ...] = (step,) if step else ()

    def change_member_list(context: RunContext) -> None:
        apply_step = build_steps_task(task, name, context.lock.host(steps[0].host), steps, context)
        apply_step()

    return ClusterPhase(task, name, steps, change_member_list, reports_steps=True)


@dataclass(frozen=True)
class CompareMemberHashes(PlainAction):
    """Read the hash of all the member's data at one revision; the hashes of all members are compared."""


def plan_hash_comparison(name: str, hosts: Iterable[str]) -> ClusterPhase:
    """Plan the phase that compares the data of members. It fails with ``HealthCheckFailed`` if their hashes differ.

    Args:
        name: Heading of the phase.
        hosts: Names of the members.
    """
    host_names = tuple(hosts)

    def compare(context: RunContext) -> None:
        cluster = context.cluster.with_only_hosts(host_names)
        check_members_have_same_data(cluster_with_running_settings(cluster, gather_all_facts(cluster)).hosts)

    summary = "compare the hash of its data at one revision"
    steps = tuple(Step(host_name, "compare", summary, CompareMemberHashes()) for host_name in host_names)
    return ClusterPhase("compare-members", name, steps, compare)


def format_fault_tolerance(voters_before: int, voters_after: int) -> str:
    """Return a note on how many members may fail after a change of the number of voting members, and before it."""
    tolerated_before = (voters_before - 1) // 2
    tolerated_after = (voters_after - 1) // 2
    return (
        f"with {plural(voters_after, 'member')}, the cluster tolerates {plural(tolerated_after, 'failure')}; "
        f"with {voters_before}, it tolerates {tolerated_before}"
    )
