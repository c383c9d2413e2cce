"""Where the service's files are. Every command imports this module, so it imports little."""

import os
import stat
from pathlib import Path

from tasks.base.local import service_account

#: The account's home: Prefect's database, the state directories, its SSH key. Root reads and writes there only as it.
SERVICE_HOME = Path("/var/lib/etcd-flows-operator")
SERVICE_SSH_DIR = SERVICE_HOME / ".ssh"
#: A directory for each installed version. Not /opt/etcd-flows, which has the programs for monitoring.
PROGRAMS_DIR = Path("/opt/etcd-flows-service")
CURRENT_PROGRAM = PROGRAMS_DIR / "current"
INSTALLED_COMMAND = CURRENT_PROGRAM / "bin/etcd-flows"
COMMAND_LINK = Path("/usr/local/bin/etcd-flows")
#: For systems on which sudo does not search /usr/local/bin, such as Red Hat's.
SUDO_COMMAND_LINK = Path("/usr/bin/etcd-flows")

SECRETS_FILE = service_account.SECRETS_FILE
CONFIG_DIR = SECRETS_FILE.parent
CLUSTERS_DIR = CONFIG_DIR / "clusters"
#: If the operator has written it, this machine is a worker of the Prefect server that it names.
WORKER_FILE = CONFIG_DIR / "worker.env"
#: For each cluster file that came from a user, a record of that; see :mod:`deployments.service.origin`.
ORIGINS_DIR = CONFIG_DIR / "origins"
#: See :mod:`deployments.service.revocation`.
ACCESS_FILE = CONFIG_DIR / "access.json"
#: For each cluster, a file with the verifications that have not succeeded since a change made them necessary.
UNVERIFIED_DIR = CONFIG_DIR / "unverified"

#: The unit sees none of these (``ProtectHome``), or has its own (``PrivateTmp``).
_HIDDEN_DIRS = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108


def is_hidden_from_unit(path: Path) -> bool:
    """Whether the unit can't see a path, or the place that it leads to."""
    return any(place.is_relative_to(name) for place in (path, Path(os.path.realpath(path))) for name in _HIDDEN_DIRS)


def find_foreign_link(path: Path, uid: int) -> Path | None:
    """Return a symbolic link on the way to an absolute path that belongs neither to this user nor to root."""
    pending, seen = [path], set[Path]()
    while pending:
        current = pending.pop()
        for part in filter(os.path.islink, (*reversed(current.parents), current)):
            link = Path(os.path.realpath(part.parent), part.name)
            if link.lstat().st_uid not in (0, uid):
                return link
            if link not in seen:
                seen.add(link)
                pending.append(link.parent / link.readlink())
    return None


def is_service_file(file: Path) -> bool:
    """Whether a path is one of the service's cluster files, or a link to one."""
    return CLUSTERS_DIR in (file.absolute().parent, Path(os.path.realpath(file)).parent)


def origin_path(name: str) -> Path:
    """The file with the record of a cluster's handovers, for the name of its file without the suffix."""
    return ORIGINS_DIR / f"{name}.json"


def belongs_to_service(file: Path) -> bool:
    """Whether a path is one of the service's cluster files, or has the name of one that a user has handed over."""
    return is_service_file(file) or (os.path.lexists(origin_path(file.stem)) and bool(find_service_file(file.stem)))


def is_private_file(file: Path) -> bool:
    """Whether a file's mode keeps other users from reading it."""
    return not file.stat().st_mode & stat.S_IROTH


def find_service_file(name: str) -> Path | None:
    """Return the service's cluster file with this name, without its suffix; None if it has none."""
    files = (CLUSTERS_DIR / f"{name}{suffix}" for suffix in (".yaml", ".yml"))
    return next((file for file in files if os.path.lexists(file)), None)


def list_service_files() -> list[Path]:
    """Return all cluster files of the service."""
    return sorted(file for pattern in ("[!.]*.yaml", "[!.]*.yml") for file in CLUSTERS_DIR.glob(pattern))
