"""Format command lines of etcd-flows for messages: complete and quoted, so that they can be pasted."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable

#: Quotes and joins the words of every command. The tests replace it to check them all.
join_command_words: Callable[[Iterable[str]], str] = shlex.join


def format_cli_command(name: str, *words: str) -> str:
    """Format a command line of etcd-flows, quoted for a shell.

    Args:
        name: The command, such as ``deploy`` or ``snapshots list``.
        words: Its arguments and options, unquoted.
    """
    return join_command_words(("etcd-flows", *name.split(), *words))
