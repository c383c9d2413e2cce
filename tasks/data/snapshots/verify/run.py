"""Verify many stored copies in one run: select them, read one after the other, and record the results."""

import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Self

from tasks.base.findings import Finding
from tasks.base.messages import Message, Wording
from tasks.base.output.progress import emit, report_phase
from tasks.base.output.units import format_size, plural
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.format.age_keys import find_decryption_keys
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Damage, Unreadable
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.verify.integrity import VerificationResult, record_verification, verify_snapshot_copy
from tasks.data.snapshots.verify.rotation import (
    AssignedChanges,
    VerificationQueue,
    assign_segments,
    select_due_copies,
    select_named_copies,
)
from tasks.data.snapshots.verify.scrub import (
    DamagedParts,
    compare_snapshot_copy,
    find_damaged_parts,
    record_intact_snapshot,
)
from tasks.errors import (
    EtcdFlowsError,
    StoreError,
    StoreMissing,
)

#: Verifies one copy; see :func:`~tasks.data.snapshots.verify.integrity.verify_snapshot_copy`.
CopyVerifier = Callable[[Repository, CatalogEntry], VerificationResult]


@dataclass(frozen=True)
class CopyVerification:
    """Result for one copy: passed or failed verification, could not be read, or was removed in the meantime.

    Args:
        result: The result for its snapshot; None if that was not read.
        damaged_parts: What is wrong with its bundle and its changes, or that the store does not return its snapshot.
        error: Why it could not be read; None if it could, or if it was removed.
    """

    entry: CatalogEntry
    result: VerificationResult | None = None
    damaged_parts: DamagedParts = field(default_factory=dict)
    error: EtcdFlowsError | None = None

    @property
    def damage(self) -> str:
        """What is wrong with any of its parts; empty if nothing was found."""
        snapshot_damage = self.result.damage if self.result else ""
        return snapshot_damage or "; ".join(self.damaged_parts.values())

    @property
    def passed(self) -> bool:
        """Whether all of its parts were read, and are intact."""
        return self.result is not None and not self.damage

    @property
    def was_opened(self) -> bool:
        """Whether its database was opened."""
        return self.result is not None and self.result.contents is not None

    @property
    def has_failed(self) -> bool:
        """Whether a part is damaged, or the copy could not be read."""
        return bool(self.damage or self.error)

    @property
    def new_damage_kinds(self) -> list[type[Damage]]:
        """The kinds in ``damaged_parts`` that no earlier run has recorded."""
        return [mark_type for mark_type in self.damaged_parts if not self.entry.list_problems(mark_type.kind)]

    @property
    def is_unusable(self) -> bool:
        """Whether the snapshot itself is damaged, or this machine has failed; the operator can't accept that."""
        return self.has_failed and not self.damaged_parts

    @property
    def name(self) -> str:
        """``ID in STORE``."""
        return f"{self.entry.id} in {self.entry.store}"

    @property
    def summary(self) -> Wording:
        """The result in a few words."""
        if self.error:
            return Message("not verified: ", self.error.message)
        if self.result is None:
            return "removed in the meantime"
        if self.damaged_parts:
            return f"FAILED: the snapshot is intact, but {self.damage}"
        if self.damage:
            return f"FAILED: {self.damage}"
        contents = self.result.contents
        if contents is None:
            return "compared: unchanged since it was stored"
        keys = "keys not counted" if contents.keys is None else plural(contents.keys, "key")
        return f"opened: revision {contents.revision}, {keys}"


@dataclass(frozen=True)
class VerificationRun:
    """The copies that a run had to verify, and the results of those that it has verified.

    Args:
        store_errors: The errors of the stores that could not be read, by name.
        known_damage: What the stores have recorded afterwards, from any run; without what the operator has accepted.
    """

    queue: VerificationQueue
    copies: tuple[CopyVerification, ...] = ()
    store_errors: Mapping[str, EtcdFlowsError] = field(default_factory=dict)
    seconds: float = 0.0
    known_damage: tuple[Finding, ...] = ()

    @classmethod
    def plan(cls, repository: Repository, snapshot_ids: Collection[str]) -> Self:
        """Select all copies of these snapshots; without any, those that are due."""
        catalogs, keys = repository.catalogs, find_decryption_keys(repository.cluster.snapshots)
        if not snapshot_ids:
            return cls(select_due_copies(catalogs, keys, datetime.now(UTC)), store_errors=repository.failed)
        entries = [entry for catalog in catalogs for entry in catalog.entries if entry.id in snapshot_ids]
        return cls(select_named_copies(entries, keys), store_errors=repository.failed)

    def apply(self, repository: Repository, deadline: float, scratch_parent: Path | None = None) -> VerificationRun:
        """Verify the chosen copies one after the other, and record each result.

        After new damage was found, all others in its store are read too. A store that fails is skipped afterwards.

        Args:
            deadline: A time by the monotonic clock; no further copy is started after it.
            scratch_parent: See :func:`~.integrity.verify_snapshot_copy`.
        """
        started, open_copy = time.monotonic(), partial(verify_snapshot_copy, scratch_parent=scratch_parent)
        queue, store_errors = self.queue, dict(repository.failed)
        changes_by_store = {catalog.store: assign_segments(catalog) for catalog in repository.catalogs}
        copies: list[CopyVerification] = []
        waiting = deque(queue.chosen)
        while waiting:
            entry = waiting.popleft()
            if entry.store in store_errors:
                continue
            if time.monotonic() > deadline:
                emit("warning", "time limit reached: the next run verifies the others")
                break
            changes = changes_by_store[entry.store].get(entry.id, AssignedChanges())
            verb, verify_copy = ("open", open_copy) if entry in queue.to_open else ("read", compare_snapshot_copy)
            with report_phase(f"{verb} {entry.id} in {entry.store} ({format_size(entry.manifest.db_bytes)})"):
                try:
                    copy = _read_copy(repository, entry, changes, verify_copy)
                    copies.append(copy)
                    _record_result(repository, copy, has_key=entry not in queue.undecryptable)
                except StoreError as error:
                    store_errors[entry.store] = error
                    emit("failed", error.message, host=entry.store)
                    continue
                emit("failed" if copy.has_failed else "done", copy.summary, host=entry.store)
            if copy.new_damage_kinds or (copy.result and copy.result.damage):
                waiting += [other for other in queue.reserve if other.store == entry.store]
                queue = queue.with_reserve_of(entry.store)
        return VerificationRun(queue, tuple(copies), store_errors, time.monotonic() - started)

    @property
    def has_failed(self) -> bool:
        """Whether a copy is damaged or could not be read, the newest has no key here, or a store has failed."""
        has_unusable_copy = any(copy.is_unusable for copy in self.copies)
        return has_unusable_copy or self.queue.lacks_newest_key or bool(self.store_errors or self.known_damage)

    @property
    def remaining_count(self) -> int:
        """Number of copies that later runs verify."""
        return len(self.queue.chosen) - len(self.copies)


def _read_copy(
    repository: Repository, entry: CatalogEntry, changes: AssignedChanges, verify_copy: CopyVerifier
) -> CopyVerification:
    store = repository.stores[entry.store]
    try:
        result = verify_copy(repository, entry)
    except EtcdFlowsError as error:
        if isinstance(error, StoreMissing) and _is_removed(entry, store):
            return CopyVerification(entry)
        if isinstance(error, StoreError) and error.transient:  # otherwise, other copies may be readable
            raise
        is_unreadable = isinstance(error, StoreError)  # as after a bad sector; other errors are this machine's
        return CopyVerification(entry, None, {Unreadable: str(error.message)} if is_unreadable else {}, error)
    damaged_parts = {} if result.damage else find_damaged_parts(repository, entry, changes)
    if damaged_parts and _is_removed(entry, store):
        return CopyVerification(entry)
    return CopyVerification(entry, result, damaged_parts)


def _is_removed(entry: CatalogEntry, store: SnapshotStore) -> bool:
    """Whether retention has removed a snapshot since it was listed."""
    return store.head(manifest_key(entry.id)) is None


def _record_result(repository: Repository, copy: CopyVerification, *, has_key: bool) -> None:
    entry, now = copy.entry, datetime.now(UTC)
    if copy.result is None:
        for mark_type in copy.new_damage_kinds:
            repository.mark(entry.store, mark_type.create(entry.manifest, now, copy.damaged_parts[mark_type]))
    elif copy.result.damage:
        record_verification(repository, entry, copy.result, now)
    else:
        record_intact_snapshot(repository, entry, copy.result, copy.damaged_parts, now, has_key=has_key)
