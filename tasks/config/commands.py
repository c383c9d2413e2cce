"""Commands of etcd-flows that messages tell people to run: complete and quoted, so that they can be pasted."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING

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


#: Quotes and joins the words of every command. The tests replace it to check them all.
join_command_words: Callable[[Iterable[str]], str] = shlex.join


def format_cli_command(name: str, *words: str) -> str:
    """Format a command line of etcd-flows, quoted for a shell.

    Args:
        name: The command, such as ``deploy`` or ``snapshots list``.
        words: Its arguments and options, unquoted.
    """
    return join_command_words(("etcd-flows", *name.split(), *words))


def format_command(name: str, *words: str) -> str:
    """Format a command line for the current cluster, where no :class:`~tasks.config.cluster.Cluster` is at hand."""
    cluster = get_current_cluster()
    return cluster.command(name, *words) if cluster else format_cli_command(name, *words)
