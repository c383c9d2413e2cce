"""A fork server for the command line, which saves two CPU seconds of imports per run.

One process imports all flows, and forks for each requested run. The run is a child of the requesting process, and has
its own session, arguments, directory and environment. Prefect's settings are read again when the command line first
imports them, as in a new interpreter.

The first run of each command uses a new interpreter, so that a missing import is noticed. So does each run that is not
``python -m MODULE`` or has no PREFECT_HOME.
"""

import array
import ctypes
import gc
import importlib
import importlib.abc
import importlib.util
import json
import os
import pkgutil
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import IO, Any

from tests.lab.system import open_pidfd
from tests.support.cli.printed_commands import check_commands

ROOT = Path(__file__).parents[3]
#: Environment variable: the directory in which all test processes record the commands that have already run.
FIRST_RUNS = "ETCD_FLOWS_TEST_FIRST_RUNS"
_SUBREAPER = 36  # prctl(2), PR_SET_CHILD_SUBREAPER
_SETTINGS = "prefect.settings"


class CliProcess:
    """A running command line.

    Args:
        pid: The id of the process, a child of this one; also the id of its session and group.
        argv, env: Its arguments and environment.
    """

    def __init__(self, pid: int, out: IO[str], err: IO[str], argv: Sequence[str], env: Mapping[str, str]) -> None:
        self.pid = pid
        self._argv, self._env = argv, env
        self.returncode: int | None = None
        self._files = (out, err)

    def poll(self) -> int | None:
        """Return the exit code, or minus the signal that killed it; None while it runs."""
        if self.returncode is None:
            ended_pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.returncode = os.waitstatus_to_exitcode(status) if ended_pid else None
        return self.returncode

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """Wait for the process to end, and return its stdout and stderr.

        Raises:
            subprocess.TimeoutExpired: It runs longer than ``timeout`` seconds.
        """
        if self.poll() is None:
            handle = open_pidfd(self.pid)
            try:
                if not select.select([handle], [], [], timeout)[0]:
                    raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
            finally:
                os.close(handle)
            while self.poll() is None:
                time.sleep(0.005)
        out, err = (self._read(file) for file in self._files)
        return out, err

    @staticmethod
    def _read(file: IO[str]) -> str:
        file.seek(0)
        return file.read()

    def kill(self) -> None:
        """Kill the process group if it still runs, and wait for the process."""
        if self.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)
            self.communicate()

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        os.kill(self.pid, number)


class ForkServer:
    """The process that forks runs. It starts with the first run, and ends with the test process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._wire: socket.socket | None = None

    def start(self, argv: Sequence[str], cwd: Path, env: Mapping[str, str], fresh: bool = False) -> CliProcess:
        """Start a run with nothing on stdin.

        Args:
            argv: The interpreter first.
            env: The complete environment.
            fresh: Whether to start a new interpreter instead of forking.
        """
        # closed when the run is garbage-collected
        out, err = (tempfile.TemporaryFile("w+", encoding="utf-8") for _ in range(2))  # noqa: SIM115
        with self._lock:
            channel = self._wire = self._wire or _start_fork_server()
            launch = {"argv": list(argv), "cwd": str(cwd), "env": dict(env), "fresh": fresh or self._fresh(argv, env)}
            request = json.dumps(launch).encode()
            descriptors = array.array("i", [out.fileno(), err.fileno()]).tobytes()
            _set_subreaper(True)  # the run's parent exits immediately, so the nearest subreaper adopts the run
            try:
                channel.sendmsg(
                    [len(request).to_bytes(8, "big")], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)]
                )
                channel.sendall(request)
                answer = channel.recv(8, socket.MSG_WAITALL)
            finally:
                _set_subreaper(False)
        assert len(answer) == 8, "the process that starts runs is gone"
        return CliProcess(int.from_bytes(answer, "big"), out, err, argv, env)

    def run(
        self, argv: Sequence[str], cwd: Path, env: Mapping[str, str], timeout: float = 300.0
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, like :func:`subprocess.run`.

        Args:
            timeout: Seconds; then the command and its descendants are killed.

        Raises:
            subprocess.TimeoutExpired: It took longer.
        """
        run = self.start(argv, cwd, env)
        try:
            out, err = run.communicate(timeout)
        finally:
            run.kill()
        return subprocess.CompletedProcess(list(argv), run.poll() or 0, out, err)

    def _fresh(self, argv: Sequence[str], env: Mapping[str, str]) -> bool:
        """Return whether the run needs a new interpreter: it is the command's first, or a fork would differ."""
        if tuple(argv[:2]) != (sys.executable, "-m") or "PREFECT_HOME" not in env:
            return True
        if argv[2] != "deployments.cli.main":
            return False  # a test's wrapper around the command line
        command = [word for word in argv[3:5] if word.replace("-", "").isalpha()]
        try:
            Path(os.environ[FIRST_RUNS], f"ran {' '.join(command)}").touch(exist_ok=False)
        except FileExistsError:
            return False
        return True


#: The fork server of this test process.
FORK_SERVER = ForkServer()


def _set_subreaper(enabled: bool) -> None:
    ctypes.CDLL(None).prctl(_SUBREAPER, int(enabled), 0, 0, 0)


def _start_fork_server() -> socket.socket:
    parent_socket, server_socket = socket.socketpair()
    clean = {"PATH": os.environ["PATH"], "LANG": "C.UTF-8", "PYTHONPATH": str(ROOT), "HOME": os.environ["PREFECT_HOME"]}
    with server_socket:
        subprocess.Popen(  # ends when our end of the socket is closed
            [sys.executable, "-m", __name__, str(server_socket.fileno())],
            env=clean,
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            pass_fds=[server_socket.fileno()],
            start_new_session=True,
        )
    return parent_socket


# --- inside the fork server -------------------------------------------------------------------------------------------


def main() -> None:
    """Import all flows, then fork a process for each requested run."""
    channel = socket.socket(fileno=int(sys.argv[1]))
    import deployments
    import flows

    gc.disable()
    for package in (flows, deployments):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name != "deployments.cli.main":
                importlib.import_module(module.name)
    check_commands()
    gc.freeze()  # the garbage collector would touch, and so copy, the shared pages
    gc.enable()
    while request := _receive_request(channel):
        launch, (out, err) = request
        receiving, sending = os.pipe()
        intermediate_pid = os.fork()
        if intermediate_pid == 0:
            if os.fork():
                os._exit(0)
            os.setsid()
            os.write(sending, os.getpid().to_bytes(8, "big"))
            channel.close()
            _run_request(launch, out, err)
            return
        os.waitpid(intermediate_pid, 0)  # the requesting process now adopts the run
        os.close(sending)
        channel.sendall(os.read(receiving, 8))
        for descriptor in (receiving, out, err):
            os.close(descriptor)


def _receive_request(channel: socket.socket) -> tuple[dict[str, Any], list[int]] | None:
    size, ancillary, _, _ = channel.recvmsg(8, socket.CMSG_SPACE(2 * array.array("i").itemsize))
    if not size:
        return None
    descriptors = array.array("i")
    descriptors.frombytes(ancillary[0][2])
    request = channel.recv(int.from_bytes(size, "big"), socket.MSG_WAITALL)
    return json.loads(request), list(descriptors)


def _run_request(launch: dict[str, Any], out: int, err: int) -> None:
    argv: list[str] = launch["argv"]
    os.dup2(out, 1)
    os.dup2(err, 2)
    os.closerange(3, max(out, err) + 8)
    os.chdir(launch["cwd"])
    is_audited = "serve" not in argv  # it listens on a port
    if launch["fresh"]:
        paths = [str(ROOT / "tests/support/site")] if is_audited else []
        paths += filter(None, [launch["env"].get("PYTHONPATH")])
        os.execve(argv[0], argv, launch["env"] | {"PYTHONPATH": os.pathsep.join(paths)})  # noqa: S606 - our own Python
    if is_audited:
        importlib.import_module("tests.support.site.sitecustomize")
    os.environ.clear()
    os.environ.update(launch["env"])
    importlib.reload(sys.modules["flows"])  # its import sets variables
    tempfile.tempdir = None
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.path[0] = launch["cwd"]
    sys.argv = argv[2:]
    _refresh_settings()
    sys.modules.pop(_SETTINGS, None)
    sys.meta_path.insert(0, _SettingsReloader(sys.modules["prefect"].settings))
    runpy.run_module(argv[2], run_name="__main__", alter_sys=True)


def _refresh_settings() -> None:
    from prefect.context import refresh_global_settings_context

    refresh_global_settings_context()


class _SettingsReloader(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """An import hook that reads Prefect's settings from the environment when they are first imported."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def find_spec(self, fullname: str, path: object, target: object = None) -> ModuleSpec | None:
        """Take over the first import of Prefect's settings."""
        if fullname != _SETTINGS:
            return None
        sys.meta_path.remove(self)
        return ModuleSpec(fullname, self, is_package=True)

    def create_module(self, module_spec: ModuleSpec) -> ModuleType:
        """Return the module that is already loaded."""
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        """Reload the settings from the environment."""
        _refresh_settings()


if __name__ == "__main__":
    main()
