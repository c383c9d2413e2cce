"""The secrets that a user has, and the service has not: ``service install`` hands them over, others report them."""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from deployments.cli.output import print_warning
from deployments.service.origin import Origin, read_origin
from tasks.base.config.cluster import Cluster, find_secret_references
from tasks.base.config.load import ClusterFileError, load_cluster
from tasks.base.messages import Command, Message
from tasks.errors import Refused

S3_LOGIN_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_AZURE_LOGIN_VARIABLES = ("AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET")
#: These apply or test secrets, so their result would be about other ones than the user thinks. All others only warn:
#: an old variable in a shell must not hold up a restore.
_REFUSING_COMMANDS = (
    *("bootstrap-cluster", "adopt-cluster", "enable-monitoring"),
    *("preflight-cluster", "doctor", "test-receivers"),
)


def read_shell_variables() -> dict[str, str]:
    """As root, return the environment in which the command was typed. It is only fit for comparing and copying.

    sudo drops variables, and logs those that it is told to keep. But it stays as the parent process, which has them.
    """
    parent, variables = Path("/proc", str(os.getppid())), dict[str, str]()
    with suppress(OSError):
        if "SUDO_UID" in os.environ and (parent / "comm").read_text().startswith("sudo"):
            entries = (os.fsdecode(entry).partition("=") for entry in (parent / "environ").read_bytes().split(b"\0"))
            variables = {name: value for name, _, value in entries}
    return {name: value for name, value in (variables | dict(os.environ)).items() if value}


def list_named_variables(settings: object) -> set[str]:
    """Return the names in ``env:NAME`` of a cluster, or of a part of it."""
    return {reference.name for _, reference in find_secret_references(settings) if reference.kind == "env"}


def list_store_login_variables(cluster: Cluster) -> set[str]:
    """Return the variables in which the libraries look for the credentials that the cluster file does not name."""
    names = set[str]()
    for store in cluster.snapshots.stores:
        if store.azure and not store.azure.account_key and not store.azure.sas_token:
            names.update(_AZURE_LOGIN_VARIABLES)
        if store.s3 and not store.s3.access_key and not store.s3.profile:
            names.update(S3_LOGIN_VARIABLES)
    return names


def find_changed_secrets(cluster: Cluster, shell: Mapping[str, str], service: Mapping[str, str]) -> dict[str, str]:
    """Return the cluster's secrets that are set in the shell, and that the service lacks or has another value of."""
    names = list_named_variables(cluster) | list_store_login_variables(cluster)
    return {name: shell[name] for name in sorted(names & shell.keys()) if shell[name] != service.get(name)}


def is_copy_outdated(copy: Path, original: Path) -> bool:
    """Whether a file has changed since it was copied. A copy that was renewed by hand is not outdated."""
    try:
        is_newer = original.is_file() and original.stat().st_mtime > copy.stat().st_mtime
        return is_newer and original.read_bytes() != copy.read_bytes()
    except OSError:
        return False


def list_changed_files(origin: Origin | None, uid: int) -> dict[Path, Path]:
    """Return a user's keys and certificates of which the service has an outdated copy, by the path of that."""
    copies = origin.copied_files if origin and origin.uid == uid else {}
    return {copy: original for copy, original in copies.items() if is_copy_outdated(copy, original)}


def report_changed_secrets(command: str, files: Iterable[Path], service: Mapping[str, str], uid: int) -> None:
    """Before root continues as the service: say which of the user's secrets the command would not use.

    Raises:
        Refused: There are some, and the command is about them.
    """
    shell = read_shell_variables()
    for file in files:
        variables = dict[str, str]()
        with suppress(ClusterFileError):  # the command reports that
            variables = find_changed_secrets(load_cluster(file, service).cluster, shell, service)
        differences = [
            f"{name} in your shell differs from the service's" if name in service else f"the service lacks your {name}"
            for name in variables
        ]
        originals = list_changed_files(read_origin(file.stem), uid).values()
        differences += [f"{original} differs from the service's copy" for original in originals]
        if not differences:
            continue
        remedy = Message("hand that over: ", Command("service install", cluster=file.stem).in_backticks)
        if any(name in service for name in variables):
            remedy += Message(f"; or, if the service's value is right: `unset {' '.join(variables)}`")
        if command in _REFUSING_COMMANDS:
            raise Refused("; ".join(differences), state="nothing was changed", remedy=remedy)
        print_warning(Refused("; ".join(differences), state="this command uses what the service has", remedy=remedy))
