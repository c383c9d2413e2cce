"""verify-snapshots: open stored snapshots that have not been verified yet, newest first.

A backup is only checked against the checksum of its store (level ``stored``). This flow reads the snapshot back and
opens its database (level ``opened``). Only then does retention count it as verified (rule 16). The flow has its own
schedule, so that backups stay fast, and limits, so that a run does not overlap the next one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any, TypedDict

from flows.declarations.backups import VerifySnapshots
from flows.reports.common import Result
from flows.runtime.cluster_flow import cluster_flow
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, LockHeld, StoreError, StoreMissing
from tasks.output import tables
from tasks.output.artifacts import publish_table
from tasks.output.events import publish_event
from tasks.output.outputs import From, picked
from tasks.output.progress import emit
from tasks.output.tables import Table, format_narrow_table, make_table
from tasks.output.units import format_duration, format_size, plural
from tasks.pki.state_dir import cluster_state_dir
from tasks.snapshots.catalog.find import find_snapshot
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.repository import SnapshotRepository, load_existing_signing_key, open_repository
from tasks.snapshots.catalog.sidecars import VerifiedContents
from tasks.snapshots.format.age_keys import load_decryption_keys
from tasks.snapshots.format.manifest import manifest_key
from tasks.snapshots.format.signing import SigningKey
from tasks.snapshots.stores.base import SnapshotStore
from tasks.snapshots.verify.integrity import (
    VerificationQueue,
    VerificationResult,
    hold_local_command_lock,
    make_snapshot_inspector,
    record_verification,
    select_unverified_copies,
    verify_snapshot_copy,
)


@cluster_flow(VerifySnapshots)
def verify_snapshots(cluster: Cluster, options: VerifySnapshots) -> VerifyResult:
    spec = cluster
    try:
        result = _verify(spec, options)
    except LockHeld:
        raise
    except EtcdFlowsError as error:
        if not options.plan_only:
            publish_event("verification.failed", spec.name, {"why": error.message})
        raise
    publish_table(
        "verification", spec.name, format_narrow_table(result.table()), f"Verification of snapshots of {spec.name}"
    )
    if not options.plan_only:
        payload = {
            "opened": [f"{look.entry.id} in {look.entry.store}" for look in result.looks if not look.wrong],
            "failed_verification": [
                f"{look.entry.id} in {look.entry.store}: {look.words}" for look in result.looks if look.wrong
            ],
            "failed": {name: error.message for name, error in result.failed.items()},
            "left": result.left,
        }
        publish_event("verification.failed" if result.exit_code else "verification.completed", spec.name, payload)
    return result


#: Verifies one copy.
CopyVerifier = Callable[[CatalogEntry, SnapshotStore], VerificationResult]


def _verify(spec: Cluster, options: VerifySnapshots) -> VerifyResult:
    plan_only, until = options.plan_only, time.monotonic() + 60 * options.minutes
    with (
        hold_local_command_lock(cluster_state_dir(spec), "verify-snapshots"),
        open_repository(spec, options.store) as library,
    ):
        library.check_any_store_readable()
        keys = load_decryption_keys(spec.snapshots)
        if options.snapshots:
            wanted = {find_snapshot(library.catalogs, one, damaged=True).id for one in options.snapshots}
            copies = [entry for catalog in library.catalogs for entry in catalog.entries if entry.id in wanted]
            todo = VerificationQueue(tuple(copies), (), False)
        else:
            todo = select_unverified_copies(library.catalogs, keys)
        todo.check_key_available()
        if plan_only or not any(catalog.entries for catalog in library.catalogs):
            return VerifyResult(spec.name, todo, (), not plan_only, library.failed)
        # Without the key, results can't be signed, and a forged manifest can't be detected.
        key, scratch = load_existing_signing_key(spec), Path(options.scratch) if options.scratch else None
        check = partial(verify_snapshot_copy, keys=keys, opener=make_snapshot_inspector(spec.release), where=scratch)
        return _open_all(library, todo, check, key, until)


def _open_all(
    library: SnapshotRepository, todo: VerificationQueue, check: CopyVerifier, key: SigningKey, until: float
) -> VerifyResult:
    """Verify the chosen copies one after the other. If a store fails, its remaining copies are skipped."""
    began = time.monotonic()
    failed = dict(library.failed)
    looks: list[CopyVerification] = []
    for entry in todo.chosen:
        if entry.store in failed:
            continue
        if time.monotonic() > until:
            emit("warning", "time limit reached: the next run verifies the others")
            break
        emit("phase", f"open {entry.id} in {entry.store} ({format_size(entry.manifest.db_bytes)})")
        try:
            look = _open(library.stores[entry.store], entry, check, key)
        except StoreError as error:
            failed[entry.store] = error
            emit("failed", f"{entry.store}: {error.message}")
            continue
        looks.append(look)
        emit("failed" if look.wrong else "done", f"{entry.store}: {look.words}")
    return VerifyResult(library.cluster.name, todo, tuple(looks), True, failed, time.monotonic() - began)


def _open(store: SnapshotStore, entry: CatalogEntry, check: CopyVerifier, key: SigningKey) -> CopyVerification:
    """Verify one copy, and store the signed result."""
    try:
        found = check(entry, store)
    except EtcdFlowsError as error:
        if isinstance(error, StoreMissing) and not store.head(manifest_key(entry.id)):
            return CopyVerification(entry, "removed in the meantime")  # by retention, since it was listed
        if isinstance(error, StoreError) and error.transient:  # otherwise, other copies may be readable
            raise
        return CopyVerification(entry, f"not verified: {error.message}", error=error.message, remedy=error.remedy or "")
    record_verification(entry, store, found, key, datetime.now(UTC))
    contents, words = found.contents, f"FAILED: {found.bad}"
    if contents and not found.bad:
        keys = "keys not counted" if contents.keys is None else plural(contents.keys, "key")
        words = f"opened: revision {contents.revision}, {keys}"
    return CopyVerification(entry, words, not found.bad, found.bad, "", found.remedy, contents, found.seconds)


class CopyJson(TypedDict):
    """A copy of a snapshot."""

    snapshot: Annotated[str, From("id")]
    store: str


class VerifiedJson(TypedDict):
    """A copy that was verified."""

    snapshot: Annotated[str, From("entry.id")]
    store: Annotated[str, From("entry.store")]
    ok: bool
    why_failed: Annotated[str, "Empty if it passed.", From("bad")]
    error: Annotated[str, "Why it could not be opened; empty if it could."]
    remedy: str
    contents: Annotated[dict[str, Any] | None, VerifiedContents | None]
    seconds: float


class VerifyJson(TypedDict):
    """Output of verify-snapshots."""

    cluster: str
    applied: Annotated[bool, "Whether the plan was applied."]
    chosen: Annotated[list[CopyJson], From("due.chosen")]
    verified: Annotated[list[VerifiedJson], From("looks")]
    left: Annotated[int, "Copies that a later run verifies."]
    locked: Annotated[int, "Copies that no available key decrypts."]
    failed: Annotated[dict[str, str], "The error of each store that could not be read."]
    seconds: float


@dataclass(frozen=True)
class CopyVerification:
    """Result for one copy: passed or failed verification, could not be opened, or was removed in the meantime."""

    entry: CatalogEntry
    words: str
    ok: bool = False
    bad: str = ""
    error: str = ""
    remedy: str = ""
    contents: VerifiedContents | None = None
    seconds: float = 0.0

    @property
    def wrong(self) -> bool:
        """Whether the copy failed verification or could not be opened."""
        return bool(self.bad or self.error)


@dataclass(frozen=True)
class VerifyResult(Result):
    """Result of verify-snapshots."""

    shape = VerifyJson
    cluster: str
    due: VerificationQueue
    looks: tuple[CopyVerification, ...] = ()
    applied: bool = True
    failed: Mapping[str, EtcdFlowsError] = field(default_factory=dict)
    seconds: float = 0.0

    @property
    def exit_code(self) -> int:
        """1 if a copy failed verification or could not be opened, or if a store could not be read."""
        return 1 if self.failed or any(look.wrong for look in self.looks) else 0

    @property
    def left(self) -> int:
        """Number of copies that later runs verify."""
        return len(self.due.chosen) - len(self.looks)

    def table(self) -> Table:
        """One row per copy, with its result; in a plan, the copies to verify."""
        shown = [(look.entry, look.words) for look in self.looks]
        if not self.applied:
            shown = [(entry, "to verify") for entry in self.due.chosen]
        rows = [(entry.id, entry.store, format_size(entry.manifest.db_bytes), result) for entry, result in shown]
        return make_table(("snapshot", "store", "database", "result"), rows)

    def as_text(self) -> str:
        """Human-readable text."""
        shown = self.table()
        lines = [tables.format_text_table(shown), ""] if shown.rows else []
        lines += [
            f"{look.entry.id} in {look.entry.store}: {look.words}\n  what to do: {look.remedy}"
            for look in self.looks
            if look.wrong and look.remedy
        ]
        lines += [f"FAILED: {name}: {error}" for name, error in self.failed.items()]
        if self.due.undecryptable:
            lines.append(f"note: no available key decrypts {_copies(len(self.due.undecryptable))}")
        return "\n".join([*lines, self._verdict()])

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        failed = {name: error.message for name, error in self.failed.items()}
        return picked(VerifyJson, self, locked=len(self.due.undecryptable), failed=failed)

    def _verdict(self) -> str:
        if not self.applied:
            count = len(self.due.chosen)
            return f"{self.cluster}: {_copies(count)} to verify" if count else f"{self.cluster}: nothing to do"
        if not self.looks and not self.left:
            return f"{self.cluster}: nothing to do{' in the other stores' if self.failed else ''}"
        wrong = sum(look.wrong for look in self.looks)
        good = sum(look.ok for look in self.looks)
        left = f"; {_copies(self.left)} left for later runs" if self.left else ""
        return f"{self.cluster}: {_copies(good)} verified, {wrong} failed, in {format_duration(self.seconds)}{left}"


def _copies(count: int) -> str:
    return "1 copy" if count == 1 else f"{count} copies"
