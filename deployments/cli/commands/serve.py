"""``etcd-flows serve``: everything on one machine: a Prefect server if none is configured, all deployments, a worker.

The server, the worker and the watcher of the members are child processes, and are restarted if they exit. Runs continue
without the server. If this process is killed, they end too.
"""

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

import click
lazy from prefect.client.orchestration import SyncPrefectClient, get_client

from deployments.cli.cluster_files import (
    cluster_file_directories,
    duplicate_cluster_errors,
    list_cluster_files,
    load_all_clusters,
)
from deployments.cli.command_builder import CommandWithExamples
from deployments.cli.options import notify_option
from deployments.cli.output import print_blocks, print_error, print_message, print_warning, show_progress
from deployments.server.api import (
    REGISTRATION_INCOMPLETE,
    LocalPrefectServer,
    PrefectApi,
    PrefectApiError,
    check_proxy_variables,
    translate_api_errors,
)
from deployments.server.process import (
    LOW_LOAD_SETTINGS,
    SERVER_LAUNCH_CODE,
    SERVER_SETTINGS,
    WATCHER_LAUNCH_CODE,
    child_python_command,
    terminate_process,
)
from flows.declarations.clusters import CheckCluster
from flows.declarations.deployments import deployment_name
from flows.runtime.prefect.links import format_artifact_page, format_ui_link
from flows.runtime.service_variables import load_service_variables
from tasks.base.config.cluster import Cluster
from tasks.base.local.service_account import SECRETS_FILE, is_service_account
from tasks.base.output.blocks import CommandLine
from tasks.base.output.units import plural
from tasks.base.polling import poll_for
from tasks.base.proxy import exempt_from_proxy
from tasks.errors import EtcdFlowsError, InputError
lazy from deployments.server.automations import build_automation_specs
lazy from deployments.server.notifications import register_automations
lazy from deployments.server.recorders import start_missing_recorders
lazy from deployments.server.register import plan_registration, register_deployments
lazy from flows.runtime.prefect.overview import add_missing_lines, update_overview_page

#: Seconds after which a start is called slow. The first one migrates a new database: 20 s on two cores.
SLOW_START_SECONDS = 60.0
#: Seconds for runs to end, and then for the worker and the server to stop.
RUN_SHUTDOWN_SECONDS, CHILD_STOP_SECONDS = 30.0, 40.0
#: Seconds between two restarts.
RESTART_DELAY_SECONDS = 5.0
#: Python code that runs ``prefect``; the arguments, ``worker start ...``, follow.
_WORKER_LAUNCH_CODE = "from prefect.cli import app; app()"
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
        self.started[name] = ([*child_python_command(program, log.parent), *words], log, inherited)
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
    terminated = set[str]()
    for _ in poll_for(RUN_SHUTDOWN_SECONDS, interval=0.1):
        with contextlib.suppress(OSError):  # a thread or a run has just ended
            runs = {
                pid
                for children in Path(f"/proc/{worker}/task").glob("*/children")
                for pid in children.read_text().split()
            }
            if not runs:
                break
            for pid in runs - terminated:
                terminated.add(pid)
                os.kill(int(pid), signal.SIGTERM)
    if terminated:
        time.sleep(1)  # the worker reports runs that had not started far enough to do that themselves


@click.command("serve", cls=CommandWithExamples, examples=("", "--port 4300 --notify slack-webhook/on-call"))
@click.option("--host", default="127.0.0.1", show_default=True, help="Address that the Prefect server listens on.")
@click.option("--port", default=4200, show_default=True, help="Port that the Prefect server listens on.")
@click.option("--limit", default=10, show_default=True, help="Maximum number of backups and checks at the same time.")
@click.option(
    "--state",
    type=click.Path(path_type=Path),
    help="Directory for data and logs; default: ~/.local/state/etcd-flows.server.",
)
@click.option("--pool", default="etcd-flows", show_default=True, help="Work pool that runs the flows.")
@notify_option
def run_serve(*, host: str, port: int, limit: int, state: Path | None, pool: str, notify: str) -> int:
    """Run UI, API and schedules on this machine.

    Starts a Prefect server (unless PREFECT_API_URL is set), registers the deployments of all cluster files in
    $ETCD_FLOWS_CLUSTERS or ./deployments/clusters, and runs them until it is stopped.
    """
    stop = threading.Event()

    def request_stop(_number: int, _frame: FrameType | None) -> None:
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, request_stop)
    os.umask(0o077)  # Prefect's database and logs, and files of runs, are only for their owner
    children = _ChildProcesses()
    try:
        with show_progress():
            return _serve(ServeOptions(host, port, limit, pool, state, notify), children, stop)
    except EtcdFlowsError as error:
        return print_error(error, as_json=False)
    finally:
        children.stop()


def _serve(options: ServeOptions, children: _ChildProcesses, stop: threading.Event) -> int:
    clusters = _load_clusters()  # report invalid files before anything is started
    check_proxy_variables()
    for error in duplicate_cluster_errors(clusters.values()):
        print_warning(error)
    os.environ["ETCD_FLOWS_CLUSTERS"] = os.pathsep.join(
        str(directory) for directory in cluster_file_directories(os.environ)
    )
    server = LocalPrefectServer.from_environment(os.environ, options.state)
    auth = server.ensure_credentials()
    if os.environ.get("PREFECT_API_URL"):
        url = os.environ["PREFECT_API_URL"]
    else:
        url = _start_server(options, server, auth, children)
        _wait_for_server(lambda: not PrefectApi(url, auth).probe_problem(5), children, server, stop)
        server.url_file.write_text(url + "\n")
        print_message(f"UI: {url.removesuffix('/api')}, with the user and password in {server.auth_file}")
        settings = (
            f"PREFECT_API_URL={shlex.quote(url)} PREFECT_API_AUTH_STRING=$(cat {shlex.quote(str(server.auth_file))})"
        )
        print_blocks([CommandLine(f"export {settings}", "to show the runs of other commands there, too")])
    if stop.is_set():
        return 0
    file_stats = _stat_cluster_files()
    _register(clusters, url, options, starts_first_checks=True, replaces_recorders=True)
    os.environ.setdefault("PREFECT_WORKER_QUERY_SECONDS", str(WORKER_POLL_SECONDS))
    os.environ.setdefault("PREFECT_CLIENT_MAX_RETRIES", WORKER_API_RETRIES)
    words = ["worker", "start", "--pool", options.pool, "--type", "process"]
    children.start("worker", _WORKER_LAUNCH_CODE, words, server.directory / "worker.log")
    children.start("watcher", WATCHER_LAUNCH_CODE, [options.pool], server.directory / "watcher.log")
    parallel = f"parallel backups and checks: up to {options.limit}"
    print_message(f"serving {plural(len(clusters), 'cluster')}; {parallel}; {SERVE_READY_MESSAGE}")
    _notify_systemd("READY=1")
    while not stop.wait(1.0):
        children.shorten_logs()
        if (current_stats := _stat_cluster_files()) != file_stats:
            print_message("cluster files have changed:")
            try:
                load_service_variables()
                has_new_secrets = current_stats.get(str(SECRETS_FILE)) != file_stats.get(str(SECRETS_FILE))
                _register(_load_clusters(), url, options, replaces_recorders=has_new_secrets)
                file_stats = current_stats
            except PrefectApiError as error:  # the server may be restarting
                print_warning(error)
                stop.wait(RESTART_DELAY_SECONDS)
            except EtcdFlowsError as error:
                print_warning(error)
                file_stats = current_stats
        if exited := children.ended():
            print_message(
                f"the {exited} exited ({_read_last_error(server.directory / f'{exited}.log')}): restarting it"
            )
            children.restart(exited)
            stop.wait(RESTART_DELAY_SECONDS)
    print_message("stopping: cancelling running flows")
    if "server" in children.processes:
        server.url_file.unlink(missing_ok=True)  # or `trigger` and `doctor` would report it as failed
    return 0


def _load_clusters() -> dict[str, Cluster]:
    """Load the cluster files; report those that are invalid, and the stores that get no backups."""
    clusters = load_all_clusters(os.environ, print_warning)
    for name, cluster in clusters.items():
        for error in cluster.snapshots.encryption_choice_errors.values():
            print_warning(InputError(name, state="its scheduled backups fail").caused_by(error))
    return clusters


def _stat_cluster_files() -> dict[str, tuple[int, int]]:
    """Size and time of each cluster file, and of the service's secrets."""
    file_stats, files = {}, list_cluster_files(cluster_file_directories(os.environ))
    for file in [*files, SECRETS_FILE] if is_service_account() else files:
        with contextlib.suppress(OSError):
            status = file.stat()
            file_stats[str(file)] = (status.st_size, status.st_mtime_ns)
    return file_stats


def _start_server(options: ServeOptions, server: LocalPrefectServer, auth: str, children: _ChildProcesses) -> str:
    listener = _open_listener(options.host, options.port)
    address = listener.getsockname()[0]
    url = f"http://{f'[{address}]' if ':' in address else address}:{options.port}/api"
    exempt_from_proxy(url)
    os.environ |= {
        **{name: os.environ.get(name, value) for name, value in (SERVER_SETTINGS | LOW_LOAD_SETTINGS).items()},
        "PREFECT_HOME": str(server.directory / "prefect"),
        "PREFECT_API_URL": url,
        "PREFECT_API_AUTH_STRING": auth,
        "PREFECT_SERVER_API_AUTH_STRING": auth,
        "PREFECT_SERVER_UI_SHOW_PROMOTIONAL_CONTENT": "false",  # a dialog would cover the pages that we link to
        "PREFECT_SERVER_UI_STATIC_DIRECTORY": str(server.directory / "ui"),
    }
    print_message(f"starting a Prefect server at {url} (its database is in {server.directory}) ...")
    descriptor = listener.detach()  # stays open until this process ends
    children.start("server", SERVER_LAUNCH_CODE, [str(descriptor)], server.directory / "server.log", descriptor)
    return url


def _open_listener(host: str, port: int) -> socket.socket:
    """The server's socket. This process keeps it, so that nobody else gets the port while the server restarts."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        message = f"the server can't listen on {host}, port {port}: {error.strerror}"
        raise InputError(
            message, remedy="stop what uses the port, or choose another address: --host, --port"
        ) from error


def _notify_systemd(message: str) -> None:
    """Notify systemd if it started this process and waits for it; see sd_notify(3)."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket, contextlib.suppress(OSError):
            notify_socket.sendto(message.encode(), f"\0{address[1:]}" if address.startswith("@") else address)


def _register(
    clusters: dict[str, Cluster],
    url: str,
    options: ServeOptions,
    *,
    starts_first_checks: bool = False,
    replaces_recorders: bool = False,
) -> None:
    """Register deployments and automations, and give each cluster its row on the overview page.

    Args:
        starts_first_checks: Whether clusters that were never checked are checked now. Not for a file that is added
            later: its cluster is usually built next, and the check would notify those on call.
        replaces_recorders: Whether new runs of continuous-backup take over from those that seem to be running.
    """
    with translate_api_errors(url, REGISTRATION_INCOMPLETE), get_client(sync_client=True) as client:
        plan = plan_registration(client, clusters, options.pool)
        clusters = {name: cluster for name, cluster in clusters.items() if name not in plan.left}
        print_blocks(plan.render())
        # The automations come first: they have to see all events of the first run of continuous-backup.
        specs = build_automation_specs(clusters, plan.pool)
        try:
            register_automations(client, specs, options.notify, clusters=clusters, pool=plan.pool)
        except InputError as error:  # the block can only be created while the server is running
            print_warning(error)
            register_automations(client, specs, "", clusters=clusters, pool=plan.pool)
        register_deployments(client, plan, options.limit)
        start_missing_recorders(client, plan.pool, replaces_running=replaces_recorders)
        unchecked_names = add_missing_lines(client, [cluster.name for cluster in clusters.values()])
        page = format_artifact_page(update_overview_page(client))
        print_message(f"all clusters on one page: {format_ui_link(url.removesuffix('/api'), page)}")
        if starts_first_checks:
            _start_checks(client, [file for file, cluster in clusters.items() if cluster.name in unchecked_names])


def _start_checks(client: SyncPrefectClient, file_names: Iterable[str]) -> None:
    for file_name in file_names:
        deployment = client.read_deployment_by_name(deployment_name(CheckCluster.flow.name, file_name))
        client.create_flow_run_from_deployment(deployment.id)


def _wait_for_server(
    is_ready: Callable[[], bool], children: _ChildProcesses, server: LocalPrefectServer, stop: threading.Event
) -> None:
    """Wait for as long as the server's process lives: a migration that is cut short would only start again."""
    log = server.directory / "server.log"
    while not children.ended():
        _notify_systemd(f"EXTEND_TIMEOUT_USEC={round(3e6 * SLOW_START_SECONDS)}")
        for _ in poll_for(SLOW_START_SECONDS, interval=0.2, sleep=stop.wait):
            if is_ready() or stop.is_set():
                return
            if children.ended():
                break
        else:
            print_message(f"Prefect's server is still starting, so no schedule runs yet; its log is {log}")
    reason = _read_last_error(log)
    if "Can't locate revision" in reason:
        raise PrefectApiError(
            "a newer version of Prefect has migrated the server's database; the installed version can't use it",
            state="no schedule runs, so there are no scheduled backups; flows still run from the command line",
            remedy="start the newer version again, or restore the copy of the database from before the upgrade",
        )
    raise PrefectApiError(f"Prefect's server did not start: {reason}", remedy=f"see {log}")


#: The ends of the lines that Prefect's server prints last, after the reason.
_SHUTDOWN_MESSAGES = ("Server stopped!", "Application startup failed. Exiting.")


def _read_last_error(log: Path) -> str:
    lines = [line.strip() for line in log.read_text(errors="replace").splitlines()]
    return next(
        (line for line in reversed(lines) if line and not line.endswith(_SHUTDOWN_MESSAGES)), "no error message"
    )
