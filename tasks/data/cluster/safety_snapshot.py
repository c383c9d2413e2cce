"""The safety snapshot: the members' current data is stored before a flow replaces or removes it."""

import os
from collections.abc import Callable, Collection
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import new_snapshot_id
from tasks.base.local.durable import fsync_directory
from tasks.base.local.state_dir import cluster_state_dir, make_private_dir
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.data.cluster.facts import read_current_timeline
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import Manifest, take_snapshot
from tasks.data.snapshots.database import Database
from tasks.errors import EtcdFlowsError, Refused, SnapshotError, is_upload_withheld
from tasks.machines.install.identity import timeline_to_sign
from tasks.machines.plans.executor import warn_and_continue
from tasks.machines.plans.model import PhaseNeed, RunContext, Stage, Step
from tasks.machines.plans.phases import ClusterPhase
from tasks.machines.timelines.record import Timeline

PREVIOUS_DATA_REASON = "before a restore"


def not_stored_error(cause: EtcdFlowsError) -> Refused:
    """Return the refusal to go on without a snapshot of the data that is about to be replaced or deleted."""
    default_remedy = "make sure that a member responds (check-cluster) and a store in the cluster file is writable"
    return Refused(
        "the members' current data could not be stored",
        remedy=Message(
            cause.remedy or default_remedy,
            "; only if the current data is not needed: ",
            Options("--accept", Override.NO_SAFETY_SNAPSHOT),
        ),
    ).caused_by(cause)


def warn_if_not_required(
    subject: str, error: EtcdFlowsError, accept: Collection[str], *, stays_on_host: bool = False
) -> bool:
    """If a flow may continue although some data could not be stored, warn about that and return True.

    Args:
        subject: The data, in words.
        stays_on_host: Whether the flow leaves that data on its host. It then never waits for a choice of encryption.
    """
    if Override.NO_SAFETY_SNAPSHOT in accept:
        waiver = Options("--accept", Override.NO_SAFETY_SNAPSHOT)
        emit("warning", Message(f"{subject} is not stored (", waiver, "): ", error.message))
        return True
    if stays_on_host and is_upload_withheld(error):
        emit("warning", Message(f"{subject} is not stored as a snapshot: ", error.message))
        return True
    return False


def store_or_save_snapshot(
    cluster: Cluster, timeline: Timeline | None, reason: str, superseded_by: int = 0
) -> Manifest | Database:
    """Store the data that a restore or a repair is about to destroy; while uploads are withheld, on this machine.

    Raises:
        EtcdFlowsError: It is neither in a store nor in the state directory.
    """
    try:
        return take_snapshot(cluster, timeline, "safety", reason, superseded_by=superseded_by).manifest
    except EtcdFlowsError as error:
        if not is_upload_withheld(error):
            raise
        return _save_in_state_dir(cluster, error)


def _save_in_state_dir(cluster: Cluster, error: EtcdFlowsError) -> Database:
    path = cluster_state_dir(cluster) / "not-stored" / f"{new_snapshot_id(datetime.now(UTC))}.db"
    try:
        make_private_dir(path.parent)
        path.touch(0o600)
        try:
            saved = Database.from_member(cluster, path)
            with path.open("rb") as file:
                os.fsync(file.fileno())
            fsync_directory(path.parent)
        except BaseException:
            path.unlink(missing_ok=True)
            raise
    except OSError as write_error:
        raise SnapshotError(f"could not write {path}: {write_error.strerror}").caused_by(error) from write_error
    text = f"the members' previous data is only in {path}, unencrypted; delete it when you no longer need it: "
    emit("warning", Message(text, error.message))
    return saved


def plan_safety_snapshot(
    state: ClusterState,
    accept: Collection[str],
    reason: str,
    on_stored: Callable[[Manifest, RunContext], None] | None = None,
    *,
    is_for_restore: bool = False,
) -> ClusterPhase:
    """The phase that stores the members' current data; see :func:`take_safety_snapshot`. Its id is in the outcome.

    Args:
        on_stored: Called if the snapshot was stored.
        is_for_restore: Whether to keep the snapshot on this machine while uploads are withheld.
    """

    def store(context: RunContext) -> None:
        manifest = take_safety_snapshot(state, accept, reason, is_for_restore=is_for_restore)
        if manifest:
            context.outcome.safety_snapshot = manifest.id
            if on_stored:
                on_stored(manifest, context)

    step = Step("", "safety-snapshot", "take a snapshot, and write it to all stores")
    need: PhaseNeed = "store" if is_for_restore else "upload"
    needs = None if Override.NO_SAFETY_SNAPSHOT in accept else need
    return ClusterPhase(
        "safety-snapshot", "store the members' current data", (step,), store, role="store-safety-snapshot", needs=needs
    )


def take_safety_snapshot(
    state: ClusterState, accept: Collection[str], reason: str, *, is_for_restore: bool = False
) -> Manifest | None:
    """Store the members' current data as a snapshot of the kind ``safety``; the caller holds the cluster's lock.

    Returns:
        The snapshot's manifest; None if it could not be taken and this was accepted (``no-safety-snapshot``), or if it
        is only on this machine.

    Raises:
        Refused: It could not be taken, and this was not accepted.
    """
    timeline = timeline_to_sign(state.cluster, state.facts, state.find_timeline(state.current_timeline_number))
    try:
        if is_for_restore:
            snapshot = store_or_save_snapshot(state.cluster, timeline, reason)
            return snapshot if isinstance(snapshot, Manifest) else None
        return take_snapshot(state.cluster, timeline, "safety", reason).manifest
    except EtcdFlowsError as error:
        if warn_if_not_required("the members' current data", error, accept):
            return None
        raise not_stored_error(error) from error


def plan_final_backup(state: ClusterState, operation: str) -> Stage:
    """Take a backup, if there is a store: otherwise the newest snapshot has the data from before the operation.

    Args:
        operation: The operation's name in messages, such as ``the upgrade``.
    """

    def back_up(context: RunContext) -> None:
        timeline = read_current_timeline(context.cluster, context.lock)
        take_snapshot(context.cluster, timeline, "manual", f"after {operation}", context.lock)

    step = Step("", "back-up", "take a snapshot, and write it to all stores")
    steps = (step,) if state.cluster.snapshots.stores else ()
    return Stage(
        ClusterPhase("back-up", "back up the resulting data", steps, back_up),
        title=f"after {operation}",
        on_failure=warn_and_continue(f"no backup was taken after {operation}", state.cluster, "snapshot-backup"),
    )
