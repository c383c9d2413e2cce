"""Taking, verifying and pruning snapshots, for all flows that do so.

Also applying plans that free up space in a full database, since the history of all keys is stored first.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from textwrap import shorten
from typing import Annotated, Any, Literal, TypedDict

from flows.steps.observe import current_timeline, gather
from flows.steps.overview import offer_snapshots
from flows.steps.prepare import keep_operator_client
from flows.steps.reporting import artifact_key, publish_plan, publish_table
from flows.steps.results import PlannedJson, Result
from flows.steps.runner import AnyDraft, one_for_all, run_phase
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotError, StoreError, refuse
from tasks.hosts.lock import HeldLock
from tasks.hosts.parallel import on_hosts
from tasks.hosts.reported import reading
from tasks.hosts.shell import open_shell
from tasks.members.space import Compact, Defragment, StoreHistory
from tasks.pki.client import ClientFiles
from tasks.plan import Materials, Plan
from tasks.reporting import tables
from tasks.reporting.human import age, duration, plural, size
from tasks.reporting.outputs import From, picked
from tasks.reporting.progress import emit
from tasks.reporting.tables import Table, narrow, table
from tasks.run import current_run
from tasks.snapshots.age_keys import decryption_keys
from tasks.snapshots.backup import Backup, BackupRequest, UploadTarget
from tasks.snapshots.catalog import missing_snapshot, read_catalog
from tasks.snapshots.find import find, grouped, snapshots_table, summary
from tasks.snapshots.library import opened_stores
from tasks.snapshots.manifest import Kind
from tasks.snapshots.pipeline import Progress
from tasks.snapshots.prune import StoreReview, check_named, plan_prune, scheduled_lately, valid_copies
from tasks.snapshots.retention import Decision
from tasks.snapshots.signing import ensure_signing_key, trusted_key
from tasks.snapshots.source import Sources, operator_files
from tasks.snapshots.stores.base import Store
from tasks.snapshots.tasks import ask_sources, capture_snapshot, prune_store, read_store, review_store, sweep_store
from tasks.snapshots.verify import opener_for, record_verification, verify
from tasks.timelines.record import Timeline


def prune_stores(
    spec: Cluster,
    stores: Mapping[str, Store],
    *,
    named: Collection[str] = (),
    plan_only: bool = False,
    manual: bool = False,
) -> PruneResult:
    """Remove old snapshots from stores, within a flow run; the result has the errors of stores that fail.

    Args:
        named: Ids of snapshots that are removed although no rule removes them.
        manual: Whether this follows anything else than a scheduled backup, perhaps with an old cluster file. If there
            are scheduled backups, only those remove snapshots.

    Raises:
        InputError, Refused: A named snapshot does not exist, or must be kept; nothing was removed.
    """
    reviews, failed = _look(spec, stores, _now(spec.hosts), named)
    if manual and any(scheduled_lately(review) for review in reviews):
        prune = spec.command("prune-snapshots")
        emit("info", f"old snapshots are removed by the next scheduled backup, or by `{prune}`")
        plan_only = True
    plan = plan_prune(spec.name, reviews, spec.snapshots.continuous)
    for note in plan.notes:
        emit("info", note)
    publish_plan(plan, "store")
    for review in reviews:
        publish_table(
            f"retention-{review.store}", spec.name, narrow(decisions_table(review)), f"Retention in {review.store}"
        )
    removed = {} if plan_only else _remove(plan, stores, failed)
    _publish_catalog(spec.name, reviews, removed)
    if plan_only:
        return PruneResult(plan, tuple(reviews), applied=False, failed=failed)
    swept, errors = gather(
        {one.store: sweep_store.submit(stores[one.store], one.looked) for one in reviews if one.store not in failed}
    )
    for error in errors.values():
        emit("warning", f"interrupted uploads could not be removed: {error.message}")
    return PruneResult(plan, tuple(reviews), True, removed, swept, failed)


def _now(hosts: Sequence[Host]) -> datetime:
    """The current time; that of the hosts if this machine's clock is a day or more ahead of all of them.

    Otherwise, all snapshots would look too old. Smaller differences do not matter to rules that count in days.
    """

    def seconds(host: Host) -> int:
        with open_shell(host) as shell, reading(host.name):
            return int(shell.run("date +%s", what="reading the clock").text)

    here, (clocks, _) = datetime.now(UTC), on_hosts(hosts, seconds)
    there = datetime.fromtimestamp(max(clocks.values(), default=here.timestamp()), UTC)
    if here - there < timedelta(days=1):
        return here
    emit("warning", f"this machine's clock is {age((here - there).total_seconds())} ahead of all hosts: correct it")
    return there


def _publish_catalog(cluster: str, reviews: Sequence[StoreReview], removed: Mapping[str, Collection[str]]) -> None:
    """Publish the list of stored snapshots as an artifact of the run."""
    catalogs = [review.catalog.without(removed.get(review.store, ())) for review in reviews]
    now, groups = datetime.now(UTC), grouped(catalogs)
    shown = narrow(snapshots_table(groups[:ROWS], now), "snapshot", "age", "size", "revision", "verified", "stores", "")
    older = [f"and {len(groups) - ROWS} older"] if len(groups) > ROWS else []
    notes = [*older, *(summary(catalog, now) for catalog in catalogs)]
    publish_table("snapshots", cluster, shown, f"Snapshots of {cluster}", notes)
    offer_snapshots(catalogs)


def _look(
    spec: Cluster, stores: Mapping[str, Store], now: datetime, named: Collection[str]
) -> tuple[list[StoreReview], dict[str, EtcdFlowsError]]:
    """Read all stores, and decide which snapshots to keep. Returns reviews, and errors by store."""
    trusted = trusted_key(spec)
    emit("phase", "read the stores")
    catalogs, failed = gather({name: read_store.submit(store, spec, trusted) for name, store in stores.items()})
    if named:
        check_named(catalogs.values(), named)
    kept = valid_copies(catalogs.values(), named)
    for store, snapshot in sorted(kept):
        emit("info", f"only the invalid copies of {snapshot} are removed; to remove the valid one, add --store {store}")
    reviews, refused = gather(
        {
            name: review_store.submit(
                catalog, stores[name], spec.snapshots.retention, now, [one for one in named if (name, one) not in kept]
            )
            for name, catalog in catalogs.items()
        }
    )
    failed.update(refused)
    refuse([error for error in failed.values() if isinstance(error, (Refused, InputError))])
    for name, error in failed.items():
        emit("warning", f"{name}: {error.message}")
    return list(reviews.values()), failed


def _remove(plan: Plan, stores: Mapping[str, Store], failed: dict[str, EtcdFlowsError]) -> dict[str, tuple[str, ...]]:
    """Remove snapshots from all stores in parallel. If a snapshot was marked since it was reviewed, it is kept."""
    if plan.empty:
        return {}
    emit("phase", "remove")
    steps = {name: tuple(step for step in plan.steps if step.host == name) for name in stores}
    futures = {name: prune_store.submit(stores[name], todo) for name, todo in steps.items() if todo}
    done, errors = gather(futures)
    failed.update(errors)
    for name, gone in done.items():
        left = len(steps[name]) - len(gone)
        changed = f"; {plural(left, 'other')} kept (changed in the meantime)" if left else ""
        emit("done", f"{plural(len(gone), 'item')} removed{changed}", host=name)
    return {name: tuple(gone) for name, gone in done.items()}


def request(
    cluster: Cluster, timeline: Timeline | None, kind: Kind, reason: str, requested_by: str = ""
) -> BackupRequest:
    """The backup request of this run."""
    return BackupRequest(cluster, timeline, kind, current_run().id, requested_by, reason)


def take_snapshot(
    cluster: Cluster,
    timeline: Timeline | None,
    kind: Kind,
    reason: str,
    lock: HeldLock | None = None,
    *,
    for_changes: bool = False,
) -> Backup:
    """Store the members' current data in all stores; within a flow run that holds the lock. See :func:`capture`."""
    files = operator_files(cluster)
    with opened_stores(cluster) as stores:
        order = replace(request(cluster, timeline, kind, reason), for_changes=for_changes)
        return capture(order, stores, files, ask_sources(cluster, files), lock)


def capture(
    order: BackupRequest,
    stores: Mapping[str, Store],
    files: ClientFiles,
    sources: Sources,
    lock: HeldLock | None = None,
) -> Backup:
    """Take a snapshot and write it to all stores; within a flow run that holds the lock.

    Args:
        lock: Released as soon as one store has the snapshot, since others may take hours longer. Before that, a restore
            would use an older snapshot. None to keep the lock.
    """
    spec = order.cluster
    emit("phase", f"take a snapshot and write it to {', '.join(stores)}")
    progress = ProgressReport(spec.name)
    into = UploadTarget.of(spec, stores, progress)
    if lock:
        into.stored = lock.release
    emptied = tuple(text for store in stores.values() if (text := _emptied(store, trusted_key(spec))))
    for text in emptied:
        emit("warning", text)
    backup = capture_snapshot(order, into, sources, files, lambda text: emit("warning", text))
    progress.done()
    stored = f"snapshot {backup.manifest.id} is in {', '.join(backup.manifests)}"
    emit("done", stored, seconds=backup.transferred.seconds)
    return replace(backup, emptied=emptied)


def _emptied(store: Store, trusted: str | None) -> str:
    """Warning that a store lacks snapshots that it had before; empty if it does not. A newer snapshot would hide that.

    Directories refuse instead, unless another disk is mounted there, which is usual if disks are swapped in rotation.
    """
    with suppress(StoreError):  # write-only credentials can't list objects
        known = missing_snapshot(store, trusted)
        if known and known.where == store.where:
            where = f"{store.name}: earlier snapshots are missing from {store.where}"
            text = f"{where}; newest missing one: {known.id}"
            if not known.mount:
                return text
            emit("info", f"{text} (on another disk?)")
    return ""


#: Seconds between two progress lines, and between two updates of the artifact.
EVERY = 5.0


class ProgressReport:
    """Reports the progress of a backup that takes longer than :data:`EVERY` seconds."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._run = current_run()  # the threads that report progress don't know it
        self._shown = False
        self._told = time.monotonic()

    def __call__(self, progress: Progress) -> None:
        """See :func:`tasks.snapshots.pipeline.transfer`."""
        now = time.monotonic()
        if now - self._told < EVERY:
            return
        self._told = now
        emit("info", words(progress))
        # Seen with 3.8.8: an open page of the artifact is not updated, so the text says from when it is.
        at = f"{datetime.now(UTC):%H:%M:%S} UTC (reload for newer)"
        self._publish(share(progress), f"Backup of {self._cluster} at {at}: {words(progress)}")

    def done(self) -> None:
        """Report that the snapshot is stored."""
        if self._shown:
            self._publish(100.0, f"Backup of {self._cluster}: stored")

    def _publish(self, percent: float, description: str) -> None:
        self._shown = True
        self._run.publish(artifact_key("backup-progress", self._cluster), percent, description)


def share(progress: Progress) -> float:
    """Estimated whole percent of a backup that all stores have; 100 only at its end."""
    if not progress.expected or not progress.encoded:
        return 0.0
    read = min(1.0, progress.captured / progress.expected)
    return float(min(99, int(100 * read * min(1.0, progress.sent / progress.encoded))))


def words(progress: Progress) -> str:
    """One line: ``1.2 GiB of about 4.0 GiB read at 85.0 MiB/s, 34 s to go``."""
    of = f" of about {size(progress.expected)}" if progress.expected else ""
    if progress.released:
        return f"finished reading from the member; {size(progress.sent)} of {size(progress.encoded)} stored everywhere"
    left = progress.remaining
    to_go = f", {duration(left)} to go" if left is not None else ""
    return f"{size(progress.captured)}{of} read at {size(progress.rate)}/s{to_go}"


def open_in_stores(spec: Cluster, stores: Mapping[str, Store], snapshot: str) -> dict[str, EtcdFlowsError]:
    """Verify a snapshot in each store, one after the other, and record the results.

    Returns:
        Errors by store; empty if all copies are valid.
    """
    failed: dict[str, EtcdFlowsError] = {}
    for name, store in stores.items():
        try:
            _open(spec, store, snapshot)
        except EtcdFlowsError as error:
            failed[name] = error
            emit("failed", f"{name}: {error.message}")
    return failed


def _open(spec: Cluster, store: Store, snapshot: str) -> None:
    entry = find([read_catalog(store, spec.name, trusted_key(spec))], snapshot)
    found = verify(entry, store, decryption_keys(spec.snapshots), opener=opener_for(spec.release))
    record_verification(entry, store, found, ensure_signing_key(spec), datetime.now(UTC))
    if found.bad:
        raise SnapshotError(found.bad, state="the snapshot is kept and marked as damaged", remedy=found.remedy)
    keys = (found.contents and found.contents.keys) or 0
    emit("done", f"{store.name}: opened, {plural(keys, 'key')}, as in the manifest", seconds=found.seconds)


#: The safety check to override if no store works: overwritten and deleted values are lost then.
CONSENT = "no-safety-snapshot"


def run_with_history(draft: AnyDraft, materials: Materials, accept: Collection[str] = ()) -> AnyDraft:
    """Like :func:`flows.steps.runner.run_with_client`, but also store the history of all keys if the plan says so."""
    keep_operator_client(materials.cluster, materials.authority)
    compacts = True
    for phase in draft.plan.phases:
        actions = [step.action for step in phase.steps]
        if history := next((action for action in actions if isinstance(action, StoreHistory)), None):
            with one_for_all(phase, materials):
                compacts = _store_history(history, materials, accept)
        elif compacts or not any(isinstance(action, Compact | Defragment) for action in actions):
            run_phase(phase, materials)
    return draft


def _store_history(history: StoreHistory, materials: Materials, accept: Collection[str]) -> bool:
    """Store a snapshot, which has all revisions that are not compacted yet; returns whether they may be compacted."""
    cluster = materials.cluster
    try:
        take_snapshot(cluster, current_timeline(cluster, materials.lock), "safety", "before a compaction")
    except EtcdFlowsError as error:
        if not history.needed:
            emit("warning", f"nothing is compacted, since the history of all keys can't be stored: {error.message}")
            return False
        if CONSENT in accept:
            emit("warning", f"the history of all keys is not stored (--accept {CONSENT}): {error.message}")
            return True
        first = error.remedy or "make a store available (snapshots.stores in the cluster file), then run this again"
        instead = f"or {history.instead}" if history.instead else ""
        consent = f"only if overwritten and deleted values are not needed: --accept {CONSENT}"
        raise SnapshotError(
            f"the history of all keys could not be stored before its compaction: {error.message}",
            state="nothing was compacted; the NOSPACE alarm stays: clients can read and delete, but not write",
            remedy="; ".join(filter(None, (first, instead, consent))),
        ) from error
    return True


#: Maximum rows of a table in text; ``--json`` has all.
ROWS = 200
#: Maximum characters for what is wrong with a snapshot; `snapshots show` prints all of it.
NOTE = 60

_WORDS = {"keep": "keep", "remove": "remove", "later": "locked"}


class DecisionJson(TypedDict):
    """What happens to a snapshot."""

    id: str
    taken: Annotated[str, "ISO 8601, UTC."]
    verdict: Annotated[Literal["keep", "remove", "later"], "`later`: object lock still protects it."]
    reasons: list[str]
    locked_until: str | None
    bytes: int


class PrunedStoreJson(TypedDict):
    """What happens in a store."""

    store: str
    where: Annotated[str, From("catalog.where")]
    snapshots: list[DecisionJson]
    orphans: Annotated[list[str], "Objects left by interrupted uploads."]
    removed: Annotated[list[str], "Ids."]
    removed_uploads: Annotated[list[str], "Interrupted uploads that were removed."]


class PruneJson(PlannedJson):
    """Output of prune-snapshots."""

    stores: list[PrunedStoreJson]
    failed: Annotated[dict[str, str], "The error of each store that failed."]


@dataclass(frozen=True)
class PruneResult(Result):
    """Result of prune-snapshots.

    Args:
        removed: Ids of removed snapshots, by store.
        swept: Removed leftovers of interrupted uploads, by store.
    """

    shape = PruneJson
    plan: Plan
    reviews: tuple[StoreReview, ...]
    applied: bool
    removed: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    swept: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    failed: Mapping[str, EtcdFlowsError] = field(default_factory=dict)

    @property
    def exit_code(self) -> int:
        """1 if a store failed; the others were still pruned."""
        return 1 if self.failed else 0

    def as_text(self) -> str:
        """Human-readable text: what is removed, what is kept, and why."""
        lines = [f"note: {note}" for note in self.plan.notes]
        for review in self.reviews:
            lines += ["", f"{review.store} ({review.catalog.where}): {self._count(review)}"]
            shown = decisions_table(review, self.removed.get(review.store, ()))
            if shown.rows:
                lines.append(tables.as_text(shown, indent="  "))
            if len(review.decisions.all) > ROWS:
                lines.append(f"  ... and {len(review.decisions.all) - ROWS} older; --json shows all")
            lines += [
                f"  {step.summary} ({step.why})"
                for step in self.plan.steps
                if step.host == review.store and step.name not in review.decisions.remove
            ]
            lines += [f"  removed: {what}" for what in self.swept.get(review.store, ())]
        for store, error in self.failed.items():
            lines += ["", f"{store}: {error}"]
        return "\n".join([*lines, "", self._verdict()]).lstrip("\n")

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        stores = [
            picked(
                PrunedStoreJson,
                review,
                snapshots=[_decision_json(review, decision) for decision in review.decisions.all],
                orphans=sorted(review.orphans),
                removed=list(self.removed.get(review.store, ())),
                removed_uploads=list(self.swept.get(review.store, ())),
            )
            for review in self.reviews
        ]
        return picked(PruneJson, self, stores=stores, failed={name: e.message for name, e in self.failed.items()})

    def _count(self, review: StoreReview) -> str:
        going = review.decisions.of("remove")
        freed = size(sum(review.size_of(decision.id) for decision in going))
        will = "removed" if self.applied else "to remove"
        parts = [f"{len(going)} {will} ({freed})" if going else f"none {will}"]
        if later := review.decisions.of("later"):
            parts.append(f"{len(later)} locked, to be removed later")
        return f"{plural(len(review.decisions.all), 'snapshot')}, {', '.join(parts)}"

    def _verdict(self) -> str:
        cluster = self.plan.cluster
        if not self.applied:
            steps = self.plan.steps
            todo = (
                f"{plural(len(steps), 'item')} to remove (plan {self.plan.digest[:12]})" if steps else "nothing to do"
            )
            return f"{cluster}: {todo}"
        gone = sum(len(ids) for ids in self.removed.values())
        return f"{cluster}: {plural(gone, 'item')} removed" + (
            f"; {', '.join(self.failed)} failed" if self.failed else ""
        )


def decisions_table(review: StoreReview, removed: Collection[str] = ()) -> Table:
    """What happens to each snapshot of a store, newest first."""
    rows = [
        (
            "removed" if d.id in removed else _WORDS[d.verdict],
            d.id,
            age((review.looked - d.candidate.taken).total_seconds()),
            size(review.size_of(d.id)),
            _why(d),
        )
        for d in review.decisions.all[:ROWS]
    ]
    return table(("", "snapshot", "age", "size", "why"), rows)


def _decision_json(review: StoreReview, decision: Decision) -> dict[str, Any]:
    taken, until = decision.candidate.taken.isoformat(), decision.until.isoformat() if decision.until else None
    return picked(DecisionJson, decision, taken=taken, locked_until=until, bytes=review.size_of(decision.id))


def _why(decision: Decision) -> str:
    if decision.candidate.unsound and decision.verdict == "keep" and not decision.candidate.pinned:
        return f"only `--remove` removes it: {shorten(decision.candidate.unsound, NOTE, placeholder=' ...')}"
    locked = f"; locked until {decision.until:%Y-%m-%d %H:%M} UTC" if decision.until else ""
    return ", ".join(decision.reasons) + locked
