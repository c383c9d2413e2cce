"""``etcd-flows snapshots pin``, ``unpin`` and ``acknowledge``: the operator's decisions about a snapshot."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.options import snapshot_argument, store_option
from deployments.cli.output import print_blocks, print_report
from tasks.base.messages import Command, Message
from tasks.base.output.blocks import Block, Headline, Notes
from tasks.base.output.report import RenderOnly, Report
from tasks.data.copies import find_snapshot
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.format.marks import MISSING_KEY_ID, Pin, Unpin
from tasks.data.snapshots.repository import Repository, open_repository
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
            repository.mark(copy.store, Pin.create(copy.manifest, datetime.now(UTC), reason))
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
        # A mark that can't be verified counts as a pin. It may be bad news, so it is not ended in passing.
        pin_ids = [[pin for pin in copy.status.pins if pin not in _list_warnings(copy)] for copy in copies]
        store_names = _write_unpins(repository, copies, pin_ids, reason)
    if not store_names:
        remedy = Message(Command("snapshots list", "--pinned").in_backticks, " lists the pinned ones")
        if any(map(_list_warnings, copies)):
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
        if not (store_names := _accept_ignored_manifests(repository, snapshot, reason)):
            copies = _find_all_copies(repository, snapshot)
            snapshot, warning_ids = copies[0].id, [*map(_list_warnings, copies)]
            store_names = _write_unpins(repository, copies, warning_ids, reason)
            if any(MISSING_KEY_ID in ids for ids in warning_ids):
                _accept_missing_key(repository, copies[0], reason)
    if not store_names:
        remedy = Message("to see its state: ", Command("snapshots show", snapshot))
        raise Refused(f"there is no such warning about snapshot {snapshot}", remedy=remedy)
    report = AcknowledgementReport(snapshot=snapshot, acknowledged=store_names, cluster_name=cluster.name)
    return print_report(report, as_json=as_json)


def _list_warnings(copy: CatalogEntry) -> list[str]:
    """The ids to end. Whoever only accepts damage must not end the warning about all backups with a missing key."""
    problems = copy.unaccepted_damage or copy.list_warnings("missing-key")
    return [problem.id for problem in (*problems, *copy.list_warnings("unverified-mark"))]


def _write_unpins(
    repository: Repository, copies: Sequence[CatalogEntry], ids: Sequence[Sequence[str]], reason: str
) -> list[str]:
    """End the pins or warnings of each copy that have these ids; return the stores that had any."""
    store_names = []
    for copy, ended_ids in zip(copies, ids, strict=True):
        if ended_ids:
            mark = Unpin.create(copy.manifest, datetime.now(UTC), reason, ends=tuple(ended_ids))
            repository.mark(copy.store, mark)
            store_names.append(copy.store)
    return store_names


def _accept_ignored_manifests(repository: Repository, snapshot_id: str, reason: str) -> list[str]:
    """End the warning about all ignored manifests of each store in which this is one; return those stores."""
    store_names = []
    for catalog in repository.catalogs:
        manifests = catalog.unaccepted_manifests
        if any(manifest.id == snapshot_id for manifest in manifests):
            keys = [manifest.key for manifest in manifests]
            mark = Unpin.create(snapshot_id, datetime.now(UTC), reason, ends=tuple(keys))
            repository.mark(catalog.store, mark)
            store_names.append(catalog.store)
    return store_names


def _accept_missing_key(repository: Repository, accepted: CatalogEntry, reason: str) -> None:
    """Record it next to all backups with that key, since retention may remove the one that was named first."""
    for entry in (entry for catalog in repository.catalogs for entry in catalog.entries):
        if entry.manifest.recipients == accepted.manifest.recipients and entry.id != accepted.id:
            mark = Unpin.create(entry.manifest, datetime.now(UTC), reason, ends=(MISSING_KEY_ID,))
            repository.mark(entry.store, mark)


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
