"""Whether raft has the members of the member list. With etcd 3.6, it can keep a removed one (rule 9)."""

from __future__ import annotations

import time
from typing import NamedTuple

from tasks.advice.live import advise_if_locked
from tasks.advice.model import Advice
from tasks.advice.prerequisites import with_last_failure, with_required_disk_space
from tasks.checks.inspection import HealthInspection
from tasks.errors import EtcdFlowsError
from tasks.etcd.connect import connect_member
from tasks.etcd.members import MemberListEntry, cluster_with_running_settings, match_hosts_to_members
from tasks.etcd.raft_status import read_raft_member_ids
from tasks.findings import Finding
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step
from tasks.output.units import plural
from tasks.overrides import Override
from tasks.releases.etcd_versions import NEWEST_ETCD_VERSIONS, rebuilds_voters_at_start
from tasks.run import task

#: Seconds between two readings; a member applies a change to raft and to its member list in much less.
_REREAD_PAUSE_SECONDS = 1.0
_RESTART_NOTE = "no data is lost, but writes can fail during each restart"


class VoterCheck(NamedTuple):
    """The finding about raft's voters, and the next step for the cluster."""

    findings: list[Finding]
    advice: Advice


class Membership(NamedTuple):
    """What the leader has reported: first its member list, then the ids in its raft."""

    entries: tuple[MemberListEntry, ...]
    raft_ids: frozenset[str]

    @property
    def removed_ids(self) -> list[str]:
        """Of the members that only raft has."""
        return sorted(self.raft_ids - {entry.member_id for entry in self.entries})

    @property
    def missing_entries(self) -> list[MemberListEntry]:
        """Of the members that raft lacks."""
        return [entry for entry in self.entries if entry.member_id not in self.raft_ids]

    @property
    def is_consistent(self) -> bool:
        """Whether both have the same members."""
        return not self.removed_ids and not self.missing_entries


@task("compare-voters")
def check_voters(inspection: HealthInspection) -> VoterCheck:
    """Compare the leader's raft with the member list; the other members do not report theirs."""
    leader_name = _find_leader(inspection)
    if leader_name is None:
        return VoterCheck([_not_compared_finding("no leader responds")], inspection.advice)
    try:
        first, last = _read_memberships(inspection, leader_name)
    except EtcdFlowsError as error:
        return VoterCheck([_not_compared_finding(error.message, leader_name, error.remedy or "")], inspection.advice)
    finding = voters_finding(first, last)
    advice = advise_on_wrong_voters(inspection, last) if finding.level == "error" else None
    if advice and inspection.state:
        advice = with_required_disk_space(inspection.state, advice, {advice.flow}, backup_bytes=0)
        advice = advise_if_locked(inspection.state) or with_last_failure(inspection.state, advice)
    return VoterCheck([finding], advice or inspection.advice)


def _find_leader(inspection: HealthInspection) -> str | None:
    """Members that serve as another cluster are left out: they have advice of their own."""
    names = inspection.state.serving_members if inspection.state else inspection.views
    return next((name for name in names if inspection.views[name].status.is_leader), None)


def _read_memberships(inspection: HealthInspection, leader_name: str) -> tuple[Membership, Membership]:
    """Return two readings; the first one twice if it shows no difference."""
    leader = cluster_with_running_settings(inspection.cluster, inspection.facts).member(leader_name)
    first = Membership(inspection.views[leader_name].members, read_raft_member_ids(leader))
    if first.is_consistent:
        return first, first
    time.sleep(_REREAD_PAUSE_SECONDS)
    with connect_member(leader) as connection:
        entries = connection.list_members()
    return first, Membership(entries, read_raft_member_ids(leader))


def voters_finding(first: Membership, last: Membership) -> Finding:
    """Judge two readings. Pure. A difference counts only if both have it: members may have changed in between."""
    if last.is_consistent:
        return Finding("ok", "voters", f"raft has the {plural(len(last.entries), 'member')} of the member list")
    if not last.raft_ids:
        return _not_compared_finding("the leader has changed", remedy="run this again")
    if first != last:
        return _not_compared_finding("the members are changing", remedy="run this again")
    return Finding("error", "voters", _describe_difference(last))


def _describe_difference(membership: Membership) -> str:
    differences = []
    if membership.removed_ids:
        differences.append(f"still has the removed member {', '.join(membership.removed_ids)}")
    if missing_names := [entry.name or entry.member_id for entry in membership.missing_entries]:
        differences.append(f"lacks the member {', '.join(missing_names)}")
    return f"raft {', and '.join(differences)}"


def _not_compared_finding(reason: str | Message, member_name: str | None = None, remedy: str | Message = "") -> Finding:
    text = Message("raft's voters were not compared with the member list: ", reason)
    return Finding("warning", "voters", text, member_name, remedy)


def advise_on_wrong_voters(inspection: HealthInspection, membership: Membership) -> Advice | None:
    """Advise to start each member with etcd 3.7, or else to restore; None if another problem comes first. Pure.

    With etcd 3.6, neither a restart nor a replacement removes a voter: a new member gets those of the leader (rule 9).
    But a member that raft lacks does not serve until it is replaced, and an upgrade needs all members.
    """
    cluster, other_advice = inspection.cluster, inspection.advice
    missing_names = tuple(match_hosts_to_members(cluster.members, membership.missing_entries, ids={}))
    # Such a member runs, but does not respond. Without its host, that looks the same as if it was unreachable.
    actions_for_missing = ("repair", "replace") if cluster.hosts else ("respond",)
    is_about_missing = bool(missing_names) and set(other_advice.members) == set(missing_names)
    is_explained = is_about_missing and other_advice.action in actions_for_missing
    if other_advice.action != "none" and not is_explained:
        return None
    headline = f"WRONG VOTERS: {_describe_difference(membership)}. The cluster may not survive the loss of a member."
    if missing_names:
        return Advice("replace", headline, (_rebuild_step(inspection, missing_names[0]),), missing_names)
    if all(rebuilds_voters_at_start(view.status.version) for view in inspection.views.values()):
        return Advice("fix", headline, (_restart_step(inspection),))
    return Advice("fix", headline, _upgrade_steps(inspection), alternatives=(_restore_step(inspection),))


def _rebuild_step(inspection: HealthInspection, name: str) -> NextStep:
    cluster = inspection.cluster
    if not cluster.hosts:
        text = f"Remove {name} (`etcdctl member remove`), add it again without data, and check again"
        return NextStep("fix", text, members=(name,))
    return run_step(f"Rebuild {name}, and then check again", cluster.member_change_command("replace-member", name))


def _restart_step(inspection: HealthInspection) -> NextStep:
    text = f"Restart the members one by one; {_RESTART_NOTE}"
    if inspection.cluster.is_externally_managed:
        return NextStep("fix", text)
    return run_step(text, Command("maintain-cluster", "--all", cluster=inspection.cluster))


def _upgrade_steps(inspection: HealthInspection) -> tuple[NextStep, ...]:
    cluster, version = inspection.cluster, NEWEST_ETCD_VERSIONS["3.7"]
    if cluster.is_externally_managed:
        return (NextStep("fix", f"Upgrade to etcd {version} with the tool that manages the cluster; {_RESTART_NOTE}"),)
    # A rehearsal first starts a majority of the listed members, which is no quorum with these voters (seen).
    command = Command("upgrade-cluster", "--accept", Override.NO_REHEARSAL, cluster=cluster)
    upgrade = run_step(f"Upgrade etcd without the rehearsal, which fails with these voters; {_RESTART_NOTE}", command)
    if cluster.release.version_set and rebuilds_voters_at_start(cluster.release.version):
        return (upgrade,)
    return NextStep("fix", f'Set `version: "{version}"` below `etcd` in the cluster file'), upgrade


def _restore_step(inspection: HealthInspection) -> NextStep:
    """From a backup: the copy of a data directory with these voters gets no leader (rule 9)."""
    backup_command = Command("snapshot-backup", cluster=inspection.cluster)
    text = Message(
        "To keep this version of etcd, stop all clients that write, run ",
        backup_command.in_backticks,
        ", and restore that backup",
    )
    if inspection.state is None:
        return NextStep("fix", Message(text, " by hand"))
    # No write is undone, so the leases and their keys are still valid.
    return run_step(text, inspection.state.restore_command("--snapshot", "latest", "--leases", "keep"))
