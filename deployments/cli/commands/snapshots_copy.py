"""``etcd-flows snapshots copy``: copy snapshots and stored changes from one store to another."""

from collections.abc import Iterator, Sequence

import click
from pydantic import Field

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option, make_completer
from deployments.cli.output import print_message, print_report
from tasks.base.output.blocks import Block, Headline
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.base.output.units import format_size, plural
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import StoreCopy, open_repository
from tasks.errors import InputError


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
    results = []
    with open_repository(cluster) as repository:
        source_catalog = repository.get_catalog(source)
        transfer = StoreCopy(repository, source, target, [find_snapshot([source_catalog], name) for name in snapshots])
        for left_out in transfer.left_out:
            print_message(f"not copied: {left_out}", stderr=True)
        change_files = transfer.copy_changes()  # before the snapshots: retention keeps those that changes depend on
        for copy in transfer.copy_snapshots(pin_reason):
            results.append(
                CopyResult(snapshot=copy.snapshot, bytes=copy.bytes, confirmed_by=copy.proof, new=not copy.there_before)
            )
            if not as_json:
                print_message(_describe_result(results[-1], target))
    report = CopyReport(source=source, target=target, copied=results, changes=change_files, cluster_name=cluster.name)
    return print_report(report, as_json=as_json)


def _describe_result(copy: CopyResult, target: str) -> str:
    if not copy.new:
        return f"{copy.snapshot}: {target} has it already"
    return f"{copy.snapshot}: {format_size(copy.bytes)} copied and verified by {target} ({copy.confirmed_by})"
