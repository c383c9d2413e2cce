"""The reports of snapshot-backup."""

from collections.abc import Iterator
from typing import Literal

from pydantic import SkipValidation

from flows.reports.common import PlanModel
from tasks.base.config.snapshots import SAFETY_SNAPSHOT_KEEP_DAYS
from tasks.base.copy_id import describe_removed, shorten_snapshot_id
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.blocks import Block, Headline, Notes, Table, Text, Tone
from tasks.base.output.report import RenderOnly, Report, ReportPart, Seconds
from tasks.base.output.units import format_duration, format_size
from tasks.data.snapshots import CompletedBackup, Manifest, VerificationLevel
from tasks.health.checks.keys import decryption_findings
from tasks.machines.etcd.connect import CaptureMethod, get_capture_method
from tasks.machines.plans.model import Plan
from tasks.operations.backup.phases import Backup
from tasks.operations.backup.run import PublishedBackup


class SourceMemberModel(ReportPart):
    """A member that can be read."""

    member: str
    why: str
    """The reason for its rank."""


class BackupPlanModel(PlanModel):
    """The phases of a backup, the members that it reads from, and the stores that it writes to."""

    method: CaptureMethod
    """`stream`: over gRPC, unless the link turns out to be slow. `host`: saved on the host, and copied over SSH."""
    why: Wording
    """Why that method is used."""
    sources: list[SourceMemberModel]
    """Best first."""
    stores: dict[str, str]
    """Location by the store's name."""


def _describe_plan(plan: Plan, backup: Backup) -> BackupPlanModel:
    return BackupPlanModel(
        **dict(PlanModel.from_plan(plan, "store")),
        method=get_capture_method(backup.sources.best_address),
        why=backup.sources.why,
        sources=[SourceMemberModel(member=member.name, why=member.why) for member in backup.sources.choices],
        stores=backup.locations,
    )


class PlannedBackupReport(Report):
    """Output of snapshot-backup with --plan."""

    plan: BackupPlanModel
    applied: Literal[False] = False

    @classmethod
    def from_plan(cls, plan: Plan, backup: Backup) -> PlannedBackupReport:
        """Describe a backup that has not run."""
        return cls(plan=_describe_plan(plan, backup))

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield from self.plan.render()


class UploadFailure(ReportPart):
    """Why a store did not get the snapshot."""

    message: Wording
    remedy: Wording | None


class BackupReport(Report):
    """Output of snapshot-backup."""

    plan: BackupPlanModel
    applied: Literal[True] = True
    snapshot: str
    level: VerificationLevel
    """How far it was verified."""
    partial: bool
    """Whether a store has no copy; the exit code is then 1."""
    stores: dict[str, SkipValidation[Manifest]]
    """Manifests by the store's name."""
    failed: dict[str, UploadFailure]
    failed_afterwards: list[Wording]
    """What failed after the snapshot was stored."""
    warnings: list[Wording]
    """The warnings say that the cluster has no quorum, that many keys were deleted since the previous backup, which
    snapshots a confirmation has given up, which members serve on their own, where retention has stopped, that snapshots
    are dated in the future, or, on a machine without the age key, since when nobody has opened a backup.
    """
    removed: dict[str, list[str]]
    """Ids that retention removed, by the store's name."""
    held_seconds: Seconds
    """Time to read from the member; it can't free pages meanwhile."""
    seconds: Seconds
    metrics_error: Wording
    """Why the result was not reported to Prometheus; empty if it was, or if none is configured."""
    completed: RenderOnly[CompletedBackup]
    lacks_quorum: RenderOnly[bool] = False

    @classmethod
    def from_backup(cls, plan: Plan, backup: Backup, published: PublishedBackup) -> BackupReport:
        """Describe a backup that at least one store has."""
        completed = backup.snapshot
        return cls(
            plan=_describe_plan(plan, backup),
            snapshot=completed.manifest.id,
            level=backup.level,
            partial=bool(completed.failed),
            stores=completed.manifests,
            failed={
                name: UploadFailure(message=error.message, remedy=error.remedy)
                for name, error in completed.failed.items()
            },
            failed_afterwards=backup.later_failures,
            warnings=_list_warnings(backup),
            removed=backup.removed,
            held_seconds=completed.transferred.held_seconds,
            seconds=published.seconds,
            metrics_error=published.metrics_error,
            completed=completed,
            lacks_quorum=_lacks_quorum(backup),
        )

    @property
    def exit_code(self) -> int:
        """1 if a store does not have the snapshot, or if a later phase failed (design.md#backup-age)."""
        return 1 if self.failed or self.failed_afterwards else 0

    @property
    def is_degraded(self) -> bool:
        """Whether the cluster had no quorum; the snapshot is valid nevertheless."""
        return self.lacks_quorum

    @property
    def artifact_name(self) -> str:
        """See :class:`~tasks.base.output.report.Report`."""
        return "backup"

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        manifest = self.completed.manifest
        short_id = shorten_snapshot_id(self.snapshot)
        headline = f"{manifest.cluster}: snapshot {short_id} stored in {format_duration(self.seconds)}"
        if self.partial:
            headline += ", but NOT IN ALL STORES"
        success_tone: Tone = "warning" if self.warnings else "ok"
        yield Headline(headline, "error" if self.exit_code else success_tone)
        yield self._render_copies()

        revision = str(manifest.revision_min)
        if manifest.revision_max != manifest.revision_min:
            revision += f" to {manifest.revision_max}"
        database_size, read_time = format_size(manifest.db_bytes), format_duration(self.held_seconds)
        yield Text(f"revision {revision}, database {database_size}, etcd {manifest.etcd_version}", indent=2)
        yield Text(f"read from {manifest.source} ({self.completed.source.why}), which took {read_time}", indent=2)
        if manifest.kind == "manual" and manifest.reason:
            kept = f"taken with a reason, kept for {SAFETY_SNAPSHOT_KEEP_DAYS} days"
            yield Text(f"{kept}, unless a store's max_age is shorter", indent=2)
        for name, removed_ids in self.removed.items():
            yield Text(f"{name}: removed {describe_removed(removed_ids)}", indent=2)
        yield Notes(manifest.notes, label="note")
        yield Notes(self.warnings, label="warning", tone="warning")
        if self.metrics_error:
            yield Notes([Message("not reported to Prometheus: ", self.metrics_error)], label="warning", tone="warning")
        upload_failures = [Message(f"{name}: ", error.text) for name, error in self.completed.failed.items()]
        yield Notes([*upload_failures, *self.failed_afterwards], label="FAILED", tone="error")

    def render_details(self) -> Iterator[Block]:
        """Yield the locations of the stores, which the artifact's narrow table leaves out."""
        yield Notes([f"{name}: {location}" for name, location in self.plan.stores.items()], "stores:")

    def _render_copies(self) -> Table:
        locations = self.plan.stores
        rows = [
            (
                name,
                "stored",
                format_size(manifest.object_bytes),
                _format_codec(manifest),
                manifest.proof,
                locations[name],
            )
            for name, manifest in self.stores.items()
        ]
        rows += [(name, "FAILED", "-", "-", "-", locations[name]) for name in self.failed]
        headings = ("store", "state", "stored size", "codec", "check", "where")
        return Table.of(headings, rows, narrow_columns=headings[:-1])


def _lacks_quorum(backup: Backup) -> bool:
    return not any(status.has_leader for status in backup.sources.statuses)


def _list_warnings(backup: Backup) -> list[Wording]:
    warnings: list[Wording] = [f"given up, but still stored: {copy.description}" for copy in backup.comparison.given_up]
    if _lacks_quorum(backup):
        text = "no member that responds has a leader: the cluster has no quorum, or they are cut off from it; run: "
        warnings.append(Message(text, Command("check-cluster", cluster=backup.cluster)))
    if backup.split_warning and not backup.is_of_minority:
        warnings.append(backup.split_warning)
    warnings += [Message(reminder.text, "; ", reminder.remedy) for reminder in backup.comparison.reminders]
    if lost_keys := backup.comparison.lost_keys:
        warnings.append(Message(f"{lost_keys.text}; ", lost_keys.remedy(backup.cluster)))
    if backup.prune_review:
        warnings += backup.prune_review.warnings
        catalogs = [review.catalog for review in backup.prune_review.store_reviews]
        findings = decryption_findings(backup.cluster, catalogs)
        warnings += [Message(finding.text, "; ", finding.remedy) for finding in findings if finding.level != "ok"]
    return warnings


def _format_codec(manifest: Manifest) -> str:
    compression = "not compressed" if manifest.compression == "none" else manifest.compression
    encryption = "not encrypted" if manifest.encryption == "none" else manifest.encryption
    return f"{compression}, {encryption}"
