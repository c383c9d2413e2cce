"""The children of `serve` end when it is killed, or they would keep calling the heartbeat."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

pytestmark = pytest.mark.component

#: As Prefect's worker: on SIGTERM it sends itself SIGINT. Its own child would last, and has its standard output, too.
WORKER = """
import subprocess
subprocess.Popen(["sleep", "600"])
signal.signal(signal.SIGTERM, lambda *_: os.kill(os.getpid(), signal.SIGINT))
try:
    print(os.getpid(), flush=True)
    time.sleep(600)
except KeyboardInterrupt:
    print("stopping", flush=True)
    time.sleep(600)
"""
#: A shell starts a background job with SIGINT ignored.
SERVE = f"""
import pathlib, signal, subprocess, sys
from deployments.server.process import child_python_command
signal.signal(signal.SIGINT, signal.SIG_IGN)
subprocess.run(child_python_command({WORKER!r}, pathlib.Path(sys.argv[1])), start_new_session=True)
"""


def test_a_child_is_asked_to_stop_and_then_killed_with_its_group(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", SERVE, tmp_path], stdout=subprocess.PIPE, text=True) as serve:
        assert serve.stdout
        worker_id = int(serve.stdout.readline())
        try:
            serve.kill()
            assert serve.communicate(timeout=120)[0] == "stopping\n"  # the pipe ends with the last process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker_id, signal.SIGKILL)
