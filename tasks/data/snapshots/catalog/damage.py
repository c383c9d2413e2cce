"""What is known to be damaged in a backup: its snapshot, its recovery bundle, or the changes after it. Pure.

Only damage of the snapshot makes it invalid. Each damage is reported until it is repaired, the backup is removed, or
the operator accepts it with ``snapshots acknowledge``. That only adds a sidecar, so it also works under object lock.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from tasks.data.snapshots.catalog.model import CatalogEntry
from tasks.data.snapshots.catalog.sidecars import DAMAGE_KINDS, Sidecar, list_valid_records

#: What an unpin ends to accept that the key of a snapshot is missing.
MISSING_KEY_ID = "missing-key"


@dataclass(frozen=True)
class BackupDamage:
    """One damaged part of a copy of a backup.

    Args:
        id: What an unpin ends to accept it.
        reason: What is damaged, and how.
    """

    id: str
    reason: str


def list_unaccepted_damage(entry: CatalogEntry) -> list[BackupDamage]:
    """Return the damage that the operator is warned of. For an invalid snapshot, its other parts don't matter."""
    if entry.invalid_reason:
        known_damage = [BackupDamage(_name_snapshot_damage(entry), entry.invalid_reason)]
    else:
        known_damage = [BackupDamage(record.id, record.reason) for record in list_unrepaired_records(entry)]
    return [damage for damage in known_damage if not is_accepted(entry, damage.id)]


def list_unrepaired_records(entry: CatalogEntry) -> list[Sidecar]:
    """Return the records of damage to a snapshot's bundle and changes that no later verification has ended."""
    repaired_ids = _collect_ended_ids(entry.passed_verifications)
    return [record for record in list_damage_records(entry) if record.id not in repaired_ids]


def is_unreadable(entry: CatalogEntry) -> bool:
    """Whether the store has refused to return the snapshot when it was last asked for it."""
    return any(record.kind == "unreadable" for record in list_unrepaired_records(entry))


def has_damaged_changes(entry: CatalogEntry) -> bool:
    """Whether some of the changes that are read with a snapshot were damaged or missing when that was last done."""
    return any(record.kind == "damaged-changes" for record in list_unrepaired_records(entry))


def list_damage_records(entry: CatalogEntry) -> list[Sidecar]:
    """Return all records of damage to a snapshot's bundle and changes, also of damage that was repaired."""
    return [record for record in list_valid_records(entry.sidecars) if record.kind in DAMAGE_KINDS]


def list_warning_ids(entry: CatalogEntry) -> list[str]:
    """Return what an unpin has to end to accept a copy's damage, and that its key is missing."""
    warning_ids = [damage.id for damage in list_unaccepted_damage(entry)]
    # Whoever only accepts damage must not end the warning about all backups with that key.
    if entry.is_key_missing and not warning_ids and not is_accepted(entry, MISSING_KEY_ID):
        warning_ids.append(MISSING_KEY_ID)
    return warning_ids


def is_accepted(entry: CatalogEntry, warning_id: str) -> bool:
    """Whether the operator has ended a warning about this copy."""
    unpins = (record for record in list_valid_records(entry.sidecars) if record.kind == "unpin")
    return warning_id in _collect_ended_ids(unpins)


def _collect_ended_ids(records: Iterable[Sidecar]) -> set[str]:
    return {ended_id for record in records for ended_id in record.ends}


def _name_snapshot_damage(entry: CatalogEntry) -> str:
    """Named after the last verification that has passed, so that damage after a repair is reported again."""
    last_id = max((record.id for record in entry.passed_verifications), default="upload")
    return f"damage-after-{last_id}"
