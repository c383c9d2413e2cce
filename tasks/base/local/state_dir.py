"""Files in the operator's state directory: private, written atomically, by one process at a time."""

import os
import shlex
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.local.durable import fsync_directory, rename_durably
from tasks.base.local.file_locks import hold_lock_file, try_lock
from tasks.base.local.git_ignore import is_in_git
from tasks.base.local.no_links import inherit_owner, open_regular_file, pin_directory
from tasks.base.messages import Wording
from tasks.base.output.progress import emit
from tasks.errors import InputError, LockHeld, PkiError

#: Called when a change of a directory is complete, while it is still locked; by directory
#: (:mod:`tasks.machines.pki.shared_keys`).
state_dir_change_hooks: dict[Path, Callable[[], object]] = {}


def unusable_pki_file_error(message: str, remedy: Wording) -> PkiError:
    """The error for a file or directory that can't be used; nothing was changed."""
    return PkiError(message, state="nothing was changed", remedy=remedy)


def ensure_state_dir(path: Path) -> None:
    """Create the state directory with mode 0700, or check that the existing one is private. Git is made to ignore it.

    Raises:
        PkiError: It can't be created, or other users can access it.
    """
    try:
        make_private_dir(path)
    except OSError as error:
        raise unusable_pki_file_error(
            f"the state directory {path} can't be created: {error.strerror}",
            "create it with mode 0700, or set pki.state_dir to a writable directory",
        ) from error
    check_state_dir_private(path)
    if is_in_git(path.resolve()) and not os.path.lexists(path / ".gitignore"):
        with suppress(PkiError):  # where nothing can be written, no key will be
            write_file_atomically(path / ".gitignore", b"*\n", 0o644)


def check_state_dir_writable(path: Path) -> None:
    """Check that keys can be written to the state directory, without creating it.

    Raises:
        PkiError: They can't, or other users can access it.
    """
    if not may_create_files_in(path):
        raise unusable_pki_file_error(
            f"the state directory {path} can't be written",
            "create it with mode 0700, or set pki.state_dir to a writable directory",
        )
    if path.exists():
        check_state_dir_private(path)


def may_create_files_in(directory: Path) -> bool:
    """Whether this user may write to a directory, or create it if it does not exist."""
    existing = next(path for path in (directory, *directory.absolute().parents) if os.path.lexists(path))
    return existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)


def check_state_dir_private(path: Path) -> None:
    """Refuse a state directory that other users can access.

    Raises:
        PkiError: It has permissions for group or others, or belongs to another user.
    """
    metadata = path.stat()
    if not stat.S_ISDIR(metadata.st_mode):
        raise unusable_pki_file_error(f"{path} is not a directory", "set pki.state_dir to a directory")
    _check_private(path, metadata, 0o700)


def _check_private(path: Path, metadata: os.stat_result, mode: int) -> None:
    if metadata.st_mode & 0o077:
        raise unusable_pki_file_error(
            f"permissions {stat.S_IMODE(metadata.st_mode):04o} of {path} are too open: other users could use the keys",
            f"find out who could read it, then: chmod {mode:04o} {shlex.quote(str(path))}",
        )
    if os.geteuid() != 0 and metadata.st_uid not in (os.geteuid(), 0):
        raise unusable_pki_file_error(
            f"{path} belongs to another user (uid {metadata.st_uid})",
            "run as that user, or change the owner with chown",
        )


def cluster_state_dir(cluster: Cluster) -> Path:
    """The directory for data of a single cluster. Several clusters may share a state directory for their CA and keys.

    It is created if this machine has a state directory.

    Raises:
        PkiError: The directory can't be used, so changes that wait there for upload to a store would be missed.
    """
    shared_dir = cluster.pki.state_dir
    cluster_dir = shared_dir / "clusters" / cluster.name
    try:
        if shared_dir.is_dir():
            make_private_dir(cluster_dir)
    except OSError as error:
        # A full or read-only disk must not prevent a backup. If this user can't access the state directory at all,
        # continue as on a machine without one.
        if isinstance(error, PermissionError) and os.access(shared_dir, os.X_OK):
            raise unusable_pki_file_error(
                f"{cluster_dir} can't be used: {error.strerror}",
                "give all files to the user that runs the flows, as root: "
                + shlex.join(["chown", "-R", str(os.geteuid()), str(shared_dir)]),
            ) from error
    return cluster_dir


def make_private_dir(directory: Path) -> None:
    """Create a directory and its missing parents with mode 0700 and the owner of the existing parent."""
    for path in reversed((directory, *directory.parents)):
        if not path.is_dir():
            with pin_directory(path.parent) as parent:
                (parent / path.name).mkdir(mode=0o700, exist_ok=True)
                descriptor = os.open(parent / path.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                inherit_owner(descriptor, parent.stat())
                os.close(descriptor)
                with suppress(PermissionError):  # a parent that this user can write, but not read
                    fsync_directory(parent)


def read_local_file(path: Path, *, private: bool) -> bytes | None:
    """The content of a file; None if it does not exist.

    Args:
        path: The file; a symbolic link is followed (mounted secrets are links).
        private: Require that only its owner can read it, as ssh does for its keys.

    Raises:
        PkiError: The file can't be read, or it is private and its permissions are too open.
    """
    try:
        with path.open("rb") as file:
            if private:
                _check_private(path, os.fstat(file.fileno()), 0o600)
            return file.read()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise unusable_pki_file_error(f"{path} can't be read: {error.strerror}", "check its owner and mode") from error


def write_file_atomically(path: Path, data: bytes, mode: int, *, replace: bool = True) -> None:
    """Replace a file atomically: it is synced to disk, with its mode, before it is renamed.

    As root, an existing file keeps its owner, unless any user could have created it. Otherwise, it gets the owner of
    the directory. A link at its name is replaced, not followed. For a path that the operator has chosen, use
    :mod:`tasks.base.local.output_files`.

    Args:
        replace: If false, it is an error if the file exists.

    Raises:
        PkiError: The file can't be written, for example to a full or read-only disk; the previous file is unchanged.
    """
    try:
        with pin_directory(path.parent) as directory:
            target, temporary = directory / path.name, directory / f".{path.name}.tmp"
            temporary.unlink(missing_ok=True)
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(data)
                    os.fchmod(descriptor, mode)
                    is_shared = directory.stat().st_mode & stat.S_IWOTH
                    inherit_owner(descriptor, target.lstat() if target.exists() and not is_shared else directory.stat())
                rename_durably(temporary, target, replace=replace)
            except OSError:
                temporary.unlink(missing_ok=True)
                raise
    except OSError as error:
        raise PkiError(
            f"could not write {path}: {error.strerror}",
            state="the previous file is unchanged",
            remedy="check the disk",
        ) from error


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Lock the directory against other processes on this machine. The lock ends with the process."""
    with hold_lock_file(directory / ".lock"):
        yield
        if on_change := state_dir_change_hooks.get(directory):
            on_change()


def local_command_lock_path(directory: Path, command: str) -> Path:
    """Return the file that a command locks in a cluster's state directory. It stays after the command has ended."""
    return directory / f"{command}.lock"


@contextmanager
def hold_local_command_lock(directory: Path, command: str, timeout: float = 0.0) -> Iterator[None]:
    """Hold a lock that the kernel releases when the process ends.

    Args:
        directory: The cluster's state directory, see :func:`tasks.base.local.state_dir.cluster_state_dir`.
        command: The command; the lock file is named after it.
        timeout: Seconds to wait for another process that holds the lock.

    Raises:
        LockHeld: Another process holds the lock.
        InputError: The directory can't be written.
    """
    path = local_command_lock_path(directory, command)
    try:
        make_private_dir(directory)
        file = open_regular_file(path, create_mode=0o600)
    except OSError as error:
        raise InputError(
            f"could not write {path}: {error.strerror}",
            remedy="make pki.state_dir writable for this user",
        ) from error
    with file:
        if timeout > 0 and not try_lock(file):
            emit("info", f"waiting for another {command} of this cluster to end")
        if not try_lock(file, timeout):
            raise LockHeld(
                f"another {command} of this cluster is running on this machine",
                state="nothing was touched",
                remedy="wait until it ends, then run this again",
            )
        yield
