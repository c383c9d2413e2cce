"""Backups that are encrypted only for age keys which we may no longer have. Their manifests show that (rule 76).

A key is *retired* if the cluster file no longer lists it as a recipient. A machine with the identity knows whether it
still has that key. A machine without one knows only whether another machine was seen to have it since it was retired.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace

from tasks.config.snapshots import SnapshotSettings
from tasks.errors import InputError
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.format.age_keys import find_decryption_keys

Recipients = tuple[str, ...]


def note_missing_keys(catalogs: Sequence[Catalog], settings: SnapshotSettings) -> tuple[Catalog, ...]:
    """Return the catalogs with ``is_key_missing`` set for each snapshot whose key is not known to exist."""
    entries = [entry for catalog in catalogs for entry in catalog.entries]
    missing = _find_missing_recipients(entries, settings)

    def note(entry: CatalogEntry) -> CatalogEntry:
        return replace(entry, is_key_missing=True) if entry.manifest.recipients in missing else entry

    return tuple(replace(catalog, entries=tuple(map(note, catalog.entries))) for catalog in catalogs)


def _find_missing_recipients(entries: Sequence[CatalogEntry], settings: SnapshotSettings) -> set[Recipients]:
    used_recipients = {entry.manifest.recipients for entry in entries if entry.manifest.recipients}
    retired = _select_without(used_recipients, settings.encryption.recipients)
    if not retired:
        return retired
    with suppress(InputError):  # the check of the newest backup reports an invalid identity
        if keys := find_decryption_keys(settings):
            return _select_without(retired, keys.public_keys)
    return {recipients for recipients in retired if not _was_key_seen_since_retirement(recipients, entries)}


def _select_without(all_recipients: Collection[Recipients], public_keys: Collection[str]) -> set[Recipients]:
    return {recipients for recipients in all_recipients if set(recipients).isdisjoint(public_keys)}


def _was_key_seen_since_retirement(recipients: Recipients, entries: Sequence[CatalogEntry]) -> bool:
    """Whether a machine with one of these keys has verified a snapshot since the first backup for other keys."""
    own_entries = [entry for entry in entries if entry.manifest.recipients == recipients]
    last_used_at = max(entry.manifest.started for entry in own_entries)
    later_times = (entry.manifest.started for entry in entries if entry.manifest.started > last_used_at)
    retired_at = min(later_times, default=last_used_at)
    records = (record for entry in own_entries for record in entry.passed_verifications)
    return any(record.at > retired_at and (record.has_key or record.is_opening) for record in records)
