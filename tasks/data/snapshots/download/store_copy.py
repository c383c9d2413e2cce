"""Copy snapshots from one store to another, and verify all data on the way.

A copy is identical byte for byte, including the signed manifest, so it can be trusted like the original. Only what a
trusted key signed is copied. The manifest does not show how the *target* store verified the data: that is recorded in
a mark. So a copy keeps the verification level of its original.

Each store has its own retention: the next prune there removes a copy that no rule keeps, unless it is pinned. Active
pins are copied too, and so are the results of comparisons with the cluster.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from tasks.base.messages import Command, Message
from tasks.base.output.progress import ProgressMeter, emit
from tasks.base.output.units import plural, replace_unprintable
from tasks.data.snapshots.bundle.recovery_bundle import read_intact_bundle, recovery_bundle_key
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, read_catalog
from tasks.data.snapshots.download.fetch import StoredBytesStream, VerifyingSnapshotReader
from tasks.data.snapshots.format.manifest import manifest_from_json, manifest_key
from tasks.data.snapshots.format.marks import (
    VERIFICATION_LEVELS,
    Equal,
    Split,
    VerificationLevel,
    make_verification_mark,
    write_mark,
)
from tasks.data.snapshots.format.signing import SigningKey, verify_signed_json, verify_signed_object
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.segments.files import MAX_SEGMENT_BYTES, SEGMENT_KEY_PREFIX
from tasks.data.snapshots.stores.base import SnapshotStore, collect_listing
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.errors import ManifestError, StoreConflict, StoreCorrupt, StoreMissing, UploadWithheld


@dataclass(frozen=True)
class CopiedSnapshot:
    """The result of copying a snapshot to another store."""

    snapshot: str
    source: str
    target: str
    bytes: int
    proof: str  # how the target verified the data; empty if it already had the snapshot

    @property
    def there_before(self) -> bool:
        """Whether the target already had the snapshot."""
        return not self.proof


class StoreCopy:
    """What one store gets from another: the named states, or else all that it lacks. Creating it writes nothing.

    Attributes:
        left_out: What is not copied, in words.

    Raises:
        UploadWithheld: The cluster file has no choice of encryption, or a named snapshot is plain and must not be.
    """

    def __init__(self, repository: Repository, source: str, target: str, named: Sequence[CatalogEntry]) -> None:
        cluster, catalog = repository.cluster, repository.get_catalog(source)
        self._source, self._target = repository.stores[source], repository.select([target]).stores[target]
        self._repository, self._key, self._named = repository, repository.signing_key, named
        # The target is read directly: the repository treats an empty directory as belonging to another machine.
        self._target_catalog = read_catalog(self._target, cluster.name, catalog.trusted_keys)
        if error := cluster.snapshots.encryption_choice_errors.get(target):
            raise error
        self._only_encrypted = not cluster.snapshots.accepts_plain_data(target)
        entries = named or find_snapshots_to_copy(catalog, self._target_catalog)
        plain_ids = [entry.id for entry in entries if self._only_encrypted and entry.manifest.encryption == "none"]
        if named and plain_ids:
            raise UploadWithheld(
                f"{plain_ids[0]} is not encrypted, and {target} gets only encrypted data",
                state="nothing was copied",
                remedy=Message(
                    "to store it encrypted, use ",
                    Command("snapshots fetch", plain_ids[0], "plain.db", cluster=cluster).in_backticks,
                    ", and then: ",
                    Command("snapshots import", "plain.db", cluster=cluster),
                ),
            )
        self._entries = [entry for entry in entries if entry.id not in plain_ids]
        self.left_out = [f"{plural(len(plain_ids), 'snapshot')} without encryption"] if plain_ids else []
        for reason, count in Counter(manifest.reason for manifest in catalog.ignored if not named).items():
            self.left_out.append(f"{plural(count, 'manifest')} ({replace_unprintable(str(reason))})")

    def copy_changes(self) -> int:
        """Copy the stored changes that the named states need, or else all; return the number of files."""
        lineages = sorted({f"{segment.lineage}/" for entry in self._named for segment in entry.segments})
        copy = partial(copy_signed_objects, self._source, self._target, only_encrypted=self._only_encrypted)
        folders = [SEGMENT_KEY_PREFIX + lineage for lineage in (lineages if self._named else [""])]
        return sum(copy(folder, self._target_catalog.trusted_keys) for folder in folders)

    def copy_snapshots(self, pin_reason: str = "") -> Iterator[CopiedSnapshot]:
        """Copy one snapshot after the other, and pin its copy if there is a reason."""
        now = partial(datetime.now, UTC)
        for entry in self._entries:
            copy = copy_snapshot(entry, self._source, self._target, self._target_catalog, self._key, now)
            if pin_reason:
                self._repository.pin(entry, pin_reason, self._target.name)
            yield copy


def find_snapshots_to_copy(source: Catalog, target: Catalog) -> list[CatalogEntry]:
    """Return the valid snapshots of the source that the target lacks or has only damaged, oldest first."""
    copied_ids = {entry.id for entry in target.entries if not entry.invalid_reason}
    return [entry for entry in reversed(source.entries) if not entry.invalid_reason and entry.id not in copied_ids]


def copy_snapshot(
    entry: CatalogEntry,
    source: SnapshotStore,
    target: SnapshotStore,
    target_catalog: Catalog,
    key: SigningKey,
    now: Callable[[], datetime],
) -> CopiedSnapshot:
    """Copy one snapshot, or repair a copy that is known to be damaged.

    The manifest is written last, so an interruption leaves no incomplete snapshot.

    Args:
        target_catalog: The target's catalog.
        key: Signs the mark that records the verification of the copy.
        now: Returns the current time.

    Raises:
        StoreConflict: The target has a different snapshot with that id.
        StoreCorrupt: The data in the source differs from its manifest, or the data in the target from what was sent.
        ManifestError: The manifest in the source was replaced since it was listed.
    """
    manifest, trusted = entry.manifest, target_catalog.trusted_keys
    existing = _find_existing_copy(entry, target_catalog)
    if existing and not existing.invalid_reason:
        return CopiedSnapshot(entry.id, source.name, target.name, 0, "")
    document = read_confirmed(source, manifest_key(entry.id))
    if manifest_from_json(verify_signed_json(manifest_key(entry.id), document, trusted)) != manifest:
        raise ManifestError(
            f"the manifest of {entry.id} in {source.name} was replaced since it was read",
            state="nothing was copied",
            remedy="find out what else writes there",
        )

    def upload_data(stream: StoredBytesStream) -> str:
        with target.upload(manifest.object, size_hint=manifest.object_bytes) as upload:
            for chunk in stream:
                upload.write(chunk)
            stream.verify_against_manifest()
            return upload.commit(manifest.object_sha256)

    with ProgressMeter(f"copying to {target.name}") as meter:
        proof = VerifyingSnapshotReader(manifest, source, meter).read(upload_data)
    if entry.bundle:
        _copy_bundle(entry, source, target)
    comparison_ids = [mark.id for mark in (*entry.list_marks(Split), *entry.list_marks(Equal))]
    for mark in entry.marks:  # before the manifest, or retention could remove it
        if mark.content and mark.id in (*entry.status.pins, *comparison_ids):
            with suppress(ManifestError):  # one that no trusted key signed stays where it is
                signed = read_confirmed(source, mark.key)
                verify_signed_object(mark.key, signed, trusted)
                target.put(mark.key, signed)
    if not existing:
        with suppress(StoreConflict):  # ids are unique, so another run has stored it in the meantime
            target.put(manifest_key(entry.id), document, only_new=True)
    level: VerificationLevel = max("stored", entry.level, key=VERIFICATION_LEVELS.index)
    verification = make_verification_mark(manifest, level, now())
    reason = f"copied from {source.name} ({entry.level}), all bytes compared"
    write_mark(target, replace(verification, reason=reason, is_for_copy=True), key)
    return CopiedSnapshot(entry.id, source.name, target.name, manifest.object_bytes, proof)


def _copy_bundle(entry: CatalogEntry, source: SnapshotStore, target: SnapshotStore) -> None:
    """Damage is only a warning: it leaves the snapshot valid, and must not keep newer ones from being copied."""
    try:
        bundle = read_intact_bundle(entry, source)
    except (ManifestError, StoreCorrupt) as error:
        emit("warning", Message(f"the bundle of {entry.id} in {source.name} is not copied: ", error.message))
        return
    target.put(recovery_bundle_key(entry.id), bundle)


def copy_signed_objects(
    source: SnapshotStore, target: SnapshotStore, folder: str, trusted: str | None, *, only_encrypted: bool = False
) -> int:
    """Copy the small objects below ``folder`` that the target lacks, and return how many were copied.

    Objects that no trusted key signed are skipped.

    Names are unique, so an object with the same name has the same content.
    """
    copied = 0
    for _ in range(2):  # continuous-backup may pack some at the same time
        target_keys = {listed.key for listed in collect_listing(target.list(folder))}
        for listed in collect_listing(source.list(folder)):
            if listed.key not in target_keys and (listed.key.endswith(".age") or not only_encrypted):
                with suppress(StoreMissing, ManifestError):
                    data = read_confirmed(source, listed.key, MAX_SEGMENT_BYTES)
                    verify_signed_object(listed.key, data, trusted)
                    target.put(listed.key, data)
                    copied += 1
    return copied


def _find_existing_copy(entry: CatalogEntry, target_catalog: Catalog) -> CatalogEntry | None:
    """The same snapshot in the target. Manifests of a backup to both stores differ in notes, end and proof only."""
    existing = next((candidate for candidate in target_catalog.entries if candidate.id == entry.id), None)
    unreadable = any(ignored.id == entry.id for ignored in target_catalog.ignored)
    if existing is not None:
        original = entry.manifest
        is_same = (
            replace(existing.manifest, proof=original.proof, finished=original.finished, notes=original.notes)
            == original
        )
        if is_same:
            return existing
    if existing is None and not unreadable:
        return None
    raise StoreConflict(
        f"store {target_catalog.store} has another manifest of {entry.id}",
        state="nothing was copied",
        remedy=Message(
            "one of the two is wrong: ",
            Command("snapshots show", entry.id).in_backticks,
            " shows both; find out who wrote them",
        ),
    )
