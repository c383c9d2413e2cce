"""The progress of a long backup, as an artifact in Prefect's UI."""

import time
from datetime import UTC, datetime

from tasks.base.output.artifacts import artifact_key
from tasks.base.output.units import format_duration, format_size
from tasks.base.run import current_run
from tasks.data.snapshots.capture.pipeline import UploadProgress

#: Seconds between two updates of the artifact.
BACKUP_PROGRESS_SECONDS = 5.0


class BackupProgressReporter:
    """Publishes a progress artifact for a backup that takes longer than :data:`BACKUP_PROGRESS_SECONDS` seconds."""

    def __init__(self, cluster_name: str) -> None:
        self._cluster_name = cluster_name
        self._run = current_run()  # the threads that report progress don't know it
        self._has_artifact = False
        self._published_at = time.monotonic()

    def __call__(self, progress: UploadProgress) -> None:
        """See :func:`tasks.data.snapshots.capture.pipeline.stream_snapshot_to_stores`."""
        now = time.monotonic()
        if now - self._published_at < BACKUP_PROGRESS_SECONDS:
            return
        self._published_at = now
        # Seen with 3.8.8: an open page of the artifact is not updated, so the text says from when it is.
        heading = f"Backup of {self._cluster_name} at {datetime.now(UTC):%H:%M:%S} UTC (reload for newer)"
        self._publish(estimate_percent_done(progress), f"{heading}: {format_backup_progress(progress)}")

    def done(self) -> None:
        """Report that the snapshot is stored."""
        if self._has_artifact:
            self._publish(100.0, f"Backup of {self._cluster_name}: stored")

    def _publish(self, percent: float, description: str) -> None:
        self._has_artifact = True
        self._run.publish(artifact_key("backup-progress", self._cluster_name), percent, description)


def estimate_percent_done(progress: UploadProgress) -> float:
    """Estimate the whole percent of a backup that all stores have; 99 at most."""
    if not progress.expected or not progress.encoded:
        return 0.0
    read_share = min(1.0, progress.captured / progress.expected)
    sent_share = min(1.0, progress.sent / progress.encoded)
    return float(min(99, int(100 * read_share * sent_share)))


def format_backup_progress(progress: UploadProgress) -> str:
    """Describe the progress in one line: ``1.2 GiB of about 4.0 GiB read at 85.0 MiB/s, 34 s to go``."""
    if progress.capture_finished:
        uploaded = f"{format_size(progress.sent)} of {format_size(progress.encoded)}"
        return f"finished reading from the member; the slowest store that still works has {uploaded}"
    text = format_size(progress.captured)
    if progress.expected:
        text += f" of about {format_size(progress.expected)}"
    text += f" read at {format_size(progress.bytes_per_second)}/s"
    if progress.remaining_seconds is not None:
        text += f", {format_duration(progress.remaining_seconds)} to go"
    return text
