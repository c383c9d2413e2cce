"""``etcd-flows snapshots pin``, ``unpin`` and ``acknowledge``: the operator's decisions about a snapshot."""

from collections.abc import Iterator

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.options import snapshot_argument, store_option
from deployments.cli.output import print_blocks, print_report
from tasks.base.messages import Command, Message
from tasks.base.output.blocks import Block, Headline, Notes
from tasks.base.output.report import RenderOnly, Report
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import CatalogEntry, Repository, open_repository
from tasks.errors import Refused


class PinReport(Report):
    """Output of ``snapshots pin``."""

    snapshot: str
    pinned: list[str]
    """Stores."""
    cluster_name: RenderOnly[str]

    def render(self) -> Iterator[Block]:
        """Yield where the snapshot is pinned."""
        yield Headline(f"{self.cluster_name}: {self.snapshot} is pinned in {', '.join(self.pinned)}")


class UnpinReport(Report):
    """Output of ``snapshots unpin``."""

    snapshot: str
    unpinned: list[str]
    """Stores."""
    cluster_name: RenderOnly[str]

    def render(self) -> Iterator[Block]:
        """Yield where the snapshot is no longer pinned."""
        yield Headline(f"{self.cluster_name}: {self.snapshot} is unpinned in {', '.join(self.unpinned)}")


class AcknowledgementReport(Report):
    """Output of ``snapshots acknowledge``."""

    snapshot: str
    acknowledged: list[str]
    """Stores in which checks no longer warn of it; pins that were set on purpose stay."""
    cluster_name: RenderOnly[str]

    def render(self) -> Iterator[Block]:
        """Yield where the snapshot is no longer warned of."""
        stores = ", ".join(self.acknowledged)
        yield Headline(f"{self.cluster_name}: checks no longer warn of {self.snapshot} in {stores}")


@click.command("pin", cls=CommandWithProgress, examples=("prod-a 20261124T1554 --reason 'before the migration'",))
@cluster_argument
@snapshot_argument
@click.option("--reason", required=True, help="Why the snapshot has to stay; `snapshots show` prints it.")
@store_option
@json_option
def run_snapshots_pin(cluster_name: str, snapshot: str, reason: str, *, store: str, as_json: bool) -> int:
    """Pin a snapshot in all stores that have it, so that retention keeps it."""
    cluster = load_cluster_with_secrets(cluster_name)
    with open_repository(cluster, store) as repository:
        copies = _find_all_copies(repository, snapshot)
        for copy in copies:
            repository.pin(copy, reason)
    report = PinReport(snapshot=copies[0].id, pinned=[copy.store for copy in copies], cluster_name=cluster.name)
    return print_report(report, as_json=as_json)


@click.command("unpin", cls=CommandWithProgress)
@cluster_argument
@snapshot_argument
@click.option("--reason", default="", help="Why the snapshot may be removed now.")
@store_option
@json_option
def run_snapshots_unpin(cluster_name: str, snapshot: str, reason: str, *, store: str, as_json: bool) -> int:
    """Unpin a snapshot, so that retention may remove it."""
    cluster = load_cluster_with_secrets(cluster_name)
    with open_repository(cluster, store) as repository:
        copies = _find_all_copies(repository, snapshot)
        store_names = [copy.store for copy in copies if repository.unpin(copy, reason)]
    if not store_names:
        remedy = Message(Command("snapshots list", "--pinned").in_backticks, " lists the pinned ones")
        if any(copy.warning_ids for copy in copies):
            remedy = Message("to end the warnings about it: ", Command("snapshots acknowledge", copies[0].id))
        raise Refused(f"snapshot {copies[0].id} is not pinned", remedy=remedy)
    report = UnpinReport(snapshot=copies[0].id, unpinned=store_names, cluster_name=cluster.name)
    return print_report(report, as_json=as_json)


@click.command("acknowledge", cls=CommandWithProgress, examples=("prod-a 20261124T1554 --reason 'its key is lost'",))
@cluster_argument
@snapshot_argument
@click.option("--reason", default="", help="Why the warning needs no more attention.")
@store_option
@json_option
def run_snapshots_acknowledge(cluster_name: str, snapshot: str, reason: str, *, store: str, as_json: bool) -> int:
    """End the warning that a backup can't be used.

    That is for a backup that is damaged, lacks its age key, or has records that can't be verified. Nothing is repaired
    or removed, and pins stay.
    """
    cluster = load_cluster_with_secrets(cluster_name)
    with open_repository(cluster, store) as repository:
        if repository.failed:
            raise next(iter(repository.failed.values()))
        if not (store_names := repository.acknowledge_ignored(snapshot, reason)):
            copies = _find_all_copies(repository, snapshot)
            snapshot, store_names = copies[0].id, repository.acknowledge(copies, reason)
    if not store_names:
        remedy = Message("to see its state: ", Command("snapshots show", snapshot))
        raise Refused(f"there is no such warning about snapshot {snapshot}", remedy=remedy)
    report = AcknowledgementReport(snapshot=snapshot, acknowledged=store_names, cluster_name=cluster.name)
    return print_report(report, as_json=as_json)


def _find_all_copies(repository: Repository, snapshot: str) -> list[CatalogEntry]:
    """Find all copies of a snapshot. Every store must have responded, so that no copy misses the new mark."""
    if repository.failed:
        raise next(iter(repository.failed.values()))
    selected = find_snapshot(repository.catalogs, snapshot, damaged=True)
    if selected.segments:
        note = Message(
            f"a pin is only for snapshot {selected.id}, not for the stored changes after it; to keep that state: ",
            Command("snapshots fetch", snapshot),
        )
        print_blocks([Notes([note], label="note")], stderr=True)
    return [entry for catalog in repository.catalogs for entry in catalog.entries if entry.id == selected.id]
