"""Running a server for the duration of a block."""

import os
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.lab.system import wait_until


@contextmanager
def run_server(
    argv: Sequence[str | Path], home: Path, port: int, environ: Mapping[str, str] | None = None
) -> Iterator[None]:
    """Start a program in ``home``, where its output is ``server.log``, and wait until it listens on loopback."""
    log_file = home / "server.log"
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), **(environ or {})}
    with log_file.open("ab") as log:
        # The process ends with the thread that started it (prctl(2), PR_SET_PDEATHSIG), even if tests are killed.
        command = ["setpriv", "--pdeathsig", "KILL", "--", *argv]
        process = subprocess.Popen(command, cwd=home, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def is_listening() -> bool:
        assert process.poll() is None, log_file.read_text()[-2000:]
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_until(f"{argv[0]} listens", is_listening, 120)
        yield
    finally:
        process.kill()
        process.wait()
