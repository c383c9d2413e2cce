"""What an installation asks of the running service: its Prefect server, and runs inside its unit."""

import os
import sqlite3
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
from pydantic_core import from_json

from deployments.cli.output import print_message
from deployments.server.api import LocalPrefectServer, PrefectApi
from deployments.service.layout import CURRENT_PROGRAM, INSTALLED_COMMAND, SERVICE_HOME
from deployments.service.system import RESUME_REMEDY, SYSTEM_ENVIRONMENT, ServiceStep, get_service_account
from flows.declarations import FLOWS
from flows.declarations.backups import ContinuousBackup, SnapshotBackup
from flows.declarations.clusters import CheckCluster
from flows.declarations.deployments import deployment_name
from flows.declarations.options import FlowInfo
from tasks.base.config.cluster import Cluster
from tasks.base.local.durable import rename_durably
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tasks.base.output.promises import SERVES
from tasks.base.polling import poll_for
from tasks.errors import EtcdFlowsError, LockHeld, Refused

SERVICE_SERVER = LocalPrefectServer.from_environment({"HOME": str(SERVICE_HOME)})
_DATABASE = SERVICE_SERVER.directory / "prefect/prefect.db"
_REQUEST_SECONDS, _REGISTRATION_SECONDS = 10.0, 120.0
#: Seconds for which runs of the schedule are waited for: before the service stops, and before a backup.
_SCHEDULED_RUN_SECONDS, _BACKUP_SECONDS = 300.0, 3600.0
_BACKUP_ATTEMPTS = 3


def find_service_api() -> PrefectApi | None:
    """Return the API of the service's own server; None if that does not run."""
    with get_service_account().acting():
        settings = SERVICE_SERVER.client_settings()
    return PrefectApi(settings["PREFECT_API_URL"], settings["PREFECT_API_AUTH_STRING"]) if settings else None


def _list_running_runs(flows: Iterable[FlowInfo]) -> list[dict[str, Any]]:
    """Empty if the server does not respond: that must not prevent its own repair."""
    api = find_service_api()
    if api is None:
        return []
    names = [flow.name for flow in flows]
    query = {"flows": {"name": {"any_": names}}, "flow_runs": {"state": {"type": {"any_": ["RUNNING"]}}}}
    user, _, password = api.auth.partition(":")
    try:
        url = f"{api.url}/flow_runs/filter"
        response = httpx.post(url, json=query, auth=(user, password), timeout=_REQUEST_SECONDS, trust_env=False)
        return list(response.raise_for_status().json())
    except httpx.HTTPError:
        return []


def check_no_cluster_is_being_changed(unit_name: str, *, ignores_scheduled: bool = False) -> None:
    """Refuse to stop the service during a restore, or another run that changes a cluster. Backups can be repeated."""
    flows = [options.flow for options in FLOWS if options.flow.unfinished_work and options.flow.section != "Back up"]
    if names := [run["name"] for run in _list_running_runs(flows) if not (ignores_scheduled and run["auto_scheduled"])]:
        raise Refused(
            f"stopping the service would interrupt these runs: {', '.join(names)}",
            remedy=f"run this again when they have ended; or interrupt them first: sudo systemctl stop {unit_name}",
        )


def wait_for_scheduled_runs() -> None:
    """Before the service stops, give them some minutes: an interrupted one would be reported."""
    flows = [options.flow for options in FLOWS if not options.flow.always_running]
    for attempt in poll_for(_SCHEDULED_RUN_SECONDS, interval=1):
        names = [run["name"] for run in _list_running_runs(flows) if run["auto_scheduled"]]
        if not names:
            return
        if attempt == 0:
            print_message(f"waiting for these scheduled runs: {', '.join(names)}", stderr=True)


def plan_database_copy() -> Iterator[ServiceStep]:
    """Keep a copy of Prefect's database for a rollback: another version may convert it. The service is stopped."""
    if get_service_account().may_access(_DATABASE, os.R_OK):
        version = CURRENT_PROGRAM.resolve().name if CURRENT_PROGRAM.exists() else "manual"
        copy = _DATABASE.with_name(f"prefect-{version}.db")
        yield ServiceStep(f"copy Prefect's database to {copy}", partial(_copy_database, copy))


def _copy_database(copy: Path) -> None:
    """Only the copy before this one is kept, too: a rollback needs it, and makes this one."""
    unfinished = copy.with_suffix(".partial")
    with get_service_account().acting():
        unfinished.unlink(missing_ok=True)
        unfinished.touch(0o600)
        with closing(sqlite3.connect(_DATABASE)) as source, closing(sqlite3.connect(unfinished)) as target:
            source.backup(target)
        rename_durably(unfinished, copy)
        for older_copy in sorted(copy.parent.glob("prefect-*.db"), key=lambda file: file.stat().st_mtime)[:-2]:
            older_copy.unlink()


def register_cluster(name: str) -> None:
    """Update the schedules and forms of a worker's cluster; ``serve`` does that itself."""
    _run_command("deploy", name)


def take_backup(name: str, cluster: Cluster) -> None:
    """Take a backup as a run of the service, after one that is running; the output is shown.

    Args:
        name: The name of the cluster file, without its suffix.

    Raises:
        EtcdFlowsError: It has failed.
    """
    _wait_for_registration(SnapshotBackup.flow.name, name)
    words = ("trigger", SnapshotBackup.flow.name, name)
    for _ in range(_BACKUP_ATTEMPTS - 1):
        _wait_for_local_backups(cluster)
        code = _call_program(*words).returncode
        if code != Refused.exit_code:
            _check_exit_code(code, words)
            return
        _wait_for_hosts_lock(name)  # a schedule may have been faster, also on another worker
    _run_command(*words)


def _wait_for_local_backups(cluster: Cluster) -> None:
    with get_service_account().acting(), suppress(LockHeld):
        for flow in (SnapshotBackup.flow, ContinuousBackup.flow):
            with hold_local_command_lock(cluster_state_dir(cluster), flow.name, _BACKUP_SECONDS):
                pass


def _wait_for_hosts_lock(name: str) -> None:
    for _ in poll_for(_BACKUP_SECONDS, interval=5):
        output = _call_program("locks", name, "--json", capture_output=True).stdout
        if not (output and from_json(output).get("locks")):
            return


def run_check(name: str) -> None:
    """Check the cluster as a run of the service; the output is shown.

    Raises:
        EtcdFlowsError: It has failed, and the service does not see the cluster serve: it may be at fault itself.
    """
    _wait_for_registration(CheckCluster.flow.name, name)
    try:
        _run_command("trigger", CheckCluster.flow.name, name)
    except EtcdFlowsError:
        states = _read_promises(name)
        if states.get(SERVES) != "kept":
            raise
        broken = ", ".join(promise for promise, state in states.items() if state == "broken")
        problem = f"has broken promises: {broken}" if broken else "serves, but has the problems above"
        print_message(f"{name} {problem}; checks fail until you follow the advice", "warning", stderr=True)


def send_test_message(name: str) -> None:
    """Send one to each receiver, as the service."""
    _run_command("test-receivers", name)


def has_receivers(cluster: Cluster) -> bool:
    """Whether the cluster file names anyone who gets messages; a heartbeat gets none."""
    return any(not receiver.heartbeat for receiver in cluster.receivers)


def _wait_for_registration(flow: str, name: str) -> None:
    """A running service needs some seconds for a new file. If it takes longer, the first run says so."""
    if api := find_service_api():
        for _ in poll_for(_REGISTRATION_SECONDS, interval=0.5):
            with suppress(httpx.HTTPError, OSError):
                if api.get(f"deployments/name/{deployment_name(flow, name)}", _REQUEST_SECONDS).is_success:
                    return


def _read_promises(name: str) -> dict[str, str]:
    output = _call_program("status", name, "--json", capture_output=True).stdout
    clusters = from_json(output).get("clusters", ()) if output else ()
    return {promise["name"]: promise["state"] for cluster in clusters for promise in cluster["promises"]}


def _run_command(*words: str) -> None:
    _check_exit_code(_call_program(*words).returncode, words)


def _check_exit_code(code: int, words: Iterable[str]) -> None:
    if code:
        raise EtcdFlowsError(f"`{' '.join(words)}` has failed, for the reason above", remedy=RESUME_REMEDY)


def _call_program(*words: str, capture_output: bool = False) -> subprocess.CompletedProcess[bytes]:
    """Nothing of the operator's environment is passed on, since the schedules will not have it either."""
    environ = SYSTEM_ENVIRONMENT | {name: os.environ[name] for name in ("TERM", "NO_COLOR") if name in os.environ}
    command = [str(INSTALLED_COMMAND), *words]
    return subprocess.run(  # noqa: S603
        command, env=environ, cwd="/", stdin=subprocess.DEVNULL, capture_output=capture_output, check=False
    )
