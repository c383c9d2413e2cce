"""The drills that the stores have recorded next to their snapshots, on whichever machine they ran. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.data.snapshots.catalog.backup_age import is_future_dated
from tasks.data.snapshots.catalog.model import Catalog


class DrillRecord(NamedTuple):
    """A drill in the history of a cluster; ``problem`` is empty if it has passed."""

    ended_at: datetime
    snapshot_id: str
    db_bytes: int
    seconds: float
    problem: str


def list_recorded_drills(catalogs: Iterable[Catalog]) -> list[DrillRecord]:
    """Return all drills, newest first; without those that are dated in the future, which would hide all later ones."""
    records_by_id = dict[str, DrillRecord]()  # several stores may have the same record
    for entry in (entry for catalog in catalogs for entry in catalog.entries):
        for sidecar in entry.sidecars:
            signed = sidecar.record
            if not signed or sidecar.ignored or signed.level != "restored" or signed.is_for_copy:
                continue
            problem = "" if signed.ok else signed.reason or "no reason was recorded"
            ended_at = datetime.fromtimestamp(signed.at, UTC)
            records_by_id[signed.id] = DrillRecord(ended_at, entry.id, entry.manifest.db_bytes, signed.seconds, problem)
    now = datetime.now(UTC)
    records = [record for record in records_by_id.values() if not is_future_dated(record.ended_at, now)]
    return sorted(records, key=lambda record: record.ended_at, reverse=True)
