"""``etcd-flows serve``: everything on one machine: a Prefect server if none is configured, all deployments, a worker.

The server and the worker are child processes, and are restarted if they exit. Runs continue without the server. If this
process is killed, both end too.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from deployments.cli.cluster_files import (
    cluster_file_directories,
    duplicate_cluster_errors,
    list_cluster_files,
    load_all_clusters,
)
from deployments.cli.output import (
    print_blocks,
    print_error,
    print_message,
    print_warning,
    show_progress,
)
from deployments.server.api import (
    REGISTRATION_INCOMPLETE,
    LocalPrefectServer,
    PrefectApi,
    PrefectApiError,
    translate_api_errors,
)
from deployments.server.process import (
    LOW_LOAD_SETTINGS,
    SERVER_LAUNCH_CODE,
    SERVER_SETTINGS,
    child_python_command,
    terminate_process,
)
from deployments.server.specs import build_deployment_specs
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, InputError
from tasks.output.blocks import Command
from tasks.output.units import plural

#: Timeout in seconds for the first start, which migrates a new database: 20 s on two cores.
SERVER_START_SECONDS = 180.0
#: Seconds for runs to end, and then for the worker and the server to stop.
RUN_SHUTDOWN_SECONDS, CHILD_STOP_SECONDS = 30.0, 40.0
#: Seconds between two restarts.
RESTART_DELAY_SECONDS = 5.0
#: Python code that runs ``prefect``; the arguments, ``worker start ...``, follow.
_WORKER = "from prefect.cli import app; app()"
#: The end of the line that is printed once everything runs.
SERVE_READY_MESSAGE = "press Ctrl-C to stop"
#: Seconds between two requests for due runs: the maximum delay of a run that is started through the API.
WORKER_POLL_SECONDS = 3
#: How often the worker and its runs repeat a request. Without the server, a worker gives up and ends its runs: with
#: Prefect's default after 20 minutes, with this number after an hour.
WORKER_API_RETRIES = "7"
#: Maximum size of a child's log, in bytes. Then only its second half is kept.
MAX_CHILD_LOG_BYTES = 64 << 20


@dataclass(frozen=True)
class ServeOptions:
    """The options of the command."""

    host: str
    port: int
    limit: int
    pool: str
    state: Path | None
    notify: str = ""


@dataclass
class _ChildProcesses:
    """The child processes, in the order in which they were started."""

    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    started: dict[str, tuple[list[str], Path, tuple[int, ...]]] = field(default_factory=dict)

    def start(self, name: str, program: str, words: list[str], log: Path, *inherited: int) -> None:
        self.started[name] = ([*child_python_command(program), *words], log, inherited)
        self.restart(name)

    def restart(self, name: str) -> None:
        words, log, inherited = self.started[name]
        with log.open("ab") as output:
            self.processes[name] = subprocess.Popen(  # noqa: S603 - our own Python
                words,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=inherited,
            )

    def ended(self) -> str | None:
        """Name of a process that has exited; None if all are running."""
        return next((name for name, process in self.processes.items() if process.poll() is not None), None)

    def shorten_logs(self) -> None:
        """Keep the logs from filling the disk, which also has the server's database."""
        for _, log, _ in self.started.values():
            with contextlib.suppress(OSError):
                if log.stat().st_size > MAX_CHILD_LOG_BYTES:
                    log.write_bytes(log.read_bytes()[-MAX_CHILD_LOG_BYTES // 2 :])  # children append to the same file

    def stop(self) -> None:
        """Stop the runs, then the worker, then the server, so that each can still report to the next."""
        if (worker := self.processes.get("worker")) and worker.poll() is None:
            _end_runs(worker.pid)
        for process in reversed(self.processes.values()):
            terminate_process(process, CHILD_STOP_SECONDS)


def _end_runs(worker: int) -> None:
    """Terminate the runs of a worker, and wait for them. A worker that stops kills them, and they stay `Running`."""
    asked, until = set[str](), time.monotonic() + RUN_SHUTDOWN_SECONDS
    while time.monotonic() < until:
        with contextlib.suppress(OSError):  # a thread or a run has just ended
            runs = {pid for one in Path(f"/proc/{worker}/task").glob("*/children") for pid in one.read_text().split()}
            if not runs:
                break
            for pid in runs - asked:
                asked.add(pid)
                os.kill(int(pid), signal.SIGTERM)
        time.sleep(0.1)
    if asked:
        time.sleep(1)  # the worker reports runs that had not started far enough to do that themselves


def run_serve(wanted: ServeOptions) -> int:
    """Serve until SIGTERM or Ctrl-C; returns the exit code."""
    stop = threading.Event()

    def told(number: int, frame: FrameType | None) -> None:
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, told)
    os.umask(0o077)  # Prefect's database and logs, and files of runs, are only for their owner
    family = _ChildProcesses()
    try:
        with show_progress():
            return _serve(wanted, family, stop)
    except EtcdFlowsError as error:
        return print_error(error, as_json=False)
    finally:
        family.stop()


def _serve(wanted: ServeOptions, family: _ChildProcesses, stop: threading.Event) -> int:
    clusters = load_all_clusters(os.environ, print_warning)  # report invalid files before anything is started
    for error in duplicate_cluster_errors(clusters.values()):
        print_warning(error)
    os.environ["ETCD_FLOWS_CLUSTERS"] = os.pathsep.join(str(place) for place in cluster_file_directories(os.environ))
    served = LocalPrefectServer.from_environment(os.environ, wanted.state)
    auth = served.ensure_credentials()
    if os.environ.get("PREFECT_API_URL"):
        url = os.environ["PREFECT_API_URL"]
    else:
        url = _start_server(wanted, served, auth, family)
        _wait_for_server(lambda: not PrefectApi(url, auth).probe_problem(5), family, served, stop)
        served.url_file.write_text(url + "\n")
        print_message(f"UI: {url.removesuffix('/api')}, with the user and password in {served.auth_file}")
        settings = f"PREFECT_API_URL={url} PREFECT_API_AUTH_STRING=$(cat {served.auth_file})"
        print_blocks([Command(f"export {settings}", "for other programs")])
    if stop.is_set():
        return 0
    written = _cluster_file_stats()
    _register(clusters, url, wanted)
    os.environ.setdefault("PREFECT_WORKER_QUERY_SECONDS", str(WORKER_POLL_SECONDS))
    os.environ.setdefault("PREFECT_CLIENT_MAX_RETRIES", WORKER_API_RETRIES)
    words = ["worker", "start", "--pool", wanted.pool, "--type", "process"]
    family.start("worker", _WORKER, words, served.directory / "worker.log")
    parallel = f"parallel backups and checks: up to {wanted.limit}"
    print_message(f"serving {plural(len(clusters), 'cluster')}; {parallel}; {SERVE_READY_MESSAGE}")
    _notify_systemd("READY=1")
    while not stop.wait(1.0):
        family.shorten_logs()
        if (now := _cluster_file_stats()) != written:
            print_message("cluster files have changed:")
            try:
                _register(load_all_clusters(os.environ, print_warning), url, wanted)
                written = now
            except PrefectApiError as error:  # the server may be restarting
                print_warning(error)
                stop.wait(RESTART_DELAY_SECONDS)
            except EtcdFlowsError as error:
                print_warning(error)
                written = now
        if gone := family.ended():
            print_message(f"the {gone} exited ({_last_line(served.directory / f'{gone}.log')}): restarting it")
            family.restart(gone)
            stop.wait(RESTART_DELAY_SECONDS)
    print_message("stopping: cancelling running flows")
    if "server" in family.processes:
        served.url_file.unlink(missing_ok=True)  # or every later command would warn that it does not respond
    return 0


def _cluster_file_stats() -> dict[str, tuple[int, int]]:
    """Size and time of each cluster file."""
    found = {}
    for file in list_cluster_files(cluster_file_directories(os.environ)):
        with contextlib.suppress(FileNotFoundError):
            status = file.stat()
            found[str(file)] = (status.st_size, status.st_mtime_ns)
    return found


def _start_server(wanted: ServeOptions, served: LocalPrefectServer, auth: str, family: _ChildProcesses) -> str:
    listener = _listener(wanted.host, wanted.port)
    address = listener.getsockname()[0]
    url = f"http://{f'[{address}]' if ':' in address else address}:{wanted.port}/api"
    os.environ |= {
        **{name: os.environ.get(name, value) for name, value in (SERVER_SETTINGS | LOW_LOAD_SETTINGS).items()},
        "PREFECT_HOME": str(served.directory / "prefect"),
        "PREFECT_API_URL": url,
        "PREFECT_API_AUTH_STRING": auth,
        "PREFECT_SERVER_API_AUTH_STRING": auth,
        "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
        "PREFECT_SERVER_UI_SHOW_PROMOTIONAL_CONTENT": "false",  # a dialog would cover the pages that we link to
        "PREFECT_SERVER_UI_STATIC_DIRECTORY": str(served.directory / "ui"),
        "DO_NOT_TRACK": "1",
    }
    print_message(f"starting a Prefect server at {url} (its database is in {served.directory}) ...")
    descriptor = listener.detach()  # stays open until this process ends
    family.start("server", SERVER_LAUNCH_CODE, [str(descriptor)], served.directory / "server.log", descriptor)
    return url


def _listener(host: str, port: int) -> socket.socket:
    """The server's socket. This process keeps it, so that nobody else gets the port while the server restarts."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        what = f"the server can't listen on {host}, port {port}: {error.strerror}"
        raise InputError(what, remedy="stop what uses the port, or choose another address: --host, --port") from error


def _notify_systemd(what: str) -> None:
    """Notify systemd if it started this process and waits for it; see sd_notify(3)."""
    if place := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as wire, contextlib.suppress(OSError):
            wire.sendto(what.encode(), f"\0{place[1:]}" if place.startswith("@") else place)


def _register(clusters: dict[str, Cluster], url: str, wanted: ServeOptions) -> None:
    from prefect.client.orchestration import get_client

    from deployments.server import automations
    from deployments.server.register import plan_registration, register_deployments
    from flows.runtime.prefect.run import update_overview_page

    with translate_api_errors(url, REGISTRATION_INCOMPLETE), get_client(sync_client=True) as client:
        plan = plan_registration(client, build_deployment_specs(clusters), wanted.pool)
        clusters = {name: cluster for name, cluster in clusters.items() if name not in plan.left}
        print_blocks(plan.render())
        register_deployments(client, plan, wanted.limit)
        print_message(
            f"all clusters on one page: {url.removesuffix('/api')}/artifacts/artifact/{update_overview_page(client)}"
        )
        specs = automations.build_automation_specs(clusters)
        names = {*clusters, *(each.name for each in clusters.values())}
        try:
            automations.register_automations(client, specs, wanted.notify, clusters=names)
        except InputError as error:  # the block can only be created while the server is running
            print_warning(error)
            automations.register_automations(client, specs, "", clusters=names)


def _wait_for_server(
    true: Callable[[], bool], family: _ChildProcesses, served: LocalPrefectServer, stop: threading.Event
) -> None:
    until = time.monotonic() + SERVER_START_SECONDS
    while not true() and not stop.is_set():
        if family.ended() or time.monotonic() > until:
            log = served.directory / "server.log"
            why = _last_line(log)
            if "Can't locate revision" in why:
                raise PrefectApiError(
                    "a newer version of Prefect has migrated the server's database; the installed version can't use it",
                    state="no schedule runs, so there are no scheduled backups; flows still run from the command line",
                    remedy="start the newer version again, or restore the copy of the database from before the upgrade "
                    "(see 'Upgrading' in docs/operations.md)",
                )
            raise PrefectApiError(f"Prefect's server did not start: {why}", remedy=f"see {log}")
        stop.wait(0.2)


#: The ends of the lines that Prefect's server prints last, after the reason.
_LAST = ("Server stopped!", "Application startup failed. Exiting.")


def _last_line(log: Path) -> str:
    said = [line.strip() for line in log.read_text(errors="replace").splitlines()]
    return next((line for line in reversed(said) if line and not line.endswith(_LAST)), "no error message")
