"""Plans to add, replace and remove a member, from the member list and the facts. Pure.

There is no record of an unfinished replacement. If etcd runs as the learner in the member list, the next run continues
there; otherwise it begins again. A broken member is removed before the new one is added (otherwise a failure in between
could cost the quorum: etcd's FAQ). The new one is promoted only when it has caught up. The old data stays in place,
marked as replaced: the new data directory is next to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from tasks.config.cluster import Cluster, Host
from tasks.etcd.actions import StartMember
from tasks.etcd.bootstrap import plan_gate
from tasks.etcd.data import PrepareEmpty, SwitchToEmpty, previous_dirs, state_for
from tasks.etcd.members import Membership
from tasks.etcd.removal import StopMember, plan_remove, plan_stop
from tasks.hosts.facts import HostFacts
from tasks.members.cluster_state import ClusterState, CompareData
from tasks.members.membership import (
    LEAD,
    AddLearner,
    CatchUp,
    Disarm,
    MoveLeadership,
    Promote,
    RemoveMember,
    UpdateAddress,
)
from tasks.members.situation import Situation
from tasks.pki.plan import removable
from tasks.plan import Phase, PlainAction, Plan, Step, make_plan
from tasks.reporting.human import plural
from tasks.timelines.hosts import running_timeline, state_of
from tasks.timelines.record import Timeline, data_dir


def address_step(via: str, host: Host, entry: Membership, peer_url: str) -> Step:
    """Change a member's address in the member list; its data and its id stay.

    Args:
        via: Name of the host whose member is asked to do it.
    """
    summary = f"change the peer URL of {host.name} in the member list"
    changes = (*(f"- {url}" for url in entry.peer_urls), f"+ {peer_url}")
    return Step(via, f"address-{host.name}", summary, UpdateAddress(entry.member_id, peer_url), changes=changes)


def compare_phase(name: str, hosts: Iterable[str]) -> Phase:
    """Compare the data of these members."""
    return Phase(
        name, tuple(Step(h, "compare", "compare the hash of its data at one revision", CompareData()) for h in hosts)
    )


def tolerance(now: int, then: int) -> str:
    """A note on how many members may fail.

    Args:
        now: Number of voting members.
        then: Number of voting members after the change.
    """
    failures = plural((then - 1) // 2, "failure")
    return f"with {plural(then, 'member')}, the cluster tolerates {failures}; with {now}, it tolerates {(now - 1) // 2}"


@dataclass(frozen=True)
class StoreData(PlainAction):
    """Store the data of a directory as a snapshot; the flow does that."""

    path: str


def is_joining(facts: HostFacts, entry: Membership | None, current: int) -> bool:
    """Whether the host's etcd runs as the learner in the member list, so that only the rest is left to do."""
    state = state_of(facts)
    runs = running_timeline(facts) == current and state is not None and state.joins
    return runs and entry is not None and entry.learner


def unique_data(found: Situation, host: Host) -> str:
    """The directory of a member that is not in the current member list, or has data from before the last restore.

    It may have writes that the others lack: they may have run without it, for example after ``--force-new-cluster``.
    Empty if there is none, or if the member is still in the list: then the others have all its committed entries.
    """
    facts, entry = found.facts[host.name], found.seen.entry(host) if found.seen else None
    data = facts.data_dir
    if not data.log or (data.now and data.now.replaced):
        return ""
    outdated = dict(found.member(host.name).data).get(found.current) is None
    return data.path if outdated or entry is None else ""


def plan_joining(
    flow: str, found: Situation, host: Host, timeline: Timeline, now: int, prepare: Iterable[Step], notes: Iterable[str]
) -> Plan:
    """The remaining steps until the host has a full member; can be recomputed at any point.

    Args:
        timeline: The current one.
        now: The time as a number like those of timelines; names the new data directory.
        prepare: Steps that prepare the host: user, programs, certificates, settings.
    """
    cluster, facts, seen = found.cluster, found.facts[host.name], found.seen
    assert seen is not None  # noqa: S101 - nothing joins a cluster without a quorum
    entry, others = seen.entry(host), seen.others(host)
    via = others[0]
    continues = is_joining(facts, entry, timeline.number)
    corrupt = [name for name, one in seen.entries.items() if name != host.name and seen.corrupt(one.member_id)]
    path = facts.data_dir.path if continues else data_dir(host, timeline.number, now)
    phases = [Phase(f"prepare {host.name}", () if continues else tuple(prepare))]
    if not continues:
        phases += _begin(found, host, replace(timeline, members=_members(host, seen)), path, via)
    avoid = MoveLeadership(tuple(seen.entries[name].member_id for name in corrupt))  # the leader's data is copied
    leave = tuple(Step(name, "leadership", LEAD, avoid) for name in corrupt if name in seen.healthy)
    catch_up = CatchUp(path, via, max(60.0, cluster.etcd.start_timeout))
    copied = [Step(host.name, "catch-up", "wait until it has caught up", catch_up)]
    if cluster.keeps_setup:
        summary = "restart it as its own unit or manifest says"
        copied.append(Step(host.name, "restart", summary, StartMember(restart=True)))
        copied.append(Step(host.name, "catch-up-again", "wait until it has caught up again", catch_up))
    promote = Step(via, f"promote-{host.name}", f"promote {host.name}", Promote(host.name, host.peer_url))
    phases += [
        Phase("move the leadership away from corrupt members", leave),
        Phase(f"copy the data to {host.name}", tuple(copied)),
        Phase(f"promote {host.name}", (promote,)),
    ]
    phases.append(compare_phase("compare the data of all members", (*others, host.name)))
    if seen.refuses_writes and not corrupt:
        state = "the members have the same data, but refuse writes while there is a CORRUPT alarm"
        disarm = Disarm("CORRUPT", state)
        phases.append(Phase("clear the alarm", (Step(via, "disarm", "clear the CORRUPT alarm", disarm),)))
    phases.append(Phase("verify that it serves clients", () if corrupt else (plan_gate(cluster, host),)))
    return make_plan(flow, cluster.name, phases, notes)


def _members(host: Host, seen: ClusterState) -> tuple[tuple[str, str], ...]:
    """All members at the time when it starts, with the names that the cluster uses, and itself."""
    entry = seen.entry(host)
    others = ((one.name, url) for one in seen.members if one != entry for url in one.peer_urls)
    return (*others, (host.name, host.peer_url))


def _begin(found: Situation, host: Host, timeline: Timeline, path: str, via: str) -> list[Phase]:
    """Stop the old member, remove it, and start a new one without data."""
    facts, seen, name = found.facts[host.name], found.seen, host.name
    entry = seen.entry(host) if seen else None
    state = replace(state_for(host, facts, timeline, path), joins=True)
    unique, phases = unique_data(found, host), []
    if entry and seen:
        phases.append(compare_phase("compare the data of the other members", seen.others(host)))
    if facts.service.running or facts.service.enabled:
        step = Step(name, "stop", "stop etcd", StopMember(), destructive=True)
        phases.append(Phase(f"stop {name}", (step,)))
    if unique and found.cluster.snapshots.stores:
        why = "the other members may lack some of its writes"
        step = Step(name, "store", f"store the data in {unique} as a snapshot", StoreData(unique), why)
        phases.append(Phase("store the previous data", (step,)))
    if entry:
        summary = f"remove the member {entry.member_id} (the previous {name})"
        step = Step(via, f"remove-{name}", summary, RemoveMember(entry.member_id), destructive=True)
        phases.append(Phase(f"remove the previous {name} from the cluster", (step,)))
    empty = PrepareEmpty(path, timeline.of(name), joins=True)
    switch = SwitchToEmpty(state, facts.state, previous_dirs(facts))
    kept = f"; {facts.data_dir.path} is kept" if facts.data_dir.kind == "etcd" else ""
    add = AddLearner(name, host.peer_url)
    return [
        *phases,
        Phase(f"create a data directory on {name}", (Step(name, "directory", f"create {path}{kept}", empty),)),
        Phase(
            f"add {name} as a learner", (Step(via, f"add-{name}", f"add {name} ({host.peer_url}) as a learner", add),)
        ),
        Phase(
            f"start {name}",
            (
                Step(name, "switch", f"point etcd to {path}", switch),
                Step(name, "start", "start etcd without data", StartMember(restart=False)),
            ),
        ),
    ]


def plan_removal(cluster: Cluster, host: Host, facts: HostFacts | None, seen: ClusterState, *, owner: str = "") -> Plan:
    """The remaining steps to remove the host's member; can be recomputed at any point.

    The others must have a quorum without it, and all must have the same data: it may be the only one with the right
    data.

    Args:
        facts: Of the member's host; None if it is unreachable, or does not belong to the member.
        owner: Why the host does not belong to the member, see :func:`tasks.members.refusals.other_owner`.
    """
    entry, phases, notes = seen.entry(host), list[Phase](), list[str]()
    if entry is not None:
        phases.append(compare_phase("compare the data of all members", seen.healthy))
        if host.name in seen.healthy:
            phases.append(Phase("move the leadership", (Step(host.name, "leadership", LEAD, MoveLeadership()),)))
        summary = f"remove the member {entry.member_id} ({host.name})"
        action = RemoveMember(entry.member_id)
        step = Step(seen.others(host)[0], f"remove-{host.name}", summary, action, destructive=True)
        phases.append(Phase(f"remove {host.name} from the cluster", (step,)))
        now = len(seen.voters)
        notes.append(tolerance(now, now - (not entry.learner)))
    if owner:
        notes.append(f"nothing is changed at {host.name}'s address, {host.ssh.address}: {owner}")
    elif facts is None:
        notes.append(f"{host.name} is unreachable: etcd stays installed there. Make sure that the host stays off")
    else:
        stop = plan_stop(host, facts)
        remove = plan_remove(cluster, host, facts, removable(cluster, host, facts), delete_data=False, removed=True)
        phases.append(Phase(f"stop {host.name}", tuple(step for step in (stop,) if step)))
        phases.append(Phase(f"uninstall etcd on {host.name}", tuple(step for step in (remove,) if step)))
        if facts.data_dir.kind == "etcd":
            notes.append(f"its data in {facts.data_dir.path} is kept")
    return make_plan("remove-member", cluster.name, phases, notes)
