"""The next step for a cluster. Pure; all commands use this advice, so none refuses what another one recommends.

:func:`tasks.timelines.rules.advise_recovery` decides. This module adds what the rules don't know (hosts of others,
disks that are not mounted, full databases, members that do not start or serve), and says it in words.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from tasks.advice.faults import (
    advise_on_faults,
    advise_on_stalled_members,
    bootstrap_step,
    describe_reasons,
    member_restore_step,
    review_step,
    with_corrupt_alarm,
    with_hosts_to_bring_back,
    with_quorum_prefix,
)
from tasks.advice.manual_fixes import advise_manual_fix, remove_member_step
from tasks.advice.model import Advice, AdvisedAction
from tasks.advice.prerequisites import with_causes, with_last_failure, with_required_disk_space, with_restore_options
from tasks.advice.restore import NewestBackup, advise_restore, avoid_damaged_backup, with_salvage
from tasks.cluster.faults import (
    find_failing_members,
    find_stalled_members,
    has_never_served,
    usable_timelines,
)
from tasks.cluster.state import UNMANAGED_TIMELINE, ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, TransientHostError
from tasks.etcd.members import ClusterView, parse_alarms
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step
from tasks.output.units import plural
from tasks.overrides import Override
from tasks.timelines import rules
from tasks.timelines.record import timeline_start_time


def advise_next_step(state: ClusterState, backup: NewestBackup | None = None) -> Advice:
    """Decide what the operator should do next; the action is "none" for a healthy cluster.

    Args:
        backup: The newest backup; None if no store is configured, or if it was not read.
    """
    advice = advise_manual_fix(state) or advise_on_faults(state) or _advise_by_rules(state, backup)
    advice = with_causes(state, with_corrupt_alarm(state.views, advice))
    advice = with_restore_options(state, advice, backup.unreadable if backup else ())
    advice = with_required_disk_space(state, advice, advice.flows, backup.db_bytes if backup else 0)
    return with_last_failure(state, advice)


def _advise_by_rules(state: ClusterState, backup: NewestBackup | None) -> Advice:
    """Advise what the rules for timelines say, given which members really start and serve."""
    failing = find_failing_members(state)
    stalled = tuple(name for name in find_stalled_members(state) if name not in failing)
    state = replace(state, observed=usable_timelines(state), damaged={**failing, **state.damaged})
    action = rules.advise_recovery(
        state.observed._replace(store=_backup_versions(backup), store_up=not (backup and backup.problems))
    )
    if action == "start":
        return _advise_start(state)
    if stalled and rules.has_timeline_quorum(state.observed, state.current_timeline_number):
        return advise_on_stalled_members(state, stalled)
    if state.quorum and action == "replace":
        return _advise_on_corrupt_members(state) or _advise_replacement(state)
    if state.quorum and action in ("healthy", "bring hosts back"):
        return _advise_on_alarms(state) or _advise_on_unreachable_hosts(state)
    if state.unreachable_hosts:
        return _advise_on_unreachable_hosts(state)
    advice = avoid_damaged_backup(state, advise_restore(state, backup), backup.head_name if backup else "")
    return with_salvage(state, advice, backup)


def advise_from_endpoints(
    cluster: Cluster, views: Mapping[str, ClusterView], errors: Mapping[str, EtcdFlowsError]
) -> Advice:
    """The next step for a cluster that another tool manages; the findings about its members may still add one.

    Args:
        views: Of the members that respond, even without a quorum.
        errors: Of the other members.
    """
    # A member that refuses a request, as a learner does, is running: its findings say what is wrong.
    unreachable = tuple(name for name, error in errors.items() if isinstance(error, TransientHostError))
    if not views and not unreachable:
        causes = describe_reasons({name: error.message for name, error in errors.items()})
        headline = "No member could be asked, so the state of the cluster is unknown."
        advice = Advice("fix", headline, members=tuple(errors), details=causes)
        return advice.with_remedy(next(iter(errors.values())).remedy)
    if not views:
        step = NextStep(
            "bring-back", "Check the network of this machine, and whether etcd is running", members=unreachable
        )
        headline = "No member responds on its client port, so the state of the cluster is unknown."
        return Advice("respond", headline, (step,), unreachable)
    if all(view.status.leader_id == "0" for view in views.values()):
        backup_step = run_step(
            "Store the newest data, before you start the other members",
            Command("snapshot-backup", cluster=cluster),
        )
        return Advice("respond", f"QUORUM LOST: {_join(views)} can only be read.", (backup_step,), unreachable)
    alarms = {alarm for view in views.values() for alarm in parse_alarms(view.alarms)}
    if {kind for kind, _ in alarms} == {"NOSPACE"}:
        full_members = tuple(name for name, view in views.items() if ("NOSPACE", view.status.member_id) in alarms)
        return _advise_on_full_database(cluster, full_members or tuple(errors), are_all_running=not errors)
    if unreachable:
        others = "refuse writes (alarm CORRUPT)" if alarms else "still serve clients"
        headline = f"{_join(unreachable)} unreachable; the other members {others}."
        return Advice("respond", headline, (_bring_back_step(unreachable),), unreachable)
    return Advice("none", f"healthy ({len(views)}/{plural(len(cluster.endpoints), 'member')})")


def _backup_versions(backup: NewestBackup | None) -> tuple[rules.DataVersion, ...]:
    return (backup.data_position,) if backup and backup.name else ()


def _join(names: Iterable[str]) -> str:
    return ", ".join(names)


def _bring_back_step(names: tuple[str, ...], reason: str = "") -> NextStep:
    text = f"Bring {_join(names)} back"
    return NextStep("bring-back", f"{text}: {reason}" if reason else text, members=names)


def _advise_start(state: ClusterState) -> Advice:
    """Advise to start members that have data of the current timeline, or have it prepared."""
    steps, _ = rules.sequence(state.observed, rules.next_start_step)
    names = tuple(dict.fromkeys(step.host.name for step in steps))
    switched = [step.host.name for step in steps if step.what == "switch"]
    held = [step.host.name for step in steps if step.what == "lift the hold"]
    instruction, alternatives = "Start etcd", tuple[NextStep, ...]()
    if switched:
        headline = "A restore was interrupted after the first member was switched to its data."
        instruction = f"Finish it on {_join(switched)}"
    elif held:
        headline = f"A restore was interrupted before it changed anything, and {_join(held)} is still held."
    elif set(names) <= set(state.serving_members):
        headline = f"{_join(names)} serves, but could not restart: its state file is missing."
        instruction = "Write it again"
    elif all(has_never_served(state.cluster.host(name), state.facts[name]) for name in names):
        headline = f"The cluster was created, but etcd has never served on {_join(names)}."
        return Advice("start", headline, (bootstrap_step(state, "Finish the bootstrap"),), names)
    elif exiting := [name for name in names if state.facts[name].service.exits]:
        headline = f"etcd does not stay up on {_join(exiting)}."
        instruction = "Repair what differs from the cluster file, and start etcd"
    elif not any(host_facts.service.known for host_facts in state.facts.values()):
        headline = f"etcd is not installed, but its data is still on {_join(names)}."
        instruction = "Install etcd again; it will serve that data"
        alternatives = (
            NextStep("fix", Message("If the cluster was destroyed on purpose, ", state.cluster.unregister_hint)),
        )
    else:
        headline = f"{_join(names)} stopped, but the data is still there."
        if state.quorum:  # after --force-new-cluster, its peers would be told that they were removed, and exit
            instruction += ", unless it has run with --force-new-cluster (then use replace-member)"
    steps_to_take = (bootstrap_step(state, instruction),)
    return Advice("start", with_quorum_prefix(state, headline), steps_to_take, names, alternatives)


def _advise_on_alarms(state: ClusterState) -> Advice | None:
    """Advise on the alarms that keep a cluster with a quorum from accepting writes; None if there are none."""
    cluster, quorum = state.cluster, state.quorum
    if quorum is None or not quorum.alarms:
        return None
    names = quorum.healthy
    if quorum.corrupt_members and set(quorum.corrupt_members) <= set(state.unreachable_hosts):
        return None
    if quorum.has_any_corrupt_alarm:
        source_member = next((name for name in names if name not in state.damaged), names[0])
        headline = "no majority of its members agrees."
        steps = (
            NextStep(
                "fix", "On each member, read keys whose correct values you know (with `etcdctl get`)", members=names
            ),
            member_restore_step(state, source_member, "--accept", Override.CORRUPT),
        )
        return with_hosts_to_bring_back(state, Advice("fix", headline, steps, names))
    full_members = tuple(
        name
        for name in names
        if name in quorum.membership_by_host and quorum.has_nospace_alarm(quorum.membership_by_host[name].member_id)
    )
    return _advise_on_full_database(cluster, full_members, are_all_running=len(names) == len(cluster.hosts))


def _advise_on_full_database(cluster: Cluster, full_members: tuple[str, ...], *, are_all_running: bool) -> Advice:
    steps: tuple[NextStep, ...] = (run_step("Free up space", Command("maintain-cluster", cluster=cluster)),)
    if are_all_running and not cluster.is_externally_managed:
        steps = (
            NextStep("fix", "Raise etcd.quota in the cluster file"),
            run_step("Apply the new quota", Command("bootstrap-cluster", cluster=cluster)),
        )
    return Advice("repair", f"DATABASE FULL on {_join(full_members)}: the cluster refuses writes.", steps, full_members)


def _advise_on_unreachable_hosts(state: ClusterState) -> Advice:
    """Advise on hosts that do not respond; if all respond, the cluster is healthy."""
    cluster, unreachable = state.cluster, state.unreachable_hosts
    if not unreachable:
        count = len(cluster.hosts)
        return Advice("none", f"healthy ({count}/{plural(count, 'member')})")
    if state.quorum:
        return _advise_on_unreachable_minority(state)
    names = _join(unreachable)
    if any(host.reach == "cut" for host in state.observed.hosts):
        headline = f"{names} unreachable from here, but the cluster has a quorum and serves clients."
        step = NextStep("bring-back", "Restore the connection. Do not restore the cluster", members=unreachable)
        return Advice("respond", headline, (step,), unreachable)
    if len(unreachable) == len(cluster.hosts):
        steps = (
            NextStep("bring-back", "Check the network and DNS of this machine", members=unreachable),
            NextStep("bring-back", "If the hosts are down, bring them back", members=unreachable),
        )
        replacement = NextStep("new-machine", "If they are lost, put new machines in their place", members=unreachable)
        headline = "No host responds, so the state of the cluster is unknown."
        return Advice("respond", headline, steps, unreachable, (replacement,))
    headline = with_quorum_prefix(state, f"{len(unreachable)} of {plural(len(cluster.hosts), 'host')} unreachable.")
    advice = Advice("respond", headline, (_bring_back_step(unreachable, "the newest data may be there"),), unreachable)
    if rules.can_skip_unreachable_hosts(state.observed._replace(store=((1, 1),))):
        restore = run_step("Only if that is impossible, restore the cluster without them", state.restore_command())
        return advice.with_alternatives(restore)
    return advice


def _advise_on_unreachable_minority(state: ClusterState) -> Advice:
    """Advise on hosts that do not respond, while the others have a quorum."""
    cluster, unreachable = state.cluster, state.unreachable_hosts
    names, first = _join(unreachable), unreachable[0]
    if _were_never_listed(state, unreachable):
        addition = NextStep(
            "new-machine",
            f"Put a new machine in the place of {first}, and add it",
            cluster.member_change_command("add-member", first),
            (first,),
        )
        headline = f"{names} unreachable; the cluster was created or restored without them, and serves clients."
        fencing = NextStep("fix", "Keep machines that were members before wiped or fenced", members=unreachable)
        return Advice("respond", headline, (fencing, addition), unreachable)
    if split_cluster := _advise_on_split_cluster(state, "respond", unreachable):
        text = f"Bring {names} back, but stop their etcd before they can reach the others, and check again"
        return split_cluster.with_steps(NextStep("bring-back", text, members=unreachable))
    replacement = NextStep(
        "new-machine",
        f"If {first} is permanently lost, put a new machine in its place, and rebuild the member",
        cluster.member_change_command("replace-member", first),
        (first,),
    )
    headline = f"{names} unreachable; the other members still serve clients."
    if state.quorum and state.quorum.has_any_corrupt_alarm:
        headline = f"{names} unreachable."
    return Advice("respond", headline, (_bring_back_step(unreachable),), unreachable, (replacement,))


def _were_never_listed(state: ClusterState, names: Iterable[str]) -> bool:
    """Whether a quorum serves, and neither its member list nor the record of its timeline has any of these hosts."""
    timeline = state.find_timeline(state.current_timeline_number)
    if state.quorum is None or timeline is None:
        return False
    return {*state.quorum.membership_by_host, *dict(timeline.members)}.isdisjoint(names)


def _list_unlisted_hosts(state: ClusterState) -> list[str]:
    """The hosts that a serving quorum does not have in its member list."""
    quorum = state.quorum
    return [host.name for host in state.cluster.hosts if quorum and host.name not in quorum.membership_by_host]


def _advise_on_split_cluster(state: ClusterState, action: AdvisedAction, members: tuple[str, ...]) -> Advice | None:
    """Advice without steps if hosts that are not in the member list may have formed a cluster of their own.

    ``--force-new-cluster`` removes all other members from the list of the member that starts with it. If it runs while
    the others are only unreachable, both halves accept writes.
    """
    hosts, unlisted = state.cluster.hosts, _list_unlisted_hosts(state)
    with_data = [
        name
        for name in unlisted
        if name in state.unreachable_hosts or dict(state.member(name).data).get(state.current_timeline_number)
    ]
    if len(with_data) <= len(hosts) // 2:
        return None
    serving = _join(host.name for host in hosts if host.name not in unlisted)
    headline = f"TWO CLUSTERS: {serving} serves alone, as after --force-new-cluster."
    warning = f"{_join(with_data)}, which it does not list, may have accepted writes of their own"
    return Advice(action, headline, members=members, details=(warning,))


def _advise_on_corrupt_members(state: ClusterState) -> Advice | None:
    """Advise to rebuild a member that a CORRUPT alarm is about; None if there is none, or if a learner comes first."""
    quorum = state.quorum
    if quorum is None or any(entry.learner for entry in quorum.members):
        return None
    names = [name for name in quorum.corrupt_members if name in state.facts]
    if not names:
        return None
    result = "which clears the alarm" if len(quorum.corrupt_members) == 1 else "and check again"
    command = state.cluster.member_change_command("replace-member", names[0])
    rebuild = run_step(f"Rebuild {names[0]}, {result}; its data is kept", command)
    return Advice("replace", f"the data on {_join(names)} differs from the majority.", (rebuild,), (names[0],))


def _advise_replacement(state: ClusterState) -> Advice:
    """Advise to add or replace a member while the others serve."""
    step = rules.next_replace_step(state.observed)
    assert step is not None  # noqa: S101 - that is what the rules have advised
    cluster, entries = state.cluster, state.quorum.membership_by_host if state.quorum else {}
    # etcd allows only one learner, so no other member can join before it.
    members = state.quorum.members if state.quorum else ()
    if stranger := next((entry for entry in members if entry.learner and entry not in entries.values()), None):
        headline = f"{step.host.name} can't join while a learner is listed that is not in the cluster file."
        removal = remove_member_step(cluster, stranger.member_id, f"Remove the learner at {_join(stranger.peer_urls)}")
        return Advice("fix", headline, (removal,), (step.host.name,))
    name = next((name for name, entry in entries.items() if entry.learner), step.host.name)
    if name in state.unreachable_hosts:
        return _advise_on_unreachable_hosts(state)
    member, entry = state.member(name), entries.get(name)
    if entry is None:
        return _advise_addition(state, name)
    command = cluster.member_change_command("replace-member", name)
    steps: tuple[NextStep, ...] = (run_step(f"Rebuild {name}", command),)
    if name in state.damaged:
        headline = f"{name} does not serve its data"
        if state.facts[name].data_dir.has_wal:
            steps = (review_step([name]), run_step(f"Otherwise rebuild {name}; its data stays on its host", command))
    elif member.unsaved:
        headline = f"{name} has deleted data, which is only in the running etcd"
    elif entry.learner:
        headline = f"{name} is only a learner: adding or replacing it was interrupted"
    else:
        headline = f"{name} has {_describe_other_data(member, state.current_timeline_number)}"
    if state.quorum and not state.quorum.has_any_corrupt_alarm:
        headline += "; the other members still serve clients"
    return Advice("replace", f"{headline}.", steps, (name,))


def _describe_other_data(member: rules.HostTimelineState, current: int) -> str:
    """What a member has instead of the data of the current timeline."""
    if member.runs == current:
        return "lost its data"
    if not (member.data or member.ready):
        return "no data"
    if member.runs > current:
        return f"the data of a later restore, at {timeline_start_time(member.runs):%Y-%m-%d %H:%M:%S} UTC"
    if current > UNMANAGED_TIMELINE:
        return f"outdated data, from before {timeline_start_time(current):%Y-%m-%d %H:%M:%S} UTC"
    return "outdated data"


def _advise_addition(state: ClusterState, name: str) -> Advice:
    """Advise to add a host that the serving members do not list."""
    cluster = state.cluster
    add_command = cluster.member_change_command("add-member", name)
    if advice := _advise_on_split_cluster(state, "replace", (name,)):
        addition = run_step(f"To keep the data that is served, add {name}; its data stays on its host", add_command)
        restore = member_restore_step(state, _select_unlisted_source(state) or name)
        return with_hosts_to_bring_back(state, advice.with_steps(addition).with_alternatives(restore))
    if state.quorum and state.quorum.has_any_corrupt_alarm:
        addition = run_step(f"Add {name}, which clears the alarm if the others have the same data", add_command)
        return Advice("replace", f"{name} is not a member.", (addition,), (name,))
    headline = f"{name} is not a member; the others serve clients."
    deletion = NextStep("fix", "If that is intended, delete it from the cluster file")
    return Advice("replace", headline, (run_step(f"Add {name}", add_command),), (name,), (deletion,))


def _select_unlisted_source(state: ClusterState) -> str:
    """The first host outside of the member list whose data is not known to be damaged; empty if there is none."""
    for name in _list_unlisted_hosts(state):
        facts = state.facts.get(name)
        if facts and facts.data_dir.has_wal and f"{name}:{facts.data_dir.path}" not in state.damaged_sources:
            return name
    return ""
