"""Timing a program as an operator sees it: on a terminal."""

import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.support.bench.measure import Meter
from tests.support.cli.terminal import draw_screen, open_pty

_WIDTH = 120


class TerminalRun(NamedTuple):
    """A program that has ended.

    Args:
        cpu: CPU seconds, with its children.
        silence: The longest time in which nothing moved on the screen.
    """

    wall: float
    cpu: float
    silence: float
    exit_code: int
    output: str

    @property
    def screen(self) -> str:
        """What it has left on the screen."""
        return "\n".join(draw_screen(self.output, _WIDTH))


def time_on_terminal(argv: Sequence[str], directory: Path, environ: Mapping[str, str]) -> TerminalRun:
    """Run a program until it ends."""
    screen, terminal = open_pty(_WIDTH)
    chunks, times, exit_codes = list[bytes](), [time.monotonic()], list[int]()

    def run() -> None:
        with subprocess.Popen(
            argv,
            cwd=directory,
            env={**environ, "TERM": "xterm"},
            stdin=subprocess.DEVNULL,
            stdout=terminal,
            stderr=terminal,
        ) as process:
            os.close(terminal)
            with suppress(OSError), os.fdopen(screen, "rb", buffering=0) as stream:  # a closed terminal is an error
                while chunk := stream.read(1 << 16):
                    chunks.append(chunk)
                    times.append(time.monotonic())
            exit_codes.append(process.wait())

    timing = Meter([]).measure(run)
    silence = max(later - earlier for earlier, later in pairwise([*times, time.monotonic()]))
    return TerminalRun(timing.wall, timing.cpu, silence, exit_codes[0], b"".join(chunks).decode())
