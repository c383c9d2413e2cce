"""Storing data directories as snapshots, before their member is rebuilt or the directories are removed."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.base.messages import Message, Options, Wording
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.data.cluster.commands import build_key_comparison_command
from tasks.data.cluster.safety_snapshot import warn_if_not_required
from tasks.errors import EtcdFlowsError, Refused, SnapshotDamaged
from tasks.machines.plans.model import PhaseNeed, PlainAction, RunContext, Step, StoredDataDir
from tasks.machines.plans.phases import ClusterPhase, report_step


@dataclass(frozen=True)
class StoreDataDirAsSnapshot(PlainAction):
    """Copy a data directory that is not in use from its host, and write it to all stores as a safety snapshot."""

    path: str


def plan_data_dir_storage(
    name: str,
    directories: Mapping[Step, CopyId],
    accept: Collection[str],
    preserve: Callable[[CopyId], StoredDataDir],
    needs: PhaseNeed,
) -> ClusterPhase:
    """Plan the phase that stores data directories as snapshots, one after the other.

    The phase fails with ``Refused`` if a directory can't be stored, unless ``no-safety-snapshot`` is accepted.

    Args:
        name: Heading of the phase.
        directories: The directory of each step.
        accept: The safety checks that the operator overrides.
        preserve: Stores one; see :mod:`tasks.data.copies.old_directories`.
        needs: What ``preserve`` can't do without; ``upload`` if the directories are removed afterwards.
    """

    def store_all(context: RunContext) -> None:
        for step, location in directories.items():
            with report_step(step):
                stored = _store_data_dir(context.cluster, location, accept, preserve, stays_on_host=needs != "upload")
            context.outcome.stored_data_dirs[step.host] = stored
            if stored.snapshot:
                context.outcome.data_dir_snapshots.append(stored.snapshot)

    phase = ClusterPhase("store-data", name, tuple(directories), store_all, reports_steps=True)
    return phase if Override.NO_SAFETY_SNAPSHOT in accept else replace(phase, needs=needs)


def _store_data_dir(
    cluster: Cluster,
    location: CopyId,
    accept: Collection[str],
    preserve: Callable[[CopyId], StoredDataDir],
    *,
    stays_on_host: bool,
) -> StoredDataDir:
    try:
        stored = preserve(location)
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
