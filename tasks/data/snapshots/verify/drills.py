"""The drills that the stores have recorded next to their snapshots, on whichever machine they ran. Pure."""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.base.config.backup_age import is_future_dated
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.marks import FailedDrill, Mark, Verification


class DrillRecord(NamedTuple):
    """A drill in the history of a cluster; ``problem`` is empty if it has passed."""

    ended_at: datetime
    snapshot_id: str
    db_bytes: int
    seconds: float
    problem: str

    @classmethod
    def list_in(cls, catalogs: Iterable[Catalog]) -> list[DrillRecord]:
        """Return all drills, newest first, except those dated in the future, which would hide all later ones."""
        records_by_id = dict[str, DrillRecord]()  # several stores may have the same record
        for entry in (entry for catalog in catalogs for entry in catalog.entries):
            for mark in entry.list_marks(Mark):
                seconds, problem = 0.0, mark.reason or "no reason was recorded"
                if isinstance(mark, Verification) and mark.level == "restored" and not mark.is_for_copy:
                    seconds, problem = mark.seconds, "" if mark.ok else problem
                elif not isinstance(mark, FailedDrill):
                    continue
                ended_at = datetime.fromtimestamp(mark.at, UTC)
                records_by_id[mark.id] = cls(ended_at, entry.id, entry.manifest.db_bytes, seconds, problem)
        now = datetime.now(UTC)
        records = [record for record in records_by_id.values() if not is_future_dated(record.ended_at, now)]
        return sorted(records, key=lambda record: record.ended_at, reverse=True)
