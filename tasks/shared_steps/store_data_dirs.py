"""Storing data directories as snapshots, before their member is rebuilt or the directories are removed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader, restore_scratch_dir
from tasks.cluster.inventory import describe_read_data_dir, read_running_members
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotDamaged, StoreError
from tasks.messages import Command, Message, Options
from tasks.output.progress import emit
from tasks.overrides import Override
from tasks.plans.model import PhaseNeed, PlainAction, RunContext, Step, StoredDataDir
from tasks.plans.phases import ClusterPhase, report_step
from tasks.snapshots.capture.comparison import mark_split_snapshots, pin_uncompared_snapshot
from tasks.snapshots.catalog.repository import open_repository
from tasks.snapshots.verify.hashes import compare_with_hash
from tasks.timelines.history import read_comparable_hash
from tasks.timelines.host_timelines import get_timeline_in_use
from tasks.timelines.inventory import DataCopy, HashVerdict


@dataclass(frozen=True)
class StoreDataDirAsSnapshot(PlainAction):
    """Copy a data directory that is not in use from its host, and write it to all stores as a safety snapshot."""

    path: str


#: Stores a directory, from the cluster's state, a reader, the host's name and the path.
DataDirStorer = Callable[[ClusterState, DataDirReader, str, str], StoredDataDir]


def plan_data_dir_storage(
    state: ClusterState,
    name: str,
    paths: Mapping[Step, str],
    accept: Collection[str],
    store: DataDirStorer,
    needs: PhaseNeed,
) -> ClusterPhase:
    """Plan the phase that stores data directories as snapshots, one after the other.

    The phase fails with ``Refused`` if a directory can't be stored, unless ``no-safety-snapshot`` is accepted.

    Args:
        name: Heading of the phase.
        paths: For each step, the path of the directory on the step's host.
        accept: The safety checks that the operator overrides.
        store: :func:`store_given_up_data` or :func:`store_data_of_member`.
        needs: What ``store`` can't do without.
    """

    def store_all(context: RunContext) -> None:
        for step, path in paths.items():
            with report_step(step):
                stored = _store_data_dir(state, step.host, path, accept, store)
            context.outcome.stored_data_dirs[step.host] = stored
            if stored.snapshot:
                context.outcome.data_dir_snapshots.append(stored.snapshot)

    phase = ClusterPhase("store-data", name, tuple(paths), store_all, reports_steps=True)
    return phase if Override.NO_SAFETY_SNAPSHOT in accept else replace(phase, needs=needs)


def _store_data_dir(
    state: ClusterState, host_name: str, path: str, accept: Collection[str], store: DataDirStorer
) -> StoredDataDir:
    cluster = state.cluster
    location = f"{host_name}:{path}"
    try:
        with restore_scratch_dir(cluster) as scratch_dir:
            reader = DataDirReader(cluster, state.facts, scratch_dir, f"data that is no longer in use, from {location}")
            stored = store(state, reader, host_name, path)
    except EtcdFlowsError as error:
        if Override.NO_SAFETY_SNAPSHOT in accept:
            emit(
                "warning",
                Message(
                    f"{location} is not stored (",
                    Options("--accept", Override.NO_SAFETY_SNAPSHOT),
                    "): ",
                    error.message,
                ),
            )
            return StoredDataDir()
        remedy: str | Message = Message(
            "only if that data is not needed: ", Options("--accept", Override.NO_SAFETY_SNAPSHOT)
        )
        if not isinstance(error, SnapshotDamaged):  # whose remedy is to restore other data
            remedy = Message(error.remedy or "run it again", "; ", remedy)
        raise Refused(
            f"{location} could not be stored as a snapshot", state="no data was removed or replaced", remedy=remedy
        ).caused_by(error) from error
    if stored.snapshot:
        compare_command = Command("restore-keys", "--from", stored.snapshot, "--prefix", "", cluster=cluster)
        emit(
            "info",
            Message(f"{location} is stored as snapshot {stored.snapshot}; to see what only it has: ", compare_command),
        )
    return stored


def store_given_up_data(state: ClusterState, reader: DataDirReader, host_name: str, path: str) -> StoredDataDir:
    """Store a directory that no longer counts, so that it can be removed; see :data:`DataDirStorer`."""
    copy = reader.copy_and_inspect(state.cluster.host(host_name), path)
    return StoredDataDir(reader.store_as_snapshot(copy, is_given_up=True))


def store_data_of_member(
    state: ClusterState, reader: DataDirReader, host_name: str, path: str, *, diverged_members: Collection[str]
) -> StoredDataDir:
    """Store the data of a stopped member that is rebuilt, and compare it with the cluster's; see :data:`DataDirStorer`.

    The snapshot counts in place of the directory: it is a head if the cluster lacks any of it, or is lost later.
    Damaged data can't be stored, and stays where it is.

    Args:
        diverged_members: Those that were seen to differ from the majority; by now, that revision may be compacted.
    """
    cluster = state.cluster
    try:
        copy = reader.copy_and_inspect(cluster.host(host_name), path, get_timeline_in_use(state.facts[host_name]))
    except (InputError, SnapshotDamaged) as error:
        emit("warning", Message(f"its data can't be read, and stays in {path}: ", error.message), host=host_name)
        return StoredDataDir()
    peer_facts = {name: facts for name, facts in state.facts.items() if name not in {host_name, *diverged_members}}
    members = read_running_members(cluster, replace(state, facts=peer_facts), state.views)
    serving, data = members.serving, describe_read_data_dir(DataCopy(host_name, "directory", "", 0, 0, 0.0), copy)
    their_hash = None
    if serving and data.hash:
        their_hash = read_comparable_hash(partial(members.read_hash, serving.host), data.hash.revision, data.hash)
    verdict = data.hash.compare(their_hash) if data.hash else "not-compared"
    is_same_cluster = serving is not None and _is_of_cluster(state, copy, serving)
    # A restore by hand that nobody has written to: with its other cluster id, a snapshot would seem to be a head.
    if verdict == "equal" and not is_same_cluster:
        emit("detail", f"the other members have all of its data (revision {data.revision})", host=host_name)
        return StoredDataDir(verdict=verdict)
    is_ahead = serving is not None and is_same_cluster and data.revision > serving.revision
    if verdict == "not-compared" and (host_name in diverged_members or is_ahead):
        verdict = "different"
    try:
        snapshot_id = reader.store_as_snapshot(copy)
    except EtcdFlowsError as error:
        seems_behind = verdict == "not-compared" and is_same_cluster and _shares_member_list(state, host_name)
        if not (verdict == "equal" or (seems_behind and isinstance(error, StoreError))):
            raise
        emit(
            "warning",
            Message(f"its data seems to be only behind, and stays in {path}: ", error.message),
            host=host_name,
        )
        return StoredDataDir(verdict=verdict)
    if verdict == "not-compared" and their_hash:  # only now, since this compacts the copy
        with suppress(EtcdFlowsError):
            verdict = compare_with_hash(partial(reader.serve, copy), their_hash)
    if is_same_cluster:
        _record_verdict(cluster, snapshot_id, host_name, verdict)
    return StoredDataDir(snapshot_id, verdict)


def _record_verdict(cluster: Cluster, snapshot_id: str, host_name: str, verdict: HashVerdict) -> None:
    """Mark a snapshot that the cluster does not, or may not, contain: by its revision, it would soon seem to."""
    if verdict == "equal":
        return
    with open_repository(cluster) as repository:
        if verdict == "different":
            mark_split_snapshots(cluster, repository.stores, repository.catalogs, [snapshot_id])
        else:
            pin_uncompared_snapshot(cluster, repository.stores, repository.catalogs, snapshot_id, host_name)


def _is_of_cluster(state: ClusterState, copy: DataDirCopy, serving: DataCopy) -> bool:
    """Whether a directory has the id of the cluster that serves; a database alone has only its timeline."""
    if copy.status.cluster_id:
        return copy.status.cluster_id == serving.cluster_id
    timeline = copy.timeline.number if copy.timeline else state.member(copy.host.name).runs
    return timeline == serving.timeline


def _shares_member_list(state: ClusterState, name: str) -> bool:
    """Whether the member and the others list each other.

    If not, it may have served on its own, and the revision whose hash would show that may be compacted.
    """
    quorum, view = state.quorum, state.views.get(name)
    return quorum is not None and name in quorum.membership_by_host and (view is None or len(view.members) > 1)
