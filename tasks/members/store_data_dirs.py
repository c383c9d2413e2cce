"""Storing data directories as snapshots, before their member is rebuilt or the directories are removed."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from tasks.cluster.data_dir_reader import DataDirReader, restore_scratch_dir
from tasks.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused
from tasks.output.progress import emit
from tasks.overrides import Override
from tasks.plans.model import PlainAction, RunContext, Step
from tasks.plans.phases import ClusterPhase, report_step


@dataclass(frozen=True)
class StoreDataDirAsSnapshot(PlainAction):
    """Copy a data directory that is not in use from its host, and write it to all stores as a safety snapshot."""

    path: str


def plan_data_dir_storage(
    state: ClusterState, name: str, paths: Mapping[Step, str], accept: Collection[str]
) -> ClusterPhase:
    """Plan the phase that stores data directories as snapshots, one after the other.

    The phase fails with ``Refused`` if a directory can't be stored, unless ``no-safety-snapshot`` is accepted.

    Args:
        name: Heading of the phase.
        paths: For each step, the path of the directory on the step's host.
        accept: The safety checks that the operator overrides.
    """

    def store_all(context: RunContext) -> None:
        for step, path in paths.items():
            with report_step(step):
                _store_data_dir(state, step.host, path, accept)

    return ClusterPhase("store-data", name, tuple(paths), store_all, reports_steps=True)


def _store_data_dir(state: ClusterState, host_name: str, path: str, accept: Collection[str]) -> None:
    cluster = state.cluster
    location = f"{host_name}:{path}"
    try:
        with restore_scratch_dir(cluster) as scratch_dir:
            reason = f"data that is no longer in use, from {location}"
            reader = DataDirReader(cluster, state.facts, scratch_dir, reason)
            snapshot_id = reader.store_as_snapshot(reader.copy_and_inspect(cluster.host(host_name), path))
    except EtcdFlowsError as error:
        if Override.NO_SAFETY_SNAPSHOT in accept:
            emit("warning", f"{location} is not stored (--accept no-safety-snapshot): {error.message}")
            return
        raise Refused(
            f"{location} could not be stored as a snapshot: {error.message}",
            state="no data was removed or replaced",
            remedy=f"{error.remedy or 'run it again'}; only if that data is not needed: --accept no-safety-snapshot",
        ) from error
    compare_command = cluster.command("restore-keys", "--from", snapshot_id, "--prefix", "")
    emit("info", f"{location} is stored as snapshot {snapshot_id}; to see what only it has: {compare_command}")
