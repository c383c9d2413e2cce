"""Storing data directories as snapshots, before their member is rebuilt or the directories are removed."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

from tasks.base.copy_id import CopyId
from tasks.base.messages import Message, Options, Wording
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.data.cluster.data_dir_reader import DataDirReader
from tasks.data.cluster.safety_snapshot import warn_if_not_required
from tasks.data.cluster.state import ClusterState
from tasks.data.copies.missing_data import build_key_comparison_command
from tasks.data.copies.old_directories import store_rebuilt_member
from tasks.data.copies.preserve import preserve_database
from tasks.data.snapshots.verify.temporary_member import local_scratch_directory
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotDamaged
from tasks.machines.plans.model import PhaseNeed, PlainAction, RunContext, Step, StoredDataDir
from tasks.machines.plans.phases import ClusterPhase, report_step
from tasks.machines.timelines.host_timelines import get_timeline_in_use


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
        needs: What ``store`` can't do without; ``upload`` if the directories are removed afterwards.
    """

    def store_all(context: RunContext) -> None:
        for step, path in paths.items():
            with report_step(step):
                stored = _store_data_dir(state, step.host, path, accept, store, stays_on_host=needs != "upload")
            context.outcome.stored_data_dirs[step.host] = stored
            if stored.snapshot:
                context.outcome.data_dir_snapshots.append(stored.snapshot)

    phase = ClusterPhase("store-data", name, tuple(paths), store_all, reports_steps=True)
    return phase if Override.NO_SAFETY_SNAPSHOT in accept else replace(phase, needs=needs)


def _store_data_dir(
    state: ClusterState,
    host_name: str,
    path: str,
    accept: Collection[str],
    store: DataDirStorer,
    *,
    stays_on_host: bool,
) -> StoredDataDir:
    cluster = state.cluster
    location = CopyId.of_directory(host_name, path)
    try:
        with local_scratch_directory() as scratch_dir:
            reader = DataDirReader(cluster, state.facts, scratch_dir)
            stored = store(state, reader, host_name, path)
    except EtcdFlowsError as error:
        if warn_if_not_required(location, error, accept, stays_on_host=stays_on_host):
            return StoredDataDir()
        remedy: Wording = Message("only if that data is not needed: ", Options("--accept", Override.NO_SAFETY_SNAPSHOT))
        if not isinstance(error, SnapshotDamaged):  # the remedy for damage is to restore other data
            remedy = Message(error.remedy or "run it again", "; ", remedy)
        raise Refused(
            f"{location} could not be stored as a snapshot", state="no data was removed or replaced", remedy=remedy
        ).caused_by(error) from error
    if stored.snapshot:
        compare_command = build_key_comparison_command(cluster, stored.snapshot)
        emit(
            "info",
            Message(f"{location} is stored as snapshot {stored.snapshot}; to see what only it has: ", compare_command),
        )
    return stored


def store_given_up_data(state: ClusterState, reader: DataDirReader, host_name: str, path: str) -> StoredDataDir:
    """Store a directory that no longer counts, so that it can be removed; see :data:`DataDirStorer`."""
    copy = reader.copy_and_inspect(state.cluster.host(host_name), path)
    facts = copy.facts and replace(copy.facts, origin_cluster_id="")  # which keeps it out of the inventory
    return StoredDataDir(
        preserve_database(state, replace(copy, facts=facts), f"data that is no longer in use, from {copy.name}")
    )


def store_data_of_member(
    state: ClusterState, reader: DataDirReader, host_name: str, path: str, *, diverged_members: Collection[str]
) -> StoredDataDir:
    """Store the data of a stopped member that is rebuilt, and compare it with the cluster's; see :data:`DataDirStorer`.

    :mod:`tasks.data.copies.old_directories` has the rules. Damaged data can't be stored, and stays where it is.

    Args:
        diverged_members: The members that were seen to differ from the majority; by now, that revision may be
            compacted.
    """
    cluster = state.cluster
    try:
        copy = reader.copy_and_inspect(cluster.host(host_name), path, get_timeline_in_use(state.facts[host_name]))
    except (InputError, SnapshotDamaged) as error:
        emit("warning", Message(f"its data can't be read, and stays in {path}: ", error.message), host=host_name)
        return StoredDataDir()
    return store_rebuilt_member(state, copy, f"data that is no longer in use, from {copy.name}", diverged_members)
