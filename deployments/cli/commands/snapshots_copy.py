"""``etcd-flows snapshots copy``, ``import`` and ``undelete``."""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, TypedDict

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.commands.snapshots_list import format_database_contents
from deployments.cli.output import ProgressMeter, print_result
from tasks.config.commands import format_command
from tasks.errors import InputError, StoreError
from tasks.etcd.worker_tools import ensure_local_etcd_binaries, release_for_snapshot
from tasks.output.units import format_size, plural, replace_unprintable
from tasks.plans.model import Plan
from tasks.plans.render import as_text
from tasks.snapshots.backup.importing import identify_database_file, import_database
from tasks.snapshots.backup.take_snapshot import BackupRequest, UploadTarget
from tasks.snapshots.catalog.find import find_snapshot
from tasks.snapshots.catalog.listing import read_catalog
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.prune import apply_undelete_step, find_snapshots_to_undelete, plan_undelete
from tasks.snapshots.catalog.repository import (
    SnapshotRepository,
    load_existing_signing_key,
    open_cluster_stores,
    open_repository,
    select_stores,
)
from tasks.snapshots.catalog.segments import SEGMENT_KEY_PREFIX as CHANGES
from tasks.snapshots.catalog.sidecars import current_user_at_host, make_pin_sidecar, write_sidecar
from tasks.snapshots.download.store_copy import (
    CopiedSnapshot,
    copy_signed_objects,
    copy_snapshot,
    find_snapshots_to_copy,
)
from tasks.snapshots.format.signing import SigningKey
from tasks.snapshots.verify.temporary_member import MEMBER_DISK_OVERHEAD_BYTES, inspect_snapshot_file
from tasks.snapshots.verify.temporary_member import local_scratch_directory as scratch_directory


class CopyJson(TypedDict):
    """A copy of a snapshot."""

    snapshot: str
    store: str


class CopiedJson(TypedDict):
    """A snapshot that was copied."""

    snapshot: str
    bytes: int
    confirmed_by: Annotated[str, "How the target confirmed the data; empty if it already had it."]
    new: bool


#: Output of ``snapshots copy``.
CopiesJson = TypedDict(
    "CopiesJson",
    {
        "from": str,
        "to": str,
        "copied": list[CopiedJson],
        "changes": Annotated[int, "Copied files with stored changes; none if snapshots were named."],
    },
)


class ImportedJson(TypedDict):
    """Output of ``snapshots import``."""

    snapshot: str
    stores: Annotated[list[str], "Stores that have it now."]
    revision: int
    db_bytes: int
    notes: list[str]
    failed: Annotated[dict[str, str], "The error of each store that failed."]


class UndeletedJson(TypedDict):
    """Output of ``snapshots undelete``."""

    planned: Annotated[list[CopyJson], "`snapshot` is an id, or `changes` for the changes after the newest snapshot."]
    recovered: Annotated[dict[str, list[str]], "Ids by store; none with --plan."]
    notes: list[str]
    failed: Annotated[dict[str, str], "The error of each store that failed."]


def run_snapshots_copy(
    cluster: str, snapshots: Sequence[str], *, source: str, target: str, pin_reason: str, as_json: bool
) -> int:
    """Copy the named snapshots, or all valid ones that the target lacks, together with the stored changes."""
    if source == target:
        raise InputError("--from and --to are the same store", remedy="use two different stores from the cluster file")
    copied: list[CopiedSnapshot] = []
    with (
        ProgressMeter("copying", quiet=as_json) as meter,
        open_repository(load_cluster_with_secrets(cluster)) as library,
    ):
        here = _catalog(library, source)
        # Not from the library, which treats an empty directory as belonging to another machine.
        there = read_catalog(select_stores(library.stores, target)[target], library.cluster.name, here.trusted_keys)
        key = load_existing_signing_key(library.cluster) if pin_reason else _signing_key(library)[0]
        named, changes = [find_snapshot([here], snapshot) for snapshot in snapshots], 0
        if not named:  # before the snapshots: retention keeps those that changes depend on
            stores = library.stores[source], library.stores[target]
            changes = copy_signed_objects(*stores, CHANGES, here.trusted_keys)
            for why, count in Counter(one.why for one in here.ignored).items():
                click.echo(f"not copied: {plural(count, 'manifest')} ({replace_unprintable(why)})", err=True)
        for entry in named or find_snapshots_to_copy(here, there):
            copied.append(_one(library, entry, there, key, pin_reason, meter))
            meter.clear()
            if not as_json:
                click.echo(_words(copied[-1]))
    copies: CopiesJson = {
        "from": source,
        "to": target,
        "copied": [
            {"snapshot": c.snapshot, "bytes": c.bytes, "confirmed_by": c.proof, "new": not c.there_before}
            for c in copied
        ],
        "changes": changes,
    }
    new = plural(sum(not done.there_before for done in copied), "snapshot")
    new += f" and {plural(changes, 'file')} with changes" if changes else ""
    return print_result(copies, f"{library.cluster.name}: {new} copied from {source} to {target}", as_json=as_json)


def _one(
    library: SnapshotRepository,
    entry: CatalogEntry,
    there: Catalog,
    key: SigningKey | None,
    pin_reason: str,
    meter: ProgressMeter,
) -> CopiedSnapshot:
    target = library.stores[there.store]
    done = copy_snapshot(entry, library.stores[entry.store], target, there, key, lambda: datetime.now(UTC), meter)
    if pin_reason and key is not None:
        write_sidecar(target, make_pin_sidecar(entry.manifest, datetime.now(UTC), pin_reason), key)
    return done


def _catalog(library: SnapshotRepository, name: str) -> Catalog:
    select_stores(library.stores, name)
    if name in library.failed:
        raise library.failed[name]
    return next(catalog for catalog in library.catalogs if catalog.store == name)


def _words(done: CopiedSnapshot) -> str:
    if done.there_before:
        return f"{done.snapshot}: {done.target} has it already"
    return f"{done.snapshot}: {format_size(done.bytes)} copied and verified by {done.target} ({done.proof})"


def run_snapshots_import(
    cluster: str, file: Path, *, store: str, reason: str, etcd_version: str, scratch: Path | None, as_json: bool
) -> int:
    """Import one file into all stores, or one; exit code 1 if a store failed."""
    spec = load_cluster_with_secrets(cluster)
    with (
        ProgressMeter("storing", quiet=as_json) as meter,
        open_cluster_stores(spec, store) as stores,
        scratch_directory(scratch, needed=2 * _size(file) + MEMBER_DISK_OVERHEAD_BYTES) as place,
    ):
        into = UploadTarget.from_cluster(
            spec, stores, lambda seen: meter(seen.captured, seen.expected or seen.captured)
        )
        plain = identify_database_file(file)
        tools = ensure_local_etcd_binaries(release_for_snapshot(spec.release, etcd_version))
        opened = inspect_snapshot_file(plain.path, tools, place, skip_hash_check=plain.via == "raw")
        order = BackupRequest(spec, None, "imported", str(uuid.uuid4()), current_user_at_host(), reason)
        done = import_database(order, into, plain, opened)
    manifest = done.manifest
    imported: ImportedJson = {
        "snapshot": manifest.id,
        "stores": list(done.manifests),
        "revision": manifest.revision_max,
        "db_bytes": manifest.db_bytes,
        "notes": list(manifest.notes),
        "failed": {name: error.message for name, error in done.failed.items()},
    }
    lines = [
        f"{spec.name}: {manifest.source} was imported as snapshot {manifest.id} into {', '.join(done.manifests)} "
        f"({format_size(manifest.db_bytes)}; opened, {format_database_contents(opened.contents)})",
        *manifest.notes,
        "select it by its id, as `latest` ignores imported snapshots; it is removed automatically only if "
        "snapshots.retention.max_age is set",
    ]
    return print_result(imported, "\n  ".join(lines), as_json=as_json, errors=done.failed.values())


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except OSError as error:
        raise InputError(
            f"{file} can't be read: {error.strerror}", remedy="correct the path or the file's permissions"
        ) from error


def run_snapshots_undelete(
    cluster: str, snapshots: Collection[str], *, store: str, plan_only: bool, as_json: bool
) -> int:
    """Show the plan, then apply it; exit code 1 if a store could not be read or written."""
    recovered: dict[str, list[str]] = {}
    with open_repository(load_cluster_with_secrets(cluster), store) as library:
        library.check_any_store_readable()
        plan, failed = _plan(library, snapshots)
        if not as_json:
            click.echo(as_text(plan))
        if not plan_only:
            recovered = _apply(library, plan, failed)
    undeleted: UndeletedJson = {
        "planned": [{"snapshot": step.name, "store": step.host} for step in plan.steps],
        "recovered": recovered,
        "notes": list(plan.notes),
        "failed": {name: error.message for name, error in failed.items()},
    }
    text = (
        f"{plan.cluster}: backups recovered; to verify them: {format_command('verify-snapshots')}" if recovered else ""
    )
    return print_result(undeleted, text, as_json=as_json, errors=failed.values())


def _plan(library: SnapshotRepository, named: Collection[str]) -> tuple[Plan, dict[str, StoreError]]:
    """The plan for all stores that can be read, and the errors of the others."""
    cluster, found, failed = library.cluster, [], dict(library.failed)
    for catalog in library.catalogs:
        store = library.stores[catalog.store]
        try:
            found.append(
                find_snapshots_to_undelete(
                    store, catalog, cluster.name, cluster.snapshots.retention, datetime.now(UTC), named
                )
            )
        except StoreError as error:
            failed[catalog.store] = error
    return plan_undelete(cluster.name, found, named), failed


def _apply(library: SnapshotRepository, plan: Plan, failed: dict[str, StoreError]) -> dict[str, list[str]]:
    """Recover snapshots, store by store. After an error, the rest of that store is left for the next run."""
    recovered: dict[str, list[str]] = {}
    for step in plan.steps:
        if step.host not in failed:
            try:
                apply_undelete_step(library.stores[step.host], step)
                recovered.setdefault(step.host, []).append(step.name)
            except StoreError as error:
                failed[step.host] = error
    return recovered


def _signing_key(library: SnapshotRepository) -> tuple[SigningKey | None, str]:
    """The key that signs the records, or why there will be none: a copy is useful even without."""
    try:
        return load_existing_signing_key(library.cluster), ""
    except InputError as error:
        return None, error.message
