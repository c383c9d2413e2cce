"""Warns of what a backup lacks that another flow has taken."""

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.copies import BackupComparison
from tasks.data.snapshots import CompletedBackup, Repository
from tasks.errors import EtcdFlowsError


def warn_if_backup_lacks_data(cluster: Cluster, backup: CompletedBackup) -> None:
    """Like :meth:`BackupComparison.compare`, for a flow that continues whatever the result is."""
    try:
        with Repository.connect(cluster) as repository:
            comparison = BackupComparison.compare(repository.select(backup.manifests), backup.manifest, backup.address)
    except EtcdFlowsError as error:
        emit("warning", Message(f"{backup.manifest.id} was not compared with earlier snapshots: ", error.message))
        return
    if comparison.missing_data:
        emit("warning", comparison.missing_data)
    if comparison.lost_keys:
        emit("warning", comparison.lost_keys.text)
    for reminder in comparison.reminders:
        emit("warning", Message(reminder.text, "; ", reminder.remedy))
    for recording_error in comparison.recording_errors:
        emit("warning", recording_error.message)
