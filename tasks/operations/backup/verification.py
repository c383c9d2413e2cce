"""Verify many stored copies in one run: select them, read one after the other, and publish the result."""

import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording, join_messages
from tasks.base.output.events import describe_cause, publish_error, publish_event, publish_fault, publish_passed
from tasks.base.output.progress import emit, report_phase
from tasks.base.output.units import format_size, plural
from tasks.base.run import is_mistake_in_form, task
from tasks.data.copies import find_snapshot
from tasks.data.snapshots.catalog import Catalog, CatalogEntry
from tasks.data.snapshots.format.age_keys import DecryptionKeys
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Damage, Unreadable
from tasks.data.snapshots.repository import Repository, read_repository
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.verify.integrity import VerificationResult, record_verification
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
from tasks.errors import EtcdFlowsError, LockHeld, StoreError, StoreMissing, join_remedies
from tasks.health.checks.stored_backups import damage_findings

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

    @property
    def has_failed(self) -> bool:
        """Whether a copy is damaged or could not be read, the newest has no key here, or a store has failed."""
        has_unusable_copy = any(copy.is_unusable for copy in self.copies)
        return has_unusable_copy or self.queue.lacks_newest_key or bool(self.store_errors or self.known_damage)

    @property
    def remaining_count(self) -> int:
        """Number of copies that later runs verify."""
        return len(self.queue.chosen) - len(self.copies)


def select_copies(
    catalogs: Sequence[Catalog], selectors: Collection[str], keys: DecryptionKeys | None
) -> VerificationQueue:
    """Select all copies of the snapshots that ``--snapshot`` names; if it names none, those that are due.

    Raises:
        InputError: A named snapshot does not exist.
    """
    if not selectors:
        return select_due_copies(catalogs, keys, datetime.now(UTC))
    snapshot_ids = {find_snapshot(catalogs, selector, damaged=True).id for selector in selectors}
    entries = [entry for catalog in catalogs for entry in catalog.entries if entry.id in snapshot_ids]
    return select_named_copies(entries, keys)


@task("verify-copies")
def verify_copies(
    repository: Repository, queue: VerificationQueue, open_copy: CopyVerifier, deadline: float
) -> VerificationRun:
    """Verify the chosen copies one after the other, and record each result.

    After new damage was found, all others in its store are read too. A store that fails is skipped afterwards.

    Args:
        deadline: A time by the monotonic clock; no further copy is started after it.
    """
    started = time.monotonic()
    store_errors = dict(repository.failed)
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
    damaged_parts = {} if result.damage else find_damaged_parts(entry, changes, store)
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


@task("read-results")
def add_known_damage(repository: Repository, verification: VerificationRun, *, only_chosen: bool) -> VerificationRun:
    """Read the stores again, and add the damage that check-cluster reports from now on.

    Args:
        only_chosen: Whether to leave out the snapshots that the run has not chosen.
    """
    cluster = repository.cluster
    stores = {name: store for name, store in repository.stores.items() if name not in verification.store_errors}
    updated = read_repository(cluster, stores)
    chosen_ids = {entry.id for entry in verification.queue.chosen} if only_chosen else None
    findings = tuple(damage_findings(cluster, updated.catalogs, chosen_ids))
    return replace(verification, known_damage=findings, store_errors={**verification.store_errors, **updated.failed})


@contextmanager
def publish_verification_errors(cluster: Cluster, *, plan_only: bool) -> Iterator[None]:
    """Publish an error that ends the block as a failed verification, unless it only means that another one runs."""
    try:
        yield
    except LockHeld:
        raise
    except EtcdFlowsError as error:
        if not plan_only and not is_mistake_in_form(error):
            publish_error("verification.failed", cluster, error)
        raise


def publish_verification_event(cluster: Cluster, verification: VerificationRun, *, is_partial: bool = False) -> None:
    """Publish the event with the result of a run. One for only some snapshots or stores ends no incident."""
    failures: list[Wording] = [
        Message(f"{copy.name}: ", copy.summary) for copy in verification.copies if copy.has_failed
    ]
    damage = failures or [finding.text for finding in verification.known_damage]
    payload = {
        "opened": [copy.name for copy in verification.copies if copy.passed and copy.was_opened],
        "compared": [copy.name for copy in verification.copies if copy.passed and not copy.was_opened],
        "failed_verification": damage,
        "failed": {name: error.message for name, error in verification.store_errors.items()},
        "left": verification.remaining_count,
    }
    if not verification.has_failed:
        publish_event("verification.completed", cluster.name, payload)
        if not is_partial:
            publish_passed(cluster.name, ("verification.failed",))
        return
    reasons = [*damage, *(Message(f"{name}: ", error.message) for name, error in verification.store_errors.items())]
    why = join_messages("; ", reasons) or "this machine has no key for the newest backup"
    remedies = [join_remedies(verification.store_errors.values()), *(item.remedy for item in verification.known_damage)]
    next_step = next((remedy for remedy in remedies if remedy), Command("check-cluster", cluster=cluster))
    # Damage is known from its first run on, which words it differently.
    causes = [
        *(str(item.text) for item in verification.known_damage),
        *map(describe_cause, verification.store_errors.values()),
    ]
    publish_fault("verification.failed", cluster.name, why, next_step, cause=" ".join(causes), details=payload)
