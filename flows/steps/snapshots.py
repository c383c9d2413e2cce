"""Taking, verifying and pruning snapshots, for all flows that do so."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from textwrap import shorten
from typing import Annotated, Any, Literal, TypedDict

from flows.reports.common import PlannedJson, Result
from tasks.cluster.summary import offer_snapshots_in_forms
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotError, raise_if_errors
from tasks.output import tables
from tasks.output.artifacts import publish_table
from tasks.output.outputs import From, picked
from tasks.output.progress import emit
from tasks.output.tables import Table, format_narrow_table, make_table
from tasks.output.units import format_age, format_size, plural
from tasks.plans.model import Plan
from tasks.plans.render import publish_plan
from tasks.snapshots.catalog.find import build_snapshots_table, find_snapshot, group_snapshot_copies, summarize_catalog
from tasks.snapshots.catalog.listing import read_catalog
from tasks.snapshots.catalog.prune import (
    RetentionReview,
    check_snapshots_exist,
    find_valid_copies_of_damaged,
    has_recent_scheduled_backup,
    plan_prune,
)
from tasks.snapshots.catalog.retention import RetentionDecision
from tasks.snapshots.format.age_keys import load_decryption_keys
from tasks.snapshots.format.signing import ensure_signing_key, load_trusted_public_keys
from tasks.snapshots.stores.base import SnapshotStore
from tasks.snapshots.tasks import (
    prune_store,
    read_store_catalog,
    remove_abandoned_uploads,
    review_store_retention,
)
from tasks.snapshots.verify.integrity import make_snapshot_inspector, record_verification, verify_snapshot_copy
from tasks.ssh.parallel import collect_task_results, run_on_hosts
from tasks.ssh.shell import open_shell
from tasks.ssh.validation import translate_parse_errors


def apply_retention(
    spec: Cluster,
    stores: Mapping[str, SnapshotStore],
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
    if manual and any(has_recent_scheduled_backup(review) for review in reviews):
        prune = spec.command("prune-snapshots")
        emit("info", f"old snapshots are removed by the next scheduled backup, or by `{prune}`")
        plan_only = True
    plan = plan_prune(spec.name, reviews, spec.snapshots.continuous)
    for note in plan.notes:
        emit("info", note)
    publish_plan(plan, "store")
    for review in reviews:
        publish_table(
            f"retention-{review.store}",
            spec.name,
            format_narrow_table(retention_decisions_table(review)),
            f"Retention in {review.store}",
        )
    removed = {} if plan_only else _remove(plan, stores, failed)
    _publish_catalog(spec.name, reviews, removed)
    if plan_only:
        return PruneResult(plan, tuple(reviews), applied=False, failed=failed)
    swept, errors = collect_task_results(
        {
            one.store: remove_abandoned_uploads.submit(stores[one.store], one.reviewed_at)
            for one in reviews
            if one.store not in failed
        }
    )
    for error in errors.values():
        emit("warning", f"interrupted uploads could not be removed: {error.message}")
    return PruneResult(plan, tuple(reviews), True, removed, swept, failed)


def _now(hosts: Sequence[Host]) -> datetime:
    """The current time; that of the hosts if this machine's clock is a day or more ahead of all of them.

    Otherwise, all snapshots would look too old. Smaller differences do not matter to rules that count in days.
    """

    def seconds(host: Host) -> int:
        with open_shell(host) as shell, translate_parse_errors(host.name):
            return int(shell.run("date +%s", what="reading the clock").text)

    here, (clocks, _) = datetime.now(UTC), run_on_hosts(hosts, seconds)
    there = datetime.fromtimestamp(max(clocks.values(), default=here.timestamp()), UTC)
    if here - there < timedelta(days=1):
        return here
    emit(
        "warning",
        f"this machine's clock is {format_age((here - there).total_seconds())} ahead of all hosts: correct it",
    )
    return there


def _publish_catalog(cluster: str, reviews: Sequence[RetentionReview], removed: Mapping[str, Collection[str]]) -> None:
    """Publish the list of stored snapshots as an artifact of the run."""
    catalogs = [review.catalog.without_snapshots(removed.get(review.store, ())) for review in reviews]
    now, groups = datetime.now(UTC), group_snapshot_copies(catalogs)
    shown = format_narrow_table(
        build_snapshots_table(groups[:MAX_TABLE_ROWS], now),
        "snapshot",
        "age",
        "size",
        "revision",
        "verified",
        "stores",
        "",
    )
    older = [f"and {len(groups) - MAX_TABLE_ROWS} older"] if len(groups) > MAX_TABLE_ROWS else []
    notes = [*older, *(summarize_catalog(catalog, now) for catalog in catalogs)]
    publish_table("snapshots", cluster, shown, f"Snapshots of {cluster}", notes)
    offer_snapshots_in_forms(catalogs)


def _look(
    spec: Cluster, stores: Mapping[str, SnapshotStore], now: datetime, named: Collection[str]
) -> tuple[list[RetentionReview], dict[str, EtcdFlowsError]]:
    """Read all stores, and decide which snapshots to keep. Returns reviews, and errors by store."""
    trusted = load_trusted_public_keys(spec)
    emit("phase", "read the stores")
    catalogs, failed = collect_task_results(
        {name: read_store_catalog.submit(store, spec, trusted) for name, store in stores.items()}
    )
    if named:
        check_snapshots_exist(catalogs.values(), named)
    kept = find_valid_copies_of_damaged(catalogs.values(), named)
    for store, snapshot in sorted(kept):
        emit("info", f"only the invalid copies of {snapshot} are removed; to remove the valid one, add --store {store}")
    reviews, refused = collect_task_results(
        {
            name: review_store_retention.submit(
                catalog, stores[name], spec.snapshots.retention, now, [one for one in named if (name, one) not in kept]
            )
            for name, catalog in catalogs.items()
        }
    )
    failed.update(refused)
    raise_if_errors([error for error in failed.values() if isinstance(error, (Refused, InputError))])
    for name, error in failed.items():
        emit("warning", f"{name}: {error.message}")
    return list(reviews.values()), failed


def _remove(
    plan: Plan, stores: Mapping[str, SnapshotStore], failed: dict[str, EtcdFlowsError]
) -> dict[str, tuple[str, ...]]:
    """Remove snapshots from all stores in parallel. If a snapshot was marked since it was reviewed, it is kept."""
    if plan.empty:
        return {}
    emit("phase", "remove")
    steps = {name: tuple(step for step in plan.steps if step.host == name) for name in stores}
    futures = {name: prune_store.submit(stores[name], todo) for name, todo in steps.items() if todo}
    done, errors = collect_task_results(futures)
    failed.update(errors)
    for name, gone in done.items():
        left = len(steps[name]) - len(gone)
        changed = f"; {plural(left, 'other')} kept (changed in the meantime)" if left else ""
        emit("done", f"{plural(len(gone), 'item')} removed{changed}", host=name)
    return {name: tuple(gone) for name, gone in done.items()}


def verify_copies(spec: Cluster, stores: Mapping[str, SnapshotStore], snapshot: str) -> dict[str, EtcdFlowsError]:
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


def _open(spec: Cluster, store: SnapshotStore, snapshot: str) -> None:
    entry = find_snapshot([read_catalog(store, spec.name, load_trusted_public_keys(spec))], snapshot)
    found = verify_snapshot_copy(
        entry, store, load_decryption_keys(spec.snapshots), opener=make_snapshot_inspector(spec.release)
    )
    record_verification(entry, store, found, ensure_signing_key(spec), datetime.now(UTC))
    if found.bad:
        raise SnapshotError(found.bad, state="the snapshot is kept and marked as damaged", remedy=found.remedy)
    keys = (found.contents and found.contents.keys) or 0
    emit("done", f"{store.name}: opened, {plural(keys, 'key')}, as in the manifest", seconds=found.seconds)


#: Maximum rows of a table in text; ``--json`` has all.
MAX_TABLE_ROWS = 200
#: Maximum characters for what is wrong with a snapshot; `snapshots show` prints all of it.
MAX_NOTE_LENGTH = 60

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
    reviews: tuple[RetentionReview, ...]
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
            shown = retention_decisions_table(review, self.removed.get(review.store, ()))
            if shown.rows:
                lines.append(tables.format_text_table(shown, indent="  "))
            if len(review.decisions.all) > MAX_TABLE_ROWS:
                lines.append(f"  ... and {len(review.decisions.all) - MAX_TABLE_ROWS} older; --json shows all")
            lines += [
                f"  {step.summary} ({step.why})"
                for step in self.plan.steps
                if step.host == review.store and step.name not in review.decisions.ids_to_remove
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

    def _count(self, review: RetentionReview) -> str:
        going = review.decisions.with_verdict("remove")
        freed = format_size(sum(review.snapshot_bytes(decision.id) for decision in going))
        will = "removed" if self.applied else "to remove"
        parts = [f"{len(going)} {will} ({freed})" if going else f"none {will}"]
        if later := review.decisions.with_verdict("later"):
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


def retention_decisions_table(review: RetentionReview, removed: Collection[str] = ()) -> Table:
    """What happens to each snapshot of a store, newest first."""
    rows = [
        (
            "removed" if d.id in removed else _WORDS[d.verdict],
            d.id,
            format_age((review.reviewed_at - d.candidate.taken_at).total_seconds()),
            format_size(review.snapshot_bytes(d.id)),
            _why(d),
        )
        for d in review.decisions.all[:MAX_TABLE_ROWS]
    ]
    return make_table(("", "snapshot", "age", "size", "why"), rows)


def _decision_json(review: RetentionReview, decision: RetentionDecision) -> dict[str, Any]:
    taken, until = decision.candidate.taken_at.isoformat(), decision.until.isoformat() if decision.until else None
    return picked(DecisionJson, decision, taken=taken, locked_until=until, bytes=review.snapshot_bytes(decision.id))


def _why(decision: RetentionDecision) -> str:
    if decision.candidate.unsound and decision.verdict == "keep" and not decision.candidate.pinned:
        return f"only `--remove` removes it: {shorten(decision.candidate.unsound, MAX_NOTE_LENGTH, placeholder=' ...')}"
    locked = f"; locked until {decision.until:%Y-%m-%d %H:%M} UTC" if decision.until else ""
    return ", ".join(decision.reasons) + locked
