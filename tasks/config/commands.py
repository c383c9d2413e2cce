"""The current cluster, for command lines in messages and for retries, where no cluster is at hand."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

from tasks.config.command_line import format_cli_command
from tasks.config.retries import RetrySettings

if TYPE_CHECKING:
    from tasks.config.cluster import Cluster

_current_cluster: ContextVar[Cluster] = ContextVar("current_cluster")
_last_set_cluster: Cluster | None = None


def set_current_cluster(cluster: Cluster) -> None:
    """Set the cluster that commands in messages refer to: in this context, and in threads without their own."""
    global _last_set_cluster
    _current_cluster.set(cluster)
    _last_set_cluster = cluster


def get_current_cluster() -> Cluster | None:
    """Return the cluster that messages refer to; None before a cluster file was loaded."""
    return _current_cluster.get(_last_set_cluster)


def get_retry_settings() -> RetrySettings:
    """Return the current cluster's settings for retries; the defaults before a cluster file was loaded."""
    cluster = get_current_cluster()
    return cluster.retries if cluster else RetrySettings()


def format_command(name: str, *words: str) -> str:
    """Format a command line for the current cluster, where no :class:`~tasks.config.cluster.Cluster` is at hand."""
    cluster = get_current_cluster()
    return cluster.command(name, *words) if cluster else format_cli_command(name, *words)
