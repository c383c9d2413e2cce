"""Finding the recovery bundle from which the cluster file and the CA are recovered."""

from __future__ import annotations

from datetime import UTC, datetime

from tasks.copies.latest import find_snapshot
from tasks.copies.stored_copies import list_stored_copies
from tasks.errors import InputError, Refused
from tasks.messages import Message, Options
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.newer_data import list_newer_ignored_manifests
from tasks.snapshots.catalog.recovery_bundle import RecoveryBundle, open_first_bundle
from tasks.snapshots.catalog.repository import SnapshotRepository
from tasks.snapshots.format.age_keys import DecryptionKeys


def find_recovery_bundle(
    repository: SnapshotRepository, keys: DecryptionKeys | None, selector: str
) -> tuple[CatalogEntry, RecoveryBundle]:
    """Open the bundle of the selected snapshot or, if it has none, of the newest older one that has one.

    Args:
        selector: See :func:`tasks.copies.latest.find_snapshot`.

    Returns:
        The snapshot that the bundle belongs to, and the bundle.

    Raises:
        InputError: There is no such snapshot, or no bundle.
        Refused: There is a newer snapshot that can't be used.
        DecryptionError: The key is wrong.
        ManifestError: The bundle is not the one that was stored with the snapshot.
        StoreError: The store failed.
    """
    # Which data is right need not be decided yet: the most recent cluster file and CA fit all of it.
    inventory = list_stored_copies(repository.catalogs).take_inventory(datetime.now(UTC))
    candidates = inventory.heads or inventory.outvoted
    is_ambiguous = selector == "latest" and bool(candidates) and len(inventory.heads) != 1
    selected = find_snapshot(repository.catalogs, candidates[0].name if is_ambiguous else selector)
    if selector == "latest" and (ignored := list_newer_ignored_manifests(repository.catalogs, selected)):
        newer = ignored[0]
        raise Refused(
            Message(f"{newer.id} in {newer.store} is newer than {selected.id}, but can't be used: ", newer.reason),
            state="nothing was written. The cluster file and the CA may have changed between these snapshots",
            remedy=Message(
                "to recover the older files: ",
                Options("--snapshot", selected.id),
                "; ",
                newer.remedy,
                " (with --from: --signer)",
            ),
        )
    entries = [entry for catalog in repository.catalogs for entry in catalog.entries if not entry.invalid_reason]
    older = sorted(
        (entry for entry in entries if entry.taken_at < selected.taken_at),
        key=lambda entry: entry.taken_at,
        reverse=True,
    )
    if opened := open_first_bundle(repository, keys, (selected, *older)):
        return opened
    raise InputError(
        f"neither {selected.id} nor an older snapshot has a recovery bundle",
        remedy="only encrypted backups have bundles; take the cluster file and CA from your other backups, then create "
        "the cluster from the snapshot",
    )
