"""Completes members and snapshots of the cluster that a command line names. What can't be read is not offered."""

from datetime import UTC, datetime

import click
from click.shell_completion import CompletionItem

from deployments.cli.cluster_files import use_cluster_file
from tasks.base.config.cluster import Cluster
from tasks.base.output.units import format_age
from tasks.data.snapshots import open_repository
from tasks.errors import EtcdFlowsError


def complete_member_or_snapshot(context: click.Context, incomplete: str, kind: str) -> list[CompletionItem]:
    """Return the names of members or snapshots that start with what was typed.

    Args:
        kind: ``member`` or ``snapshot``.
    """
    try:
        # Before the value of an option, click has not assigned the arguments yet.
        with use_cluster_file(context.params["cluster_name"] or context.args[0]) as cluster:
            items = (
                [CompletionItem(member.name) for member in cluster.members]
                if kind == "member"
                else _list_snapshots(cluster)
            )
    except EtcdFlowsError, KeyError, IndexError:
        return []
    return [item for item in items if item.value.startswith(incomplete)]


def _list_snapshots(cluster: Cluster) -> list[CompletionItem]:
    """Snapshots in all stores, newest first, with their age in shells that show descriptions."""
    with open_repository(cluster) as repository:
        start_times = {
            entry.id: entry.manifest.started_at for catalog in repository.catalogs for entry in catalog.entries
        }
    now = datetime.now(UTC)
    newest = sorted(start_times, reverse=True)
    return [
        CompletionItem(name, help=f"{format_age((now - start_times[name]).total_seconds())} ago") for name in newest
    ]
