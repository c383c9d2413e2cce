"""The phases of a backup: capture, upload, verify, and remove old snapshots.

:func:`flows.snapshot_backup.plan_backup` lists them in order. The ``plan_*`` functions are pure; the phases that they
return work on one :class:`Backup`.
"""

from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.config.snapshots import RetentionSettings
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit
from tasks.base.output.units import format_age, format_size, plural
from tasks.base.run import Pending
from tasks.data.cluster.commands import build_confirmation_command
from tasks.data.copies import BackupComparison
from tasks.data.retention import PruneReview
from tasks.data.snapshots import (
    BackupRequest,
    Catalog,
    CompletedBackup,
    Keyring,
    Repository,
    SnapshotKind,
    StorePhase,
    VerificationLevel,
)
from tasks.data.snapshots.verify import verify_and_record
from tasks.errors import EtcdFlowsError, SnapshotError, StoreError, raise_if_errors
from tasks.machines.etcd.connect import ReachableMembers, get_capture_method
from tasks.machines.etcd.ranking import find_members_with_other_writes, select_largest_cluster
from tasks.machines.hosts.lock import ClusterLock
from tasks.machines.parallel import collect_results
from tasks.machines.plans.model import PhaseFailure, Plan, Recovery, RunContext, Step
from tasks.machines.plans.phases import ClusterPhase
from tasks.machines.timelines.record import Timeline

_CAPTURE_METHODS = {"stream": "streamed over gRPC", "host": "saved there and copied over SSH"}


@dataclass(eq=False, repr=False)
class Backup:
    """One run of snapshot-backup: its inputs, and the results that its phases add. Creating it sends no requests.

    Args:
        sources: The members to read from, best first.
        kind, reason, requested_by, is_confirmed: The values of these fields in the manifest.
        accept: The words of ``--accept``.

    Attributes:
        lock: Released as soon as one store has the snapshot. None if no host is locked.
        timeline: The timeline of the locked hosts; None if unknown.
        verification_errors: Why a copy could not be opened, by the store's name.
        comparison: What the snapshot lacks, compared with earlier ones.
        prune_review: What retention removes; None until that is decided.
        removed, store_errors: What retention has removed, and the errors of uploads and removals, by store.
    """

    cluster: Cluster
    repository: Repository
    sources: ReachableMembers
    kind: SnapshotKind = "manual"
    reason: str = ""
    requested_by: str = ""
    is_confirmed: bool = False
    accept: tuple[str, ...] = ()

    lock: ClusterLock | None = field(default=None, init=False)
    timeline: Timeline | None = field(default=None, init=False)
    verification_errors: dict[str, EtcdFlowsError] = field(default_factory=dict, init=False)
    comparison: BackupComparison = field(default_factory=BackupComparison, init=False)
    prune_review: PruneReview | None = field(default=None, init=False)
    removed: dict[str, list[str]] = field(default_factory=dict, init=False)
    store_errors: dict[str, EtcdFlowsError] = field(default_factory=dict, init=False)
    #: The capture sets this; it does not exist before.
    snapshot: CompletedBackup = field(init=False)

    def apply(self, plan: Plan) -> None:
        """Run its phases."""
        results = self.repository.apply(plan)
        self.removed, self.store_errors = results.changed, results.errors

    @property
    def locations(self) -> dict[str, str]:
        """The location of each store, by its name."""
        return {name: store.where for name, store in self.repository.stores.items()}

    @property
    def stores_with_snapshot(self) -> Repository:
        """The stores that have the new snapshot, with what the hosts have shown about the cluster file."""
        return replace(self.repository, cluster=self.cluster).select(self.snapshot.manifests)

    @property
    def current_catalogs(self) -> list[Catalog]:
        """The catalogs that retention has read, of the stores from which it had nothing to remove."""
        review = self.prune_review
        if review is None:
            return []
        pruned_stores = set() if review.is_left_to_schedule else {step.host for step in review.plan.steps}
        return [reviewed.catalog for reviewed in review.store_reviews if reviewed.store not in pruned_stores]

    @property
    def level(self) -> VerificationLevel:
        """How far all copies were verified."""
        return "stored" if self.verification_errors else self.cluster.snapshots.verify

    @property
    def split_warning(self) -> Message | None:
        """Which members may have writes that the snapshot lacks; None if all that respond are one cluster."""
        names = find_members_with_other_writes(self.sources.statuses)
        if not names:
            return None
        return Message(
            f"the members are not one cluster, and {', '.join(names)} may have writes that this snapshot of "
            f"{self.snapshot.manifest.source} lacks; to see what to do: ",
            Command("check-cluster", cluster=self.cluster),
        )

    @property
    def is_of_minority(self) -> bool:
        """Whether the cluster that was read has at most half of the members, and nobody has confirmed its data."""
        member_count = len(select_largest_cluster(self.sources.statuses))
        return 2 * member_count <= len(self.cluster.members) and not self.snapshot.manifest.is_confirmed

    @property
    def later_failures(self) -> list[Wording]:
        """What has failed although the snapshot is stored, one sentence each."""
        failures: list[Wording] = list(self.snapshot.lost_snapshot_warnings)
        if self.snapshot.kubernetes_keys_problem:
            failures.append(self.snapshot.kubernetes_keys_problem)
        if self.split_warning and self.is_of_minority:
            failures.append(self.split_warning)
        if missing_data := self.comparison.missing_data:
            check_command, confirmation = (
                Command("check-cluster", cluster=self.cluster),
                build_confirmation_command(self.cluster),
            )
            failures.append(
                Message(
                    f"{missing_data}. ",
                    check_command.in_backticks,
                    " shows how to restore them; if the cluster's data is right, confirm that: ",
                    confirmation,
                )
            )
        failures += [error.text for error in self.comparison.recording_errors]
        for name, error in self.verification_errors.items():
            failures.append(Message(f"{name}: the snapshot could not be opened: ", error.text))
        for name, error in self.store_errors.items():
            if name in self.snapshot.manifests:
                failures.append(Message(f"{name}: old snapshots were not removed: ", error.text))
        return failures

    @property
    def has_failed(self) -> bool:
        """Whether a store does not have the snapshot, or a later phase has failed (design.md#backup-age)."""
        return bool(self.snapshot.failed or self.later_failures)


def format_backup_notes(sources: ReachableMembers) -> list[Wording]:
    """The notes of a backup's plan: the expected size and revision, and the members that did not respond."""
    notes = [
        f"about {format_size(status.db_bytes)}, revision {status.revision} or later"
        for status in sources.statuses
        if status.name == sources.choices[0].name
    ]
    return notes + [Message(f"{name}: ", error.message) for name, error in sources.member_errors.items()]


# --- capture and upload -----------------------------------------------------------------------------------------------


class UploadResults:
    """Passes the result of each upload from the pipeline, which streams to all stores, to the task of that store."""

    def __init__(self, backup: Backup) -> None:
        self._futures = {name: Future[None]() for name in backup.locations}

    def wait_for_store(self, name: str) -> tuple[str, ...]:
        """Wait until a store has the data and the manifest.

        Raises:
            StoreError: The store did not get the snapshot.
        """
        self._futures[name].result()
        return ()

    def record(self, stored_names: Collection[str], errors: Mapping[str, StoreError]) -> None:
        """End the tasks of the stores that have the snapshot, and of those that have failed."""
        for name, future in self._futures.items():
            if future.done():
                continue
            if name in stored_names:
                future.set_result(None)
            elif name in errors:
                future.set_exception(errors[name])

    def fail_unfinished(self, cause: EtcdFlowsError) -> None:
        """Fail the tasks that are still waiting, since there will be no snapshot."""
        for name, future in self._futures.items():
            if not future.done():
                title = f"store {name} did not get the snapshot"
                error = StoreError(title, remedy="see why the snapshot could not be captured")
                future.set_exception(error.caused_by(cause))


@dataclass(frozen=True, kw_only=True)
class CapturePhase(ClusterPhase):
    """Reads the snapshot, while the tasks of ``meanwhile`` upload it. It fails only if no store gets the snapshot."""

    meanwhile: StorePhase
    uploads: UploadResults

    def run(self, context: RunContext) -> None:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        pending_uploads: dict[str, Pending[None]] = {}
        try:
            pending_uploads = self.meanwhile.submit(context)
            super().run(context)  # in this thread, so that Ctrl-C aborts the uploads
        except BaseException as error:
            cause = (
                error
                if isinstance(error, EtcdFlowsError)
                else SnapshotError("it was interrupted", remedy="run it again")
            )
            self.uploads.fail_unfinished(cause)
            collect_results(pending_uploads)
            raise
        self.meanwhile.wait(pending_uploads, context)


def plan_capture_and_upload(backup: Backup) -> CapturePhase:
    """Read a snapshot from the best member, and stream it to all stores. If the member fails, the next one is read."""
    uploads = UploadResults(backup)
    upload_steps = tuple(Step(name, "upload", _describe_upload(backup, name)) for name in backup.locations)
    return CapturePhase(
        "capture-snapshot",
        f"take a snapshot and write it to {', '.join(backup.locations)}",
        _capture_steps(backup),
        partial(_capture, backup, uploads),
        reports_steps=True,
        # The upload is not retried: the stream can't be repeated for one store, and the store retries its own requests.
        meanwhile=StorePhase(
            "upload-snapshot",
            "upload it meanwhile",
            upload_steps,
            lambda store, _: uploads.wait_for_store(store.name),
            None,
        ),
        uploads=uploads,
    )


def _describe_upload(backup: Backup, name: str) -> str:
    if name in backup.cluster.snapshots.stores_without_encryption_choice:
        return f"write nothing to {backup.locations[name]}, since snapshots.encryption is not set"
    return f"write to {backup.locations[name]}, compare the checksum, write the signed manifest last"


def _capture_steps(backup: Backup) -> tuple[Step, ...]:
    sources, settings = backup.sources, backup.cluster.snapshots
    best_member, *other_members = sources.choices
    method = _CAPTURE_METHODS[get_capture_method(sources.best_address)]
    read_summary = f"read from {best_member.name} ({best_member.why}), {method}"
    if other_members:
        read_summary += f"; if that fails: {', '.join(member.name for member in other_members)}"
    encryption = "NOT encrypted"
    if recipients := Keyring(backup.cluster).recipients:
        encryption = f"encrypted for {plural(len(recipients), 'recipient')}"
    return (
        Step("", "read", read_summary, why=sources.why),
        Step("", "encode", f"compression {settings.compression}, {encryption}"),
    )


def _capture(backup: Backup, uploads: UploadResults, _context: RunContext) -> None:
    def on_stored(stored_names: Collection[str], errors: Mapping[str, StoreError]) -> None:
        uploads.record(stored_names, errors)
        if backup.lock:
            backup.lock.release()  # other stores may take hours longer

    request = BackupRequest(backup.cluster, backup.timeline, backup.kind, reason=backup.reason)
    request = replace(request, requested_by=backup.requested_by, is_confirmed=backup.is_confirmed, accept=backup.accept)
    backup.snapshot = backup.repository.save(request, backup.sources, on_stored)
    uploads.record(backup.snapshot.manifests, backup.snapshot.failed)


# --- verify -----------------------------------------------------------------------------------------------------------


def plan_verification(backup: Backup) -> ClusterPhase:
    """Read each copy back and open its database. It has no steps unless the cluster file has ``verify: opened``."""
    steps: tuple[Step, ...] = ()
    if backup.cluster.snapshots.verify == "opened":
        steps = tuple(Step(name, "verify", "download the copy, and open its database") for name in backup.locations)
    work = partial(_verify_copies, backup)
    return ClusterPhase("verify-copies", "verify the stored snapshot", steps, work, reports_steps=True)


def _verify_copies(backup: Backup, _context: RunContext) -> None:
    # One after the other, since each needs disk space for two copies of the database.
    for name in backup.snapshot.manifests:
        try:
            _verify_copy(backup, name)
        except EtcdFlowsError as error:
            backup.verification_errors[name] = error
            emit("failed", error.message, host=name)
    raise_if_errors(list(backup.verification_errors.values()), "the snapshot could not be opened")


def _verify_copy(backup: Backup, name: str) -> None:
    repository = backup.stores_with_snapshot.select([name]).read()
    result = verify_and_record(repository, repository.find(backup.snapshot.manifest.id))
    if result.damage:
        raise SnapshotError(result.damage, state="the snapshot is kept and marked as damaged", remedy=result.remedy)
    key_count = (result.contents and result.contents.keys) or 0
    emit("done", f"{name}: opened, {plural(key_count, 'key')}, as in the manifest", seconds=result.seconds)


def _continue_after_failed_verification(_context: RunContext, _failure: PhaseFailure) -> None:
    """Do nothing: the errors are in :attr:`Backup.verification_errors`, and the report shows them."""


#: The recovery of :func:`plan_verification`.
KEEP_SNAPSHOT_AND_CONTINUE = Recovery(
    "a damaged copy is kept and marked; the run continues, and ends with exit code 1",
    _continue_after_failed_verification,
)


# --- compare ----------------------------------------------------------------------------------------------------------


def plan_comparison(backup: Backup) -> ClusterPhase:
    """Find out whether the snapshot lacks writes or many keys that earlier ones have, before any is removed."""

    def compare(_context: RunContext) -> None:
        manifest, source = backup.snapshot.manifest, backup.snapshot.address
        backup.comparison = BackupComparison.compare(backup.stores_with_snapshot, manifest, source)

    summary = "compare revisions, hashes, leases and key counts; if many keys are gone, pin the backup that has them"
    if backup.is_confirmed:
        summary = "record that this data is right: earlier snapshots no longer count, but can be restored by their ids"
    step = Step("", "compare", summary)
    return ClusterPhase("compare-backups", "compare it with earlier snapshots", (step,), compare, reports_steps=True)


# --- remove old snapshots ---------------------------------------------------------------------------------------------


def plan_retention_review(backup: Backup) -> ClusterPhase:
    """Read the stores that have the new snapshot, and decide which old snapshots to remove."""

    def review(_context: RunContext) -> None:
        is_manual = backup.snapshot.manifest.kind != "scheduled"
        backup.prune_review = PruneReview.of_stores(
            backup.stores_with_snapshot, is_manual=is_manual, known_catalogs=backup.comparison.catalogs
        )

    settings, is_outdated = backup.cluster.snapshots, bool(backup.cluster.file_status.outdated)
    steps = tuple(
        Step(name, "review", "keep all" if is_outdated else _describe_retention(settings.get_store_retention(name)))
        for name in backup.locations
    )
    return ClusterPhase("review-retention", "decide which snapshots to keep", steps, review, reports_steps=True)


def _describe_retention(retention: RetentionSettings) -> str:
    rules = [f"the last {retention.last}"]
    if retention.hourly is None:
        rules.append("hourly for 3 days")
    counts = {
        "hourly": retention.hourly,
        "daily": retention.daily,
        "weekly": retention.weekly,
        "monthly": retention.monthly,
    }
    rules += [f"{count} {period}" for period, count in counts.items() if count]
    age_limit = f", up to an age of {format_age(retention.max_age.total_seconds())}" if retention.max_age else ""
    return f"keep {', '.join(rules)}{age_limit}, and at least {plural(retention.min_verified, 'verified one')}"


def plan_snapshot_pruning(backup: Backup) -> StorePhase:
    """Remove what the review has selected from each store. A store that lacks the new snapshot keeps all old ones."""
    summary = "remove the other snapshots, unless scheduled backups do that"
    steps = tuple(Step(name, "prune", summary) for name in backup.locations if not backup.cluster.file_status.outdated)
    return StorePhase("prune-store", "remove old snapshots", steps, lambda store, _: _prune(backup, store.name))


def _prune(backup: Backup, name: str) -> Iterator[str]:
    review = backup.prune_review
    assert review is not None  # noqa: S101 - the previous phase has set it
    if name in review.errors:
        raise review.errors[name]
    if not backup.comparison.recording_errors:
        yield from review.apply_to_store(name)
