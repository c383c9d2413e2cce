"""Snapshots and stores in tables and summaries. Pure."""

import math
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from textwrap import shorten

from tasks.base.copy_id import shorten_snapshot_id
from tasks.base.messages import Message, join_messages
from tasks.base.output.blocks import Table
from tasks.base.output.units import format_age, format_date, format_size, format_time, plural, replace_unprintable
from tasks.data.snapshots import Catalog, CatalogEntry, Manifest

#: Maximum characters for the reason of a snapshot, and for what is wrong with it; ``snapshots show`` prints all.
MAX_TABLE_NOTE_CHARS = 60
#: Copies of one snapshot, in the order of the stores.
SnapshotCopies = tuple[CatalogEntry, ...]


def group_snapshot_copies(catalogs: Iterable[Catalog]) -> list[SnapshotCopies]:
    """Group the copies of each snapshot, newest first. Copies with the same id but different data are separate."""
    groups: dict[tuple[str, str], list[CatalogEntry]] = {}
    for catalog in catalogs:
        for entry in catalog.entries:
            groups.setdefault((entry.id, entry.manifest.db_sha256), []).append(entry)
    return [tuple(groups[key]) for key in sorted(groups, key=lambda key: (groups[key][0].taken_at, key), reverse=True)]


def format_revision_range(manifest: Manifest) -> str:
    """Format a snapshot's revision; as ``MIN..MAX`` if it is not known exactly."""
    exact = manifest.revision_min == manifest.revision_max
    return str(manifest.revision_max) if exact else f"{manifest.revision_min}..{manifest.revision_max}"


def describe_verification(copy: CatalogEntry, now: datetime) -> str:
    """Describe a copy's verification level and its age ("opened, 2 h ago"); "-" for an invalid copy."""
    if copy.invalid_reason:
        return "-"
    if copy.verified_at is None:
        return copy.level
    return f"{copy.level}, {format_time_ago(now, datetime.fromtimestamp(copy.verified_at, UTC))}"


def format_time_since(now: datetime, then: datetime) -> str:
    """Format the time from ``then`` to ``now`` as an age."""
    return format_age((now - then).total_seconds())


def format_time_ago(now: datetime, then: datetime) -> str:
    """Format the time since ``then`` with "ago"; without it if a wrong clock put ``then`` in the future."""
    return f"{format_time_since(now, then)} ago" if then <= now else format_time_since(now, then)


def build_snapshots_table(groups: Sequence[SnapshotCopies], now: datetime) -> Table:
    """Build the table of ``snapshots list``: one row per snapshot, in the given order."""
    headings = ("snapshot", "age", "kind", "keys", "verified", "stores", "time (UTC)", "database", "revision", "reason")
    rows = [_snapshot_row(copies, now) for copies in groups]
    return Table.of(headings, rows, narrow_columns=("snapshot", "age", "keys", "time (UTC)", "reason"))


def _snapshot_row(copies: SnapshotCopies, now: datetime) -> tuple[str, ...]:
    manifest, key_count = copies[0].manifest, count_snapshot_keys(copies)
    return (
        shorten_snapshot_id(manifest.id),
        format_time_since(now, copies[0].taken_at),
        manifest.kind,
        "-" if key_count is None else str(key_count),
        _describe_verification_of_copies(copies, now),
        ", ".join(copy.store for copy in copies),
        f"{copies[0].taken_at:%Y-%m-%d %H:%M:%S}",
        format_size(manifest.db_bytes),
        format_revision_range(manifest),
        describe_snapshot(copies),
    )


def count_snapshot_keys(copies: SnapshotCopies) -> int | None:
    """Return a snapshot's number of keys, from its manifest or from a verification; None if neither has it."""
    return next((copy.key_count for copy in copies if copy.key_count is not None), None)


def describe_snapshot(copies: SnapshotCopies) -> str:
    """Say in a few words why a snapshot was taken, what is wrong with it, and whether it is pinned; may be empty."""
    manifest = copies[0].manifest
    notes = [
        "OUTVOTED" if any(copy.is_outvoted for copy in copies) else "",
        _shorten_note(manifest.reason),
        manifest.alarm_note,
        join_by_store([(copy.store, _describe_problems(copy)) for copy in copies]),
        "pinned" if any(copy.pinned for copy in copies) else "",
    ]
    return "; ".join(note for note in notes if note)


def _describe_problems(copy: CatalogEntry) -> str:
    if copy.invalid_reason:
        return _shorten_note(copy.invalid_reason)
    problems = sorted({damage.kind.replace("-", " ") for damage in copy.damaged_parts})
    if copy.is_key_missing:
        problems.append("age key missing")
    return ", ".join(problems)


def _shorten_note(text: str) -> str:
    return shorten(replace_unprintable(text), MAX_TABLE_NOTE_CHARS, placeholder=" ...")


def join_by_store(texts_by_store: list[tuple[str, str]]) -> str:
    """Return one text if it is the same for all stores, otherwise ``STORE: TEXT`` for each store."""
    texts = {text for _, text in texts_by_store}
    if len(texts) == 1:
        return texts.pop()
    return "; ".join(f"{store}: {text}" for store, text in texts_by_store if text)


def _describe_verification_of_copies(copies: SnapshotCopies, now: datetime) -> str:
    """How far, and when, the copies were verified; if all have the same level, the time is the earliest."""
    if len({(copy.level, copy.invalid_reason) for copy in copies}) > 1:
        return join_by_store([(copy.store, describe_verification(copy, now)) for copy in copies])
    return describe_verification(min(copies, key=lambda copy: copy.verified_at or 0.0), now)


def summarize_catalog(catalog: Catalog) -> Message:
    """Summarize one store in one line: its snapshots, their size, the newest one, recovery windows and losses."""
    stored_bytes = sum(entry.bytes for entries in catalog.objects.values() for entry in entries)
    newest = "no valid backup"
    if catalog.newest_backup:
        newest = f"the newest backup is from {format_time(catalog.newest_backup.taken_at)}"
    summary = (
        f"{catalog.store} ({catalog.where}): {plural(len(catalog.entries), 'snapshot')}, {format_size(stored_bytes)}, "
        f"{_describe_verified_snapshots(catalog)}; {newest}"
    )
    return join_messages(
        "; ", (part for part in (summary, describe_recovery_windows(catalog), catalog.lost_snapshots_text) if part)
    )


def _describe_verified_snapshots(catalog: Catalog) -> str:
    verified_count = sum(entry.verified and not entry.invalid_reason for entry in catalog.entries)
    text = f"{verified_count} verified"
    if catalog.verified_since:
        text += f" on or after {format_date(catalog.verified_since)}"
    if keyless_count := sum(entry.is_key_missing for entry in catalog.entries):
        text += f", {keyless_count} whose age key is missing"
    return text


def describe_recovery_windows(catalog: Catalog) -> str:
    """Describe the time ranges that allow point-in-time recovery; empty if no changes are stored."""
    # Both ends can be restored as they are printed, so the start is rounded up.
    windows = [(math.ceil(start), end) for start, end in catalog.recovery_windows]
    ranges = ", and from ".join(f"{format_time(start)} to {format_time(end)}" for start, end in windows if start <= end)
    return f"point-in-time recovery is possible from {ranges}" if ranges else ""
