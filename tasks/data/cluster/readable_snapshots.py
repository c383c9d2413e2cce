"""No data is deleted on the strength of a snapshot that nobody has opened (design.md#opened-snapshots)."""

from collections.abc import Callable, Iterable

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.data.snapshots import Keyring, open_repository
from tasks.data.snapshots.verify import verify_and_record
from tasks.errors import EtcdFlowsError, Refused, SnapshotDamaged
from tasks.machines.plans.model import RunContext, Step
from tasks.machines.plans.phases import ClusterPhase


def plan_opening(summary: str, list_snapshot_ids: Callable[[RunContext], Iterable[str]]) -> ClusterPhase:
    """Plan to download, decrypt and open snapshots, before the data that they are copies of is deleted.

    Args:
        summary: The summary of the phase's step.
        list_snapshot_ids: Called when the phase starts, since an earlier one may store the snapshots.
    """

    def open_all(context: RunContext) -> None:
        try:
            for snapshot_id in dict.fromkeys(list_snapshot_ids(context)):
                _open_snapshot(context.cluster, snapshot_id)
        except EtcdFlowsError as error:
            raise unopened_snapshot_error(error) from error

    steps = (Step("", "open", summary),)
    return ClusterPhase("verify-copies", "verify that the data can be restored", steps, open_all, needs="age-key")


def check_can_decrypt_new_snapshots(cluster: Cluster) -> None:
    """Check that this machine has an age key, if backups are encrypted.

    Raises:
        InputError: It has none.
    """
    if cluster.snapshots.encryption.enabled:
        Keyring(cluster).require_age_keys()


def unopened_snapshot_error(cause: EtcdFlowsError) -> Refused:
    """Return the refusal to delete data whose snapshot can't be opened."""
    waiver = Options("--accept", Override.NO_SAFETY_SNAPSHOT)
    return Refused(
        "no data is deleted before its snapshot was opened",
        state="no data was deleted",
        remedy=Message(cause.remedy or "run it again", "; only if the data is not needed: ", waiver),
    ).caused_by(cause)


def _open_snapshot(cluster: Cluster, snapshot_id: str) -> None:
    with open_repository(cluster) as repository:
        entry = repository.find(snapshot_id)
        result = verify_and_record(repository, entry)
    if result.damage:
        raise SnapshotDamaged(f"{snapshot_id} in {entry.store}: {result.damage}", remedy="run it again")
    emit("info", f"snapshot {snapshot_id} in {entry.store} was opened, and is valid")
