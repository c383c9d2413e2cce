"""Wrap all text that the command line prints, so that it fits the terminal and its commands can still be pasted.

Messages are written without line breaks, and stay so in ``--json``, artifacts and Prefect's log. A command is
recognized by its form, since ``trigger`` prints messages of other processes. It is either in backticks, or it starts
with ``etcd-flows`` and a subcommand, or with one of :data:`_PROGRAMS` after a colon or on its own line. Without
backticks, it ends with the line or at the first punctuation mark.

A line that is continued ends with a space (as in RFC 3676), or in a command with a backslash.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

import click

from tasks.output.units import terminal_width

#: Other programs whose commands need no backticks; ``export`` stands for settings of the shell.
_PROGRAMS = "chmod|chown|cd|export|kubectl|mkdir|openssl|pip|prefect|rm|ssh-keygen|systemctl"

_QUOTED = r"""'[^']*'|"[^"]*"|\$\([^)]*\)"""
#: A word of a command without backticks. A dot that stands alone is a directory.
_ARGUMENT = rf"""(?:{_QUOTED}|[^\s'"`;().,:\x1b]|(?<=[ ./])\.|[.,:](?=[^\s)\x1b]))+"""
_WORD = re.compile(rf"(?:{_QUOTED}|\S)+")
#: A word of a command, or an option with its value.
_PIECE = re.compile(rf"(?:--?[a-z][\w-]* (?![-|&]))?{_WORD.pattern}")
_INDENT = " " * 4


class Wrapper:
    """Wraps text. Words, also quoted ones and options with their values, are never split.

    Args:
        subcommands: Those of ``etcd-flows``; followed by another word, that name starts no command.
    """

    def __init__(self, subcommands: Iterable[str]) -> None:
        start = rf"(?<![^\s(])etcd-flows (?:{'|'.join(subcommands)})(?![\w-])|(?:^|(?<=: )|(?<=^  ))(?:{_PROGRAMS})\b"
        self._word = re.compile(
            rf"""(?P<gap>\ *)(?P<word>
                (?P<before>[^\s`]*?)(?P<tick>`)?
                (?P<command>(?(tick)[^`]+|(?:{start.replace(" ", "[ ]")})(?:\ {_ARGUMENT})+))
                (?(tick)`)[.,;:]?(?P<after>\S*)
                |--[\w-]+\ '[^']*'\S*
                |[^ ]+
            )""",
            re.VERBOSE,
        )

    def commands(self, line: str) -> list[str]:
        """The commands in a line, and whatever else is in backticks."""
        return [found["command"] for found in self._word.finditer(line) if found["command"]]

    def wrap(self, text: str, width: int) -> str:
        """The text in lines of at most ``width`` characters, except for words that are longer than that."""
        return "\n".join(line if _length(line) <= width else self._wrap(line, width) for line in text.split("\n"))

    def _wrap(self, text: str, width: int) -> str:
        plain = click.unstyle(text)
        indent = " " * (len(plain) - len(plain.lstrip(" "))) + _INDENT
        lines = [""]
        closed = False  # the last line is the end of a command that has its own lines
        for found in self._word.finditer(text):
            gap, word = found["gap"], found["word"]
            empty = not click.unstyle(lines[-1]).strip()
            if not closed and _length(lines[-1] + gap + word) < width:
                lines[-1] += gap + word
            elif " " in (found["command"] or "") and (empty or _length(indent + word) >= width):
                # Backticks and punctuation are left out: they would be pasted with these lines.
                lines[-1] += gap + found["before"]
                own = click.unstyle(lines[-1]).strip() in ("", "$")
                first = lines.pop() if own else indent
                lines.append(_continued(first, found["command"], indent + ("" if own else "  "), width))
                if _length(found["after"]):
                    lines.append(indent)
                lines[-1] += found["after"]
                closed = not _length(found["after"])
            elif empty:
                lines[-1] += gap + word
            else:
                lines.append(indent + word)
                closed = False
        return " \n".join(line.rstrip(" ") for line in lines)


def _continued(first: str, command: str, indent: str, width: int) -> str:
    """A command in lines that a shell joins; the first line starts with ``first``."""
    room = width - len(" \\")
    program, *pieces = _PIECE.findall(command)
    lines = [first + program]
    for piece in pieces:
        for word in [piece] if len(indent + piece) <= room else _WORD.findall(piece):
            if _length(f"{lines[-1]} {word}") <= room:
                lines[-1] += f" {word}"
            else:
                lines.append(indent + word)
    return " \\\n".join(lines)


def _length(text: str) -> int:
    return len(click.unstyle(text))


class _Stream:
    """Stands in for stdout or stderr. Bytes go to the stream's ``buffer``, and so are not wrapped."""

    def __init__(self, stream: TextIO, wrapper: Wrapper) -> None:
        self._stream, self._wrapper = stream, wrapper

    def write(self, text: str) -> int:
        self._stream.write(
            self._wrapper.wrap(text, terminal_width())
        )  # raises for bytes, by which click knows text streams
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def wrapping(subcommands: Iterable[str]) -> Iterator[None]:
    """Wrap the text that is written to stdout and stderr while the block runs, also by click and Prefect."""
    wrapper = Wrapper(subcommands)
    with redirect_stdout(_Stream(sys.stdout, wrapper)), redirect_stderr(_Stream(sys.stderr, wrapper)):
        yield


def print_data(text: str) -> None:
    """Print text for other programs on stdout, exactly as it is."""
    click.echo(text.encode(errors="surrogateescape"), nl=False)
