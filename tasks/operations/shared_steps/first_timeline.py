"""Which data each member uses: new and adopted timelines, and the phases that write state files. Pure."""

import re
import secrets
import uuid
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.base.config.cluster import Host
from tasks.base.copy_id import CopyId
from tasks.base.messages import Message
from tasks.data.cluster.state import UNMANAGED_TIMELINE, ClusterState
from tasks.errors import Refused, raise_if_errors
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install import unmanaged
from tasks.machines.install.binaries import plan_switch_to_version_of
from tasks.machines.install.data_dirs import CreateEmptyDataDir, RecordTimeline, WriteStateFile, build_state_file
from tasks.machines.install.removal import StopMember
from tasks.machines.install.static_pod_checks import other_manifest_errors
from tasks.machines.plans.model import Phase, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.timelines import rules
from tasks.machines.timelines.host_timelines import get_data_dir_timeline, get_state_file, known_timeline_numbers
from tasks.machines.timelines.record import (
    StateFile,
    Timeline,
    TimelineSource,
    new_timeline,
    new_timeline_number,
    timeline_data_dir,
    timeline_start_time,
)


@dataclass(frozen=True)
class ClusterIdentity:
    """Values for a new cluster, chosen once per run.

    Args:
        number: Time of the run, as a number like those of timelines.
    """

    number: int
    uuid: str
    token: str

    @classmethod
    def generate(cls) -> ClusterIdentity:
        """Values that no other run has."""
        return cls(int(f"{datetime.now(UTC):%Y%m%d%H%M%S}"), str(uuid.uuid4()), secrets.token_hex(8))


class DataDirAssignment(NamedTuple):
    """The phases that write state files, and the timelines on the hosts after all members have been started."""

    phases: list[Phase]
    after_start: rules.ObservedTimelines


def plan_data_dir_assignment(state: ClusterState, identity: ClusterIdentity) -> DataDirAssignment:
    """Plan which data each member uses: empty directories for a new cluster, otherwise the current timeline's.

    Args:
        identity: The identity for the cluster, if it has to be created or adopted.

    Raises:
        Refused: A pod that runs on previous data could not be stopped, or it is unknown which directory is current.
    """
    if not state.current_timeline_number:
        return DataDirAssignment(_plan_empty_cluster(state, identity), state.observed)
    adoption = list[Phase]()
    if not state.cluster.is_externally_managed:  # otherwise, only restores and replacements record a timeline
        adoption = plan_first_timeline(state, current_or_adopted_timeline(state, identity), identity.number).phases
    rule_steps, after_start = rules.sequence(state.observed, rules.next_start_step)
    stops, writes = list[Step](), list[Step]()
    for rule_step in rule_steps:
        if rule_step.what == "stop":
            name = rule_step.host.name
            raise_if_errors(list(other_manifest_errors(state.cluster.host(name), state.facts[name])))
            summary = "stop etcd, which runs on previous data"
            stops.append(Step(name, "stop", summary, StopMember(), destructive=True))
        elif rule_step.what in ("write the state file", "switch", "lift the hold"):
            writes += _plan_missed_version_switch(state, rule_step)
            writes.append(_plan_state_file_write(state, rule_step))
    stop = host_phase("stop-member", "stop members that run on previous data", stops)
    assign = host_phase("assign-data", "assign the data directories to the members", writes)
    return DataDirAssignment([*adoption, stop, assign], after_start)


def _plan_empty_cluster(state: ClusterState, identity: ClusterIdentity) -> list[Phase]:
    """A new, empty cluster. As in a restore, the first state file commits it, after all hosts are prepared."""
    number = new_timeline_number(timeline_start_time(identity.number), known_timeline_numbers(state.facts.values()))
    timeline = new_timeline(state.cluster, number, identity.uuid, identity.token, TimelineSource("empty"))
    creations, writes = [], []
    for host in state.cluster.hosts:
        facts, path = state.facts[host.name], timeline_data_dir(host, number)
        create = CreateEmptyDataDir(path, timeline.for_member(host.name))
        creations.append(Step(host.name, "directory", f"create {path}", create))
        write = WriteStateFile(build_state_file(host, facts, timeline), facts.state)
        writes.append(Step(host.name, "state", f"point etcd to {path}", write))
    return [
        host_phase("create-directory", "create the data directories", creations),
        host_phase("assign-data", "assign the data directories to the members", writes),
    ]


def current_or_adopted_timeline(state: ClusterState, identity: ClusterIdentity) -> Timeline:
    """The current timeline; if no host has a record of it, a new record, with which its data and ids stay as they are.

    There is no record if etcd-flows did not create the cluster, or if all data was deleted under running members.
    """
    number = state.current_timeline_number
    if timeline := state.find_timeline(number):
        return timeline
    hosts = state.cluster.with_only_hosts(state.facts).hosts
    all_settings = (unmanaged.effective_etcd_settings(host, state.facts[host.name]) for host in hosts)
    token = next(filter(None, (settings.get("ETCD_INITIAL_CLUSTER_TOKEN") for settings in all_settings)), "")
    token = re.sub(r"[^A-Za-z0-9._:@+-]", "-", token)[:100]  # etcd takes any text, and needs it only for a new cluster
    if number <= UNMANAGED_TIMELINE:
        number = identity.number
    etcd_id = state.quorum.cluster_id if state.quorum else ""
    return new_timeline(state.cluster, number, identity.uuid, token, TimelineSource("adopted"), etcd_id=etcd_id)


class FirstTimeline(NamedTuple):
    """The phases that record a cluster's first timeline, and the state file of each host that gets one, by name."""

    phases: list[Phase]
    state_files: dict[str, StateFile]


def plan_first_timeline(state: ClusterState, timeline: Timeline, now: int, excluded_host: str = "") -> FirstTimeline:
    """Plan to record a timeline on all hosts that have data of another tool.

    Args:
        now: Time of the run, as a number like those of timelines.
        excluded_host: Name of a host that is left out, since it gets other data.
    """
    records, writes, state_files = [], [], dict[str, StateFile]()
    for host in state.cluster.with_only_hosts(state.facts).hosts:
        facts = state.facts[host.name]
        if host.name == excluded_host:
            continue
        if unmanaged.has_unmanaged_etcd(host, facts) and facts.data_dir.has_data:
            timeline_dir = timeline_data_dir(host, timeline.number)
            path = get_host_kind(host).choose_adopted_data_dir(facts.data_dir.path, timeline_dir)
            summary, why = "record the cluster's first timeline", "it has none"
        elif _uses_unrecorded_data(host, facts):
            path, summary = timeline_data_dir(host, timeline.number, now), "record the timeline of its data"
            why = "it has got its data without etcd-flows"
        else:
            continue
        records.append(Step(host.name, "timeline", summary, RecordTimeline(path, timeline.for_member(host.name)), why))
        state_files[host.name] = build_state_file(host, facts, timeline, path)
        write = WriteStateFile(state_files[host.name], facts.state)
        writes.append(Step(host.name, "state", f"note that the member uses {path}", write))
    phases: list[Phase] = [
        host_phase("record-timeline", "register the data directories", records),
        host_phase("assign-data", "assign the data directories to the members", writes),
    ]
    return FirstTimeline(phases, state_files)


def _uses_unrecorded_data(host: Host, facts: HostFacts) -> bool:
    """Whether a member has other data than its state file names, as after `kubeadm join`, or a restore by hand.

    It gets a directory of its own, under which it is kept, and can be read after the member was switched.
    """
    may_ignore_state_file = bool(facts.state) and not get_host_kind(host).reads_state_file
    if not may_ignore_state_file or facts.data_dir.path != host.paths.data_dir:
        return False
    # A database without a log is what a failed start leaves; the data in the state file may only have lost its link.
    state_file = get_state_file(facts)
    paths_with_data = {directory.path for directory in facts.data_dir.all if directory.has_data}
    has_named_data = state_file is not None and state_file.data_dir in paths_with_data
    return facts.data_dir.has_wal or (facts.data_dir.has_data and not has_named_data)


def _plan_missed_version_switch(state: ClusterState, rule_step: rules.TimelineStep) -> list[Step]:
    """A host that has missed the end of a restore gets the version of the restored data together with that data."""
    facts = state.facts[rule_step.host.name]
    if rule_step.what != "switch" or state.cluster.is_externally_managed:
        return []
    _, timeline = _find_data_dir(facts, rule_step.then.runs)
    step = plan_switch_to_version_of(timeline, facts)
    return [step] if step else []


def _plan_state_file_write(state: ClusterState, rule_step: rules.TimelineStep) -> Step:
    """Write the state file of a host as the rules say."""
    name = rule_step.host.name
    facts = state.facts[name]
    if rule_step.what == "lift the hold" and (state_file := get_state_file(facts)):
        return Step(name, "state", "lift its hold", WriteStateFile(replace(state_file, held=False), facts.state))
    path, timeline = _find_data_dir(facts, rule_step.then.runs)
    if rule_step.what == "write the state file":
        _check_no_later_data(state, facts, path, timeline)
    state_file = build_state_file(state.cluster.host(name), facts, timeline, path, held=rule_step.then.held)
    why = "the system was reinstalled" if rule_step.what == "write the state file" else "a restore was interrupted"
    return Step(name, "state", f"point etcd to {path}", WriteStateFile(state_file, facts.state), why)


def _find_data_dir(facts: HostFacts, number: int) -> tuple[str, Timeline]:
    """Path and record of a timeline's directory, which the rules have seen: the one in use, or else the newest."""
    for directory in (facts.data_dir.in_use, *reversed(facts.data_dir.all)):
        timeline = get_data_dir_timeline(directory)
        if directory and timeline and timeline.number == number:
            return directory.path, timeline
    raise AssertionError(f"{facts.host} has no data of timeline {number}")


def _check_no_later_data(state: ClusterState, facts: HostFacts, path: str, timeline: Timeline) -> None:
    """Without a state file, only names show which directory is current. Refuse if the times of the files disagree."""
    write_times = {directory.path: directory.last_written for directory in facts.data_dir.all}
    write_times[facts.data_dir.path] = max(facts.data_dir.database_written, facts.data_dir.log_written)
    for directory in facts.data_dir.all:
        may_be_current = (
            directory.log and not directory.replaced and get_data_dir_timeline(directory) in (None, timeline)
        )
        if may_be_current and write_times[directory.path] > write_times[path]:
            restore = state.restore_command("--from-data-dir", CopyId.of_directory(facts.host, directory.path))
            raise Refused(
                f"{directory.path} was written after {path}, so it is unknown which of them has the current data",
                host=facts.host,
                remedy=Message(
                    f"if the data in {directory.path} is not needed, move it to another place; if it is current: ",
                    restore,
                ),
            )
