"""The advice for members that have to be added, rebuilt or removed. Pure; see :mod:`tasks.health.advice.diagnoses`."""

from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Command, Message
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.data.cluster import faults
from tasks.data.cluster.commands import build_confirmation_command
from tasks.data.cluster.member_ids import find_members_left_behind
from tasks.data.cluster.state import UNMANAGED_TIMELINE, ClusterState
from tasks.data.copies import MissingData
from tasks.health.advice.evidence import Evidence, Membership
from tasks.health.advice.model import Advice
from tasks.health.advice.network import describe_blocked_connections
from tasks.health.advice.steps import (
    CHOOSE_DATA_STEP,
    bring_back_steps,
    describe_unconfirmed_blame,
    join_command,
    join_names,
    member_restore_step,
    rebuild_step,
    remove_member_step,
)
from tasks.machines.etcd.members import match_hosts_to_members
from tasks.machines.etcd.ranking import group_by_cluster
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS, rebuilds_voters_at_start
from tasks.machines.timelines import rules
from tasks.machines.timelines.record import timeline_start_time

_RESTART_NOTE = "no data is lost, but writes can fail during each restart"


def advise_on_copied_members(evidence: Evidence) -> Advice | None:
    """Advise on a member that acts as another one, whose data directory it has a copy of."""
    state = evidence.state
    for name, original in state.copies.items():
        advice = Advice(
            f"{name} has a copy of the data directory of {original}, so both are one member.", members=(name,)
        )
        if state.facts[name].service.running:
            text = f"Stop etcd on {name}, which takes the connections of {original}"
            advice = advice.with_steps(NextStep("stop", text, members=(name,)))
        # No member can be rebuilt from others that disagree.
        if state.quorum and not evidence.needs_choice_of_data and not evidence.data_difference:
            rebuild = run_step(f"Rebuild {name}; the copy stays on its host", join_command(state, name))
            advice = advice.with_steps(rebuild)
        if advice.steps:
            return advice
    return None


def stop_members_left_behind(evidence: Evidence, advice: Advice) -> Advice:
    """Add a step before a manual repair, after which the other tool's setup would start a member that must not."""
    names = tuple(find_members_left_behind(evidence.cluster, evidence.state.facts, evidence.state.quorum))
    if not names or all(step.kind in ("run", "choose") for step in advice.steps):
        return advice
    text = (
        f"Stop etcd on {join_names(names)}, and keep it stopped: the other members have started empty, and etcd would "
        "merge the old data with theirs"
    )
    return advice.with_steps(NextStep("stop", text, members=names))


def advise_on_two_clusters(evidence: Evidence) -> Advice | None:
    """Advise on members that serve clients as separate clusters."""
    state = evidence.state
    names = faults.find_separate_members(state)
    if not names or state.quorum is None:
        return None
    name, others = names[0], state.quorum.healthy
    groups = group_by_cluster([state.statuses[separate_name] for separate_name in names])
    sides = [others, *(tuple(status.name for status in group) for group in groups)]
    descriptions = [f"{join_names(side)} (revision {state.statuses[side[0]].revision})" for side in sides]
    headline = f"{'TWO' if len(sides) == 2 else len(sides)} CLUSTERS serve clients: {'; and '.join(descriptions)}."
    details = ("each may have writes that the other lacks",)
    text = f"To keep the data of {join_names(others)}, rebuild {name}; its data stays on its host"
    if 2 * len({*others} - {*state.damaged}) <= len(state.cluster.hosts):  # too few to rebuild a member from
        restores = tuple(member_restore_step(state, source) for source in _list_restorable_members(state))
        advice = Advice(headline, (CHOOSE_DATA_STEP,), (*others, *names), restores, details)
    elif evidence.newer_copies:
        rebuild = run_step(text, join_command(state, name, "--accept", Override.CURRENT_DATA))
        advice = Advice(headline, (CHOOSE_DATA_STEP,), names, (member_restore_step(state, name), rebuild), details)
    else:
        rebuild = run_step(text, join_command(state, name))
        advice = Advice(headline, (rebuild,), names, (member_restore_step(state, name),), details)
    if not evidence.blocked_connections:
        return advice
    # After --force-new-cluster, one side makes the members of the other exit.
    stop = NextStep("stop", "Stop etcd on the side whose data you give up; the sides must not meet while both run")
    connect, lines = describe_blocked_connections(evidence.blocked_connections)
    return advice.with_steps(stop, connect).with_details(*lines)


def _list_restorable_members(state: ClusterState) -> list[str]:
    """Return the members with data in whose files no damage was seen.

    A member that the others have removed does not start on its data. One that they have left behind has intact data.
    """
    unusable = state.damaged.keys() - find_members_left_behind(state.cluster, state.facts, state.quorum)
    return [
        name
        for name, facts in state.facts.items()
        if facts.data_dir.has_wal and name not in unusable and not faults.describe_database_damage(facts)
    ]


def advise_on_newer_data(evidence: Evidence) -> Advice | None:
    """Let the operator choose the data, before any member joins a cluster that may be the wrong one.

    If all members serve the same data, none has to join, and the row about missing data says the same.
    """
    state, copies = evidence.state, evidence.newer_copies
    left_out = faults.find_hosts_left_out(state) if evidence.member_to_rebuild else ()
    are_all_serving = len(state.serving_members) == len(state.cluster.hosts)
    if not (copies or left_out) or state.quorum is None:
        return None
    if are_all_serving and not evidence.data_difference and not state.quorum.has_any_corrupt_alarm:
        return None
    serving = join_names(state.serving_members)
    headline = f"DATA MISSING: the cluster of {serving} serves clients, but lacks newer writes."
    missing = evidence.missing_data or MissingData(())
    details = [f"newer: {copy.description}: {missing.explain(copy)}" for copy in copies]
    if not copies:
        headline = f"DATA NOT VERIFIED: {serving} serves clients as a cluster without {join_names(left_out)}."
    if unlisted := [name for name in left_out if name not in state.quorum.membership_by_host]:
        details.append(f"{serving} does not list {join_names(unlisted)}, as after a start without data")
    details.append(f"served now: revision {max(state.statuses[name].revision for name in state.serving_members)}")

    restores = [
        run_step(f"To keep revision {copy.revision}, restore it", state.restore_command(*copy.restore_options))
        for copy in copies
    ]
    sources = [name for name in left_out if name in _list_restorable_members(state)]
    advice = Advice(headline, members=state.serving_members, details=tuple(details))
    advice = _add_uncompared_members(advice, evidence, sources).with_alternatives(*restores)
    advice = advice.with_alternatives(*(member_restore_step(state, name) for name in sources))
    advice = advice.with_steps(CHOOSE_DATA_STEP) if advice.alternatives else advice.with_steps(*bring_back_steps(state))
    return advice.with_alternatives(_keep_served_data_step(evidence, has_left_out_hosts=bool(left_out)))


def _add_uncompared_members(advice: Advice, evidence: Evidence, sources: list[str]) -> Advice:
    """Name the sources whose revision is unknown, such as a survivor that was restarted without a quorum.

    If the newest known copy is a snapshot, they are offered before it: the plan of their restore compares the two.
    """
    missing = evidence.missing_data
    if missing is None:
        return advice
    names = [name for name in sources if name not in missing.compared_members]
    advice = advice.with_details(*(f"not compared: {name} gave no revision, and may be the newest" for name in names))
    if evidence.newer_copies and evidence.newer_copies[0].host:
        return advice
    undamaged_names = [name for name in names if name not in faults.find_damaged_members(evidence.state)]
    return advice.with_alternatives(*(member_restore_step(evidence.state, name) for name in undamaged_names))


def _keep_served_data_step(evidence: Evidence, *, has_left_out_hosts: bool) -> NextStep:
    """A confirmation needs a store. It gives up snapshots, but not the data of a member: that has to be rebuilt."""
    holders = [copy.host for copy in evidence.newer_copies if copy.host and copy.is_in_use]
    has_store = evidence.backup is not None and not evidence.backup.stores_missing
    name = evidence.member_to_rebuild or next(iter(holders), "")
    if not name or (has_store and not holders and not has_left_out_hosts):
        text = "Only if the data that is served is right, confirm that"
        return run_step(text, build_confirmation_command(evidence.cluster))
    command = join_command(evidence.state, name, "--accept", Override.CURRENT_DATA)
    return run_step(f"Only if the data that is served is right, let {name} copy it", command)


def advise_on_unlisted_voters(evidence: Evidence) -> Advice | None:
    """Advise on voters that the cluster file lacks."""
    cluster, quorum = evidence.cluster, evidence.state.quorum
    voters = quorum.unlisted_voters if quorum else faults.find_blocking_voters(evidence.state)
    never_started = [voter.member_id for voter in voters if not voter.client_urls]
    if quorum and never_started:
        tolerated_failures = max(0, len(quorum.voters) - len(never_started) - quorum.majority)
        headline = (
            f"{', '.join(never_started)} has a vote, but has never started: the cluster tolerates "
            f"{plural(tolerated_failures, 'failure')} now."
        )
        keeping = NextStep("fix", "To keep it, add its host to the cluster file, and replace it")
        return Advice(headline, (remove_member_step(cluster, never_started[0], "Remove it"),), (), (keeping,))
    if not any(voter.client_urls for voter in voters):  # without a quorum, those have a row of their own
        return None
    others = ", ".join(voter.name or voter.member_id for voter in voters)
    headline = f"The cluster has members that are not in the cluster file: {others}."
    advice = Advice(headline, (NextStep("fix", "Add them to the file"),))
    if quorum and cluster.is_externally_managed:
        text = f"If the host of {voters[0].name or voters[0].member_id} is permanently lost, remove that member"
        return advice.with_alternatives(remove_member_step(cluster, voters[0].member_id, text))
    if quorum and (name := voters[0].name):
        command = build_member_command(cluster, "remove-member", name)
        return advice.with_alternatives(NextStep("fix", f"To remove {name}, add it to the file, then run", command))
    return advice


def advise_on_corrupt_members(evidence: Evidence) -> Advice | None:
    """Advise to rebuild a member that causes a CORRUPT alarm, unless a learner has to be finished first."""
    state, quorum = evidence.state, evidence.state.quorum
    if quorum is None or not evidence.member_to_rebuild or any(entry.learner for entry in quorum.members):
        return None
    names = [name for name in quorum.corrupt_members if name in state.facts]
    # One that did not answer was not compared. It is rebuilt only from members that agree.
    if not names or (evidence.data_difference and names[0] not in state.views):
        return None
    result = "which clears the alarm" if len(quorum.corrupt_members) == 1 else "and check again"
    rebuild = rebuild_step(state.cluster, names[0], f"Rebuild {names[0]}, {result}; its data is kept")
    headline = f"the data on {join_names(names)} differs from the majority."
    return Advice(headline, (rebuild,), (names[0],), details=describe_unconfirmed_blame(quorum))


def advise_on_unknown_learner(evidence: Evidence) -> Advice | None:
    """Advise to remove a learner that keeps a member from joining: etcd allows only one."""
    name, quorum = evidence.member_to_rebuild, evidence.state.quorum
    if not name or quorum is None:
        return None
    for entry in quorum.members:
        if entry.learner and entry not in quorum.membership_by_host.values():
            text = f"Remove the learner at {', '.join(entry.peer_urls)}"
            headline = f"{name} can't join while a learner is listed that is not in the cluster file."
            return Advice(headline, (remove_member_step(evidence.cluster, entry.member_id, text),), (name,))
    return None


def advise_on_unlisted_host(evidence: Evidence) -> Advice | None:
    """Advise to add a host that the serving members do not list."""
    state, name = evidence.state, evidence.member_to_rebuild
    if not name or state.quorum is None or name in state.quorum.membership_by_host:
        return None
    command = build_member_command(state.cluster, "add-member", name)
    if state.quorum.has_any_corrupt_alarm:
        addition = run_step(f"Add {name}, which clears the alarm if the others have the same data", command)
        return Advice(f"{name} is not a member.", (addition,), (name,))
    deletion = NextStep("fix", "If that is intended, delete it from the cluster file")
    headline = f"{name} is not a member; the others serve clients."
    return Advice(headline, (run_step(f"Add {name}", command),), (name,), (deletion,))


def advise_on_member_without_data(evidence: Evidence) -> Advice | None:
    """Advise to replace a member while the others serve."""
    state, name = evidence.state, evidence.member_to_rebuild
    if not name or state.quorum is None:
        return None
    member, text = state.member(name), f"Rebuild {name}"
    if name in evidence.damaged_members:
        headline = f"{name} can't serve its data"
        if state.facts[name].data_dir.has_wal:
            text += "; its data stays on its host"
    elif member.unsaved:
        headline, text = _describe_unsaved_data(state, name), f"Restart no member, and rebuild {name}"
    elif state.quorum.membership_by_host[name].learner:
        headline = f"{name} is only a learner: adding or replacing it was interrupted"
    else:
        headline = f"{name} has {_describe_other_data(member, state.current_timeline_number)}"
    if not evidence.alarms:
        headline += "; the other members still serve clients"
    other_names = [host.name for host in state.observed.hosts if host.unsaved and host.name != name]
    details = tuple(f"{_describe_unsaved_data(state, other_name)}, too" for other_name in other_names)
    advice = Advice(f"{headline}.", (rebuild_step(state.cluster, name, text),), (name,), details=details)
    if not other_names or not state.cluster.snapshots.stores or _is_backed_up(evidence):
        return advice
    backup = Command("snapshot-backup", cluster=state.cluster)
    return advice.with_steps(NextStep("fix", "Take a backup now, since a reboot would lose the data", backup))


def _is_backed_up(evidence: Evidence) -> bool:
    """Whether the newest backup has the revision that the members serve."""
    revision = max(evidence.state.statuses[name].revision for name in evidence.state.serving_members)
    return evidence.backup is not None and evidence.backup.data_position[1] >= revision


def _describe_unsaved_data(state: ClusterState, name: str) -> str:
    facts = state.facts[name]
    used_dir = (facts.service.environ or {}).get("ETCD_DATA_DIR")
    if any(directory.path == used_dir != facts.data_dir.path for directory in facts.data_dir.all):
        return f"{name} runs on {used_dir}, but would look for its data in {facts.data_dir.path} at its next start"
    return f"{name} has deleted data, which is only in the running etcd"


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


def advise_on_misnamed_members(evidence: Evidence) -> Advice | None:
    """Advise to restart members that are listed with the name of another one, which has run on a copy of their data."""
    state, cluster = evidence.state, evidence.cluster
    entries = state.quorum.membership_by_host if state.quorum else {}
    names = tuple(name for name, entry in entries.items() if entry.name != name and entry.name in entries)
    if not names:
        return None
    headline = f"The member list has the name and the client address of another member for {join_names(names)}."
    return Advice(headline, (_restart_step(cluster),), names, details=("a member enters both when it starts",))


def advise_on_missing_voter(evidence: Evidence) -> Advice | None:
    """Advise to replace a member that raft lacks: it runs, but does not serve until then."""
    state, cluster, membership = evidence.state, evidence.cluster, evidence.wrong_voters
    if membership is None:
        return None
    names = tuple(match_hosts_to_members(cluster.members, membership.missing_entries, ids={}))
    # Without its host, such a member looks the same as one that is unreachable.
    failing = {member.name for member in cluster.members} - state.views.keys()
    if not names or state.unreachable_hosts or not failing <= set(names):
        return None
    if evidence.has_hosts:
        step = rebuild_step(cluster, names[0], f"Rebuild {names[0]}, and then check again")
    else:
        text = f"Remove {names[0]} (`etcdctl member remove`), add it again without data, and check again"
        step = NextStep("fix", text, members=names[:1])
    return Advice(_describe_wrong_voters(membership), (step,), names)


def advise_on_removed_voter(evidence: Evidence) -> Advice | None:
    """Advise to start each member with etcd 3.7, or else to restore.

    With etcd 3.6, neither a restart nor a replacement removes a voter: a new member gets those of the leader
    (design.md#voters).
    """
    if evidence.wrong_voters is None:
        return None
    headline = _describe_wrong_voters(evidence.wrong_voters)
    if all(rebuilds_voters_at_start(view.status.version) for view in evidence.state.views.values()):
        return Advice(headline, (_restart_step(evidence.cluster),))
    return Advice(headline, _upgrade_steps(evidence.cluster), alternatives=(_restore_step(evidence),))


def _describe_wrong_voters(membership: Membership) -> str:
    return f"WRONG VOTERS: {membership.difference}. The cluster may not survive the loss of a member."


def _restart_step(cluster: Cluster) -> NextStep:
    text = f"Restart the members one by one; {_RESTART_NOTE}"
    if cluster.is_externally_managed:
        return NextStep("fix", text)
    return run_step(text, Command("maintain-cluster", "--all", cluster=cluster))


def _upgrade_steps(cluster: Cluster) -> tuple[NextStep, ...]:
    version = NEWEST_ETCD_VERSIONS["3.7"]
    if cluster.is_externally_managed:
        return (NextStep("fix", f"Upgrade to etcd {version} with the tool that manages the cluster; {_RESTART_NOTE}"),)
    # A rehearsal first starts a majority of the listed members, which is no quorum with these voters (seen).
    command = Command("upgrade-cluster", "--accept", Override.NO_REHEARSAL, cluster=cluster)
    upgrade = run_step(f"Upgrade etcd without the rehearsal, which fails with these voters; {_RESTART_NOTE}", command)
    if cluster.release.version_set and rebuilds_voters_at_start(cluster.release.version):
        return (upgrade,)
    return NextStep("fix", f'Set `version: "{version}"` below `etcd` in the cluster file'), upgrade


def _restore_step(evidence: Evidence) -> NextStep:
    """A restore writes a new log, whose voters are those of the cluster file (design.md#voters)."""
    backup_command = Command("snapshot-backup", cluster=evidence.cluster)
    text = Message(
        "To keep this version of etcd, stop all clients that write, run ",
        backup_command.in_backticks,
        ", and restore that backup",
    )
    if not evidence.has_hosts:
        return NextStep("fix", Message(text, " by hand"))
    # No write is undone, so the leases and their keys are still valid.
    return run_step(text, evidence.state.restore_command("--snapshot", "latest", "--leases", "keep"))
