"""Runs a command as the service if it is about the service's clusters, so that both have one file and one state.

A user's cluster file with the name of one that was handed over stands for the service's. If it has changes, or if the
user has other secrets, the command says so, and names ``service install``.

Such a command is started again with sudo and the service's program. That then gives up root for the service's account,
so root never uses what the service can write. Only the files that the command line names are read and written as the
user who typed it (:mod:`tasks.base.local.invoking_user`).
"""

import os
import pwd
import shutil
import sys
from pathlib import Path

import click

from deployments.service.layout import (
    CLUSTERS_DIR,
    CONFIG_DIR,
    INSTALLED_COMMAND,
    PROGRAMS_DIR,
    SECRETS_FILE,
    SERVICE_HOME,
    WORKER_FILE,
    belongs_to_service,
    find_service_file,
    is_service_file,
    list_service_files,
)
from tasks.base.local.service_account import ACCOUNT_NAME, is_service_account
from tasks.base.messages import Command, Message
from tasks.errors import InputError, Refused
lazy from deployments.cli.cluster_files import discover_cluster_files
lazy from deployments.service.differences import report_changed_secrets
lazy from deployments.service.origin import read_origin
lazy from tasks.base.config.load import ClusterFileError, find_cluster_file, is_cluster_path
lazy from tasks.base.local.invoking_user import InvokingUser, set_invoking_user
lazy from tasks.machines.hosts.env_file import parse_env_file

#: The parameters that name clusters. A command that has one, but gets no value, is about all clusters.
_CLUSTER_PARAMETERS = ("cluster_name", "cluster_names", "named")
#: These commands take the name of a cluster, not its file.
_NAME_COMMANDS = ("trigger", "deploy", "approve")
#: These commands use no state of a cluster, and work on the user's own files.
_PERSONAL_COMMANDS = ("bundle", "salvage")
#: Nothing of the operator's own setup may reach a command that runs as the service.
_PERSONAL_VARIABLES = ("XDG_", "SSH_AUTH_SOCK", "PREFECT_HOME")


def read_service_environment() -> dict[str, str]:
    """Return the variables that the unit has; only root can read them.

    Raises:
        InputError: One of their files is not UTF-8.
    """
    environ = {"HOME": str(SERVICE_HOME), "ETCD_FLOWS_CLUSTERS": str(CLUSTERS_DIR)}
    for file in filter(Path.exists, (SECRETS_FILE, WORKER_FILE)):
        try:
            environ |= parse_env_file(file.read_text())
        except UnicodeDecodeError:  # not chained: the error contains the secrets
            raise InputError(f"{file} is not UTF-8 text", remedy="save the file as UTF-8") from None
    return environ


def switch_to_service(context: click.Context) -> None:
    """Continue as the service if the command is about its clusters; may replace this process.

    Raises:
        InputError: It is also about other clusters, or this user has no sudo.
        Refused: The user's cluster file or secrets differ from the service's.
    """
    parameter = next((name for name in _CLUSTER_PARAMETERS if name in context.params), None)
    if (
        parameter is None
        or context.info_name in _PERSONAL_COMMANDS
        or not INSTALLED_COMMAND.exists()
        or is_service_account()
    ):
        return
    value = context.params[parameter]
    arguments = [value] if isinstance(value, str) else list(value or ())
    is_installed_program = Path(sys.prefix).resolve().parent == PROGRAMS_DIR
    if context.info_name == "validate" and all(map(_is_own_file, arguments or [""])):
        return  # a new version is validated before it is handed over
    files = [_find_service_cluster(argument, prefer_service=is_installed_program) for argument in arguments]
    if is_installed_program and context.info_name in _NAME_COMMANDS and not all(files):  # they may be in Git
        arguments, files = [], []
    if not (any(files) if arguments else _are_all_clusters_the_services(is_installed_program)):
        return
    if not all(files):
        raise InputError("only some of these clusters belong to the service", remedy="run this once for each kind")
    if os.geteuid() != 0 or not is_installed_program:
        _start_installed_program()
    uid = int(os.environ.get("SUDO_UID", 0))
    report_changed_secrets(
        context.info_name or "", [*filter(None, files)] or list_service_files(), read_service_environment(), uid
    )
    names = [file.stem if context.info_name in _NAME_COMMANDS else str(file) for file in files if file]
    if names:
        context.params[parameter] = names[0] if isinstance(value, str) else tuple(names)
    _become_service(keeps_user=_resolve_file_parameters(context))


def _find_service_cluster(argument: str, *, prefer_service: bool) -> Path | None:
    """The service's file that an argument names; None if it names another."""
    try:
        file = find_cluster_file(argument, os.environ)
    except ClusterFileError:
        return find_service_file(argument)
    if is_service_file(file):
        return find_service_file(file.resolve().stem) or find_service_file(file.stem)
    if (origin := read_origin(file.stem)) and (service_file := find_service_file(file.stem)) and file.is_file():
        content = file.read_bytes()
        if not os.access(service_file, os.R_OK) or content == service_file.read_bytes():
            return service_file  # a private one is compared after sudo
        if origin.classify(content) != "applied":
            raise Refused(
                f"{file} differs from the version that was last handed over to the service",
                state="nothing was changed",
                remedy=Message(
                    "hand it over: ",
                    Command("service install", cluster=str(file)).in_backticks,
                    f"; or, to use the service's version, name {service_file}. If it is another cluster, rename it",
                ),
            )
        return service_file
    return find_service_file(argument) if prefer_service and not is_cluster_path(argument) else None


def _is_own_file(argument: str) -> bool:
    try:
        return not is_service_file(find_cluster_file(argument, os.environ))
    except ClusterFileError:
        return False


def _are_all_clusters_the_services(is_installed_program: bool) -> bool:
    left_out = list[Path]()
    own_files = discover_cluster_files(os.environ, lambda file, _problem: left_out.append(file))
    return (is_installed_program and os.geteuid() == 0) or (not own_files and any(map(belongs_to_service, left_out)))


def _start_installed_program() -> None:
    words = [str(INSTALLED_COMMAND), *sys.argv[1:]]
    if os.geteuid() != 0:
        words = [find_sudo(), "-p", f"[sudo] password for %p, to run this as the service {ACCOUNT_NAME}: ", *words]
    os.execv(words[0], words)  # noqa: S606 - our own program


def find_sudo() -> str:
    """Return the path of sudo.

    Raises:
        InputError: This machine has none.
    """
    if sudo := shutil.which("sudo"):
        return sudo
    raise InputError("this needs root, and sudo is not installed", remedy="run it as root")


def _resolve_file_parameters(context: click.Context) -> bool:
    """Make paths absolute, since the command leaves the user's directory; returns whether it uses any."""
    has_files = False
    for parameter in context.command.params:
        name = parameter.name or ""
        value = context.params.get(name)
        is_path = isinstance(parameter.type, click.Path) or parameter.metavar in ("DIR", "FILE", "PATH")
        may_be_file = parameter.metavar == "WHICH|FILE" and value and value != "latest"
        if value and (is_path or (may_be_file and ("/" in value or Path(value).is_file()))):
            context.params[name] = type(value)(Path(value).absolute())
            is_path = True
        elif name == "from_cluster" and value:
            context.params[name] = str(_find_service_cluster(value, prefer_service=True) or Path(value).absolute())
        has_files |= is_path and name != "scratch" and bool(value or isinstance(parameter, click.Argument))
    return has_files


def _become_service(*, keeps_user: bool) -> None:
    """The user's id stays as the saved one, with ``keeps_user``; the programs that this one starts don't get it."""
    service = pwd.getpwnam(ACCOUNT_NAME)
    user = InvokingUser(int(os.environ.get("SUDO_UID", 0)), int(os.environ.get("SUDO_GID", 0)), Path.cwd())
    environ = read_service_environment()
    for name in [name for name in os.environ if name.startswith(_PERSONAL_VARIABLES)]:
        del os.environ[name]
    # In the service's home, these two files could make this process run any code.
    os.environ["PREFECT_PROFILES_PATH"] = str(CONFIG_DIR / "profiles.toml")
    os.environ["PREFECT_LOGGING_CONFIG_PATH"] = str(CONFIG_DIR / "logging.yml")
    os.environ.update(environ, USER=ACCOUNT_NAME, LOGNAME=ACCOUNT_NAME)
    os.chdir("/")
    os.umask(0o077)
    os.initgroups(ACCOUNT_NAME, service.pw_gid)
    os.setresgid(service.pw_gid, service.pw_gid, user.gid if keeps_user else service.pw_gid)
    os.setresuid(service.pw_uid, service.pw_uid, user.uid if keeps_user else service.pw_uid)
    if keeps_user:
        set_invoking_user(user)
