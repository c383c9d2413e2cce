"""``etcd-flows snapshots browse`` and ``etcdctl``: what a snapshot contains, without restoring it."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.commands.snapshots_list import resolve_snapshot_argument
from deployments.cli.output import ProgressMeter, build_json_output, print_result, truncate_rows
from tasks.etcd.worker_tools import ensure_local_etcd_binaries
from tasks.keys.compare import KeyJson, WeightJson, format_key, key_to_json
from tasks.keys.keyspace import Keyspace, PrefixStatistics, open_snapshot_keyspace, prefix_key_range
from tasks.output.tables import format_text_table, make_table
from tasks.output.units import format_size, plural
from tasks.snapshots.catalog.repository import open_repository


class PrefixJson(WeightJson):
    """What is below a prefix."""

    prefix: str


class LargeKeyJson(KeyJson):
    """A key."""

    bytes: int
    mod_revision: int


class BrowsedJson(WeightJson):
    """Output of ``snapshots browse``."""

    snapshot: str
    revision: int
    tree: list[PrefixJson]
    largest: list[LargeKeyJson]


def run_snapshots_browse(
    cluster: str, snapshot: str, prefix: str, *, depth: int, store: str, scratch: Path | None, as_json: bool
) -> int:
    """Show the number and size of keys by prefix, and the largest keys."""
    base = prefix.encode(errors="surrogateescape")
    contents = PrefixStatistics(base, depth)
    with _opened(cluster, snapshot, store, scratch, quiet=as_json) as keyspace:
        for item in keyspace.items([prefix_key_range(base)]):
            contents.add(item)
    tree = contents.tree
    browsed: BrowsedJson = {
        "snapshot": keyspace.name,
        "revision": keyspace.revision,
        "keys": contents.total.keys,
        "bytes": contents.total.bytes,
        "tree": [build_json_output(PrefixJson, tree[each], prefix=format_key(each)) for each in sorted(tree)],
        "largest": [
            {**key_to_json(key), "bytes": length, "mod_revision": revision}
            for length, key, revision in contents.largest
        ],
    }
    return print_result(browsed, _text(browsed), as_json=as_json)


def _text(found: BrowsedJson) -> str:
    head = (
        f"{found['snapshot']}, revision {found['revision']}: {plural(found['keys'], 'key')}, "
        f"{format_size(found['bytes'])}"
    )
    if not found["keys"]:
        return head
    tree = [
        (
            one["prefix"] or "(all)",
            one["keys"],
            format_size(one["bytes"]),
            f"{100 * one['bytes'] / found['bytes']:.0f} %",
        )
        for one in found["tree"]
    ]
    largest = [(one["key"], format_size(one["bytes"]), one["mod_revision"]) for one in found["largest"]]
    tables = (
        make_table(("prefix", "keys", "bytes", ""), truncate_rows(tree)),
        make_table(("largest keys", "value", "changed at revision"), largest),
    )
    return "\n\n".join([head, *map(format_text_table, tables)])


def run_snapshots_etcdctl(
    cluster: str, snapshot: str, words: Sequence[str], *, store: str, scratch: Path | None, as_json: bool = False
) -> int:
    """Run etcdctl on the keys of a snapshot; returns its exit code."""
    program = ensure_local_etcd_binaries(load_cluster_with_secrets(cluster).release).etcdctl
    environ = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
    with _opened(cluster, snapshot, store, scratch, quiet=as_json) as keyspace:
        command: list[str | Path] = [program, f"--endpoints={keyspace.endpoint}", *words]
        return subprocess.run(command, env=environ, check=False).returncode  # noqa: S603 - the release's own program


@contextmanager
def _opened(cluster: str, snapshot: str, store: str, scratch: Path | None, *, quiet: bool) -> Iterator[Keyspace]:
    """The keys of a snapshot, served by a temporary member."""
    spec = load_cluster_with_secrets(cluster)
    with ProgressMeter("fetching", quiet=quiet) as meter, open_repository(spec, store) as library:
        entry = resolve_snapshot_argument(library, snapshot)
        with open_snapshot_keyspace(spec, entry, library.stores[entry.store], scratch, meter) as keyspace:
            meter.clear()
            for note in keyspace.notes:
                click.echo(f"note: {note}", err=True)
            yield keyspace
