"""The report of restore-drill."""

from collections.abc import Iterator, Sequence

from flows.reports.common import PhaseTiming, render_timings
from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import shorten_snapshot_id
from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Block, Headline, Notes, Text
from tasks.base.output.report import NamedKeys, RenderOnly, Report, Seconds
from tasks.base.output.units import format_duration, plural
from tasks.data.copies import LostKeys
from tasks.data.snapshots.verify import DrillOutcome, DrillRecord
from tasks.operations.backup.drill import build_drills_table

#: Maximum number of earlier drills in the report; the artifact ``drills`` has more.
_MAX_EARLIER_DRILLS = 10


class DrillReport(Report):
    """Output of restore-drill."""

    cluster: str
    snapshot: str
    store: str
    passed: bool
    why_failed: str
    """The reason why the drill has failed; empty if it passed."""
    remedy: Wording
    revision: int | None
    hash: int | None
    key_count: NamedKeys[int | None]
    keys_read: int | None
    kubernetes_keys: str
    """What was verified about the stored keys of Kubernetes; empty without snapshots.kubernetes_keys."""
    seconds: Seconds
    phases: list[PhaseTiming]
    recorded: bool
    """Whether the store has a record of the drill."""
    rto_seconds: float | None
    """Maximum from the cluster file (drill.rto)."""
    metrics_error: Wording
    """Why the result was not reported to Prometheus; empty if it was, or if none is configured."""
    warnings: list[Wording]
    """Warnings about backups that can be restored, but lack most of the keys of an earlier one."""
    earlier_drills: RenderOnly[Sequence[DrillRecord]]

    @classmethod
    def from_outcome(
        cls,
        cluster: Cluster,
        outcome: DrillOutcome,
        earlier_drills: Sequence[DrillRecord],
        *,
        recorded: bool,
        metrics_error: Wording,
        lost_keys: Sequence[LostKeys] = (),
    ) -> DrillReport:
        """Describe a drill; ``earlier_drills`` are newest first."""
        contents = outcome.contents
        return cls(
            cluster=cluster.name,
            snapshot=outcome.snapshot,
            store=outcome.store,
            passed=not outcome.damage,
            why_failed=outcome.damage,
            remedy=outcome.remedy,
            revision=contents.revision if contents else None,
            hash=contents.hash if contents else None,
            key_count=contents.keys if contents else None,
            keys_read=outcome.keys_read,
            kubernetes_keys=outcome.kubernetes_keys,
            seconds=outcome.seconds,
            phases=[PhaseTiming(phase=name, seconds=seconds) for name, seconds in outcome.phases],
            recorded=recorded,
            rto_seconds=cluster.drill.rto_seconds,
            metrics_error=metrics_error,
            warnings=[Message(f"{loss.text}; ", loss.remedy(cluster)) for loss in lost_keys],
            earlier_drills=earlier_drills,
        )

    @property
    def exit_code(self) -> int:
        """1 if the snapshot failed verification."""
        return 0 if self.passed else 1

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        subject = f"{self.cluster}: snapshot {shorten_snapshot_id(self.snapshot)} from store {self.store}"
        if not self.passed:
            yield Headline(f"{subject} FAILED VERIFICATION: {self.why_failed}", "error")
            yield Text(Message("what to do: ", self.remedy), indent=2)
            return
        headline = f"{subject} was restored successfully in {format_duration(self.seconds)}"
        yield Headline(headline, "warning" if self.warnings else "ok")
        yield Notes(self.warnings, label="warning", tone="warning")
        keys = f"{plural(self.key_count or 0, 'key')}, {self.keys_read} of them read with their values"
        yield Text(f"revision {self.revision}, hash {self.hash}; {keys}", indent=2)
        yield Text("this was a copy in a scratch directory; the cluster was not touched", indent=2)
        if self.kubernetes_keys:
            yield Text(self.kubernetes_keys, indent=2)
        if self.rto_seconds is not None:
            limit = f"the {format_duration(self.rto_seconds)} that a restore may take"
            if self.seconds <= self.rto_seconds:
                yield Text(f"within {limit}", indent=2)
            else:
                yield Text(f"LONGER THAN {limit}", "warning", indent=2)
        if self.metrics_error:
            yield Notes([Message("not reported to Prometheus: ", self.metrics_error)], label="warning", tone="warning")
        yield build_drills_table(self.earlier_drills[:_MAX_EARLIER_DRILLS], "earlier drills:")

    def render_details(self) -> Iterator[Block]:
        """Yield how long each phase took."""
        yield render_timings(self.phases)
