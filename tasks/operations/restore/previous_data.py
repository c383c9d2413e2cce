"""The previous data of a restore: which of it is stored, and when.

No restore touches the previous data directories. So they are stored once clients can write again, with all that the
members have accepted until they were stopped. A restore of the newest data reads only those whose hashes it could not
compare before; the data that it has restored is stored as it was read. The exception is a member whose open files were
deleted or replaced: it has its data only until it is stopped, and is asked for a snapshot first.

Each host gets a note about its directory before the commit, which stays until that is done. So if the restore is
interrupted, check-cluster reports it, and bootstrap-cluster or the next restore does the rest.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tasks.base.config.cluster import Host
from tasks.base.copy_id import CopyId
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.data.cluster.needs import check_any_store_writable
from tasks.data.cluster.safety_snapshot import (
    PREVIOUS_DATA_REASON,
    not_stored_error,
    plan_final_backup,
    store_or_save_snapshot,
    warn_if_not_required,
)
from tasks.data.cluster.state import ClusterState, data_dir_timeline_number, unmanaged_timeline_number
from tasks.data.copies import DataCopy, Loss, Replacement
from tasks.data.snapshots.database import Database
from tasks.errors import EtcdFlowsError, InputError, PkiError, StoreError, raise_if_errors
from tasks.health.advice.evidence import Evidence
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES
from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.install.actions import WriteConfig
from tasks.machines.install.data_dir_listing import list_remote_data_dir
from tasks.machines.install.host_steps import unstored_data_path
from tasks.machines.install.identity import timeline_to_sign
from tasks.machines.plans.model import Outcome, Phase, RunContext, Stage, Step, StoredDataDir
from tasks.machines.plans.phases import ClusterPhase, build_steps_task
from tasks.machines.ssh.shell import FileWrite, open_shell
from tasks.machines.timelines.host_timelines import get_data_dir_timeline
from tasks.operations.restore.auth import find_auth_loss
from tasks.operations.restore.contents import list_revoked_leases
from tasks.operations.restore.hooks import list_due_hooks, pending_hook_names
from tasks.operations.restore.model import Restore

_PREVIOUS_DATA_TASK = "store-previous-data"


def list_unstored_data_dirs(state: ClusterState) -> list[CopyId]:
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
                unstored.append(CopyId.of_directory(name, directory.path))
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
    are_hooks_due = bool(list_due_hooks(state.facts, state.cluster, state.serving_members))
    return replace(evidence, pending_hooks=hook_names, are_hooks_due=are_hooks_due, hosts_with_unstored_data=host_names)


def _must_be_stored(restore: Restore, name: str) -> bool:
    """If the data is named, all previous data is stored, since the members may accept writes until they are stopped."""
    request = restore.request
    may_differ = request.choice.is_explicit or name in restore.loss.open_names
    return may_differ and Override.NO_SAFETY_SNAPSHOT not in request.accept


def list_data_dirs_to_store(restore: Restore) -> list[CopyId]:
    """Return what a restore stores: directories in use that may have other writes, and those left by others. Pure."""
    state = restore.state
    directories = list_unstored_data_dirs(state)
    for name, state_file in restore.previous_state_files.items():
        in_use = state.facts[name].data_dir.in_use
        directory = CopyId.of_directory(name, state_file.data_dir)
        if _must_be_stored(restore, directory) and in_use and not in_use.prepared and in_use.has_data:
            directories.append(directory)
    return sorted(set(directories)) if state.cluster.snapshots.stores else []


def find_kept_source_dir(restore: Restore) -> CopyId | None:
    """Return the directory in use that still has the data to restore after the stop; None if there is none. Pure."""
    source = restore.data.source.original
    facts, state_file = restore.state.facts.get(source.host), restore.previous_state_files.get(source.host)
    if facts is None or state_file is None or source.name.path != facts.data_dir.path:
        return None
    if source.listing is None and not facts.data_dir.is_open:
        return None
    return CopyId.of_directory(source.host, state_file.data_dir)


def list_data_dirs_to_note(restore: Restore) -> list[CopyId]:
    """Return what another run has to store if this one is interrupted after its commit. Pure."""
    source_dir = find_kept_source_dir(restore) if restore.cluster.snapshots.stores else None
    return sorted({*list_data_dirs_to_store(restore), *filter(None, [source_dir])})


def list_running_members_to_store(restore: Restore) -> list[DataCopy]:
    """Return the data of the running members that has to be stored, before or after the restore. Pure."""
    return [copy for copy in restore.loss.compared if copy.kind == "member" and _must_be_stored(restore, copy.name)]


def list_members_without_files(restore: Restore) -> list[DataCopy]:
    """Return those of :func:`list_running_members_to_store` whose open files were deleted or replaced. Pure."""
    facts = restore.state.facts
    return [copy for copy in list_running_members_to_store(restore) if not facts[copy.host].data_dir.is_open]


def compute_planned_loss(restore: Restore) -> Loss:
    """Return what a restore will lose, with the paths that the directories have before it. Pure."""
    names: set[str] = set(list_data_dirs_to_store(restore))
    names |= {copy.name for copy in list_members_without_files(restore)}
    names |= {name for name, new_name in restore.moved_dirs.items() if new_name in names}
    loss, state = _add_origin(restore.initial_loss, restore, restore.data.source.name, ""), restore.state
    has_open_files = any(state.facts[name].data_dir.is_open for name in state.views)
    return replace(loss, to_store=frozenset(names), has_open_files=has_open_files)


def compute_final_loss(restore: Restore, outcome: Outcome) -> Loss:
    """Return what a restore has lost, according to what it has read and stored. Pure."""
    name = restore.data.source.name
    loss = outcome.loss if isinstance(outcome.loss, Loss) else add_member_snapshots(restore.loss, outcome)
    return _add_origin(loss, restore, restore.moved_dirs.get(name, name), outcome.source_snapshot)


def _add_origin(loss: Loss, restore: Restore, name: str, snapshot_id: str) -> Loss:
    source = restore.data.source
    is_in_own_stores = source.name.kind == "snapshot" and source.cluster == restore.cluster.name
    origin = loss.origin._replace(
        name=name,
        snapshot=source.name if is_in_own_stores else snapshot_id,
        time=None if source.name.kind == "file" else source.original.taken_at,  # a file's date may be that of a copy
        dropped_leases=list_revoked_leases(source.contents, restore.data.revoked_ttl),
        auth_loss=find_auth_loss(restore.previous_auth, source, enables_auth=restore.cluster.clients is not None),
    )
    return replace(loss, origin=origin)


def add_member_snapshots(loss: Loss, outcome: Outcome) -> Loss:
    """Return a loss with the snapshots of the members that were stored before they were stopped. Pure."""
    stored_copies = [
        replace(copy, snapshot=stored.snapshot, revision=max(copy.revision, stored.revision))
        for copy in loss.compared
        if copy.kind == "member" and (stored := outcome.stored_data_dirs.get(copy.host))
    ]
    return loss.updated_with(stored_copies)


def check_previous_data_can_be_stored(restore: Restore, context: RunContext) -> None:
    """Write a small object to a store, and check that this machine has space for the directories that it will read.

    Raises:
        Refused: One of the two has failed.
    """
    cluster, directories = restore.cluster, list_data_dirs_to_store(restore)
    current_paths = {new_name: CopyId(name).path for name, new_name in restore.moved_dirs.items()}
    try:
        check_any_store_writable(cluster, by_writing=True)
        sizes = [
            _measure_data_dir(cluster.host(first.host), current_paths.get(first, first.path))
            for first, *_ in restore.loss.group_equal_members(directories)
        ]
        # All copies, and one more for the temporary member.
        with local_scratch_directory(needed=sum(sizes) + max(sizes, default=0) + MEMBER_DISK_OVERHEAD_BYTES):
            pass
    except EtcdFlowsError as error:
        raise not_stored_error(error) from error


def _measure_data_dir(host: Host, path: str) -> int:
    with suppress(InputError), open_shell(host) as shell:  # one without data needs no space
        return list_remote_data_dir(shell, path).bytes
    return 0


def store_members_without_files(restore: Restore, context: RunContext) -> None:
    """Take a snapshot of each member of :func:`list_members_without_files`; of equal members, only one.

    Raises:
        Refused: That has failed.
    """
    state, stored_by_group = restore.state, dict[str, StoredDataDir]()
    for copy in sorted(list_members_without_files(restore), key=lambda copy: -copy.revision):
        group = copy.equal_group or copy.name
        if group not in stored_by_group:
            timeline = timeline_to_sign(state.cluster, state.facts, state.find_timeline(copy.timeline))
            member, number = state.cluster.with_only_hosts([copy.host]), restore.data.timeline_number
            try:
                snapshot = store_or_save_snapshot(member, timeline, PREVIOUS_DATA_REASON, superseded_by=number)
            except EtcdFlowsError as error:
                raise not_stored_error(error) from error
            if isinstance(snapshot, Database):
                revision = snapshot.facts.revision_min if snapshot.facts else 0
                stored_by_group[group] = StoredDataDir(str(snapshot.path), revision=revision)
            else:
                stored_by_group[group] = StoredDataDir(snapshot.id, revision=snapshot.revision_min)
        context.outcome.stored_data_dirs[copy.host] = stored_by_group[group]


def store_source(restore: Restore, context: RunContext) -> None:
    """Store the member's data that is restored, as it was read, and remove it from the note on its host.

    If that fails, only warn: the restore changes no existing directory, and gives the data to every host.
    """
    host = restore.data.source.original.host
    try:
        context.outcome.source_snapshot = restore.data.source.preserve(restore.state, restore.data.timeline_number)
    except (StoreError, InputError, PkiError) as error:
        emit("warning", Message("the data is restored without being stored as a snapshot: ", error.message))
    source_dir, directories = find_kept_source_dir(restore), list_data_dirs_to_store(restore)
    # Otherwise, the note is removed when the host's other directories are stored.
    if source_dir and host not in {*context.outcome.lost_hosts, *(directory.host for directory in directories)}:
        _remove_note(host, context)


def plan_note(state: ClusterState, host: Host, directories: Collection[CopyId]) -> Step | None:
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
    state: ClusterState, directories: Sequence[CopyId], replacement: Replacement, accept: Collection[str]
) -> ClusterPhase:
    """Plan to store each directory that no other copy contains, and to clear the notes.

    The outcome gets the loss according to these directories, even if the phase fails.

    Args:
        accept: With ``no-safety-snapshot``, they may stay only on the hosts if they can't be stored.
    """
    summary = "store the previous data directories as snapshots; of those with the same writes, only one"
    steps = (Step("", _PREVIOUS_DATA_TASK, summary),) if directories else ()
    work = partial(_store_and_clear_notes, state, directories, replacement, accept)
    return ClusterPhase(_PREVIOUS_DATA_TASK, "store the previous data", steps, work)


def plan_rest_of_interrupted_restore(state: ClusterState, accept: Collection[str]) -> list[Phase | Stage]:
    """Plan what a restore does after its members serve, if it has not got that far."""
    directories = list_unstored_data_dirs(state)
    if not directories:
        return []
    replacement = Replacement.from_interrupted_restore(state, directories)
    return [
        plan_previous_data_storage(state, directories, replacement, accept),
        plan_final_backup(state, "the restore"),
    ]


def _store_and_clear_notes(
    state: ClusterState,
    directories: Sequence[CopyId],
    replacement: Replacement,
    accept: Collection[str],
    context: RunContext,
) -> None:
    outcome = context.outcome
    reachable = [directory for directory in directories if directory.host not in outcome.lost_hosts]
    loss = add_member_snapshots(replacement.loss, outcome)
    loss = loss.with_unreachable(directory for directory in directories if directory not in reachable)
    outcome.loss, errors = replace(replacement, loss=loss).preserve(state, reachable)
    try:
        raise_if_errors(errors)
    except EtcdFlowsError as error:
        if not warn_if_not_required("the previous data", error, accept, stays_on_host=True):
            waiver = Command("bootstrap-cluster", "--accept", Override.NO_SAFETY_SNAPSHOT, cluster=state.cluster)
            error.state = "the members serve the restored data; the previous data stays on the hosts"
            error.remedy = Message(error.remedy or "run it again", "; only if that data is not needed: ", waiver)
            raise
    for name in dict.fromkeys(directory.host for directory in reachable):
        _remove_note(name, context)


def _remove_note(name: str, context: RunContext) -> None:
    host = context.lock.host(name)
    step = _plan_note_write(host, (), "remove the note about its previous data")
    write_note = build_steps_task("write-note", f"write note {host.name}", host, [step], context)
    write_note()
