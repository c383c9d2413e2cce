"""The advice for members that have their data, but do not serve; :mod:`tasks.cluster.faults` finds them. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from tasks.advice.model import Advice
from tasks.cluster import faults
from tasks.cluster.state import ClusterState, from_data_dir_args
from tasks.errors import EtcdFlowsError, join_remedies
from tasks.etcd.members import ClusterView, parse_alarms
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step

CHOOSE_DATA_STEP = NextStep("choose", "Choose the data to keep")


def with_quorum_prefix(state: ClusterState, headline: str) -> str:
    """Return a headline that starts with QUORUM LOST if there is a cluster, and no member has answered a read."""
    if state.views or not state.current_timeline_number:
        return headline
    return f"QUORUM LOST: {headline}"


def with_corrupt_alarm(views: Mapping[str, ClusterView], advice: Advice) -> Advice:
    """Return the advice; during a CORRUPT alarm, with a headline that starts with what clients see."""
    alarms = parse_alarms(line for view in views.values() for line in view.alarms)
    if advice.action == "none" or not any(alarm.kind == "CORRUPT" for alarm in alarms):
        return advice
    return replace(advice, headline=Message("The cluster refuses writes (alarm CORRUPT): ", advice.headline))


def with_store_to_bring_back(advice: Advice, errors: Sequence[EtcdFlowsError], purpose: str = "") -> Advice:
    """Return the advice, with the errors of stores as details, and a step with their remedies.

    Args:
        purpose: Why the store is needed; it follows the word "since".
    """
    task = f"Bring the store back, since {purpose}" if purpose else "Bring the store back"
    remedies = join_remedies(errors)
    step = NextStep("store", Message(f"{task}: ", remedies) if remedies else task)
    return advice.with_details(*(error.message for error in errors)).with_steps(step)


def describe_reasons(reasons: Mapping[str, str | Message]) -> tuple[str | Message, ...]:
    """Return one line for each different reason, after the names of the members that it applies to."""
    names_by_reason = dict[str | Message, list[str]]()
    for name, reason in reasons.items():
        names_by_reason.setdefault(reason.rstrip("."), []).append(name)
    return tuple(Message(f"{', '.join(names)}: ", reason) for reason, names in names_by_reason.items())


def bootstrap_step(state: ClusterState, text: str) -> NextStep:
    """Return a step that runs bootstrap-cluster, which repairs hosts and starts their members."""
    return run_step(text, Command("bootstrap-cluster", cluster=state.cluster))


def review_step(names: Iterable[str]) -> NextStep:
    """Return the step that precedes giving up data: only etcd's log shows whether it fails because of that data."""
    text = "If the cause is on the host or in the cluster file, correct it, and check again"
    return NextStep("review", text, members=tuple(names))


def with_hosts_to_bring_back(state: ClusterState, advice: Advice) -> Advice:
    """Return advice whose commands need or give up the hosts that do not respond, with the step to bring them back."""
    if not state.unreachable_hosts:
        return advice
    text = f"Bring {', '.join(state.unreachable_hosts)} back, if possible, and check again"
    return advice.with_steps(NextStep("bring-back", text, members=state.unreachable_hosts))


def advise_on_faults(state: ClusterState) -> Advice | None:
    """Advise on what neither starting nor replacing a member corrects; None if there is nothing of that kind."""
    return (
        _advise_on_two_clusters(state)
        or _advise_on_disks(state)
        or _advise_on_file_owners(state)
        or _advise_on_first_start(state)
        or _advise_on_changed_addresses(state)
    )


def _advise_on_two_clusters(state: ClusterState) -> Advice | None:
    names = faults.find_separate_members(state)
    if not names or state.quorum is None:
        return None
    name, others = names[0], state.quorum.healthy
    sides = "; and ".join(
        f"{', '.join(side)} (revision {state.statuses[side[0]].revision})" for side in (others, names)
    )
    headline = f"TWO CLUSTERS serve clients: {sides}."
    if 2 * len({*others} - {*state.damaged}) <= len(state.cluster.hosts):  # too few to rebuild a member from
        sources = [host for host, facts in state.facts.items() if facts.data_dir.has_wal and host not in state.damaged]
        restores = tuple(member_restore_step(state, source) for source in sources)
        advice = Advice("choose", headline, (CHOOSE_DATA_STEP,), (*others, *names), restores)
    else:
        flow = "replace-member" if name in state.quorum.membership_by_host else "add-member"
        rebuild = run_step(
            f"To keep the data of {', '.join(others)}, rebuild {name}; its data stays on its host",
            state.cluster.member_change_command(flow, name),
        )
        advice = Advice("replace", headline, (rebuild,), names, (member_restore_step(state, name),))
    return with_hosts_to_bring_back(state, advice.with_details("each may have writes that the other lacks"))


def build_member_restore_command(state: ClusterState, name: str, *options: str) -> Command:
    """Return the command that shows how the data of one member would be restored on all."""
    return state.restore_command(*from_data_dir_args(name, state.facts[name].data_dir.path), *options)


def member_restore_step(state: ClusterState, name: str, *options: str) -> NextStep:
    """Return the step that keeps the data of one member; ``options`` are further ones of disaster-restore."""
    command = build_member_restore_command(state, name, *options)
    return run_step(f"To keep the data of {name}, restore it on all members", command)


def _advise_on_disks(state: ClusterState) -> Advice | None:
    disk_faults = faults.find_disk_faults(state)
    if not disk_faults:
        return None
    steps = []
    if read_only := tuple(name for name, fault in disk_faults.items() if fault == "read-only"):
        text = (
            f"On {', '.join(read_only)}, check the disk (`dmesg` shows why), and mount it read-write, "
            "or mount a new, empty one there"
        )
        steps.append(NextStep("disk", text, members=read_only))
    if full := tuple(name for name, fault in disk_faults.items() if fault == "full"):
        steps.append(NextStep("space", f"Free up disk space on {', '.join(full)}", members=full))
    problems = {
        name: f"the filesystem of {state.cluster.host(name).paths.data_dir} is {fault}"
        for name, fault in disk_faults.items()
    }
    return Advice(
        "disk",
        with_quorum_prefix(state, f"etcd can't write to its disk on {', '.join(disk_faults)}."),
        (*steps, bootstrap_step(state, "Start etcd")),
        tuple(disk_faults),
        details=describe_reasons(problems),
    )


def _advise_on_file_owners(state: ClusterState) -> Advice | None:
    """Advise on members that do not start on files of another user, where bootstrap-cluster changes no owner."""
    # The unit of another tool may not restart etcd, which then does not count as failing.
    failed_units = {name for name, facts in state.facts.items() if facts.service.active == "failed"}
    failing = {*faults.find_failing_members(state), *(failed_units - state.hosts_with_drift)}
    owners = {name: users for name, users in faults.find_files_of_other_users(state).items() if name in failing}
    if not owners:
        return None
    steps = []
    for name in owners:
        path = state.facts[name].data_dir.path
        chown = shlex.join(["chown", "-R", "-h", f"--reference={path}", path])
        steps.append(NextStep("fix", f"On {name}, give the data back to its user: `{chown}`", members=(name,)))
    users = ", ".join(sorted({user for users in owners.values() for user in users}))
    headline = with_quorum_prefix(state, f"etcd does not start on {', '.join(owners)}: its files belong to {users}.")
    return Advice("fix", headline, (*steps, bootstrap_step(state, "Start etcd")), tuple(owners))


def _advise_on_first_start(state: ClusterState) -> Advice | None:
    """Advise on voters of a new cluster that do not start: other data would not help them."""
    names = tuple(
        name
        for name in faults.find_failing_members(state)
        if faults.has_never_served(state.cluster.host(name), state.facts[name])
        and state.current_timeline_number in state.member(name).votes
    )
    if not names:
        return None
    correction = NextStep("fix", "Correct the cause, in the cluster file or on the host", members=names)
    headline = f"The cluster was created, but etcd has never served on {', '.join(names)}."
    return Advice("fix", headline, (correction, bootstrap_step(state, "Finish the bootstrap")), names)


def _advise_on_changed_addresses(state: ClusterState) -> Advice | None:
    if not faults.have_all_addresses_changed(state):
        return None
    restore = run_step(
        "If the cluster file is right, restore the members' own newest data at the new addresses",
        Command("disaster-restore", "--plan", cluster=state.cluster),
    )
    headline = "QUORUM LOST: all members have other addresses in the cluster file than they know of each other."
    return Advice("restore", headline, (restore,), tuple(state.facts), details=("only a quorum could update those",))


def advise_on_stalled_members(state: ClusterState, names: tuple[str, ...]) -> Advice:
    """Advise on members that run, but do not serve, before anything is known to be wrong with them."""
    # No QUORUM LOST: the fault may be in the certificate or the program with which they were asked.
    headline = f"etcd runs on {', '.join(names)}, but has not answered a read there."
    repair = bootstrap_step(state, "Repair settings and certificates, and wait for etcd; a failure shows the reason")
    return Advice("repair", headline, (repair,), names)
