"""``etcd-flows snapshots list``: the snapshots in all stores of a cluster."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.options import store_option, trust_signer_option
from deployments.cli.output import print_report
from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Block, Notes, Text
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.base.output.units import replace_unprintable
from tasks.data.snapshots import (
    Catalog,
    CatalogEntry,
    CatalogState,
    IgnoredManifest,
    Repository,
    SnapshotKind,
    VerificationLevel,
    open_repository,
)
from tasks.operations.backup.snapshot_tables import (
    SnapshotCopies,
    build_snapshots_table,
    count_snapshot_keys,
    group_snapshot_copies,
    summarize_catalog,
)

#: Number of ignored manifests to print.
MAX_IGNORED_SHOWN = 10


class ListedCopy(ReportPart):
    """A copy of a snapshot in a store."""

    store: str
    where: str
    """Location of the store."""
    object: str
    """Key of its data in the store."""
    object_bytes: int
    level: VerificationLevel
    """How far it was verified."""
    verified: bool
    """Whether it was opened or restored successfully, and its age key is not missing."""
    verified_at: str | None
    """When it was last read and found valid. ISO 8601, UTC."""
    pinned: bool
    why_invalid: str
    """Why it does not count as a backup; empty if it does."""
    bundle: bool
    damaged_parts: list[str]
    """What is known to be wrong with its bundle, or with the changes after it."""
    key_missing: bool
    """Whether it is encrypted only for age keys that were replaced, and are not known to exist."""

    @staticmethod
    def from_entry(entry: CatalogEntry, repository: Repository) -> ListedCopy:
        """Describe an entry of one of the repository's catalogs."""
        verified_at = entry.verified_at
        return ListedCopy(
            store=entry.store,
            where=next(catalog.where for catalog in repository.catalogs if catalog.store == entry.store),
            object=entry.manifest.object,
            object_bytes=entry.manifest.object_bytes,
            level=entry.level,
            verified=entry.verified,
            verified_at=None if verified_at is None else datetime.fromtimestamp(verified_at, UTC).isoformat(),
            pinned=entry.pinned,
            why_invalid=entry.invalid_reason,
            bundle=entry.bundle,
            damaged_parts=[record.reason for record in entry.damaged_parts],
            key_missing=entry.is_key_missing,
        )


class ListedSnapshot(ReportPart):
    """A snapshot and its copies."""

    id: str
    kind: SnapshotKind
    reason: str
    key_count: int | None
    """Null if the keys were not counted."""
    taken: str
    """ISO 8601, UTC."""
    age_seconds: int
    etcd_version: str
    revision_min: int
    revision_max: int
    db_bytes: int
    stores: list[ListedCopy]

    @classmethod
    def from_copies(cls, copies: SnapshotCopies, repository: Repository, now: datetime) -> ListedSnapshot:
        """Describe the copies of one snapshot."""
        manifest, taken_at = copies[0].manifest, copies[0].taken_at
        return cls(
            id=manifest.id,
            kind=manifest.kind,
            reason=manifest.reason,
            key_count=count_snapshot_keys(copies),
            taken=taken_at.isoformat(),
            age_seconds=round((now - taken_at).total_seconds()),
            etcd_version=manifest.etcd_version,
            revision_min=manifest.revision_min,
            revision_max=manifest.revision_max,
            db_bytes=manifest.db_bytes,
            stores=[ListedCopy.from_entry(copy, repository) for copy in copies],
        )


class SnapshotListReport(Report):
    """Output of ``snapshots list``."""

    cluster: str
    snapshots: list[ListedSnapshot]
    """Newest first."""
    ignored: list[IgnoredManifest]
    """Manifests that are no snapshots of this cluster: damaged, or not signed by a trusted key."""
    newest: dict[str, str | None]
    """The newest valid backup of each store that could be read."""
    state: dict[str, CatalogState]
    """The state of each store: deleted = snapshots or changes were deleted or damaged, and can be recovered; missing =
    the store has neither the newest snapshot that this machine has seen in it, nor a newer one; unknown = there are
    none, and deleted ones can't be listed; empty = there have never been any.
    """
    deleted: dict[str, list[str]]
    """Ids of deleted or damaged snapshots that can be recovered."""
    failed: dict[str, Wording]
    """The error of each store that could not be read."""
    copies: RenderOnly[list[SnapshotCopies]]
    catalogs: RenderOnly[Sequence[Catalog]]
    now: RenderOnly[datetime]

    @property
    def exit_code(self) -> int:
        """1 if a store could not be read."""
        return 1 if self.failed else 0

    def render(self) -> Iterator[Block]:
        """Yield the snapshots, the ignored manifests, and a summary of each store."""
        if self.copies:
            yield build_snapshots_table(self.copies, self.now)
        ignored = [
            replace_unprintable(f"{manifest.key} in {manifest.store}: {manifest.reason!s}")
            for manifest in self.ignored[:MAX_IGNORED_SHOWN]
        ]
        if len(self.ignored) > MAX_IGNORED_SHOWN:
            ignored.append(f"{len(self.ignored) - MAX_IGNORED_SHOWN} more (--json shows all)")
        yield Notes(ignored, label="ignored", tone="error")
        for catalog in self.catalogs:
            yield Text(summarize_catalog(catalog))
            if catalog.state in ("deleted", "missing"):
                yield Text(Message("to recover: ", catalog.lost_snapshots_remedy), "error", indent=2)
        remedies = dict.fromkeys(manifest.remedy for manifest in self.ignored[:MAX_IGNORED_SHOWN] if manifest.remedy)
        yield Notes(list(remedies), label="what to do", tone="warning")


@click.command("list", cls=CommandWithProgress, examples=("prod-a --store local",))
@cluster_argument
@store_option
@click.option("--pinned", is_flag=True, help="List only pinned snapshots.")
@trust_signer_option
@json_option
def run_snapshots_list(cluster_name: str, *, as_json: bool, store: str, pinned: bool, signers: tuple[str, ...]) -> int:
    """List all snapshots, newest first, and manifests that are ignored because they are damaged or not trusted."""
    now = datetime.now(UTC)
    with open_repository(load_cluster_with_secrets(cluster_name), store, signers=signers) as repository:
        repository.check_any_store_readable()
        catalogs = repository.catalogs
        snapshots = list(group_snapshot_copies(catalogs))
    if pinned:
        snapshots = [copies for copies in snapshots if any(copy.pinned for copy in copies)]
    report = SnapshotListReport(
        cluster=repository.cluster.name,
        snapshots=[ListedSnapshot.from_copies(copies, repository, now) for copies in snapshots],
        ignored=[manifest for catalog in catalogs for manifest in catalog.ignored],
        newest={catalog.store: catalog.newest_backup.id if catalog.newest_backup else None for catalog in catalogs},
        state={catalog.store: catalog.state for catalog in catalogs},
        deleted={catalog.store: [entry.id for entry in catalog.deleted] for catalog in catalogs},
        failed={name: error.message for name, error in repository.failed.items()},
        copies=snapshots,
        catalogs=catalogs,
        now=now,
    )
    return print_report(report, as_json=as_json, errors=repository.failed.values())
