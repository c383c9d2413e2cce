"""Running code on a real pseudo-terminal, and what stays on its screen."""

import fcntl
import os
import pty
import re
import struct
import termios
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout, suppress

import pytest

_CURSOR_UP, _ERASE_ROW = "\x1b[1A", "\x1b[2K"
_CONTROL_SEQUENCE_OR_CHARACTER = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|.", re.DOTALL)


def open_pty(width: int) -> tuple[int, int]:
    screen, program = pty.openpty()
    fcntl.ioctl(program, termios.TIOCSWINSZ, struct.pack("4H", 24, width, 0, 0))
    return screen, program


def read_until_closed(screen: int) -> str:
    output = b""
    with suppress(OSError), os.fdopen(screen, "rb", buffering=0) as stream:
        while chunk := stream.read(4096):
            output += chunk
    return output.decode().replace("\r\n", "\n")


def run_on_terminal(action: Callable[[], object], width: int = 80, **environ: str) -> str:
    """Return all that an action writes to a terminal, with its control sequences."""
    screen, program = open_pty(width)
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
        for name, value in {"TERM": "xterm", "NO_COLOR": "", "COLUMNS": str(width), **environ}.items():
            patch.setenv(name, value)
        output = pool.submit(read_until_closed, screen)
        with os.fdopen(program, "w", encoding="utf-8") as stream, redirect_stdout(stream), redirect_stderr(stream):
            action()
        return output.result()


def draw_screen(output: str, width: int = 80) -> list[str]:
    """Return the rows that a terminal of any height shows after this output, without colours."""
    rows, row, column = [""], 0, 0
    for token in _CONTROL_SEQUENCE_OR_CHARACTER.findall(output):
        if token == _CURSOR_UP:
            row -= 1
        elif token == _ERASE_ROW:
            rows[row] = ""
        elif token == "\r":
            column = 0
        elif len(token) == 1:
            if token == "\n" or column == width:
                row, column = row + 1, 0
                rows += [""] * (row + 1 - len(rows))
            if token != "\n":
                rows[row] = rows[row][:column].ljust(column) + token + rows[row][column + 1 :]
                column += 1
    return "\n".join(text.rstrip() for text in rows).rstrip().split("\n")
