"""The phases of remove-member. Pure. Their order is in :func:`flows.remove_member.plan_removal`."""

from __future__ import annotations

from dataclasses import replace

from tasks.cluster.safety_snapshot import plan_safety_snapshot
from tasks.etcd.removal import plan_stop_member, plan_uninstall_member
from tasks.members.membership import MOVE_LEADERSHIP_SUMMARY, MoveLeadership, RemoveFromMemberList
from tasks.members.plan import plan_hash_comparison, plan_member_list_change
from tasks.members.removal import MemberRemoval
from tasks.pki.plan import removable_pki_files
from tasks.plans.executor import warn_and_continue
from tasks.plans.model import Phase, Stage, Step
from tasks.plans.phases import host_phase


def compare_members(removal: MemberRemoval) -> Phase:
    """Plan to check that all members have the same data: if not, this one may have the only valid copy."""
    return plan_hash_comparison("compare the data of all members", removal.quorum.healthy if removal.entry else ())


def move_leadership_away(removal: MemberRemoval) -> Phase:
    """Plan ``etcdctl move-leader``, if the member is healthy. It does nothing unless the member is the leader then."""
    step = Step(removal.host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership())
    is_healthy = removal.entry is not None and removal.host.name in removal.quorum.healthy
    return host_phase("move-leadership", "move the leadership", [step] if is_healthy else [])


def remove_from_member_list(removal: MemberRemoval) -> Phase:
    """Plan ``etcdctl member remove``, on the host of a member that stays."""
    name, entry, step = removal.host.name, removal.entry, None
    if entry:
        via = removal.quorum.other_healthy_members(removal.host)[0]
        summary = f"remove the member {entry.member_id} ({name})"
        step = Step(via, f"remove-{name}", summary, RemoveFromMemberList(entry.member_id), destructive=True)
    return plan_member_list_change("remove-member", f"remove {name} from the cluster", step)


def stop_removed_member(removal: MemberRemoval) -> Phase:
    """Plan to stop and disable etcd on the member's host."""
    step = plan_stop_member(removal.host, removal.facts) if removal.facts else None
    return host_phase("stop-member", f"stop {removal.host.name}", [step])


def store_current_data(removal: MemberRemoval) -> Stage:
    """Plan a snapshot of the others: no restore reads the removed member's data, even if theirs is lost next."""
    cluster = removal.state.cluster
    phase = plan_safety_snapshot(removal.state, (), f"after the removal of {removal.host.name}")
    has_data = removal.facts is not None and bool(removal.state.member(removal.host.name).data)
    return Stage(
        phase if has_data and cluster.snapshots.stores else replace(phase, steps=()),
        on_failure=warn_and_continue("no snapshot was taken after the removal", cluster, "snapshot-backup"),
    )


def uninstall_removed_member(removal: MemberRemoval) -> Phase:
    """Plan to remove programs, settings and certificates from the member's host. Its data is kept."""
    cluster, host, facts, step = removal.state.cluster, removal.host, removal.facts, None
    if facts:
        pki_files = removable_pki_files(cluster, host, facts)
        step = plan_uninstall_member(cluster, host, facts, pki_files, delete_data=False, removed=True)
    return host_phase("uninstall-etcd", f"uninstall etcd on {host.name}", [step])
