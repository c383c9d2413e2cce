"""Trust the signer of a lost machine for the data of one run (``--trust-signer``).

Only code that reads data to restore asks for such a repository. Retention and all else that deletes read the stores
with the keys of the cluster file. What that signer wrote has no recovery bundle here, so it can't supply a cluster
file, a CA or the keys of Kubernetes; and its marks don't count for the snapshots of trusted machines.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Options
from tasks.base.run import warn_once
from tasks.data.snapshots.catalog import Catalog, CatalogEntry
from tasks.data.snapshots.format.signing import (
    build_untrusted_signer_error,
    format_line_to_add,
    format_signer_fingerprint,
    load_trusted_public_keys,
    parse_signer_fingerprint,
    read_claimed_signer,
)
from tasks.data.snapshots.repository.removed_signers import omit_removed_signers
from tasks.data.snapshots.segments.files import MAX_SEGMENT_BYTES
from tasks.data.snapshots.stores.base import MAX_SMALL_OBJECT_BYTES, PARALLEL_STORE_READS, SnapshotStore
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.errors import InputError, StoreError
from tasks.machines.parallel import ContextThreadPool

#: Most signers of ignored changes that are identified; each takes one read.
_MAX_SEGMENT_SIGNERS = 8


def list_keys_for_run(
    cluster: Cluster, stores: Mapping[str, SnapshotStore], catalogs: Sequence[Catalog], signers: Sequence[str]
) -> str:
    """Return the public keys to trust, separated by spaces; empty if the signers add none.

    Args:
        stores: Also those that have failed, and so have no catalog.
        signers: Their fingerprints, or their whole public keys; may be empty.

    Raises:
        InputError: One is no fingerprint, or has signed nothing in these stores.
    """
    fingerprints = {parse_signer_fingerprint(signer) for signer in signers}
    trusted_keys = (omit_removed_signers(cluster, catalogs, load_trusted_public_keys(cluster)) or "").split()
    fingerprints -= set(map(format_signer_fingerprint, trusted_keys))
    keys = _find_public_keys(stores, catalogs, fingerprints) if fingerprints else []
    for key in keys:
        warn_once(
            f"the signer {format_signer_fingerprint(key)} is trusted for the data of this run only, not for a "
            "cluster file or a CA in its backups. To trust it permanently, and for those too, make sure that the "
            f"key was yours, then {format_line_to_add(cluster, key)}"
        )
    return " ".join((*trusted_keys, *keys)) if keys else ""


def _find_public_keys(
    stores: Mapping[str, SnapshotStore], catalogs: Sequence[Catalog], fingerprints: set[str]
) -> list[str]:
    """The keys with these fingerprints, as ignored objects name them."""
    claimed_keys = set[str]()
    for catalog in catalogs:
        store = stores[catalog.store]
        manifest_keys = [ignored.key for ignored in catalog.ignored if ignored.bytes <= MAX_SMALL_OBJECT_BYTES]
        claimed_keys.update(_read_signers(store, [*manifest_keys, *_select_segment_of_each_signer(catalog).values()]))
    keys = sorted(key for key in claimed_keys if format_signer_fingerprint(key) in fingerprints)
    unknown = fingerprints - set(map(format_signer_fingerprint, keys))
    if unknown and len(catalogs) == len(stores):
        raise InputError(
            Message(Options("--trust-signer", min(unknown)), ": that signer has signed no backup in these stores"),
            remedy=Message(Command("snapshots list").in_backticks, " shows who signed the ignored backups"),
        )
    return keys


def _read_signers(store: SnapshotStore, object_keys: Iterable[str]) -> list[str]:
    """The public key that each object names; empty for one that names none, or can't be read."""

    def read(object_key: str) -> str:
        with suppress(StoreError):
            return read_claimed_signer(read_confirmed(store, object_key, MAX_SEGMENT_BYTES)) or ""
        return ""

    with ContextThreadPool(PARALLEL_STORE_READS, thread_name_prefix="signers") as readers:
        return list(readers.map(read, object_keys))


def _select_segment_of_each_signer(catalog: Catalog) -> dict[str, str]:
    """The object key of one segment for each untrusted signer, by the short name of that signer."""
    untrusted = [ignored.segment for ignored in catalog.ignored_segments if ignored.segment.is_untrusted]
    newest_first = sorted(untrusted, key=lambda segment: segment.ended, reverse=True)
    return dict(list({segment.signer: segment.key for segment in newest_first}.items())[:_MAX_SEGMENT_SIGNERS])


def name_segment_signers(catalog: Catalog, store: SnapshotStore) -> Catalog:
    """Say who has signed ignored changes: a machine that only recorded has left no manifest which shows that."""
    segment_keys = _select_segment_of_each_signer(catalog)
    public_keys = zip(segment_keys, _read_signers(store, segment_keys.values()), strict=True)
    errors = {signer: build_untrusted_signer_error(public_key) for signer, public_key in public_keys if public_key}
    ignored_segments = tuple(
        replace(ignored, reason=error.message, remedy=error.remedy or "")
        if (error := errors.get(ignored.segment.signer))
        else ignored
        for ignored in catalog.ignored_segments
    )
    return replace(catalog, ignored_segments=ignored_segments)


def merge_catalogs(trusted: Catalog, extended: Catalog) -> Catalog:
    """The extended catalog, in which snapshots of the further signers are only data."""
    trusted_entries = {entry.id: entry for entry in trusted.entries}
    entries = tuple(trusted_entries.get(entry.id) or _remove_bundle(entry) for entry in extended.entries)
    is_found = trusted.missing and any(entry.id >= trusted.missing.id for entry in entries)
    return replace(extended, entries=entries, missing=None if is_found else trusted.missing)


def _remove_bundle(entry: CatalogEntry) -> CatalogEntry:
    manifest = replace(entry.manifest, bundle_sha256="", bundled_ca="", has_kubernetes_keys=False)
    return replace(entry, manifest=manifest, bundle=False)
