"""``etcd-flows snapshots browse`` and ``etcdctl``: what a snapshot contains, without restoring it."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.commands.snapshots_fetch import resolve_snapshot_argument
from deployments.cli.output import print_blocks, print_report, truncate_rows
from tasks.etcd.worker_tools import ensure_local_etcd_binaries
from tasks.keys.compare import format_key
from tasks.keys.keyspace import Keyspace, PrefixStatistics, open_snapshot_keyspace, prefix_key_range
from tasks.output.blocks import Block, Headline, Notes, Table
from tasks.output.keys import KeyName
from tasks.output.report import Report, ReportPart
from tasks.output.units import format_size, plural
from tasks.snapshots.catalog.repository import open_repository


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


def run_snapshots_browse(
    cluster_name: str, snapshot: str, prefix: str, *, depth: int, store: str, scratch: Path | None, as_json: bool
) -> int:
    """Show the number and size of keys by prefix, ``depth`` levels below ``prefix``, and the largest keys."""
    prefix_bytes = prefix.encode(errors="surrogateescape")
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


def run_snapshots_etcdctl(
    cluster_name: str, snapshot: str, words: Sequence[str], *, store: str, scratch: Path | None
) -> int:
    """Run etcdctl on the keys of a snapshot; returns its exit code."""
    program = ensure_local_etcd_binaries(load_cluster_with_secrets(cluster_name).release).etcdctl
    environ = {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")}
    with _open_keyspace(cluster_name, snapshot, store, scratch) as keyspace:
        command: list[str | Path] = [program, f"--endpoints={keyspace.endpoint}", *words]
        return subprocess.run(command, env=environ, check=False).returncode  # noqa: S603 - the release's own program


@contextmanager
def _open_keyspace(cluster_name: str, snapshot: str, store: str, scratch: Path | None) -> Iterator[Keyspace]:
    """Serve the keys of a snapshot by a temporary member."""
    cluster = load_cluster_with_secrets(cluster_name)
    with open_repository(cluster, store) as repository:
        entry = resolve_snapshot_argument(repository, snapshot)
        with open_snapshot_keyspace(cluster, entry, repository.stores[entry.store], scratch) as keyspace:
            print_blocks([Notes(keyspace.notes, label="note")], stderr=True)
            yield keyspace
