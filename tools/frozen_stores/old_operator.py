"""The command line of a release, run from Git's history as ``ops@worker``, with a clock in the past.

A fixed date in the past makes a store mean the same on whichever day it is tested: nothing in it is in the future, and
all that expires has expired.
"""

import os
import subprocess
import sys
import time
import tomllib
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click

ROOT = Path(__file__).resolve().parents[2]
CLUSTER_FILE = "frozen.yaml"
_START = datetime(2024, 3, 4, 9, 5, tzinfo=UTC)
#: Each interpreter runs this first. With libfaketime 0.9.10 and a real monotonic clock, time.sleep fails with EINVAL.
_SITE_CUSTOMIZATION = """\
import select, socket, time
socket.gethostname = lambda: "worker"
time.sleep = lambda seconds: select.select([], [], [], seconds)
"""
_TIMEOUT_SECONDS = 300


def export_release(commit: str, directory: Path) -> str:
    """Write the code of a commit to an empty directory, as if it were installed there, and return its version."""
    argv = ["git", "archive", commit, "flows", "tasks", "deployments", "pyproject.toml"]
    archive = subprocess.run(argv, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout  # noqa: S603
    subprocess.run(["tar", "-x"], cwd=directory, input=archive, check=True)  # noqa: S607
    version: str = tomllib.loads((directory / "pyproject.toml").read_text())["project"]["version"]
    metadata = directory / f"etcd_flows-{version}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: etcd-flows\nVersion: {version}\n")
    (directory / "sitecustomize.py").write_text(_SITE_CUSTOMIZATION)
    return version


class OldOperator:
    """Runs commands of a release in a home directory that has the cluster file.

    Args:
        code: The directory of :func:`export_release`.
        faketime_library: Path of ``libfaketimeMT.so.1``.
    """

    def __init__(self, code: Path, home: Path, faketime_library: Path) -> None:
        self.home, self._code, self._faketime_library = home, code, faketime_library
        self._clock_offset = round(_START.timestamp() - time.time())

    def advance_clock(self, duration: timedelta) -> None:
        """Let time pass for the commands that start from now on."""
        self._clock_offset += round(duration.total_seconds())

    def run(self, *words: str, codes: Collection[int] = (0,), wrapper: Sequence[str] = ()) -> str:
        """Run ``etcd-flows WORD...``, and return its stdout.

        Args:
            wrapper: A program with its arguments that starts the command.

        Raises:
            click.ClickException: The exit code is not one of ``codes``.
        """
        process = self._start(words, wrapper)
        stdout, stderr = process.communicate(timeout=_TIMEOUT_SECONDS)
        if process.returncode not in codes:
            raise click.ClickException(f"exit code {process.returncode}:\n{stdout}{stderr}")
        return stdout

    @contextmanager
    def run_in_background(self, *words: str) -> Iterator[subprocess.Popen[str]]:
        """Run a command during the block, and kill it if it has not ended by then."""
        with self._start(words, ()) as process:
            try:
                yield process
            finally:
                process.kill()

    def _start(self, words: Sequence[str], wrapper: Sequence[str]) -> subprocess.Popen[str]:
        click.echo(f"{self.home.name}: etcd-flows {' '.join(words)}", err=True)
        environ = {
            "HOME": str(self.home),
            "USER": "ops",
            "PATH": os.environ["PATH"],
            "LANG": "C.UTF-8",
            "PYTHONPATH": str(self._code),
            "LD_PRELOAD": str(self._faketime_library),
            "FAKETIME": f"{self._clock_offset:+d}",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        argv = [*wrapper, sys.executable, "-m", "deployments.cli.main", *words]
        return subprocess.Popen(  # noqa: S603
            argv, cwd=self.home, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
