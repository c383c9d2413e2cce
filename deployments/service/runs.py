"""What an installation asks of the running service: its Prefect server, and runs inside its unit."""

import os
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import httpx
from pydantic_core import from_json

from deployments.cli.output import print_message
from deployments.server.api import LocalPrefectServer, PrefectApi
from deployments.service.layout import CURRENT_PROGRAM, INSTALLED_COMMAND, SERVICE_HOME
from deployments.service.system import RESUME_REMEDY, SYSTEM_ENVIRONMENT, ServiceStep, get_service_account
from flows.declarations import FLOWS
from flows.declarations.backups import SnapshotBackup
from flows.declarations.clusters import CheckCluster
from flows.declarations.deployments import deployment_name
from tasks.base.config.cluster import Cluster
from tasks.base.local.durable import rename_durably
from tasks.base.output.promises import SERVES
from tasks.base.polling import poll_for
from tasks.errors import EtcdFlowsError, Refused

SERVICE_SERVER = LocalPrefectServer.from_environment({"HOME": str(SERVICE_HOME)})
_DATABASE = SERVICE_SERVER.directory / "prefect/prefect.db"
_REQUEST_SECONDS, _REGISTRATION_SECONDS = 10.0, 120.0


def find_service_api() -> PrefectApi | None:
    """Return the API of the service's own server; None if that does not run."""
    with get_service_account().acting():
        settings = SERVICE_SERVER.client_settings()
    return PrefectApi(settings["PREFECT_API_URL"], settings["PREFECT_API_AUTH_STRING"]) if settings else None


def check_no_cluster_is_being_changed(unit_name: str) -> None:
    """Refuse to stop the service during a restore, or another run that changes a cluster. Backups can be repeated."""
    api = find_service_api()
    if api is None:
        return
    flows = [
        options.flow.name for options in FLOWS if options.flow.unfinished_work and options.flow.section != "Back up"
    ]
    query = {"flows": {"name": {"any_": flows}}, "flow_runs": {"state": {"type": {"any_": ["RUNNING"]}}}}
    user, _, password = api.auth.partition(":")
    with suppress(httpx.HTTPError):  # a server that does not respond must not prevent its own repair
        url = f"{api.url}/flow_runs/filter"
        response = httpx.post(url, json=query, auth=(user, password), timeout=_REQUEST_SECONDS, trust_env=False)
        if names := [run["name"] for run in response.raise_for_status().json()]:
            raise Refused(
                f"stopping the service would interrupt these runs: {', '.join(names)}",
                remedy=f"run this again when they have ended; or interrupt them first: sudo systemctl stop {unit_name}",
            )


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


def verify_cluster(name: str, cluster: Cluster, *, is_worker: bool) -> None:
    """Take a backup and check the cluster, as runs of the service, and send a test message; their output is shown.

    Args:
        name: The name of the cluster file, without its suffix.

    Raises:
        EtcdFlowsError: One of them has failed. A cluster that serves with a broken promise is only reported.
    """
    if is_worker:
        _run_command("deploy", name)
    elif api := find_service_api():
        _wait_for_registration(api, name)
    if cluster.snapshots.stores:
        _run_command("trigger", SnapshotBackup.flow.name, name)
    try:
        _run_command("trigger", CheckCluster.flow.name, name)
    except EtcdFlowsError:
        if not (broken_names := _list_broken_promises(name)):
            raise
        text = f"{name} has broken promises: {', '.join(broken_names)}; checks fail until you follow the advice"
        print_message(text, "warning", stderr=True)
    if has_receivers(cluster):
        _run_command("test-receivers", name)


def has_receivers(cluster: Cluster) -> bool:
    """Whether the cluster file names anyone who gets messages; a heartbeat gets none."""
    return any(not receiver.heartbeat for receiver in cluster.receivers)


def _wait_for_registration(api: PrefectApi, name: str) -> None:
    """A running service needs some seconds for a new file. If it takes longer, the first run says so."""
    path = f"deployments/name/{deployment_name(CheckCluster.flow.name, name)}"
    for _ in poll_for(_REGISTRATION_SECONDS, interval=0.5):
        with suppress(httpx.HTTPError, OSError):
            if api.get(path, _REQUEST_SECONDS).is_success:
                return


def _list_broken_promises(name: str) -> list[str]:
    """Empty unless the service's account sees the cluster serve: otherwise, the installation may be at fault."""
    output = _call_program("status", name, "--json", capture_output=True).stdout
    clusters = from_json(output).get("clusters", ()) if output else ()
    states = {promise["name"]: promise["state"] for cluster in clusters for promise in cluster["promises"]}
    return [promise for promise, state in states.items() if state == "broken"] if states.get(SERVES) == "kept" else []


def _run_command(*words: str) -> None:
    if _call_program(*words).returncode:
        raise EtcdFlowsError(f"`{' '.join(words)}` has failed, for the reason above", remedy=RESUME_REMEDY)


def _call_program(*words: str, capture_output: bool = False) -> subprocess.CompletedProcess[bytes]:
    """Nothing of the operator's environment is passed on, since the schedules will not have it either."""
    environ = SYSTEM_ENVIRONMENT | {name: os.environ[name] for name in ("TERM", "NO_COLOR") if name in os.environ}
    command = [str(INSTALLED_COMMAND), *words]
    return subprocess.run(  # noqa: S603
        command, env=environ, cwd="/", stdin=subprocess.DEVNULL, capture_output=capture_output, check=False
    )
