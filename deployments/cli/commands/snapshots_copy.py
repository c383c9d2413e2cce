"""``etcd-flows snapshots copy``: copy snapshots and stored changes from one store to another."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

import click
from pydantic import Field

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option, make_completer
from deployments.cli.output import print_message, print_report
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.base.output.blocks import Block, Headline
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.base.output.units import format_size, plural, replace_unprintable
from tasks.data.copies import find_snapshot
from tasks.data.snapshots.capture.withheld_uploads import list_encryption_choice_errors
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, read_catalog
from tasks.data.snapshots.download.store_copy import copy_signed_objects, copy_snapshot, find_snapshots_to_copy
from tasks.data.snapshots.format.marks import Pin
from tasks.data.snapshots.repository import Repository, open_repository
from tasks.data.snapshots.segments.files import SEGMENT_KEY_PREFIX
from tasks.data.snapshots.stores.cluster_stores import select_stores
from tasks.errors import InputError, UploadWithheld


class CopyResult(ReportPart):
    """A snapshot that was copied."""

    snapshot: str
    bytes: int
    confirmed_by: str
    """How the target confirmed the data; empty if it already had it."""
    new: bool


class CopyReport(Report):
    """Output of ``snapshots copy``."""

    source: str = Field(serialization_alias="from")
    target: str = Field(serialization_alias="to")
    copied: list[CopyResult]
    changes: int
    """The number of copied files with stored changes; none if snapshots were named."""
    cluster_name: RenderOnly[str]

    def render(self) -> Iterator[Block]:
        """Yield the totals. Each snapshot was shown when it was copied."""
        totals = plural(sum(copy.new for copy in self.copied), "snapshot")
        if self.changes:
            totals += f" and {plural(self.changes, 'file')} with changes"
        yield Headline(f"{self.cluster_name}: {totals} copied from {self.source} to {self.target}", "ok")


@click.command("copy", cls=CommandWithProgress, examples=("prod-a --from local --to offsite",))
@cluster_argument
@click.argument("snapshots", nargs=-1, metavar="[SNAPSHOT]...", shell_complete=make_completer("SNAPSHOT"))
@click.option("--from", "source", required=True, metavar="STORE", help="Store to copy from.")
@click.option("--to", "target", required=True, metavar="STORE", help="Store to copy to.")
@click.option("--pin", "pin_reason", default="", metavar="REASON", help="Pin the copies, so that retention keeps them.")
@json_option
def run_snapshots_copy(
    cluster_name: str, snapshots: Sequence[str], *, source: str, target: str, pin_reason: str, as_json: bool
) -> int:
    """Copy snapshots to another store and verify the copies.

    By default, copies all valid snapshots and stored changes that the other store lacks. `latest`, or a point in time,
    is copied with the stored changes that it needs.
    """
    if source == target:
        raise InputError("--from and --to are the same store", remedy="use two different stores from the cluster file")
    cluster = load_cluster_with_secrets(cluster_name)
    results, change_files = [], 0
    with open_repository(cluster) as repository:
        source_catalog = _get_catalog(repository, source)
        source_store, target_store = repository.stores[source], select_stores(repository.stores, target)[target]
        # The target is read directly: the repository treats an empty directory as belonging to another machine.
        target_catalog = read_catalog(target_store, cluster.name, source_catalog.trusted_keys)
        key = repository.signing_key
        entries = [find_snapshot([source_catalog], snapshot) for snapshot in snapshots]
        to_copy = _leave_out_plain_data(
            cluster, target, entries, find_snapshots_to_copy(source_catalog, target_catalog)
        )
        only_encrypted = not cluster.snapshots.accepts_plain_data(target)
        # Before the snapshots: retention keeps those that changes depend on.
        for folder in _list_change_folders(entries):
            change_files += copy_signed_objects(
                source_store, target_store, folder, source_catalog.trusted_keys, only_encrypted=only_encrypted
            )
        if not entries:
            for reason, count in Counter(manifest.reason for manifest in source_catalog.ignored).items():
                print_message(
                    f"not copied: {plural(count, 'manifest')} ({replace_unprintable(str(reason))})", stderr=True
                )
        for entry in to_copy:
            copy = copy_snapshot(entry, source_store, target_store, target_catalog, key, lambda: datetime.now(UTC))
            if pin_reason:
                repository.mark(target, Pin.create(entry.manifest, datetime.now(UTC), pin_reason))
            results.append(
                CopyResult(snapshot=copy.snapshot, bytes=copy.bytes, confirmed_by=copy.proof, new=not copy.there_before)
            )
            if not as_json:
                print_message(_describe_result(results[-1], target))
    report = CopyReport(source=source, target=target, copied=results, changes=change_files, cluster_name=cluster.name)
    return print_report(report, as_json=as_json)


def _list_change_folders(entries: Sequence[CatalogEntry]) -> list[str]:
    """The folders with the stored changes that the selected states need; without a selection, with all."""
    lineages = {segment.lineage for entry in entries for segment in entry.segments}
    return [f"{SEGMENT_KEY_PREFIX}{lineage}/" for lineage in sorted(lineages)] if entries else [SEGMENT_KEY_PREFIX]


def _leave_out_plain_data(
    cluster: Cluster, target: str, named: Sequence[CatalogEntry], missing: Sequence[CatalogEntry]
) -> Sequence[CatalogEntry]:
    """Return the named snapshots, or else those of the missing ones that the target may get.

    Raises:
        UploadWithheld: The cluster file has no choice of encryption, or a named snapshot is plain and must not be.
    """
    if error := list_encryption_choice_errors(cluster.snapshots).get(target):
        raise error
    plain_ids = [entry.id for entry in named or missing if entry.manifest.encryption == "none"]
    if not plain_ids or cluster.snapshots.accepts_plain_data(target):
        return named or missing
    if named:
        raise UploadWithheld(
            f"{plain_ids[0]} is not encrypted, and {target} gets only encrypted data",
            state="nothing was copied",
            remedy=Message(
                "to store it encrypted, use ",
                Command("snapshots fetch", plain_ids[0], "plain.db", cluster=cluster).in_backticks,
                ", and then: ",
                Command("snapshots import", "plain.db", cluster=cluster),
            ),
        )
    print_message(f"not copied: {plural(len(plain_ids), 'snapshot')} without encryption", stderr=True)
    return [entry for entry in missing if entry.id not in plain_ids]


def _get_catalog(repository: Repository, store: str) -> Catalog:
    """Return the catalog of a store; raises if there is no such store, or if it could not be read."""
    select_stores(repository.stores, store)
    if store in repository.failed:
        raise repository.failed[store]
    return next(catalog for catalog in repository.catalogs if catalog.store == store)


def _describe_result(copy: CopyResult, target: str) -> str:
    if not copy.new:
        return f"{copy.snapshot}: {target} has it already"
    return f"{copy.snapshot}: {format_size(copy.bytes)} copied and verified by {target} ({copy.confirmed_by})"
