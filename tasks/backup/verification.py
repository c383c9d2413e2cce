"""Verify many stored copies in one run: select them, open one after the other, and publish the result."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime

from tasks.copies.latest import find_snapshot
from tasks.errors import EtcdFlowsError, LockHeld, StoreError, StoreMissing
from tasks.messages import Message
from tasks.output.events import publish_event
from tasks.output.progress import emit, report_phase
from tasks.output.units import format_size, plural
from tasks.run import task
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.repository import SnapshotRepository
from tasks.snapshots.catalog.sidecars import VerifiedContents
from tasks.snapshots.format.age_keys import DecryptionKeys
from tasks.snapshots.format.manifest import manifest_key
from tasks.snapshots.format.signing import SigningKey
from tasks.snapshots.stores.base import SnapshotStore
from tasks.snapshots.verify.integrity import (
    VerificationQueue,
    VerificationResult,
    record_verification,
    select_unverified_copies,
)

#: Verifies one copy; see :func:`~tasks.snapshots.verify.integrity.verify_snapshot_copy`.
CopyVerifier = Callable[[CatalogEntry, SnapshotStore], VerificationResult]


@dataclass(frozen=True)
class CopyVerification:
    """Result for one copy: passed or failed verification, could not be opened, or was removed in the meantime.

    Args:
        summary: The result in a few words.
        damage: Why it failed verification; empty if it did not.
        error: Why it could not be opened; empty if it could.
    """

    entry: CatalogEntry
    summary: str | Message
    passed: bool = False
    damage: str = ""
    error: str | Message = ""
    remedy: str | Message = ""
    contents: VerifiedContents | None = None
    seconds: float = 0.0

    @property
    def has_failed(self) -> bool:
        """Whether the copy failed verification or could not be opened."""
        return bool(self.damage or self.error)

    @property
    def name(self) -> str:
        """``ID in STORE``."""
        return f"{self.entry.id} in {self.entry.store}"


@dataclass(frozen=True)
class VerificationRun:
    """The copies that a run had to verify, and the results of those that it has verified.

    Args:
        store_errors: Of the stores that could not be read, by name.
    """

    queue: VerificationQueue
    copies: tuple[CopyVerification, ...] = ()
    store_errors: Mapping[str, EtcdFlowsError] = field(default_factory=dict)
    seconds: float = 0.0

    @property
    def has_failed(self) -> bool:
        """Whether a copy is damaged or could not be opened, the newest has no key here, or a store has failed."""
        return self.queue.lacks_newest_key or bool(self.store_errors) or any(copy.has_failed for copy in self.copies)

    @property
    def remaining_count(self) -> int:
        """Number of copies that later runs verify."""
        return len(self.queue.chosen) - len(self.copies)


def select_copies(
    catalogs: Sequence[Catalog], selectors: Collection[str], keys: DecryptionKeys | None
) -> VerificationQueue:
    """Select all copies of the snapshots that ``--snapshot`` names; if it names none, all unverified copies.

    Raises:
        InputError: A named snapshot does not exist, or no available key decrypts the unverified ones.
    """
    if not selectors:
        queue = select_unverified_copies(catalogs, keys)
        queue.check_key_available()
        return queue
    snapshot_ids = {find_snapshot(catalogs, selector, damaged=True).id for selector in selectors}
    entries = tuple(entry for catalog in catalogs for entry in catalog.entries if entry.id in snapshot_ids)
    return VerificationQueue(entries, undecryptable=(), lacks_newest_key=False)


@task("verify-copies")
def verify_copies(
    repository: SnapshotRepository,
    queue: VerificationQueue,
    verify_copy: CopyVerifier,
    signing_key: SigningKey,
    deadline: float,
) -> VerificationRun:
    """Verify the chosen copies one after the other, and record each result. A store that fails is skipped afterwards.

    Args:
        deadline: By the monotonic clock; no further copy is started after it.
    """
    started = time.monotonic()
    store_errors = dict(repository.failed)
    copies: list[CopyVerification] = []
    for entry in queue.chosen:
        if entry.store in store_errors:
            continue
        if time.monotonic() > deadline:
            emit("warning", "time limit reached: the next run verifies the others")
            break
        with report_phase(f"open {entry.id} in {entry.store} ({format_size(entry.manifest.db_bytes)})"):
            try:
                copy = _verify_and_record(repository.stores[entry.store], entry, verify_copy, signing_key)
            except StoreError as error:
                store_errors[entry.store] = error
                emit("failed", error.message, host=entry.store)
                continue
            copies.append(copy)
            emit("failed" if copy.has_failed else "done", copy.summary, host=entry.store)
    return VerificationRun(queue, tuple(copies), store_errors, time.monotonic() - started)


def _verify_and_record(
    store: SnapshotStore, entry: CatalogEntry, verify_copy: CopyVerifier, signing_key: SigningKey
) -> CopyVerification:
    try:
        result = verify_copy(entry, store)
    except EtcdFlowsError as error:
        if isinstance(error, StoreMissing) and not store.head(manifest_key(entry.id)):
            return CopyVerification(entry, "removed in the meantime")  # by retention, since it was listed
        if isinstance(error, StoreError) and error.transient:  # otherwise, other copies may be readable
            raise
        return CopyVerification(
            entry, Message("not verified: ", error.message), error=error.message, remedy=error.remedy or ""
        )
    record_verification(entry, store, result, signing_key, datetime.now(UTC))
    return CopyVerification(
        entry,
        _summarize(result),
        passed=not result.damage,
        damage=result.damage,
        remedy=result.remedy,
        contents=result.contents,
        seconds=result.seconds,
    )


def _summarize(result: VerificationResult) -> str:
    contents = result.contents
    if result.damage or contents is None:
        return f"FAILED: {result.damage}"
    keys = "keys not counted" if contents.keys is None else plural(contents.keys, "key")
    return f"opened: revision {contents.revision}, {keys}"


@contextmanager
def publish_verification_errors(cluster_name: str, *, plan_only: bool) -> Iterator[None]:
    """Publish an error that ends the block as a failed verification, unless it only means that another one runs."""
    try:
        yield
    except LockHeld:
        raise
    except EtcdFlowsError as error:
        if not plan_only:
            publish_event("verification.failed", cluster_name, {"why": error.message})
        raise


def publish_verification_event(cluster_name: str, verification: VerificationRun) -> None:
    """Publish the event with the result of a run."""
    payload = {
        "opened": [copy.name for copy in verification.copies if not copy.has_failed],
        "failed_verification": [
            Message(f"{copy.name}: ", copy.summary) for copy in verification.copies if copy.has_failed
        ],
        "failed": {name: error.message for name, error in verification.store_errors.items()},
        "left": verification.remaining_count,
    }
    publish_event("verification.failed" if verification.has_failed else "verification.completed", cluster_name, payload)
