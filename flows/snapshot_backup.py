"""snapshot-backup: take a snapshot, store it, verify it, report the result, and remove old snapshots."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, TypedDict

from flows.declarations.backups import SnapshotBackup
from flows.reports.common import Result
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.snapshots import apply_retention, verify_copies
from tasks.cluster.facts import read_current_timeline
from tasks.cluster.locking import capture_lock
from tasks.cluster.metrics import publish_metrics
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, InputError, LockHeld
from tasks.monitoring.flow_metrics import run_result_metrics
from tasks.output import tables
from tasks.output.artifacts import artifact_key, publish_markdown
from tasks.output.events import publish_event
from tasks.output.outputs import From, picked
from tasks.output.progress import emit
from tasks.output.tables import Table, format_narrow_table, join_markdown, make_table, markdown_bullets
from tasks.output.units import format_duration, format_size, plural
from tasks.pki.state_dir import cluster_state_dir
from tasks.snapshots.backup.run import build_backup_request, capture_to_stores
from tasks.snapshots.backup.source_member import SnapshotSources, get_operator_client_files
from tasks.snapshots.backup.take_snapshot import CompletedBackup
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.repository import open_cluster_stores
from tasks.snapshots.catalog.sidecars import VerificationLevel
from tasks.snapshots.format.manifest import Manifest, manifest_to_json
from tasks.snapshots.stores.base import SnapshotStore
from tasks.snapshots.tasks import query_snapshot_sources
from tasks.snapshots.verify.integrity import hold_local_command_lock


@cluster_flow(SnapshotBackup)
def snapshot_backup(cluster: Cluster, options: SnapshotBackup) -> BackupPlan | BackupResult:
    spec = cluster
    try:
        with open_cluster_stores(spec) as stores:
            return _planned(spec, stores, options)
    except LockHeld as error:
        publish_event("snapshot.skipped", spec.name, {"why": error.message})
        raise
    except EtcdFlowsError as error:
        if not options.plan_only:
            failed = sorted(store.name for store in spec.snapshots.stores)
            publish_event("snapshot.failed", spec.name, {"why": error.message, "failed": failed})
            publish_metrics(spec, run_result_metrics("backup", datetime.now(UTC), None))
        raise


def _planned(spec: Cluster, stores: Mapping[str, SnapshotStore], options: SnapshotBackup) -> BackupPlan | BackupResult:
    """Plan and take the backup, and publish plan and result. The caller reports errors."""
    began = time.monotonic()
    emit("phase", "check the members")
    files = get_operator_client_files(spec)
    plan = BackupPlan(spec, query_snapshot_sources(spec, files), {name: store.where for name, store in stores.items()})
    publish_markdown(artifact_key("backup-plan", spec.name), plan.as_markdown(), "Plan of snapshot-backup")
    if options.plan_only:
        return plan
    with ExitStack() as locks:
        # The cluster's lock is released before all stores have the snapshot. If the state directory can't be written,
        # the backup runs without this second lock.
        with suppress(InputError):
            locks.enter_context(hold_local_command_lock(cluster_state_dir(spec), "snapshot-backup"))
        lock = locks.enter_context(capture_lock(spec, "snapshot-backup"))
        order = build_backup_request(
            spec, read_current_timeline(spec, lock), options.kind, options.reason, options.requested_by
        )
        backup = capture_to_stores(order, stores, files, plan.sources, lock)
        result = _afterwards(plan, stores, backup, began)
    outcome = run_result_metrics("backup", datetime.now(UTC), None if result.exit_code else result.seconds)
    result = replace(result, metrics_error=publish_metrics(spec, outcome, stores=stores))
    manifest = backup.manifest
    publish_markdown(artifact_key("backup", spec.name), result.as_markdown(), f"Snapshot {manifest.id} of {spec.name}")
    payload = {
        "snapshot": manifest.id,
        "stores": sorted(backup.manifests),
        "failed": sorted(backup.failed),
        "failed_afterwards": list(result.failed_afterwards),
        "revision": manifest.revision_max,
        "bytes": manifest.db_bytes,
        "seconds": round(result.seconds, 1),
    }
    publish_event("snapshot.failed" if result.exit_code else "snapshot.completed", spec.name, payload)
    return result


def _afterwards(
    plan: BackupPlan, stores: Mapping[str, SnapshotStore], backup: CompletedBackup, began: float
) -> BackupResult:
    """Verify the stored snapshot if the cluster file says so, then remove old ones. Failures do not undo the backup."""
    spec, wrong = plan.cluster, list(backup.emptied)
    holding = {name: stores[name] for name in backup.manifests}
    level: VerificationLevel = "stored"
    if spec.snapshots.verify == "opened":
        emit("phase", "verify the stored snapshot")
        failures = verify_copies(spec, holding, backup.manifest.id)
        wrong += [f"{name}: the snapshot could not be opened: {error}" for name, error in failures.items()]
        level = "stored" if failures else "opened"
    pruned = apply_retention(spec, holding, manual=backup.manifest.kind != "scheduled")
    wrong += [f"{name}: old snapshots were not removed: {error}" for name, error in pruned.failed.items()]
    if why := _replaced(backup.manifest, (review.catalog for review in pruned.reviews)):
        emit("warning", why)
        publish_event("changes.replaced", spec.name, {"why": why, "next": spec.command("check-cluster")})
    return BackupResult(plan, backup, tuple(wrong), pruned.removed, level, time.monotonic() - began)


def _replaced(manifest: Manifest, catalogs: Iterable[Catalog]) -> str:
    """Why the snapshot lacks changes that the previous one has; empty if it doesn't.

    With the same etcd cluster id, revisions decrease only if data was replaced or an outdated member was read.
    """
    earlier = (
        entry for catalog in catalogs for entry in catalog.entries if entry.is_regular_backup and entry.id < manifest.id
    )
    same = (entry for entry in earlier if entry.manifest.etcd_cluster_id == manifest.etcd_cluster_id)
    last = max(same, key=lambda entry: entry.id, default=None)
    if last is None or last.revision <= manifest.revision_max:
        return ""
    return (
        f"{last.id} has revision {last.revision}, but the new snapshot only has revision {manifest.revision_max}: the "
        "members were restored or rolled back without etcd-flows, or the only members that respond have outdated data"
    )


class SourceJson(TypedDict):
    """A member that can be read."""

    member: Annotated[str, From("name")]
    why: str


class BackupPlanJson(TypedDict):
    """What a backup would do."""

    cluster: Annotated[str, From("cluster.name")]
    way: Annotated[Literal["stream", "host"], From("sources.way")]
    why: Annotated[str, From("sources.why")]
    sources: Annotated[list[SourceJson], "Best first.", From("sources.choices")]
    stores: Annotated[dict[str, str], "Location by the store's name."]


class PlannedBackupJson(TypedDict):
    """Output of snapshot-backup with --plan."""

    plan: BackupPlanJson
    applied: Literal[False]


class FailureJson(TypedDict):
    """Why a store did not get the snapshot."""

    message: str
    remedy: str | None


class BackupJson(TypedDict):
    """Output of snapshot-backup."""

    plan: BackupPlanJson
    applied: Literal[True]
    snapshot: Annotated[str, From("backup.manifest.id")]
    level: Annotated[VerificationLevel, "How far it was verified."]
    partial: Annotated[bool, "Whether a store has no copy; the exit code is then 1."]
    stores: Annotated[dict[str, Annotated[dict[str, Any], Manifest]], "Manifests by the store's name."]
    failed: Annotated[dict[str, FailureJson], From("backup.failed")]
    failed_afterwards: Annotated[list[str], "What failed after the snapshot was stored."]
    removed: Annotated[dict[str, list[str]], "Ids that retention removed, by the store's name."]
    held_seconds: Annotated[
        float, "Time to read from the member; it can't free pages meanwhile.", From("backup.transferred.held_seconds")
    ]
    seconds: float
    metrics_error: Annotated[
        str, "Why the result was not reported to Prometheus; empty if it was, or if none is configured."
    ]


@dataclass(frozen=True)
class BackupPlan(Result):
    """What a backup would do now."""

    shape = PlannedBackupJson
    cluster: Cluster
    sources: SnapshotSources
    stores: Mapping[str, str]

    def _parts(self) -> tuple[str, list[str], list[str]]:
        """The heading, the steps, and notes."""
        settings, best = self.cluster.snapshots, self.sources.choices[0]
        status = next(status for status in self.sources.statuses if status.name == best.name)
        keep = settings.retention
        counts = {"hourly": keep.hourly, "daily": keep.daily, "weekly": keep.weekly, "monthly": keep.monthly}
        rules = [f"the last {keep.last}", *(["hourly for 3 days"] if keep.hourly is None else [])]
        rules += [f"{count} {name}" for name, count in counts.items() if count]
        others = ", ".join(choice.name for choice in self.sources.choices[1:])
        head = (
            f"snapshot-backup {self.cluster.name}: about {format_size(status.db_bytes)}, revision "
            f"{status.revision} or later"
        )
        steps = [
            f"1. read from {best.name} ({best.why}), {_WAYS[self.sources.way]}: {self.sources.why}",
            *([f"   * if it fails: {others}"] if others else []),
            f"2. compression {settings.compression}, {_encryption(self.cluster)}",
            f"3. store in {', '.join(f'{name} ({where})' for name, where in self.stores.items())}",
            f"4. verification: {settings.verify}; sign the manifest and write it last",
            f"5. retention: keep {', '.join(rules)}, and at least "
            f"{plural(keep.min_verified, 'verified one')}; remove the rest, unless scheduled backups do that",
        ]
        return head, steps, [f"{name}: {error.message}" for name, error in self.sources.member_errors.items()]

    def as_text(self) -> str:
        """Human-readable text."""
        head, steps, notes = self._parts()
        return "\n".join([head, *steps, *(f"note: {note}" for note in notes)])

    def as_markdown(self) -> str:
        """For Prefect's artifact view."""
        head, steps, notes = self._parts()
        return join_markdown(f"# {head}", "\n".join(steps), markdown_bullets(notes))

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        return {"plan": picked(BackupPlanJson, self), "applied": False}


_WAYS = {"stream": "streamed over gRPC", "host": "saved there and copied over SSH"}


def _encryption(cluster: Cluster) -> str:
    settings = cluster.snapshots.encryption
    if settings.recipients:
        return f"encrypted for {plural(len(settings.recipients), 'recipient')}"
    return "NOT encrypted"


@dataclass(frozen=True)
class BackupResult(Result):
    """Result of snapshot-backup.

    Args:
        failed_afterwards: What failed after the snapshot was stored: its verification, or the removal of old ones.
        seconds: From the start of the capture to the end.
    """

    shape = BackupJson
    plan: BackupPlan
    backup: CompletedBackup
    failed_afterwards: tuple[str, ...] = ()
    removed: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    level: VerificationLevel = "stored"
    seconds: float = 0.0
    metrics_error: str = ""

    @property
    def exit_code(self) -> int:
        """1 if a store does not have the snapshot, or if a later step failed (rule 22)."""
        return 1 if self.failed_afterwards or self.backup.failed else 0

    def as_text(self) -> str:
        """Human-readable text."""
        manifest, transferred = self.backup.manifest, self.backup.transferred
        low, high = manifest.revision_min, manifest.revision_max
        revision = str(low) if low == high else f"{low} to {high}"
        held = format_duration(transferred.held_seconds)
        how = f"stored in {format_duration(self.seconds)}{', but NOT IN ALL STORES' if self.backup.failed else ''}"
        lines = [
            f"{manifest.cluster}: snapshot {manifest.id} {how}",
            "",
            tables.format_text_table(self.table()),
            "",
            f"  revision {revision}, database {format_size(manifest.db_bytes)}, etcd {manifest.etcd_version}",
            f"  read from {manifest.source} ({self.backup.source.why}), which took {held}",
        ]
        lines += [f"  {name}: removed {plural(len(ids), 'old item')}" for name, ids in self.removed.items() if ids]
        lines += [f"  note: {note}" for note in manifest.notes]
        if self.metrics_error:
            lines.append(f"  warning: not reported to Prometheus: {self.metrics_error}")
        lines += [f"  FAILED: {name}: {error}" for name, error in self.backup.failed.items()]
        lines += [f"  FAILED: {what}" for what in self.failed_afterwards]
        return "\n".join(lines)

    def as_markdown(self) -> str:
        """For Prefect's artifact view."""
        head, _, *lines = self.as_text().split("\n\n")
        where = [f"{name}: {place}" for name, place in self.plan.stores.items()]
        said = [line.strip() for part in lines for line in part.splitlines()]
        return join_markdown(
            head,
            format_narrow_table(self.table(), "store", "state", "size", "codec", "check"),
            markdown_bullets([*where, *said]),
        )

    def table(self) -> Table:
        """One row per store."""
        rows = [
            (name, "stored", format_size(m.object_bytes), _codec(m), m.proof, self.plan.stores[name])
            for name, m in self.backup.manifests.items()
        ]
        rows += [(name, "FAILED", "-", "-", "-", self.plan.stores[name]) for name in self.backup.failed]
        return make_table(("store", "state", "size", "codec", "check", "where"), rows)

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        stores = {name: manifest_to_json(manifest) for name, manifest in self.backup.manifests.items()}
        return picked(BackupJson, self, applied=True, partial=bool(self.backup.failed), stores=stores)


def _codec(manifest: Manifest) -> str:
    words = (manifest.compression, "not compressed"), (manifest.encryption, "not encrypted")
    return ", ".join(without if what == "none" else what for what, without in words)
