"""Format command lines of etcd-flows for messages: complete and quoted, so that they can be pasted."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable
from typing import NamedTuple

#: Quotes and joins the words of every command. The tests replace it to check them all.
join_command_words: Callable[[Iterable[str]], str] = shlex.join


class FormattedCommand(NamedTuple):
    """A command line in a message, and the name and words that it was formatted from."""

    line: str
    name: str
    words: tuple[str, ...]


_formatted_commands: set[FormattedCommand] = set()


def list_formatted_commands() -> list[FormattedCommand]:
    """Return all commands that this process has formatted, so that a UI can show them in its own terms."""
    return list(_formatted_commands)


def format_cli_command(name: str, *words: str) -> str:
    """Format a command line of etcd-flows, quoted for a shell.

    Args:
        name: The command, such as ``deploy`` or ``snapshots list``.
        words: Its arguments and options, unquoted.
    """
    line = join_command_words(("etcd-flows", *name.split(), *words))
    _formatted_commands.add(FormattedCommand(line, name, words))
    return line
