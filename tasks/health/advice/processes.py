"""The advice for members that have their data, but do not run or do not answer. Pure.

:mod:`tasks.health.advice.diagnoses` has the conditions. None of this advice is to replace data.
"""

from collections import Counter
from collections.abc import Iterator

from tasks.base.config.commands import describe_unregistering
from tasks.base.messages import Command, Message
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.units import format_age, format_size
from tasks.data.cluster import faults
from tasks.data.cluster.member_probe import MemberProbe, PortAnswer, ProcessProbe
from tasks.errors import TransientHostError
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice
from tasks.health.advice.steps import bootstrap_step, bring_back_steps, describe_reasons, join_names, rebuild_step
from tasks.machines.etcd.errors import LoginTimedOut
from tasks.machines.hosts.kinds import describe_log_location
from tasks.machines.install.binaries import keeps_own_version
from tasks.machines.releases.etcd_versions import find_next_version, parse_version
from tasks.machines.timelines import rules

#: Seconds in which a new process may not serve yet: members that start together wait 7 s for each other's hash.
_START_SECONDS = 30
_ANSWER_TEXTS: dict[PortAnswer | None, str] = {
    "serves": "serves",
    "no-quorum": "answers, but completes no read",
    "none": "no answer",
    None: "not asked",
}


def _list_processes(evidence: Evidence) -> dict[str, ProcessProbe]:
    """The processes of the members that run and do not serve, by name."""
    return {name: probe.process for name, probe in evidence.probes.items() if probe.process}


def advise_on_frozen_processes(evidence: Evidence) -> Advice | None:
    """Advise to let processes continue that a signal has stopped."""
    names = tuple(name for name, process in _list_processes(evidence).items() if process.is_frozen)
    if not names:
        return None
    steps = []
    for name in names:
        command = f"kill -CONT {evidence.state.facts[name].service.main_pid}"
        steps.append(NextStep("fix", f"On {name}, let it continue: `{command}`", members=(name,)))
    return Advice(f"etcd is frozen on {join_names(names)}: a signal or a debugger has stopped it.", tuple(steps), names)


def advise_on_stalled_disks(evidence: Evidence) -> Advice | None:
    """Advise on processes that wait for a disk which does not respond."""
    names = tuple(name for name, process in _list_processes(evidence).items() if process.is_blocked)
    if not names:
        return None
    text = (
        "Find out why (`dmesg`; a frozen filesystem, a lost connection to the storage); etcd then continues by itself"
    )
    headline = f"etcd waits for its disk on {join_names(names)}, which does not respond."
    return Advice(headline, (NextStep("disk", text, members=names),), names)


def advise_on_exhausted_connections(evidence: Evidence) -> Advice | None:
    """Advise on members whose clients have used up all connections."""
    processes = {name: process for name, process in _list_processes(evidence).items() if process.is_out_of_connections}
    if not processes:
        return None
    connections_by_client, details = Counter[str](), list[str]()
    for name, process in processes.items():
        connections_by_client.update(process.connections_by_client)
        details.append(
            f"{name}: {sum(process.connections_by_client.values())} connections of clients, and "
            f"{process.open_files} open files; its limit is {process.max_open_files}"
        )
    names = tuple(processes)
    steps = [
        NextStep("fix", "Raise its limit of open files (LimitNOFILE), and restart one member at a time", members=names)
    ]
    for address, count in connections_by_client.most_common(1):
        steps.insert(
            0, NextStep("fix", f"Restart the client at {address}, which has {count} connections open", members=names)
        )
    headline = f"etcd accepts no more connections on {join_names(names)}; clients that are connected keep theirs."
    return Advice(headline, tuple(steps[:1]), names, tuple(steps[1:]), tuple(details))


def advise_on_first_start(evidence: Evidence) -> Advice | None:
    """Advise on the voters of a new cluster that have not started: other data would not help them."""
    state = evidence.state
    names = tuple(
        name
        for name in evidence.members_to_start
        if faults.has_never_served(state.cluster.host(name), state.facts[name])
    )
    if not names:
        return None
    headline = f"The cluster was created, but etcd has never served on {join_names(names)}."
    advice = Advice(headline, (bootstrap_step(state.cluster, "Finish the bootstrap"),), names)
    if failing := tuple(name for name in names if state.facts[name].service.exits and name not in state.drift):
        return advice.with_steps(
            NextStep("fix", "Correct the cause, in the cluster file or on the host", members=failing)
        )
    return advice


def advise_on_interrupted_restore(evidence: Evidence) -> Advice | None:
    """Advise to start the members that a restore has held, on the data that is current."""
    switched = [step.host.name for step in evidence.start_steps if step.what == "switch"]
    held = [step.host.name for step in evidence.start_steps if step.what == "lift the hold"]
    if switched:
        headline = "A restore was interrupted after the first member was switched to its data."
        instruction = f"Finish it on {join_names(switched)}"
    elif held:
        headline = f"A restore was interrupted before it changed anything, and {join_names(held)} is still held."
        instruction = "Start etcd"
    else:
        return None
    return Advice(headline, (bootstrap_step(evidence.cluster, instruction),), evidence.members_to_start)


def advise_on_missing_state_files(evidence: Evidence) -> Advice | None:
    """Advise on members that serve, but would not start again."""
    names = evidence.members_to_start
    if not names or not set(names) <= set(evidence.state.serving_members):
        return None
    headline = f"{join_names(names)} serves, but could not restart: its state file is missing."
    return Advice(headline, (bootstrap_step(evidence.cluster, "Write it again"),), names)


def advise_on_missing_installation(evidence: Evidence) -> Advice | None:
    """Advise on hosts that have only the data left."""
    names, cluster = evidence.members_to_start, evidence.cluster
    if not names or any(facts.service.known for facts in evidence.state.facts.values()):
        return None
    step = bootstrap_step(cluster, "Install etcd again; it will serve that data")
    removal = NextStep("fix", Message("If the cluster was destroyed on purpose, ", describe_unregistering(cluster)))
    return Advice(f"etcd is not installed, but its data is still on {join_names(names)}.", (step,), names, (removal,))


def advise_on_old_programs(evidence: Evidence) -> Advice | None:
    """Advise the next version of an upgrade if no host shows which one the data needs: that one can't be too new."""
    state, cluster = evidence.state, evidence.cluster
    version_by_name = faults.find_too_old_members(state)
    names = tuple(host.name for host in state.observed.hosts if state.current_timeline_number in dict(host.data))
    if not names or not set(names) <= version_by_name.keys() or not evidence.members_to_start:
        return None
    version = find_next_version(min((version_by_name[name] for name in names), key=parse_version))
    if version is None:
        return None
    headline = f"The installed etcd is older than the data on {join_names(names)}."
    start = bootstrap_step(cluster, f"Install etcd {version}, and start it")
    advice = Advice(headline, (*bring_back_steps(state), start), names)
    if any(keeps_own_version(cluster, cluster.host(name), state.facts[name]) for name in names):
        text = f'Set `version: "{version}"` below `etcd` in the cluster file, since that version may not be skipped'
        return advice.with_steps(NextStep("fix", text))
    return advice


def advise_on_drift(evidence: Evidence) -> Advice | None:
    """Advise to repair the hosts of members that fail, and that differ from the cluster file."""
    state = evidence.state
    candidates = (*evidence.members_to_start, *evidence.silent_members)
    names = tuple(name for name in faults.find_members_to_repair(state) if name in candidates)
    if not names:
        return None
    headline = f"etcd does not serve on {join_names(names)}, whose setup differs from the cluster file."
    findings = [finding for name in names for finding in state.drift[name]]
    repair = bootstrap_step(state.cluster, "Repair what differs, and start etcd")
    advice = Advice(headline, (repair,), names, details=tuple(finding.summary for finding in findings))
    for conflict in (finding for finding in findings if finding.remedy):
        text = Message(conflict.summary, ": ", conflict.remedy)
        advice = advice.with_steps(NextStep("fix", text, members=(conflict.host or "",)))
    return advice


def _list_exiting_members(evidence: Evidence) -> tuple[str, ...]:
    return tuple(name for name in faults.find_exiting_members(evidence.state) if name in evidence.members_to_start)


def advise_on_stopped_members(evidence: Evidence) -> Advice | None:
    """Advise to start members that have the current data."""
    state = evidence.state
    names = tuple(name for name in evidence.members_to_start if name not in _list_exiting_members(evidence))
    if not names:
        return None
    headline = f"{join_names(names)} stopped, but the data is still there."
    return Advice(headline, (bootstrap_step(state.cluster, "Start etcd, which keeps all data"),), names)


def advise_on_exiting_members(evidence: Evidence) -> Advice | None:
    """Say that members end for a reason that is not known here, and what was looked at."""
    names = _list_exiting_members(evidence)
    if not names:
        return None
    headline = f"etcd does not stay up on {join_names(names)}; no damage of its data was seen."
    start = bootstrap_step(evidence.cluster, "Start etcd")
    return _leave_to_operator(evidence, names, headline, "and correct it").with_steps(start)


def advise_on_blocked_client_ports(evidence: Evidence) -> Advice | None:
    """Advise on members that serve only programs on their own host."""
    probes = evidence.probes
    names = tuple(
        name for name in probes if (probes[name].loopback_port, probes[name].client_port) == ("serves", "none")
    )
    if not names:
        return None
    errors = evidence.state.member_errors
    details = describe_reasons({name: errors[name].message for name in names if name in errors})
    text = (
        "Let clients reach that address: look at the firewall of the host, and at the addresses in etcd's certificate"
    )
    headline = f"etcd serves on {join_names(names)}, but only on the loopback address."
    return Advice(headline, (NextStep("fix", text, members=names),), names, details=details)


def advise_on_busy_members(evidence: Evidence) -> Advice | None:
    """Advise to wait for members that are doing something which ends by itself."""
    activities = {name: _describe_activity(evidence.probes.get(name)) for name in evidence.silent_members}
    if not any(activities.values()):
        return _advise_on_stalled_connections(evidence)
    names = tuple(name for name, activity in activities.items() if activity)
    details = describe_reasons({name: activities[name] for name in names})
    step = bootstrap_step(evidence.cluster, "Wait until it is ready")
    if rules.next_replace_step(evidence.timelines):  # bootstrap-cluster refuses while a member has to be rebuilt
        step = NextStep("wait", "Wait some seconds, and check again")
    return Advice(f"etcd is not ready yet on {join_names(names)}.", (step,), names, details=details)


def _advise_on_stalled_connections(evidence: Evidence) -> Advice | None:
    """Members keep their connections during a partition, and TCP waits ever longer before it sends again."""
    names = evidence.silent_members
    is_stalled = any(process.stalled_peer_connections for process in _list_processes(evidence).values())
    outcomes = {handshake.outcome for handshake in evidence.handshakes}
    if not is_stalled or evidence.state.unreachable_hosts or outcomes != {"accepted"}:
        return None
    headline = f"etcd on {join_names(names)} still waits for connections that a fault of the network has stalled."
    step = NextStep("wait", "Wait until TCP sends again, which takes two minutes at most, and check again")
    return Advice(headline, (step,), names, details=("new connections between the members work",))


def _describe_activity(probe: MemberProbe | None) -> str:
    if probe is None or probe.process is None:
        return ""
    if probe.client_port == "serves":
        return "it has begun to serve during this check"
    if probe.metrics and probe.metrics.is_defragmenting:
        return "it defragments its database"
    if probe.metrics and probe.metrics.is_loading_snapshot:
        return "it copies the database of the leader"
    return f"it was started {probe.process.age_seconds} s ago" if probe.process.age_seconds < _START_SECONDS else ""


def advise_on_silent_members(evidence: Evidence) -> Advice | None:
    """Say that members do not answer for a reason that is not known here, and what was looked at."""
    names = evidence.silent_members
    if not names:
        return None
    headline = f"etcd runs on {join_names(names)}, but does not answer there; nothing that was looked at shows why."
    return _leave_to_operator(evidence, names, headline, "and correct it; if none shows, restart etcd there")


def _leave_to_operator(evidence: Evidence, names: tuple[str, ...], headline: str, instruction: str) -> Advice:
    """The advice without a known cause. A member may be rebuilt from the others, but nothing speaks for a restore."""
    state, cluster = evidence.state, evidence.cluster
    details = describe_reasons({name: "; ".join(_list_observations(evidence, name)) for name in names})
    log_location = describe_log_location(cluster.host(names[0]))
    review = NextStep("review", f"Find the cause ({log_location}), {instruction}", members=names)
    advice = Advice(
        headline,
        (*bring_back_steps(state), review),
        names,
        details=(*describe_reasons(evidence.failures | evidence.last_errors), *details),
    )
    other_voters = state.observed._replace(hosts=tuple(host for host in state.observed.hosts if host.name != names[0]))
    if state.quorum is None or not rules.has_timeline_quorum(other_voters, state.current_timeline_number):
        return advice
    text = f"If the cause is in its data, rebuild {names[0]} from the others; its data stays on its host"
    return advice.with_alternatives(rebuild_step(cluster, names[0], text))


def _list_observations(evidence: Evidence, name: str) -> Iterator[str]:
    """What was looked at, and what was not."""
    facts, probe = evidence.state.facts[name], evidence.probes.get(name)
    free_bytes = facts.data_dir.free_bytes
    yield "disk: not read" if free_bytes is None else f"disk: {format_size(free_bytes)} free"
    if facts.data_dir.database_header:
        yield f"database: {faults.describe_database_damage(facts) or 'its first pages are valid'}"
    else:
        yield "database: not read"
    if probe is None:
        yield "ports, process and network: not looked at"
        return
    if probe.process is None:
        yield "its addresses and ports are free"
        return
    yield f"process: has run for {format_age(probe.process.age_seconds)}, with {probe.process.open_files} open files"
    yield f"loopback port: {_ANSWER_TEXTS[probe.loopback_port]}"
    if probe.metrics is None:
        yield "metrics: not read"
    else:
        yield f"metrics: it has {'a' if probe.metrics.has_leader else 'no'} leader"
    outcomes = [handshake.outcome for handshake in evidence.handshakes if name in (handshake.source, handshake.target)]
    yield f"handshakes with peers: {outcomes.count('accepted')} of {len(outcomes)} completed"


def advise_on_missing_leader(evidence: Evidence) -> Advice | None:
    """Advise on members that have no quorum, if only their client ports are known."""
    state = evidence.state
    if evidence.has_hosts or not evidence.is_quorum_lost:
        return None
    if state.views:
        backup = Command("snapshot-backup", cluster=state.cluster)
        step = run_step("Store the newest data, before you start the other members", backup)
        return Advice(f"{join_names(state.views)} can only be read.", (step,), tuple(state.member_errors))
    running = [name for name, error in state.member_errors.items() if isinstance(error, LoginTimedOut)]
    others = tuple(name for name in state.member_errors if name not in running)
    step = NextStep("bring-back", "Start the other members, and check the network between all of them", members=others)
    return Advice(f"The login on {join_names(running)} times out, as it does without a quorum.", (step,), others)


def advise_on_unreachable_members(evidence: Evidence) -> Advice | None:
    """Advise on members that do not respond, if only their client ports are known.

    A member that refuses a request, as a learner does, is running: its findings say what is wrong.
    """
    state = evidence.state
    names = tuple(name for name, error in state.member_errors.items() if isinstance(error, TransientHostError))
    if evidence.has_hosts or not names:
        return None
    others = "" if evidence.alarms else "; the other members still serve clients"
    step = NextStep("bring-back", f"Bring {join_names(names)} back", members=names)
    return Advice(f"{join_names(names)} unreachable{others}.", (step,), names)
