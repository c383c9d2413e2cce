"""Backups that are encrypted only for age keys which we may no longer have. Their manifests show that.

A key is *retired* if the cluster file no longer lists it as a recipient. A machine with the identity knows whether it
still has that key. A machine without one knows only whether another machine was seen to have it since the recipients
changed. The same evidence is needed for a key that is still listed, but is not in this machine's identity.
See design.md#opened-snapshots.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise

from tasks.base.config.snapshots import SnapshotSettings
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.errors import InputError
lazy from tasks.data.snapshots.format.age_keys import find_decryption_keys

Recipients = tuple[str, ...]


def note_missing_keys(catalogs: Sequence[Catalog], settings: SnapshotSettings) -> tuple[Catalog, ...]:
    """Return the catalogs with ``is_key_missing`` set for each snapshot whose key is not known to exist."""
    entries = [entry for catalog in catalogs for entry in catalog.entries]
    missing = _find_missing_recipients(entries, settings)

    def note(entry: CatalogEntry) -> CatalogEntry:
        is_news = entry.manifest.recipients in missing and not entry.is_key_missing
        return replace(entry, status=entry.status.with_missing_key()) if is_news else entry

    return tuple(replace(catalog, entries=tuple(map(note, catalog.entries))) for catalog in catalogs)


def _find_missing_recipients(entries: Sequence[CatalogEntry], settings: SnapshotSettings) -> set[Recipients]:
    used_recipients = {entry.manifest.recipients for entry in entries if entry.manifest.recipients}
    retired = _select_without(used_recipients, settings.encryption.recipients)
    newest = max(entries, key=lambda entry: entry.taken_at, default=None)
    earlier = used_recipients - {newest.manifest.recipients} if newest else set()  # the newest has a check of its own
    if not retired and not earlier:
        return set()
    missing, doubtful = set[Recipients](), retired
    with suppress(InputError):  # the check of the newest backup reports an invalid identity
        if keys := find_decryption_keys(settings):
            missing, doubtful = _select_without(retired, keys.public_keys), _select_without(earlier, keys.public_keys)
    return missing | {recipients for recipients in doubtful if not _was_key_seen_since_change(recipients, entries)}


def _select_without(all_recipients: Collection[Recipients], public_keys: Collection[str]) -> set[Recipients]:
    return {recipients for recipients in all_recipients if set(recipients).isdisjoint(public_keys)}


def _was_key_seen_since_change(recipients: Recipients, entries: Sequence[CatalogEntry]) -> bool:
    own_entries = [entry for entry in entries if entry.manifest.recipients == recipients]
    changed_at = _find_times_of_key_changes(entries).get(recipients)
    if changed_at is None:  # no backup was taken since
        changed_at = max(entry.manifest.started for entry in own_entries)
    return _was_key_seen_since(own_entries, changed_at)


def list_copies_without_key_evidence(entries: Sequence[CatalogEntry]) -> list[CatalogEntry]:
    """Return the copies with earlier recipients that no machine with their key has verified since those changed."""
    key_changes = _find_times_of_key_changes(entries)
    earlier = (entry for entry in entries if entry.manifest.recipients in key_changes)
    return [entry for entry in earlier if not _was_key_seen_since([entry], key_changes[entry.manifest.recipients])]


def _find_times_of_key_changes(entries: Iterable[CatalogEntry]) -> dict[Recipients, float]:
    """Return, for the recipients of earlier backups, the Unix time of the first backup after their last one."""
    manifests = sorted((entry.manifest for entry in entries), key=lambda manifest: manifest.started)
    times = {earlier.recipients: later.started for earlier, later in pairwise(manifests) if earlier.recipients}
    if manifests:
        times.pop(manifests[-1].recipients, None)
    return times


def _was_key_seen_since(entries: Iterable[CatalogEntry], time: float) -> bool:
    """Whether a machine had the key of these snapshots when it last verified one, and that was after a Unix time."""
    marks = (mark for entry in entries for mark in entry.passed_verifications if mark.reader)
    last_by_reader = {mark.reader: mark for mark in sorted(marks, key=lambda mark: mark.at)}
    return any(mark.has_key and mark.at > time for mark in last_by_reader.values())
