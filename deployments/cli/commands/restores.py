"""``etcd-flows restores``: list the timelines of a cluster, from the signed manifests in its stores. Needs no host."""

from collections.abc import Iterator
from datetime import datetime

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_report
from tasks.base.output.blocks import Block, Headline, Table
from tasks.base.output.errors import ErrorDetails
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.base.output.units import replace_unprintable
from tasks.data.snapshots import open_repository
from tasks.machines.timelines.record import Timeline

#: What the table shows for timelines that are not restores.
_OTHER_SOURCES = {"empty": "(a new cluster)", "adopted": "(the cluster as it was adopted)"}


class RecordedRestore(ReportPart):
    """A timeline: a new cluster, or a restore."""

    number: int
    """Time of the restore in UTC."""
    kind: str
    """What it was made from: empty, adopted, snapshot, file or directory."""
    source: str
    """Id of the snapshot, name of the file, or HOST:PATH."""
    revision: int
    """Newest revision of that data."""
    first_revision: int
    """The first revision that clients saw; 0 if revisions were not raised."""
    requested_by: str
    reason: str
    started: RenderOnly[datetime]

    @classmethod
    def from_timeline(cls, timeline: Timeline) -> RecordedRestore:
        """Describe a timeline."""
        return cls(
            number=timeline.number,
            kind=timeline.source.kind,
            source=timeline.source.name,
            revision=timeline.source.revision,
            first_revision=timeline.first_revision,
            requested_by=timeline.requested_by,
            reason=timeline.reason,
            started=timeline.started,
        )


class RestoreListReport(Report):
    """Output of ``restores list``."""

    cluster: str
    restores: list[RecordedRestore]
    """Newest first."""
    errors: list[ErrorDetails]
    """Why stores could not be read."""

    @property
    def exit_code(self) -> int:
        """1 if a store could not be read."""
        return 1 if self.errors else 0

    def render(self) -> Iterator[Block]:
        """Yield one row per timeline."""
        if not self.restores:
            yield Headline(f"{self.cluster}: no backup has a record")
        rows = [
            (
                f"{restore.started:%Y-%m-%d %H:%M:%S}",
                _OTHER_SOURCES.get(restore.kind) or replace_unprintable(restore.source),
                restore.revision,
                replace_unprintable(restore.requested_by),
                replace_unprintable(restore.reason),
            )
            for restore in self.restores
        ]
        headings = ("restored (UTC)", "from", "revision", "by", "reason")
        yield Table.of(headings, rows, narrow_columns=("restored (UTC)", "from", "reason"))


@click.command("list", cls=CommandWithProgress)
@cluster_argument
@json_option
def run_restores_list(cluster_name: str, *, as_json: bool) -> int:
    """List all restores recorded in the stores, newest first: time, snapshot, who asked for it, and result."""
    cluster = load_cluster_with_secrets(cluster_name)
    with open_repository(cluster) as repository:
        manifests = [entry.manifest for catalog in repository.catalogs for entry in catalog.entries]
        errors = list(repository.failed.values())
    timelines = {manifest.timeline.number: manifest.timeline for manifest in manifests if manifest.timeline}
    report = RestoreListReport(
        cluster=cluster.name,
        restores=[RecordedRestore.from_timeline(timelines[number]) for number in sorted(timelines, reverse=True)],
        errors=[ErrorDetails.from_error(error) for error in errors],
    )
    return print_report(report, as_json=as_json, errors=errors)
