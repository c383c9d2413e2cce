"""``etcd-flows history``: what has happened to keys, and the command that undoes it."""

import math
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option, with_flow_options
from deployments.cli.commands.history_report import (
    CompactedIncidents,
    HistoryReport,
    IncidentEntry,
    KeyHistoryEntry,
    format_iso_time,
)
from deployments.cli.commands.history_values import print_changes, print_version, read_changes
from deployments.cli.options import show_secrets_option
from deployments.cli.output import print_message, print_report
from flows.declarations.backups import RestoreKeys
from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.config.times import parse_past_time
from tasks.base.messages import Command, Message, Wording
from tasks.data.kubernetes.keys import parse_kubernetes_key
from tasks.errors import InputError
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.failover import MemberClients
from tasks.operations.undo.change_log import ChangeLog, read_change_log
from tasks.operations.undo.history import read_key_history
from tasks.operations.undo.resource_names import resolve_past_resources
from tasks.operations.undo.selection import KeySelection, build_key_selection
from tasks.operations.undo.source import find_older_backups
from tasks.operations.undo.suggestions import compare_with_backups, suggest_undos
from tasks.operations.undo.value_text import ValueFormatter


@click.command(
    "history",
    cls=CommandWithProgress,
    examples=(
        "prod-a /config/shop",
        "prod-a --namespace shop",
        "prod-a --resource configmaps --namespace shop --name settings",
        "prod-a /config/shop --diff 57904",
        "prod-a --resource deployments --namespace shop --diff 57904..58211",
    ),
)
@cluster_argument
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@with_flow_options(RestoreKeys, "prefixes", "resources", "namespaces", "names", "kubernetes_prefix")
@click.option(
    "--since", default="", metavar="TIME", help="Look back to TIME, such as 2026-11-24T14:30Z; default: the last day."
)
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
    """List what has happened to keys, and how to undo it.

    Changes since the last compaction are read from the cluster. Older ones, and when each was made, come from
    continuous-backup. Without those, the keys are compared with the backups from before the compaction.
    """
    if bool(show) + bool(diff) + as_json > 1:
        raise InputError("--show, --diff and --json each print something else", remedy="give only one of them")
    if out and not show:
        raise InputError("--out writes the value of one version", remedy="name it with --show REVISION")
    selection = build_key_selection(keys, prefixes, resources, namespaces, names, kubernetes_prefix)
    cluster = load_cluster_with_secrets(cluster_name)
    start = parse_past_time(since) if since else datetime.now(UTC) - timedelta(days=1)
    target = RecoveryTarget(time=start.timestamp())
    with connect_to_members(cluster) as members:
        resources = resolve_past_resources(cluster, members, resources, kubernetes_prefix, target)
        selection = selection.with_resources(resources)
        if not (diff or show):
            report = build_history_report(cluster, members, selection, target)
            return print_report(report, as_json=as_json)
        formatter = ValueFormatter(show_secrets, kubernetes_prefix)
        read_history = partial(read_key_history, cluster, members, selection, target)
        if diff:
            return print_changes(cluster, members.cluster_id, read_changes(read_history, diff, _warn), formatter)
        history = read_history(_warn, lambda revision, item: item if revision == show else None)
    return print_version(history.versions, show, out, formatter)


def build_history_report(
    cluster: Cluster, members: MemberClients, selection: KeySelection, since: RecoveryTarget
) -> HistoryReport:
    """Find the incidents in the known changes, and compare with backups if those don't reach back far enough.

    Args:
        cluster: Its stores have older changes and backups.
        members: The running cluster.
        selection: The keys that were asked for.
        since: The time to look back to.

    Returns:
        The report; what can't be read from the stores is printed as a warning.

    Raises:
        EtcdFlowsError: No member responds.
    """
    log = read_change_log(cluster, members, selection, since, _warn)
    history = log.history
    incidents = [IncidentEntry.from_suggestion(suggestion) for suggestion in suggest_undos(log, selection)]
    is_complete = not history.complete_after or history.stored_since.get(history.complete_after, math.inf) <= since.time
    return HistoryReport(
        cluster=cluster.name,
        incidents=incidents,
        versions=[KeyHistoryEntry.from_version(version) for version in history.versions],
        known_after_revision=history.complete_after,
        known_since=format_iso_time(log.find_start_time(selection.registry)),
        is_complete=is_complete,
        comparison=None if is_complete else _compare_with_backups(cluster, members, log, selection, since),
        has_objects=any(parse_kubernetes_key(version.key, selection.registry) for version in history.versions),
        lost_keys_command=history.replaced and Command("restore-keys", "--from", history.replaced, *selection.words),
    )


def _compare_with_backups(
    cluster: Cluster, members: MemberClients, log: ChangeLog, selection: KeySelection, since: RecoveryTarget
) -> CompactedIncidents | None:
    backups = find_older_backups(cluster, members.cluster_id, log.history, since.time, _warn)
    comparisons = compare_with_backups(cluster, backups, log, selection, _warn)
    return CompactedIncidents.from_comparisons(comparisons) if comparisons else None


def _warn(text: Wording) -> None:
    print_message(Message("changes may be missing: ", text), "warning", stderr=True)
