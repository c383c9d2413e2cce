"""After a restore: store the writes of the previous members that are in no snapshot yet.

The safety snapshot is taken while the members still serve, and only of one of them. What they accept until they are
stopped, and what stopped members and those with other data have, is only in their previous directories. These
are read once clients can write again, so that the outage is no longer. A restore of the newest data reads only those
whose hashes it could not compare before.

Each host gets a note about its directory before the commit, which stays until that is done. So if the restore is
interrupted, check-cluster reports it, and bootstrap-cluster or the next restore does the rest.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

from tasks.advice.evidence import Evidence
from tasks.cluster.safety_snapshot import plan_final_backup
from tasks.cluster.state import ClusterState, data_dir_timeline_number, unmanaged_timeline_number
from tasks.config.cluster import Host
from tasks.errors import EtcdFlowsError
from tasks.hosts.facts import DataDir, HostFacts
from tasks.install.actions import WriteConfig
from tasks.install.host_steps import unstored_data_path
from tasks.messages import Command, Message, Options
from tasks.output.progress import emit
from tasks.overrides import Override
from tasks.plans.model import Phase, RunContext, Stage, Step
from tasks.plans.phases import ClusterPhase, build_steps_task
from tasks.restore.hooks import pending_hook_names
from tasks.restore.model import Restore
from tasks.restore.previous_snapshots import (
    PreviousDataDir,
    Replacement,
    describe_interrupted_replacement,
    store_previous_data_dirs,
)
from tasks.ssh.shell import FileWrite
from tasks.timelines.host_timelines import get_data_dir_timeline
from tasks.timelines.loss import UnreadCopy

_PREVIOUS_DATA_TASK = "store-previous-data"


def list_unstored_data_dirs(state: ClusterState) -> list[PreviousDataDir]:
    """Return the directories that a committed restore has replaced, and has not stored yet. Pure."""
    if not state.cluster.snapshots.stores:
        return []
    unmanaged, unstored = unmanaged_timeline_number(state.facts.values()), []
    for name, facts in state.facts.items():
        noted_paths = facts.file(unstored_data_path(state.cluster.host(name))).text.splitlines()
        for directory in facts.data_dir.all:
            is_served = directory.path == facts.data_dir.path and name in state.views
            # A member that is rebuilt gets all its directories marked as replaced, but only the one in use is stored.
            number = data_dir_timeline_number(replace(directory, replaced=False), facts, unmanaged)
            # If the other hosts were reset after the commit, the directory's timeline is the current one again.
            is_replaced = number != state.current_timeline_number or _was_switched_from(facts, directory, number)
            if directory.path in noted_paths and not is_served and is_replaced:
                unstored.append(PreviousDataDir(name, directory.path))
    return unstored


def _was_switched_from(facts: HostFacts, directory: DataDir, number: int) -> bool:
    """Whether a host has left a directory of this timeline, and has run a later one."""
    timelines = [get_data_dir_timeline(other) for other in facts.data_dir.all if not other.prepared]
    has_later_timeline = any(timeline and timeline.number > number for timeline in timelines)
    return has_later_timeline and directory.path != facts.data_dir.path


def add_unfinished_restore(evidence: Evidence) -> Evidence:
    """Add what an interrupted restore has left to do: hooks to run, and data to store. Pure."""
    state = evidence.state
    host_names = tuple(dict.fromkeys(directory.host for directory in list_unstored_data_dirs(state)))
    hook_names = tuple(pending_hook_names(state.facts, state.cluster))
    return replace(evidence, pending_hooks=hook_names, hosts_with_unstored_data=host_names)


def list_data_dirs_to_store(restore: Restore) -> list[PreviousDataDir]:
    """Return what a restore stores: the directories in use that may have other writes, and those left by others. Pure.

    If the data is named, that is all of them, since the members may accept writes until they are stopped.
    """
    state, request = restore.state, restore.request
    directories = list_unstored_data_dirs(state)
    if Override.NO_SAFETY_SNAPSHOT not in request.accept:
        for name, state_file in restore.previous_state_files.items():
            in_use = state.facts[name].data_dir.in_use
            directory = PreviousDataDir(name, state_file.data_dir)
            may_differ = request.choice.is_explicit or directory.name in restore.comparison.open_names
            if may_differ and in_use and not in_use.prepared and in_use.has_data:
                directories.append(directory)
    return sorted(set(directories)) if state.cluster.snapshots.stores else []


def list_names_to_store(restore: Restore) -> set[str]:
    """Return the directories that a restore stores as ``HOST:PATH``, with their paths before and after it. Pure."""
    names = {directory.name for directory in list_data_dirs_to_store(restore)}
    return names | {name for name, new_name in restore.moved_dirs.items() if new_name in names}


def plan_note(state: ClusterState, host: Host, directories: Collection[PreviousDataDir]) -> Step | None:
    """Plan to note on a host which of its directories are to be stored; None if its note says that already."""
    paths = [directory.path for directory in directories if directory.host == host.name]
    if paths == state.facts[host.name].file(unstored_data_path(host)).text.splitlines():
        return None
    summary = f"note that {', '.join(paths) or 'nothing'} is to be stored after the restore"
    return _plan_note_write(host, paths, summary)


def _plan_note_write(host: Host, paths: Sequence[str], summary: str) -> Step:
    note = FileWrite(unstored_data_path(host), "".join(f"{path}\n" for path in paths).encode(), 0o644)
    return Step(host.name, "note", summary, WriteConfig((), (note,)))


def plan_previous_data_storage(
    state: ClusterState, directories: Sequence[PreviousDataDir], replacement: Replacement, *, is_optional: bool = False
) -> ClusterPhase:
    """Plan to store each directory that no other copy contains, and to clear the notes.

    The outcome gets the comparison of the restored data with these directories.

    Args:
        is_optional: Whether the operator has accepted that they stay only on the hosts if this fails.
    """
    summary = "store the previous data directories that have writes which are in no snapshot"
    steps = (Step("", _PREVIOUS_DATA_TASK, summary),) if directories else ()
    work = partial(_store_and_clear_notes, state, directories, replacement, is_optional=is_optional)
    return ClusterPhase(_PREVIOUS_DATA_TASK, "store the last writes from before the restore", steps, work)


def plan_rest_of_interrupted_restore(state: ClusterState, accept: Collection[str]) -> list[Phase | Stage]:
    """Plan what a restore does after its members serve, if it has not got that far."""
    directories = list_unstored_data_dirs(state)
    if not directories:
        return []
    replacement = describe_interrupted_replacement(state, directories)
    is_optional = Override.NO_SAFETY_SNAPSHOT in accept
    return [
        plan_previous_data_storage(state, directories, replacement, is_optional=is_optional),
        plan_final_backup(state, "the restore"),
    ]


def _store_and_clear_notes(
    state: ClusterState,
    directories: Sequence[PreviousDataDir],
    replacement: Replacement,
    context: RunContext,
    *,
    is_optional: bool,
) -> None:
    outcome = context.outcome
    reachable = [directory for directory in directories if directory.host not in outcome.lost_hosts]
    unreachable = [UnreadCopy(directory.name, "unreachable") for directory in directories if directory not in reachable]
    outcome.comparison = (outcome.comparison or replacement.comparison).updated_with((), unreachable)
    try:
        outcome.comparison = store_previous_data_dirs(state, reachable, replacement, outcome.comparison)
    except EtcdFlowsError as error:
        if not is_optional:
            waiver = Command("bootstrap-cluster", "--accept", Override.NO_SAFETY_SNAPSHOT, cluster=state.cluster)
            error.state = "the members serve the restored data; the previous data stays on the hosts"
            error.remedy = Message(error.remedy or "run it again", "; only if that data is not needed: ", waiver)
            raise
        emit(
            "warning",
            Message(
                "the previous data is not stored (",
                Options("--accept", Override.NO_SAFETY_SNAPSHOT),
                "): ",
                error.message,
            ),
        )
    for host in map(context.lock.host, dict.fromkeys(directory.host for directory in reachable)):
        step = _plan_note_write(host, (), "remove the note about its previous data")
        write_note = build_steps_task("write-note", f"write note {host.name}", host, [step], context)
        write_note()
