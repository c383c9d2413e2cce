"""The report of continuous-backup."""

from collections.abc import Iterator
from datetime import UTC, datetime

from tasks.base.messages import Wording
from tasks.base.output.blocks import Block
from tasks.base.output.report import RenderOnly, Report
from tasks.operations.backup.recording_status import RecordingStatus


class ContinuousBackupReport(Report):
    """Output of continuous-backup."""

    cluster: str
    until: str | None
    """The cluster can be restored to any point in time up to this one; null if nothing was stored."""
    revision: int
    """The newest that is stored."""
    changes: int
    segments: int
    snapshots: list[str]
    """Ids of new snapshots, needed because changes were missing or had accumulated."""
    behind: dict[str, Wording]
    """The reason why a store is incomplete, for each such store; missing changes are stored later."""
    problem: Wording
    """Why changes could not be read at the end of the run; empty if they could."""
    status: RenderOnly[RecordingStatus]

    @classmethod
    def from_status(cls, status: RecordingStatus) -> ContinuousBackupReport:
        """Describe the status at the end of a run."""
        return cls(
            cluster=status.cluster_name,
            until=datetime.fromtimestamp(status.stored_until, UTC).isoformat() if status.stored_until else None,
            revision=status.revision,
            changes=status.change_count,
            segments=status.segment_count,
            snapshots=status.snapshot_ids,
            behind=status.incomplete_stores,
            problem=status.last_error,
            status=status,
        )

    @property
    def exit_code(self) -> int:
        """1 if changes are not being stored, or a store lacks some; unless that is up to a newer run now."""
        return 0 if self.status.is_healthy or self.status.is_superseded else 1

    def render(self) -> Iterator[Block]:
        """Yield the status, which the run also publishes every few minutes."""
        yield from self.status.render()
