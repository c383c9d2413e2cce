"""``etcd-flows service install`` and ``service uninstall``; their plans are in :mod:`deployments.service`."""

import fcntl
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from deployments.cli.command_builder import CommandWithExamples
from deployments.cli.output import print_blocks, print_message, show_progress
from deployments.service.confirmation import Confirmation
from deployments.service.install import plan_installation
from deployments.service.layout import (
    CLUSTERS_DIR,
    CURRENT_PROGRAM,
    belongs_to_service,
    find_service_file,
    is_service_file,
    list_service_files,
)
from deployments.service.runs import SERVICE_SERVER, find_service_api
from deployments.service.switch import find_sudo
from deployments.service.system import RESUME_REMEDY, Account, ServicePlan
from deployments.service.uninstall import plan_removal
from deployments.service.unit import SERVE_UNIT, choose_unit
from tasks.base.config.load import ClusterFileError, find_cluster_file, is_cluster_path
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.output.blocks import Headline, LabelledLines, Notes
from tasks.errors import EtcdFlowsError, InputError, LockHeld

_LOCK_FILE = Path("/run/etcd-flows-service.lock")
#: Set if the environment is that of the user who has called sudo.
_OPERATOR_VARIABLE = "_ETCD_FLOWS_OPERATOR"
#: Runs this program as root. The environment has secrets, which sudo would log, so it comes on standard input.
_CONTINUE_AS_ROOT = (
    "import json, os, sys; sys.path[:], environ = json.load(sys.stdin); os.environ.update(environ); "
    "from deployments.cli.main import run_cli; run_cli()"
)

_plan_option = click.option("--plan", "plan_only", is_flag=True, help="Show the steps, and change nothing.")


@click.command("install", cls=CommandWithExamples, examples=("prod-a", "repo/prod-a.yaml --plan", ""))
@click.argument("clusters", nargs=-1, metavar="[CLUSTER]...")
@click.option(
    "--confirm",
    "confirmed",
    multiple=True,
    metavar="NAME",
    help="The cluster's name, if its handover needs a confirmation (default: ask on a terminal); or that of a lost "
    "machine, to remove its SSH keys from the hosts. Repeatable.",
)
@_plan_option
def run_service_install(clusters: Sequence[str], *, confirmed: tuple[str, ...], plan_only: bool) -> int:
    """Install or upgrade the service that runs the schedules and the UI.

    Copies this program to where only root can write, and creates an account, its SSH keys and a unit of systemd. The
    service gets each CLUSTER's file, secrets and state, and access to its hosts. Your commands for that cluster run as
    the service from then on. Run this again to hand over a changed file or secret; it does only what has changed.

    On a machine that replaces a lost one, it also takes the current cluster file and the CA from the backups.

    It calls sudo itself, so that it can use your ssh-agent and the secrets in your environment.
    """
    _check_systemd_runs()
    if os.geteuid() != 0:
        return _continue_as_root()
    with _one_at_a_time(), show_progress():
        operator, files = _find_operator_and_files(clusters)
        if not files and not list_service_files() and choose_unit() == SERVE_UNIT:
            example = Command("service install", cluster="prod-a")
            raise InputError("the service has no cluster yet", remedy=Message("name one, as in: ", example))
        plan = plan_installation(operator, files, Confirmation(confirmed, plan_only))
        _apply(
            plan,
            Command("service install", *clusters, *(f"--confirm={name}" for name in confirmed), cluster=NO_CLUSTER),
            plan_only=plan_only,
        )
    if not plan_only:
        _print_summary(has_changed=bool(plan.steps))
    return 0


@click.command("uninstall", cls=CommandWithExamples, examples=("--plan", ""))
@_plan_option
def run_service_uninstall(*, plan_only: bool) -> int:
    """Remove the service, and keep all keys and backups.

    Each cluster's state and backups return to the user who has installed it. The clusters keep running, but
    nothing backs them up or renews their certificates any more.
    """
    _check_systemd_runs()
    if os.geteuid() != 0:
        return _continue_as_root()
    with _one_at_a_time():
        _find_operator_and_files(())
        plan = plan_removal()
        _apply(plan, Command("service uninstall", cluster=NO_CLUSTER), plan_only=plan_only)
    if not plan_only:
        print_blocks([Headline("the service is not installed: no backups are scheduled, and no certificates renewed")])
    return 0


def _check_systemd_runs() -> None:
    if not Path("/run/systemd/system").is_dir():
        serve = Command("serve", cluster=NO_CLUSTER)
        raise InputError(
            "the service needs systemd, which does not run here", remedy=Message("keep this running: ", serve)
        )


def _continue_as_root() -> int:
    words = [find_sudo(), sys.executable, "-I", "-B", "-c", _CONTINUE_AS_ROOT, *sys.argv[1:]]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SUDO_")}
    state = json.dumps([sys.path, environ | {_OPERATOR_VARIABLE: "yes"}])
    return subprocess.run(words, input=state, text=True, check=False).returncode  # noqa: S603 - our own program


def _find_operator_and_files(clusters: Sequence[str]) -> tuple[Account, list[Path]]:
    """Return the user whose clusters and logins these are: the one who has called sudo, unless the files are root's."""
    operator = Account.from_uid(int(os.environ.get("SUDO_UID", 0)))
    files = [_find_file(cluster) for cluster in dict.fromkeys(clusters)]
    if not os.environ.get(_OPERATOR_VARIABLE):
        if any(not is_service_file(file) and file.exists() and file.stat().st_uid == 0 for file in files):
            operator = Account.from_uid(0)
        if operator.uid:
            os.environ["HOME"] = str(operator.home)
    return Account(operator.name, operator.uid, operator.gid, Path(os.environ.get("HOME") or operator.home)), files


def _find_file(cluster: str) -> Path:
    """A name means the user's file if they have one here; for a cluster that was put there by hand, the service's."""
    service_file = None if is_cluster_path(cluster) else find_service_file(cluster)
    if service_file is None:
        return find_cluster_file(cluster, os.environ)
    with suppress(ClusterFileError):
        if belongs_to_service(file := find_cluster_file(cluster, os.environ)):
            return file
    return service_file


@contextmanager
def _one_at_a_time() -> Iterator[None]:
    """Also sets the mode of new files, and turns errors of the system while planning into ours."""
    os.umask(0o022)
    with _LOCK_FILE.open("w") as lock:
        _LOCK_FILE.chmod(0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LockHeld("another installation is running", remedy="run this again when it has ended") from None
        try:
            yield
        except OSError as error:
            raise InputError(_describe(error), remedy="correct that, and run this again") from error


def _describe(error: OSError) -> str:
    return f"{shlex.quote(str(error.filename))}: {error.strerror}" if error.filename else str(error)


def _apply(plan: ServicePlan, command: Command, *, plan_only: bool) -> None:
    """Show the plan, and run its steps."""
    summaries = [f"{number}. {step.summary}" for number, step in enumerate(plan.steps, 1)]
    print_blocks([Notes(summaries, "plan:"), Notes(plan.notes, label="note")], stderr=not plan_only)
    if plan_only:
        print_blocks([Headline("nothing was changed" if plan.steps else "nothing to do")])
        return
    for number, step in enumerate(plan.steps, 1):
        print_message(f"[{number}/{len(plan.steps)}] {step.summary}", stderr=True)
        try:
            step.apply()
        except (EtcdFlowsError, OSError) as cause:
            error = (
                cause if isinstance(cause, EtcdFlowsError) else EtcdFlowsError(_describe(cause), remedy=RESUME_REMEDY)
            )
            service = "runs" if choose_unit().is_running else "does not run, so no backups are scheduled"
            error.state = f"{number - 1} of {len(plan.steps)} steps are done; the service {service}"
            error.command = command
            raise error from None


def _print_summary(*, has_changed: bool) -> None:
    lines = [
        ("cluster files", f"{CLUSTERS_DIR}; hand over yours with this command, or use sudoedit"),
        ("log", f"journalctl -u {choose_unit().name}"),
    ]
    if api := find_service_api():
        lines[:0] = [("UI", api.url.removesuffix("/api")), ("login", f"sudo cat {SERVICE_SERVER.auth_file}")]
    names = ", ".join(file.stem for file in list_service_files()) or "its work pool"
    result = f"the service runs etcd-flows {CURRENT_PROGRAM.resolve().name} for {names}"
    print_blocks(
        [Headline(result + ("" if has_changed else "; nothing was changed"), "ok"), LabelledLines(tuple(lines))]
    )
