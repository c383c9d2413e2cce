"""``etcd-flows history``: all versions of keys, and the command that restores one."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
    with_flow_options,
)
from deployments.cli.commands.history_values import print_changes, print_version
from deployments.cli.options import show_secrets_option
from deployments.cli.output import print_message, print_report, truncate_rows
from flows.declarations.backups import RestoreKeys
from tasks.errors import InputError
from tasks.etcd.connect import connect_to_members
from tasks.keys.deletions import DeletionTracer
from tasks.keys.history import KeyEventKind, KeyHistory, KeyVersion, read_key_history
from tasks.keys.selection import KeySelection, build_key_selection
from tasks.keys.suggestions import suggest_undos
from tasks.keys.value_text import ValueFormatter
from tasks.messages import Command, Message
from tasks.output.blocks import Block, CommandLine, Headline, Table, Text
from tasks.output.keys import KeyName
from tasks.output.report import RenderOnly, Report
from tasks.output.units import format_size
from tasks.snapshots.catalog.recovery_target import parse_utc_time
from tasks.snapshots.catalog.segment_chains import RecoveryTarget


class KeyHistoryEntry(KeyName):
    """A key after one change."""

    revision: int
    what: KeyEventKind
    at: str | None
    """When it happened, ISO 8601, UTC; null if that was not recorded."""
    bytes: int
    """Size of the value."""
    before_restore: bool
    """Whether the cluster was restored since, perhaps to a state without this change."""

    @classmethod
    def from_version(cls, version: KeyVersion) -> KeyHistoryEntry:
        """Describe a version, without its value."""
        return cls(
            **KeyName.from_bytes(version.key).model_dump(),
            revision=version.revision,
            what=version.what,
            at=None if version.at is None else datetime.fromtimestamp(version.at, UTC).isoformat(),
            bytes=len(version.value),
            before_restore=version.before_restore,
        )


class HistoryReport(Report):
    """Output of ``history``."""

    cluster: str
    versions: list[KeyHistoryEntry]
    """Newest first."""
    undo_commands: RenderOnly[list[CommandLine]]

    def render(self) -> Iterator[Block]:
        """Yield one row per version, and how to undo the newest changes."""
        if not self.versions:
            yield Text(
                "no change of these keys was found; for older ones that continuous-backup has stored, set --since"
            )
            return
        headings = ["revision", "time (UTC)", "what", "value"]
        rows = [_format_cells(version) for version in self.versions]
        if len({(version.key, version.key_base64) for version in self.versions}) == 1:
            yield Headline(f"{self.versions[0].printable}:")
        else:
            headings.append("key")
            rows = [[*row, version.printable] for row, version in zip(rows, self.versions, strict=True)]
        yield Table.of(headings, truncate_rows(rows))
        for command in self.undo_commands:
            yield Text("")
            yield command


def _format_cells(version: KeyHistoryEntry) -> list[str]:
    return [
        str(version.revision),
        f"{datetime.fromisoformat(version.at):%Y-%m-%d %H:%M:%S}" if version.at else "",
        f"{version.what} (before a restore)" if version.before_restore else version.what,
        "" if version.what == "deleted" else format_size(version.bytes),
    ]


@click.command(
    "history",
    cls=CommandWithProgress,
    examples=(
        "prod-a /config/shop",
        "prod-a --resource configmaps --namespace shop --name settings",
        "prod-a /config/shop --diff 57904",
        "prod-a --resource deployments --namespace shop --diff 57904..58211",
    ),
)
@cluster_argument
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@with_flow_options(RestoreKeys, "prefixes", "resources", "namespaces", "names", "kubernetes_prefix")
@click.option("--since", default="", metavar="TIME", help="Read stored changes since TIME (UTC); default: last day.")
@click.option("--show", default=0, metavar="REVISION", help="Print the value of one key at this revision.")
@click.option("--diff", default="", metavar="REVISION[..REVISION]", help="Show what these changes did to the values.")
@show_secrets_option
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    help="With --show: write the raw value to this new file, readable only by you.",
)
@json_option
def run_history(
    cluster_name: str,
    keys: tuple[str, ...],
    *,
    prefixes: tuple[str, ...],
    resources: tuple[str, ...],
    namespaces: tuple[str, ...],
    names: tuple[str, ...],
    kubernetes_prefix: str,
    since: str,
    show: int,
    diff: str,
    show_secrets: bool,
    out: Path | None,
    as_json: bool,
) -> int:
    """List all versions of keys, and how to restore one.

    Versions since the last compaction are read from the cluster. Older versions, and when each was written, come from
    the changes that continuous-backup stored.
    """
    if bool(show) + bool(diff) + as_json > 1:
        raise InputError("--show, --diff and --json each print something else", remedy="give only one of them")
    if out and not show:
        raise InputError("--out writes the value of one version", remedy="name it with --show REVISION")
    selection = build_key_selection(keys, prefixes, resources, namespaces, names, kubernetes_prefix)
    cluster = load_cluster_with_secrets(cluster_name)
    start = parse_utc_time(since) if since else datetime.now(UTC) - timedelta(days=1)
    target = RecoveryTarget(time=start.timestamp())
    with connect_to_members(cluster) as members:
        history = read_key_history(
            cluster,
            members,
            selection,
            target,
            lambda text: print_message(Message("versions may be missing: ", text), "warning", stderr=True),
        )
        tracer = DeletionTracer.for_cluster(cluster, members, target, kubernetes_prefix)
        undo_commands = [] if diff or show or as_json else list(suggest_undo_commands(history, selection, tracer))
    formatter = ValueFormatter(show_secrets, kubernetes_prefix)
    if diff:
        return print_changes(cluster, members.cluster_id, history, diff, formatter)
    if show:
        return print_version(history.versions, show, out, formatter)
    report = HistoryReport(
        cluster=cluster.name,
        versions=[KeyHistoryEntry.from_version(version) for version in history.versions],
        undo_commands=undo_commands,
    )
    return print_report(report, as_json=as_json)


def suggest_undo_commands(
    history: KeyHistory, selection: KeySelection, tracer: DeletionTracer
) -> Iterator[CommandLine]:
    """Yield how to undo the newest incidents, and how to find what a restore has replaced."""
    versions = [version for version in history.versions if not version.before_restore]
    for suggestion in suggest_undos(versions, selection, tracer):
        yield CommandLine(Command(suggestion.command, *suggestion.words), suggestion.purpose)
    if history.replaced:
        command = Command("restore-keys", "--from", history.replaced, *selection.words)
        yield CommandLine(command, "The cluster was restored since. To find, and restore, what was lost then")
