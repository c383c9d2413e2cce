"""Plans to add, replace and remove a member, from the member list and the facts. Pure.

There is no record of an unfinished replacement. If etcd runs as the learner in the member list, the next run continues
there; otherwise it begins again. A broken member is removed before the new one is added (otherwise a failure in between
could cost the quorum: etcd's FAQ). The new one is promoted only when it has caught up. The old data stays in place,
marked as replaced: the new data directory is next to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from tasks.cluster.facts import gather_all_facts
from tasks.cluster.hashes import check_members_have_same_data
from tasks.cluster.quorum import CompareMemberHashes, Quorum
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster, Host
from tasks.etcd.actions import StartMember
from tasks.etcd.bootstrap import plan_readiness_check
from tasks.etcd.data_dirs import CreateEmptyDataDir, SwitchToEmptyDataDir, build_state_file, data_dirs_to_replace
from tasks.etcd.members import MemberListEntry, cluster_with_running_settings
from tasks.etcd.removal import StopMember, plan_stop_member, plan_uninstall_member
from tasks.hosts.facts import HostFacts
from tasks.members.membership import (
    MOVE_LEADERSHIP_SUMMARY,
    AddLearner,
    DisarmAlarm,
    MoveLeadership,
    PromoteLearner,
    RemoveFromMemberList,
    UpdatePeerUrl,
    WaitForLearner,
)
from tasks.output.units import plural
from tasks.pki.plan import removable_pki_files
from tasks.plans.model import Phase, PlainAction, Plan, RunContext, Step, make_plan
from tasks.plans.phases import ClusterPhase, HostPhase
from tasks.timelines.host_timelines import get_state_file, running_timeline_number
from tasks.timelines.record import Timeline, timeline_data_dir


def plan_peer_url_update(via: str, host: Host, entry: MemberListEntry, peer_url: str) -> Step:
    """Change a member's address in the member list; its data and its id stay.

    Args:
        via: Name of the host whose member is asked to do it.
    """
    summary = f"change the peer URL of {host.name} in the member list"
    changes = (*(f"- {url}" for url in entry.peer_urls), f"+ {peer_url}")
    return Step(via, f"address-{host.name}", summary, UpdatePeerUrl(entry.member_id, peer_url), changes=changes)


def plan_hash_comparison(name: str, hosts: Iterable[str]) -> ClusterPhase:
    """The phase that compares the data of members; it fails with ``HealthCheckFailed`` if their hashes differ.

    Args:
        name: Heading of the phase.
        hosts: Names of the members.
    """
    names = tuple(hosts)

    def compare(context: RunContext) -> None:
        members = context.cluster.with_only_hosts(names)
        check_members_have_same_data(cluster_with_running_settings(members, gather_all_facts(members)).hosts)

    summary = "compare the hash of its data at one revision"
    steps = tuple(Step(host, "compare", summary, CompareMemberHashes()) for host in names)
    return ClusterPhase("compare-members", name, steps, compare)


def format_fault_tolerance(now: int, then: int) -> str:
    """A note on how many members may fail.

    Args:
        now: Number of voting members.
        then: Number of voting members after the change.
    """
    failures = plural((then - 1) // 2, "failure")
    return f"with {plural(then, 'member')}, the cluster tolerates {failures}; with {now}, it tolerates {(now - 1) // 2}"


@dataclass(frozen=True)
class StoreDataDirAsSnapshot(PlainAction):
    """Store the data of a directory as a snapshot; the flow does that."""

    path: str


def is_joining_as_learner(facts: HostFacts, entry: MemberListEntry | None, current: int) -> bool:
    """Whether the host's etcd runs as the learner in the member list, so that only the rest is left to do."""
    state = get_state_file(facts)
    runs = running_timeline_number(facts) == current and state is not None and state.joins
    return runs and entry is not None and entry.learner


def find_diverged_data_dir(found: ClusterState, host: Host) -> str:
    """The directory of a member that is not in the current member list, or has data from before the last restore.

    It may have writes that the others lack: they may have run without it, for example after ``--force-new-cluster``.
    Empty if there is none, or if the member is still in the list: then the others have all its committed entries.
    """
    facts, entry = found.facts[host.name], found.quorum.membership_of(host) if found.quorum else None
    data = facts.data_dir
    if not data.has_wal or (data.in_use and data.in_use.replaced):
        return ""
    outdated = dict(found.member(host.name).data).get(found.current_timeline_number) is None
    return data.path if outdated or entry is None else ""


def plan_member_join(
    flow: str,
    found: ClusterState,
    host: Host,
    timeline: Timeline,
    now: int,
    prepare: Iterable[Step],
    notes: Iterable[str],
) -> Plan:
    """The remaining steps until the host has a full member; can be recomputed at any point.

    Args:
        timeline: The current one.
        now: The time as a number like those of timelines; names the new data directory.
        prepare: Steps that prepare the host: user, programs, certificates, settings.
    """
    cluster, facts, seen = found.cluster, found.facts[host.name], found.quorum
    assert seen is not None  # noqa: S101 - nothing joins a cluster without a quorum
    entry, others = seen.membership_of(host), seen.other_healthy_members(host)
    via = others[0]
    continues = is_joining_as_learner(facts, entry, timeline.number)
    corrupt = [
        name
        for name, one in seen.membership_by_host.items()
        if name != host.name and seen.has_corrupt_alarm(one.member_id)
    ]
    path = facts.data_dir.path if continues else timeline_data_dir(host, timeline.number, now)
    phases: list[Phase] = [HostPhase("install-etcd", f"prepare {host.name}", () if continues else tuple(prepare))]
    if not continues:
        phases += _begin(found, host, replace(timeline, members=_members(host, seen)), path, via)
    avoid = MoveLeadership(
        tuple(seen.membership_by_host[name].member_id for name in corrupt)
    )  # the leader's data is copied
    leave = tuple(Step(name, "leadership", MOVE_LEADERSHIP_SUMMARY, avoid) for name in corrupt if name in seen.healthy)
    catch_up = WaitForLearner(path, via, max(60.0, cluster.etcd.start_timeout))
    copied = [Step(host.name, "catch-up", "wait until it has caught up", catch_up)]
    if cluster.is_externally_managed:
        summary = "restart it as its own unit or manifest says"
        copied.append(Step(host.name, "restart", summary, StartMember(restart=True)))
        copied.append(Step(host.name, "catch-up-again", "wait until it has caught up again", catch_up))
    promote = Step(via, f"promote-{host.name}", f"promote {host.name}", PromoteLearner(host.name, host.peer_url))
    phases += [
        HostPhase("move-leadership", "move the leadership away from corrupt members", leave),
        HostPhase("catch-up-member", f"copy the data to {host.name}", tuple(copied)),
        HostPhase("promote-learner", f"promote {host.name}", (promote,)),
    ]
    phases.append(plan_hash_comparison("compare the data of all members", (*others, host.name)))
    if seen.has_any_corrupt_alarm and not corrupt:
        state = "the members have the same data, but refuse writes while there is a CORRUPT alarm"
        disarm = DisarmAlarm("CORRUPT", state)
        phases.append(
            HostPhase("clear-alarm", "clear the alarm", (Step(via, "disarm", "clear the CORRUPT alarm", disarm),))
        )
    phases.append(
        HostPhase(
            "check-member", "verify that it serves clients", () if corrupt else (plan_readiness_check(cluster, host),)
        )
    )
    return make_plan(flow, cluster.name, phases, notes)


def _members(host: Host, seen: Quorum) -> tuple[tuple[str, str], ...]:
    """All members at the time when it starts, with the names that the cluster uses, and itself."""
    entry = seen.membership_of(host)
    others = ((one.name, url) for one in seen.members if one != entry for url in one.peer_urls)
    return (*others, (host.name, host.peer_url))


def _begin(found: ClusterState, host: Host, timeline: Timeline, path: str, via: str) -> list[Phase]:
    """Stop the old member, remove it, and start a new one without data."""
    facts, seen, name = found.facts[host.name], found.quorum, host.name
    entry = seen.membership_of(host) if seen else None
    state = replace(build_state_file(host, facts, timeline, path), joins=True)
    unique, phases = find_diverged_data_dir(found, host), list[Phase]()
    if entry and seen:
        phases.append(plan_hash_comparison("compare the data of the other members", seen.other_healthy_members(host)))
    if facts.service.running or facts.service.enabled:
        step = Step(name, "stop", "stop etcd", StopMember(), destructive=True)
        phases.append(HostPhase("stop-member", f"stop {name}", (step,)))
    if unique and found.cluster.snapshots.stores:
        why = "the other members may lack some of its writes"
        step = Step(name, "store", f"store the data in {unique} as a snapshot", StoreDataDirAsSnapshot(unique), why)
        phases.append(HostPhase("store-data", "store the previous data", (step,)))
    if entry:
        summary = f"remove the member {entry.member_id} (the previous {name})"
        step = Step(via, f"remove-{name}", summary, RemoveFromMemberList(entry.member_id), destructive=True)
        phases.append(HostPhase("remove-member", f"remove the previous {name} from the cluster", (step,)))
    empty = CreateEmptyDataDir(path, timeline.for_member(name), joins=True)
    switch = SwitchToEmptyDataDir(state, facts.state, data_dirs_to_replace(facts))
    kept = f"; {facts.data_dir.path} is kept" if facts.data_dir.kind == "etcd" else ""
    add = AddLearner(name, host.peer_url)
    return [
        *phases,
        HostPhase(
            "create-directory",
            f"create a data directory on {name}",
            (Step(name, "directory", f"create {path}{kept}", empty),),
        ),
        HostPhase(
            "add-learner",
            f"add {name} as a learner",
            (Step(via, f"add-{name}", f"add {name} ({host.peer_url}) as a learner", add),),
        ),
        HostPhase(
            "start-member",
            f"start {name}",
            (
                Step(name, "switch", f"point etcd to {path}", switch),
                Step(name, "start", "start etcd without data", StartMember(restart=False)),
            ),
        ),
    ]


def plan_member_removal(
    cluster: Cluster, host: Host, facts: HostFacts | None, seen: Quorum, *, owner: str = ""
) -> Plan:
    """The remaining steps to remove the host's member; can be recomputed at any point.

    The others must have a quorum without it, and all must have the same data: it may be the only one with the right
    data.

    Args:
        facts: Of the member's host; None if it is unreachable, or does not belong to the member.
        owner: Why the host does not belong to the member, see :func:`tasks.members.checks.foreign_host_reason`.
    """
    entry, phases, notes = seen.membership_of(host), list[Phase](), list[str]()
    if entry is not None:
        phases.append(plan_hash_comparison("compare the data of all members", seen.healthy))
        if host.name in seen.healthy:
            phases.append(
                HostPhase(
                    "move-leadership",
                    "move the leadership",
                    (Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership()),),
                )
            )
        summary = f"remove the member {entry.member_id} ({host.name})"
        action = RemoveFromMemberList(entry.member_id)
        step = Step(seen.other_healthy_members(host)[0], f"remove-{host.name}", summary, action, destructive=True)
        phases.append(HostPhase("remove-member", f"remove {host.name} from the cluster", (step,)))
        now = len(seen.voters)
        notes.append(format_fault_tolerance(now, now - (not entry.learner)))
    if owner:
        notes.append(f"nothing is changed at {host.name}'s address, {host.ssh.address}: {owner}")
    elif facts is None:
        notes.append(f"{host.name} is unreachable: etcd stays installed there. Make sure that the host stays off")
    else:
        stop = plan_stop_member(host, facts)
        remove = plan_uninstall_member(
            cluster, host, facts, removable_pki_files(cluster, host, facts), delete_data=False, removed=True
        )
        phases.append(HostPhase("stop-member", f"stop {host.name}", tuple(step for step in (stop,) if step)))
        phases.append(
            HostPhase("uninstall-etcd", f"uninstall etcd on {host.name}", tuple(step for step in (remove,) if step))
        )
        if facts.data_dir.kind == "etcd":
            notes.append(f"its data in {facts.data_dir.path} is kept")
    return make_plan("remove-member", cluster.name, phases, notes)
