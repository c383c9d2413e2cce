"""Commands of etcd-flows that messages tell people to run: complete and quoted, so that they can be pasted."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tasks.config.cluster import Cluster

_current: ContextVar[Cluster] = ContextVar("current_cluster")
_latest: Cluster | None = None


def set_current_cluster(cluster: Cluster) -> None:
    """Make messages be about this cluster: in this context, and in threads that have no context of their own."""
    global _latest
    _current.set(cluster)
    _latest = cluster


def get_current_cluster() -> Cluster | None:
    """The cluster that messages are about; None before a cluster file was loaded."""
    return _current.get(_latest)


#: Quotes and joins the words of every command. The tests replace it to check them all.
join_command_words: Callable[[Iterable[str]], str] = shlex.join


def format_cli_command(name: str, *words: str) -> str:
    """A command of etcd-flows.

    Args:
        name: The command, such as ``deploy`` or ``snapshots list``.
        words: Its arguments and options, unquoted.
    """
    return join_command_words(("etcd-flows", *name.split(), *words))


def format_command(name: str, *words: str) -> str:
    """A command for the current cluster, where no :class:`~tasks.config.cluster.Cluster` is at hand."""
    cluster = get_current_cluster()
    return cluster.command(name, *words) if cluster else format_cli_command(name, *words)
