"""Age keys that later backups have dropped. An outdated copy of the cluster file would encrypt new backups for them."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import UTC, datetime

from tasks.data.snapshots.backup_age import is_future_dated
from tasks.data.snapshots.catalog import CatalogEntry, read_catalog
from tasks.data.snapshots.format.manifest import IMPORTED_KINDS, Manifest
from tasks.data.snapshots.stores.base import SnapshotStore, collect_listing
from tasks.data.snapshots.stores.manifests import parse_manifest
from tasks.errors import ManifestError, StoreCorrupt, StoreMissing

#: Stands for the key of unencrypted backups: once they are encrypted, plain data is retired like a key.
PLAIN_DATA = "none"


def find_retired_keys(entries: Iterable[CatalogEntry], recipients: Collection[str]) -> list[str]:
    """Return those of the recipients, or :data:`PLAIN_DATA`, that a store's backups have used and then dropped. Pure.

    A backup that returns to earlier recipients may itself come from an outdated file, which lacks a key that was added
    since. It drops only the keys that its own machine has used. A plain backup drops none.
    """
    retired, used_sets = set[str](), set[frozenset[str]]()
    keys_by_signer = defaultdict[str, set[str]](set)
    for entry in sorted(entries, key=lambda entry: entry.id):
        if not _is_in_order_of_writing(entry.manifest):
            continue
        keys = _to_key_set(entry.manifest.recipients)
        if entry.manifest.recipients:
            retired |= keys_by_signer[entry.signer] if keys in used_sets else set[str]().union(*used_sets)
        retired -= keys
        used_sets.add(keys)
        keys_by_signer[entry.signer] |= keys
    return sorted(retired & _to_key_set(recipients))


def read_retired_keys(
    store: SnapshotStore, cluster_name: str, trusted: str | None, recipients: Collection[str]
) -> list[str]:
    """Like :func:`find_retired_keys`. Usually only the newest manifest is read, since it has all these recipients.

    Raises:
        StoreError: The store can't be read.
    """
    newest_key = max((listed.key for listed in collect_listing(store.list("manifests/"))), default=None)
    if newest_key is None:
        return []
    with suppress(ManifestError, StoreMissing, StoreCorrupt):
        newest = parse_manifest(newest_key, store.get(newest_key), trusted, cluster_name)
        if _is_in_order_of_writing(newest) and _to_key_set(recipients) <= _to_key_set(newest.recipients):
            return []
    return find_retired_keys(read_catalog(store, cluster_name, trusted).entries, recipients)


def _to_key_set(recipients: Collection[str]) -> frozenset[str]:
    return frozenset(recipients or (PLAIN_DATA,))


def _is_in_order_of_writing(manifest: Manifest) -> bool:
    """An imported file has the date of its data, and the keys of the day of its import."""
    return manifest.kind not in IMPORTED_KINDS and not is_future_dated(manifest.started_at, datetime.now(UTC))
