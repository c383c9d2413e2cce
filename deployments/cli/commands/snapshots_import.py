"""``etcd-flows snapshots import``: store a database file from elsewhere as a snapshot."""

from collections.abc import Iterator
from pathlib import Path

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.options import scratch_option, store_option
from deployments.cli.output import print_report
from tasks.base.local.invoking_user import borrow_input_file
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Wording
from tasks.base.output.blocks import Block, Headline, Text
from tasks.base.output.report import RenderOnly, Report
from tasks.base.output.units import format_size
from tasks.data.snapshots import Repository, VerifiedContents


class ImportReport(Report):
    """Output of ``snapshots import``."""

    snapshot: str
    stores: list[str]
    """Stores that have it now."""
    revision: int
    db_bytes: int
    notes: list[str]
    failed: dict[str, Wording]
    """The error of each store that failed."""
    cluster_name: RenderOnly[str]
    file_name: RenderOnly[str]
    contents: RenderOnly[VerifiedContents]

    @property
    def exit_code(self) -> int:
        """1 if a store failed."""
        return 1 if self.failed else 0

    def render(self) -> Iterator[Block]:
        """Yield what was stored, and how it differs from a backup."""
        yield Headline(
            f"{self.cluster_name}: {self.file_name} was imported as snapshot {self.snapshot} into "
            f"{', '.join(self.stores)} ({format_size(self.db_bytes)}; opened, "
            f"{self.contents})"
        )
        for note in self.notes:
            yield Text(note, indent=2)
        yield Text(
            "select it by its id, as `latest` ignores imported snapshots; it is removed automatically only if "
            "snapshots.retention.max_age is set",
            indent=2,
        )


@click.command("import", cls=CommandWithProgress, examples=("prod-a snapshot.db --reason 'by cron on the old site'",))
@cluster_argument
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.option(
    "--reason", default="", metavar="TEXT", help="Why it is imported, and from where; recorded in the manifest."
)
@click.option(
    "--etcd-version",
    default="",
    metavar="VERSION",
    help="Version of etcd that wrote the file; by default that of the cluster.",
)
@scratch_option
@store_option
@json_option
def run_snapshots_import(
    cluster_name: str, file: Path, *, store: str, reason: str, etcd_version: str, scratch: Path | None, as_json: bool
) -> int:
    """Import a file written by `etcdctl snapshot save` or `salvage`, or a copy of member/snap/db.

    It may be compressed, in a zip or tar archive, or encrypted for the cluster's age key; its name does not matter.
    """
    cluster = load_cluster_with_secrets(cluster_name)
    with Repository.connect(cluster, store) as repository, local_scratch_directory(scratch) as scratch_dir:
        backup, contents = repository.import_file(
            borrow_input_file(file, scratch_dir), scratch_dir, reason, etcd_version
        )
    manifest = backup.manifest
    report = ImportReport(
        snapshot=manifest.id,
        stores=list(backup.manifests),
        revision=manifest.revision_max,
        db_bytes=manifest.db_bytes,
        notes=list(manifest.notes),
        failed={name: error.message for name, error in backup.failed.items()},
        cluster_name=cluster.name,
        file_name=manifest.source,
        contents=contents,
    )
    return print_report(report, as_json=as_json, errors=backup.failed.values())
