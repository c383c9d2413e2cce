"""Storing data directories as snapshots, before their member is rebuilt or the directories are removed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

from tasks.cluster.data_dir_reader import DataDirReader, restore_scratch_dir
from tasks.cluster.inventory import describe_read_data_dir, read_running_members
from tasks.cluster.state import ClusterState
from tasks.config.commands import format_command, format_options
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotDamaged, StoreError
from tasks.output.progress import emit
from tasks.overrides import Override
from tasks.plans.model import PlainAction, RunContext, Step
from tasks.plans.phases import ClusterPhase, report_step
from tasks.snapshots.capture.comparison import mark_split_snapshots
from tasks.snapshots.catalog.repository import open_repository
from tasks.timelines.host_timelines import get_timeline_in_use
from tasks.timelines.inventory import DataCopy, build_inventory


@dataclass(frozen=True)
class StoreDataDirAsSnapshot(PlainAction):
    """Copy a data directory that is not in use from its host, and write it to all stores as a safety snapshot."""

    path: str


#: Stores a directory, from the cluster's state, a reader, the host's name and the path. Returns the snapshot's id, or
#: an empty text if there is nothing to store.
DataDirStorer = Callable[[ClusterState, DataDirReader, str, str], str]


def plan_data_dir_storage(
    state: ClusterState, name: str, paths: Mapping[Step, str], accept: Collection[str], store: DataDirStorer
) -> ClusterPhase:
    """Plan the phase that stores data directories as snapshots, one after the other.

    The phase fails with ``Refused`` if a directory can't be stored, unless ``no-safety-snapshot`` is accepted.

    Args:
        name: Heading of the phase.
        paths: For each step, the path of the directory on the step's host.
        accept: The safety checks that the operator overrides.
        store: :func:`store_given_up_data` or :func:`store_data_of_member`.
    """

    def store_all(context: RunContext) -> None:
        for step, path in paths.items():
            with report_step(step):
                if snapshot_id := _store_data_dir(state, step.host, path, accept, store):
                    context.outcome.other_snapshots[step.host] = snapshot_id

    return ClusterPhase("store-data", name, tuple(paths), store_all, reports_steps=True)


def _store_data_dir(
    state: ClusterState, host_name: str, path: str, accept: Collection[str], store: DataDirStorer
) -> str:
    cluster = state.cluster
    location = f"{host_name}:{path}"
    try:
        with restore_scratch_dir(cluster) as scratch_dir:
            reader = DataDirReader(cluster, state.facts, scratch_dir, f"data that is no longer in use, from {location}")
            snapshot_id = store(state, reader, host_name, path)
    except EtcdFlowsError as error:
        if Override.NO_SAFETY_SNAPSHOT in accept:
            emit(
                "warning",
                (
                    f"{location} is not stored ({format_options('--accept', Override.NO_SAFETY_SNAPSHOT)}): "
                    f"{error.message}"
                ),
            )
            return ""
        remedy = f"only if that data is not needed: {format_options('--accept', Override.NO_SAFETY_SNAPSHOT)}"
        if not isinstance(error, SnapshotDamaged):  # whose remedy is to restore other data
            remedy = f"{error.remedy or 'run it again'}; {remedy}"
        raise Refused(
            f"{location} could not be stored as a snapshot: {error.message}",
            state="no data was removed or replaced",
            remedy=remedy,
        ) from error
    if snapshot_id:
        compare_command = format_command("restore-keys", "--from", snapshot_id, "--prefix", "", cluster=cluster)
        emit("info", f"{location} is stored as snapshot {snapshot_id}; to see what only it has: {compare_command}")
    return snapshot_id


def store_given_up_data(state: ClusterState, reader: DataDirReader, host_name: str, path: str) -> str:
    """Store a directory that no longer counts, so that it can be removed; see :data:`DataDirStorer`."""
    return reader.store_as_snapshot(reader.copy_and_inspect(state.cluster.host(host_name), path), is_given_up=True)


def store_data_of_member(state: ClusterState, reader: DataDirReader, host_name: str, path: str) -> str:
    """Store the data of a stopped member that is rebuilt; see :data:`DataDirStorer`.

    The snapshot counts in place of the directory: it is a head if the cluster lacks any of it, or is lost later.
    Damaged data can't be stored, and stays where it is.
    """
    cluster = state.cluster
    try:
        copy = reader.copy_and_inspect(cluster.host(host_name), path, get_timeline_in_use(state.facts[host_name]))
    except (InputError, SnapshotDamaged) as error:
        emit("warning", f"its data can't be read, and stays in {path}: {error.message}", host=host_name)
        return ""
    others = replace(state, facts={name: facts for name, facts in state.facts.items() if name != host_name})
    members = read_running_members(cluster, others, state.views)
    timeline = copy.timeline.number if copy.timeline else state.member(host_name).runs
    data = describe_read_data_dir(DataCopy(host_name, "directory", "", timeline, 0, 0.0), copy)
    is_missing, is_split, has_equal_hash = True, False, False
    if serving := members.serving:
        their_hash = members.read_hash(serving.host, data.hash.revision) if data.hash else None
        has_equal_hash = their_hash is not None and their_hash == data.hash
        # A restore by hand that nobody has written to: with its other cluster id, a snapshot would seem to be a head.
        if has_equal_hash and data.cluster_id not in ("", serving.cluster_id):
            emit("info", f"the other members have all of its data (revision {data.revision})", host=host_name)
            return ""
        data = replace(data, is_split=data.hash is not None and data.hash.contradicts(their_hash))
        is_missing = bool(build_inventory([serving, data], (), serving.time).heads_missing_from(serving.name))
        is_split = is_missing and data.cluster_id in ("", serving.cluster_id)
    try:
        snapshot_id = reader.store_as_snapshot(copy)
    except EtcdFlowsError as error:
        seems_behind = isinstance(error, StoreError) and not is_missing and _shares_member_list(state, host_name)
        if not (has_equal_hash or seems_behind):
            raise
        emit("warning", f"its data seems to be only behind, and stays in {path}: {error.message}", host=host_name)
        return ""
    if is_split:  # the others will pass its revision
        with open_repository(cluster) as repository:
            mark_split_snapshots(cluster, repository.stores, repository.catalogs, [snapshot_id])
    return snapshot_id


def _shares_member_list(state: ClusterState, name: str) -> bool:
    """Whether the member and the others list each other.

    If not, it may have served on its own, and the revision whose hash would show that may be compacted.
    """
    quorum, view = state.quorum, state.views.get(name)
    return quorum is not None and name in quorum.membership_by_host and (view is None or len(view.members) > 1)
