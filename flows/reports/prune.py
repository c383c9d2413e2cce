"""The report of prune-snapshots."""

from collections.abc import Iterator, Mapping
from typing import Literal

from flows.reports.common import PlanModel, PlannedReport
from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Block, Headline, Table, Text
from tasks.base.output.report import RenderOnly, ReportPart
from tasks.base.output.units import format_size, plural
from tasks.data.retention import PruneReview
from tasks.errors import EtcdFlowsError


class RetentionDecisionModel(ReportPart):
    """What happens to a snapshot."""

    id: str
    taken: str
    """ISO 8601, UTC."""
    verdict: Literal["keep", "remove", "later"]
    """`later`: object lock still protects it."""
    reasons: list[Wording]
    locked_until: str | None
    bytes: int


class PrunedStore(ReportPart):
    """What happens in a store."""

    store: str
    where: str
    snapshots: list[RetentionDecisionModel]
    orphans: list[str]
    """Objects left by interrupted uploads."""
    removed: list[str]
    """Ids."""
    removed_uploads: list[str]
    """Interrupted uploads that were removed."""
    stopped: bool
    """Whether the rules remove nothing here, since they would remove most of the store."""
    table: RenderOnly[Table]

    @classmethod
    def from_review(cls, outcome: PruneReview, store: str) -> PrunedStore:
        """Describe the decisions for one store, and what was removed from it."""
        review = next(review for review in outcome.store_reviews if review.store == store)
        removed = list(outcome.removed.get(store, ()))
        return cls(
            store=review.store,
            where=review.catalog.where,
            snapshots=[
                RetentionDecisionModel(
                    id=decision.id,
                    taken=decision.candidate.taken_at.isoformat(),
                    verdict=decision.verdict,
                    reasons=list(decision.reasons),
                    locked_until=decision.until.isoformat() if decision.until else None,
                    bytes=review.snapshot_bytes(decision.id),
                )
                for decision in review.decisions.all
            ],
            orphans=sorted(review.orphans),
            removed=removed,
            removed_uploads=list(outcome.swept.get(review.store, ())),
            stopped=bool(review.mass_removal),
            table=review.build_table(removed),
        )


class PruneReport(PlannedReport):
    """Output of prune-snapshots."""

    stores: list[PrunedStore]
    failed: dict[str, Wording]
    """The error of each store that failed."""
    store_errors: RenderOnly[Mapping[str, EtcdFlowsError]]

    @classmethod
    def from_review(cls, review: PruneReview, *, applied: bool) -> PruneReport:
        """Describe a review and, if it was applied, its outcome."""
        return cls(
            plan=PlanModel.from_plan(review.plan, "store"),
            applied=applied,
            stores=[PrunedStore.from_review(review, store_review.store) for store_review in review.store_reviews],
            failed={name: error.message for name, error in review.errors.items()},
            store_errors=review.errors,
        )

    @property
    def exit_code(self) -> int:
        """1 if a store failed, or was not pruned since retention has stopped there; the others were still pruned."""
        return 1 if self.failed or (self.applied and self._list_stopped_stores()) else 0

    def _list_stopped_stores(self) -> list[str]:
        return [store.store for store in self.stores if store.stopped]

    def render(self) -> Iterator[Block]:
        """Yield what is removed, what is kept, and why."""
        yield self.plan.render_notes()
        for store in self.stores:
            yield Text("")
            yield from self._render_store(store)
        for name, error in self.store_errors.items():
            yield Text("")
            yield Text(Message(f"{name}: ", error.text), "error")
        yield Text("")
        headline = f"{self.plan.cluster}: {self._summarize()}"
        stopped_stores = self._list_stopped_stores()
        if stopped_stores:
            headline += f"; retention has STOPPED in {', '.join(stopped_stores)}"
        yield Headline(headline, "error" if self.failed or stopped_stores else "ok")

    def _render_store(self, store: PrunedStore) -> Iterator[Block]:
        yield Text(f"{store.store} ({store.where}): {self._count_decisions(store)}")
        yield store.table
        if older_count := len(store.snapshots) - len(store.table.rows):
            yield Text(f"... and {older_count} older; --json shows all", indent=2)
        ids_in_table = {snapshot.id for snapshot in store.snapshots if snapshot.verdict == "remove"}
        for step in self.plan.steps:
            if step.host == store.store and step.name not in ids_in_table:
                yield Text(Message(f"{step.summary} (", step.why, ")"), indent=2)
        for upload in store.removed_uploads:
            yield Text(f"removed: {upload}", indent=2)

    def _count_decisions(self, store: PrunedStore) -> str:
        removals = [snapshot for snapshot in store.snapshots if snapshot.verdict == "remove"]
        locked_count = sum(snapshot.verdict == "later" for snapshot in store.snapshots)
        verb = "removed" if self.applied else "to remove"
        parts = [plural(len(store.snapshots), "snapshot")]
        if removals:
            parts.append(f"{len(removals)} {verb} ({format_size(sum(snapshot.bytes for snapshot in removals))})")
        else:
            parts.append(f"none {verb}")
        if locked_count:
            parts.append(f"{locked_count} locked, to be removed later")
        return ", ".join(parts)

    def _summarize(self) -> str:
        if self.applied:
            summary = f"{plural(sum(len(store.removed) for store in self.stores), 'item')} removed"
            return f"{summary}; {', '.join(self.failed)} failed" if self.failed else summary
        if self.plan.empty:
            return "nothing to remove" if self._list_stopped_stores() else "nothing to do"
        return f"{plural(len(self.plan.steps), 'item')} to remove (plan {self.plan.digest[:12]})"
