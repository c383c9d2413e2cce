"""Format command lines of etcd-flows for messages: complete and quoted, so that they can be pasted."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import NamedTuple, Protocol

#: The ``cluster`` of a command that does not start with a cluster, such as ``serve``.
NO_CLUSTER = ""

#: Quotes and joins the words of every command. The tests replace it to check them all.
join_command_words: Callable[[Iterable[str]], str] = shlex.join


class NamedCluster(Protocol):
    """What commands need of a :class:`~tasks.config.cluster.Cluster`, whose module imports this one."""

    @property
    def cli_argument(self) -> str:
        """The argument that names the cluster in commands."""


_default_cluster: ContextVar[NamedCluster] = ContextVar("default_cluster")
_last_default_cluster: NamedCluster | None = None


def set_default_cluster(cluster: NamedCluster) -> None:
    """Set the cluster that commands name unless they get another: in this context, and in threads without their own."""
    global _last_default_cluster
    _default_cluster.set(cluster)
    _last_default_cluster = cluster


def get_default_cluster() -> NamedCluster | None:
    """Return the cluster of :func:`set_default_cluster`; None if there is none yet."""
    return _default_cluster.get(_last_default_cluster)


class FormattedCommand(NamedTuple):
    """A command line in a message, and the name and words that it was formatted from. Options alone have no name."""

    line: str
    name: str
    words: tuple[str, ...]


_formatted_commands: set[FormattedCommand] = set()


def find_formatted_commands(text: str) -> tuple[FormattedCommand, ...]:
    """Return the commands and options in a text that this process has formatted, for a UI that has its own terms."""
    return tuple(command for command in _formatted_commands.copy() if command.line in text)


def add_formatted_commands(commands: Iterable[FormattedCommand]) -> None:
    """Add the commands and options that another process has formatted, before its message is quoted."""
    _formatted_commands.update(commands)


def format_command(name: str, *words: str, cluster: NamedCluster | str | None = None) -> str:
    """Format a command line of etcd-flows, quoted for a shell: ``etcd-flows NAME CLUSTER WORDS``.

    Args:
        name: The command, such as ``deploy`` or ``snapshots list``.
        words: Its arguments and options after the cluster, unquoted.
        cluster: A cluster, the name or path of a cluster file, or :data:`NO_CLUSTER`. By default the current cluster,
            if a cluster file was loaded.
    """
    if cluster is None:
        cluster = get_default_cluster() or NO_CLUSTER
    cluster_argument = cluster if isinstance(cluster, str) else cluster.cli_argument
    if cluster_argument != NO_CLUSTER:
        words = (cluster_argument, *words)
    line = join_command_words(("etcd-flows", *name.split(), *words))
    _formatted_commands.add(FormattedCommand(line, name, words))
    return line


def format_options(*words: str) -> str:
    """Format options of a flow for a message, such as ``--accept no-hooks``. Prefect's UI shows them as parameters.

    Args:
        words: Flags and their values, unquoted. A flag without its value names the option itself.
    """
    line = shlex.join(words)
    _formatted_commands.add(FormattedCommand(line, "", words))
    return line
