"""What an installation is made of: steps, the accounts as which root acts, and the system's own programs."""

import os
import pwd
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from deployments.service.layout import SERVICE_HOME
from tasks.base.local.durable import fsync_directory
from tasks.base.local.service_account import ACCOUNT_NAME
from tasks.base.local.state_dir import make_private_dir, write_file_atomically
from tasks.base.messages import Wording
from tasks.errors import EtcdFlowsError

#: The environment of what root starts: the operator's own PATH may have directories that others can write.
SYSTEM_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
RESUME_REMEDY = "correct that; the next run continues with this step"
_NOBODY = 65534


class ServiceStep(NamedTuple):
    """One line of a plan. It is planned only while it is needed, and can be interrupted at any point."""

    summary: str
    apply: Callable[[], object]


class ServicePlan(NamedTuple):
    """Steps in order, and what the operator should know about them."""

    steps: list[ServiceStep]
    notes: list[Wording]


@dataclass(frozen=True)
class Account:
    """A user of this machine."""

    name: str
    uid: int
    gid: int
    home: Path

    @classmethod
    def from_uid(cls, uid: int) -> Account:
        """Look the user up; raises ``KeyError`` if there is none."""
        entry = pwd.getpwuid(uid)
        return cls(entry.pw_name, uid, entry.pw_gid, Path(entry.pw_dir))

    @contextmanager
    def acting(self) -> Iterator[None]:
        """As root, have only this user's rights while the block runs, so that their links and files gain nothing.

        This applies to all threads, and can't be nested. A program that is started meanwhile can't become root again.
        """
        groups = os.getgroups()
        os.initgroups(self.name, self.gid)
        os.setresgid(self.gid, self.gid, 0)
        os.setresuid(self.uid, self.uid, 0)
        try:
            yield
        finally:
            os.setresuid(0, 0, 0)
            os.setresgid(0, 0, 0)
            os.setgroups(groups)

    def may_access(self, path: Path, mode: int) -> bool:
        """Whether a path exists, and this user has the permissions of ``os.access``."""
        with self.acting():
            return os.access(path, mode)

    def read_file(self, path: Path) -> bytes | None:
        """Return a file's content; None if there is no such file."""
        with self.acting():
            return path.read_bytes() if path.exists() else None

    def write_file(self, path: Path, content: bytes, mode: int = 0o600) -> None:
        """Replace a file atomically; missing directories are created as private ones."""
        with self.acting():
            make_private_dir(path.parent)
            write_file_atomically(path, content, mode)


def has_service_account() -> bool:
    """Whether the service's account exists."""
    return get_service_account().name == ACCOUNT_NAME


def get_service_account() -> Account:
    """Return the service's account. Until it exists, one with the same rights: those that everyone has."""
    try:
        entry = pwd.getpwnam(ACCOUNT_NAME)
    except KeyError:
        return Account("nobody", _NOBODY, _NOBODY, SERVICE_HOME)
    return Account(ACCOUNT_NAME, entry.pw_uid, entry.pw_gid, SERVICE_HOME)


def read_service_file(path: Path) -> bytes | None:
    """Return a file in the service's home; None if it does not exist, or the account does not."""
    return get_service_account().read_file(path) if has_service_account() else None


def write_root_file(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Replace a file atomically, in directories that only root can write."""
    path.parent.mkdir(0o755, parents=True, exist_ok=True)
    write_file_atomically(path, content, mode)


def write_service_readable_file(path: Path, content: bytes, mode: int, uid: int = 0) -> None:
    """Like :func:`write_root_file`; the file has its owner and the service's group before the service sees it."""
    staged = path.with_name(f".{path.name}.new")
    write_root_file(staged, content, mode)
    os.chown(staged, uid, get_service_account().gid)
    staged.replace(path)
    fsync_directory(path.parent)


def replace_with_link(path: Path, target: Path) -> None:
    """Make a path a symbolic link, atomically."""
    temporary = path.with_name(f".{path.name}.link")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(path)
    fsync_directory(path.parent)


def run_system_program(*words: str | Path, stdin: str = "", check: bool = True) -> str:
    """Run a program, and return its output.

    Raises:
        EtcdFlowsError: It has failed, with ``check``.
    """
    result = subprocess.run(  # noqa: S603 - fixed programs
        words, input=stdin, capture_output=True, errors="replace", env=SYSTEM_ENVIRONMENT, cwd="/", check=False
    )
    if check and result.returncode:
        raise EtcdFlowsError(f"{words[0]} has failed: {result.stderr.strip()[-500:]}", remedy=RESUME_REMEDY)
    return result.stdout
