"""``etcd-flows snapshots fetch``: download a snapshot as a database file for etcd's own tools."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.options import snapshot_argument, store_option, trust_signer_option
from deployments.cli.output import print_blocks, print_report
from tasks.base.local.git_ignore import ignore_if_in_git
from tasks.base.local.invoking_user import as_invoking_user, get_invoking_directory, runs_for_another_user
from tasks.base.local.output_files import deliver_file
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.output.blocks import Block, Headline, Notes, Text
from tasks.base.output.report import RenderOnly, Report
from tasks.base.output.units import format_size
from tasks.base.overrides import Override
from tasks.data.copies import select_stored_state
from tasks.data.snapshots import CatalogEntry, open_repository
from tasks.errors import Refused
from tasks.operations.restore.stored_auth import check_file_keeps_auth


class FetchReport(Report):
    """Output of ``snapshots fetch``."""

    snapshot: str
    store: str
    path: Path
    bytes: int
    sha256: str
    has_trailer: RenderOnly[bool]

    def render(self) -> Iterator[Block]:
        """Yield the file, and a warning about its contents."""
        check = "checksums match" if self.has_trailer else "checksums match; the file has no SHA-256 from etcd"
        yield Headline(f"{self.snapshot} from {self.store}: {self.path} ({format_size(self.bytes)}; {check})", "ok")
        yield Text(
            "It contains all secrets of the cluster, unencrypted: protect it like the members, and delete it "
            "afterwards."
        )


@click.command("fetch", cls=CommandWithProgress, examples=("prod-a latest",))
@cluster_argument
@snapshot_argument
@click.argument("destination", type=click.Path(path_type=Path), required=False)
@store_option
@trust_signer_option
@click.option(
    "--accept",
    multiple=True,
    type=click.Choice([Override.AUTH_OFF.value]),
    help="Override this safety check. auth-off: a restore of the file would turn etcd's authentication off.",
)
@json_option
def run_snapshots_fetch(
    cluster_name: str,
    snapshot: str,
    destination: Path | None,
    *,
    store: str,
    signers: tuple[str, ...],
    accept: tuple[str, ...],
    as_json: bool,
) -> int:
    """Fetch a snapshot as a plain database file, decrypted, decompressed and checked; by default ./ID.db.

    `latest` includes the stored changes, as in a restore.
    """
    cluster = load_cluster_with_secrets(cluster_name)
    with open_repository(cluster, store, signers=signers, with_backlog=True) as repository:
        entry = select_stored_state(repository, snapshot)
        path = destination or get_invoking_directory()
        with as_invoking_user():
            if path.is_dir():
                path /= _build_file_name(entry)
                ignore_if_in_git(path)
        own_catalogs = repository.filter_by_cluster_uuid(entry.manifest.cluster_uuid).catalogs
        with _writable_path(path, entry.manifest.db_bytes) as download_path:
            is_new = not download_path.exists()
            download = repository.fetch(entry, download_path, is_durable=True)
            try:
                check_file_keeps_auth(cluster, own_catalogs, download, accept)
            except Refused:
                if is_new:
                    download.path.unlink()
                raise
    print_blocks([Notes(list(download.notes), label="note")], stderr=True)
    report = FetchReport(
        snapshot=download.name,
        store=download.store,
        path=path,
        bytes=download.digest.bytes,
        sha256=download.digest.sha256,
        has_trailer=download.digest.has_trailer,
    )
    return print_report(report, as_json=as_json)


@contextmanager
def _writable_path(path: Path, size: int) -> Iterator[Path]:
    """Yield where this process writes a file of ``size`` bytes. The service hands it to the user afterwards."""
    if not runs_for_another_user():
        yield path
        return
    with local_scratch_directory(needed=size) as scratch:
        yield scratch / path.name
        deliver_file(scratch / path.name, path, "give another path, or move that file away")


def _build_file_name(entry: CatalogEntry) -> str:
    """The name for ``latest`` has no time: that moves on in an idle cluster, and scp takes its colons for a host."""
    target = entry.recovery_target
    if target is None:
        return f"{entry.id}.db"
    state = f"revision-{target.revision}" if target.revision else str(target).replace(" ", "-")
    return f"{entry.id}-at-{state}.db"
