"""``etcd-flows snapshots browse``, ``get`` and ``etcdctl``: what a snapshot contains, without restoring it."""

import os
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option, with_flow_options
from deployments.cli.options import scratch_option, show_secrets_option, snapshot_argument, store_option
from deployments.cli.output import print_blocks, print_data, print_report
from flows.declarations.backups import RestoreKeys
from tasks.base.messages import Command, Message
from tasks.base.output.blocks import Block, Headline, Notes, Table, truncate_rows
from tasks.base.output.keys import KeyName, format_key, parse_key_argument
from tasks.base.output.report import Report, ReportPart
from tasks.base.output.units import format_size, plural
from tasks.data.cluster.keyspace import (
    KeyDiff,
    Keyspace,
    PrefixStatistics,
    current_keyspace,
    open_snapshot_keyspace,
    pair_by_key,
    prefix_key_range,
)
from tasks.data.copies import select_stored_state
from tasks.data.snapshots import open_repository
from tasks.errors import InputError
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.rpc import KeyValue
from tasks.machines.releases.etcd_tools import ensure_local_etcd_binaries
from tasks.operations.undo.resource_names import resolve_resources
from tasks.operations.undo.selection import KeySelection, build_key_selection
from tasks.operations.undo.value_text import ValueFormatter, ValueNotShown


class SnapshotPrefixUsage(ReportPart):
    """The keys below a prefix."""

    prefix: str
    keys: int
    bytes: int


class LargeKey(KeyName):
    """One of the keys with the largest values."""

    bytes: int
    mod_revision: int


class BrowseReport(Report):
    """Output of ``snapshots browse``."""

    snapshot: str
    revision: int
    keys: int
    bytes: int
    tree: list[SnapshotPrefixUsage]
    largest: list[LargeKey]

    def render(self) -> Iterator[Block]:
        """Yield the totals, the share of each prefix, and the largest keys."""
        totals = f"{plural(self.keys, 'key')}, {format_size(self.bytes)}"
        yield Headline(f"{self.snapshot}, revision {self.revision}: {totals}")
        if not self.keys:
            return
        prefix_rows = [
            (usage.prefix or "(all)", usage.keys, format_size(usage.bytes), f"{100 * usage.bytes / self.bytes:.0f} %")
            for usage in self.tree
        ]
        yield Table.of(("prefix", "keys", "bytes", ""), truncate_rows(prefix_rows))
        key_rows = [(key.printable, format_size(key.bytes), key.mod_revision) for key in self.largest]
        yield Table.of(("largest keys", "value", "changed at revision"), key_rows)


@click.command("browse", cls=CommandWithProgress, examples=("prod-a latest /registry/ --depth 1",))
@cluster_argument
@snapshot_argument
@click.argument("prefix", default="")
@click.option(
    "--depth", default=2, show_default=True, type=click.IntRange(0), help="Levels of keys to list below the prefix."
)
@scratch_option
@store_option
@json_option
def run_snapshots_browse(
    cluster_name: str, snapshot: str, prefix: str, *, depth: int, store: str, scratch: Path | None, as_json: bool
) -> int:
    """Count keys and bytes in a snapshot by prefix, and list the largest keys; no value is shown."""
    prefix_bytes = parse_key_argument(prefix)
    statistics = PrefixStatistics(prefix_bytes, depth)
    with _open_keyspace(cluster_name, snapshot, store, scratch) as keyspace:
        for item in keyspace.items([prefix_key_range(prefix_bytes)]):
            statistics.add(item)
    report = BrowseReport(
        snapshot=keyspace.name,
        revision=keyspace.revision,
        keys=statistics.total.keys,
        bytes=statistics.total.bytes,
        tree=[
            SnapshotPrefixUsage(prefix=format_key(key_prefix), keys=usage.keys, bytes=usage.bytes)
            for key_prefix, usage in sorted(statistics.tree.items())
        ],
        largest=[
            LargeKey(**KeyName.from_bytes(key).model_dump(), bytes=size, mod_revision=revision)
            for size, key, revision in statistics.largest
        ],
    )
    return print_report(report, as_json=as_json)


@click.command(
    "get",
    cls=CommandWithProgress,
    examples=(
        "prod-a latest --resource deployments --namespace shop --name web",
        "prod-a 'at 2026-11-24 14:30 UTC' --namespace shop --diff",
    ),
)
@cluster_argument
@snapshot_argument
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@with_flow_options(RestoreKeys, "prefixes", "resources", "namespaces", "names", "kubernetes_prefix")
@click.option("--diff", is_flag=True, help="Show what has changed since, in the running cluster.")
@show_secrets_option
@scratch_option
@store_option
def run_snapshots_get(
    cluster_name: str,
    snapshot: str,
    keys: tuple[str, ...],
    *,
    prefixes: tuple[str, ...],
    resources: tuple[str, ...],
    namespaces: tuple[str, ...],
    names: tuple[str, ...],
    kubernetes_prefix: str,
    diff: bool,
    show_secrets: bool,
    store: str,
    scratch: Path | None,
) -> int:
    """Print values of a snapshot; Kubernetes objects as `kubectl get -o yaml` does."""
    selection = build_key_selection(keys, prefixes, resources, namespaces, names, kubernetes_prefix)
    formatter = ValueFormatter(show_secrets, kubernetes_prefix)
    with _open_keyspace(cluster_name, snapshot, store, scratch) as keyspace:
        selection = selection.with_resources(resolve_resources(resources, [keyspace], kubernetes_prefix))
        items = _iter_selected(keyspace, selection)
        if diff:
            with connect_to_members(load_cluster_with_secrets(cluster_name)) as members:
                _print_changes(items, _iter_selected(current_keyspace(members), selection), formatter)
        elif not _print_values(items, formatter):
            browse = Command("snapshots browse", snapshot)
            raise InputError(
                f"{keyspace.name} has none of the selected keys", remedy=Message("list its prefixes: ", browse)
            )
    return 0


def _iter_selected(keyspace: Keyspace, selection: KeySelection) -> Iterator[KeyValue]:
    return (item for item in keyspace.items(selection.ranges_to_read) if item.key in selection)


def _print_values(items: Iterable[KeyValue], formatter: ValueFormatter) -> int:
    """Print each value as a YAML document, with its key as a comment; returns their number."""
    count = 0
    for item in items:
        try:
            text = formatter.format_value(item.key, item.value, item.mod_revision)
        except ValueNotShown as reason:
            text = f"# not shown: {reason}\n"
        print_data(f"---\n# {format_key(item.key)}\n{text}")
        count += 1
    return count


def _print_changes(old_items: Iterable[KeyValue], new_items: Iterable[KeyValue], formatter: ValueFormatter) -> None:
    for pair in pair_by_key(old_items, new_items):
        change, (old, new) = KeyDiff.from_pair(pair), pair
        if change.what != "unchanged":
            details = formatter.format_change(change.key, old.value, new.value) if old and new else ""
            print_data(f"{format_key(change.key)}: {change.what}\n{details}")


@click.command(
    "etcdctl",
    cls=CommandWithProgress,
    context_settings={"ignore_unknown_options": True},
    examples=("prod-a latest -- get --prefix /registry/pods --keys-only",),
)
@cluster_argument
@snapshot_argument
@click.argument("words", nargs=-1, required=True, metavar="-- ARGUMENT...", type=click.UNPROCESSED)
@scratch_option
@store_option
def run_snapshots_etcdctl(
    cluster_name: str, snapshot: str, words: Sequence[str], *, store: str, scratch: Path | None
) -> int:
    """Run etcdctl on the keys of a snapshot, without restoring it."""
    program = ensure_local_etcd_binaries(load_cluster_with_secrets(cluster_name).release).etcdctl
    environ = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
    with _open_keyspace(cluster_name, snapshot, store, scratch) as keyspace:
        command: list[str | Path] = [program, f"--endpoints={keyspace.endpoint}", *words]
        return subprocess.run(command, env=environ, check=False).returncode  # noqa: S603 - the release's own program


@contextmanager
def _open_keyspace(cluster_name: str, snapshot: str, store: str, scratch: Path | None) -> Iterator[Keyspace]:
    """Serve the keys of a snapshot by a temporary member."""
    cluster = load_cluster_with_secrets(cluster_name)
    with open_repository(cluster, store, with_backlog=True) as repository:
        entry = select_stored_state(repository, snapshot)
        with open_snapshot_keyspace(repository, entry, scratch) as keyspace:
            print_blocks([Notes(keyspace.notes, label="note")], stderr=True)
            yield keyspace
