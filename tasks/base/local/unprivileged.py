"""Run etcd's programs on this machine without root's rights: they parse data from elsewhere.

Root runs them with a user ID that no account has, so that no other process can read their memory or their files. That
user can't enter our private directories, nor perhaps root's home. So it gets each file as an open descriptor, and uses
it as ``/proc/self/fd/N``, a path that passes through no directory above the file (proc_pid_fd(5)).
"""

import os
import stat
import subprocess
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

from tasks.base.output.progress import emit
from tasks.errors import SnapshotError

#: User and group ID. In a range that nothing assigns (systemd.io/UIDS-GIDS), but that containers have.
UNPRIVILEGED_ID = 65529
#: Runs the command after it as that user. Python's own way needs fork(2), which is not safe next to gRPC's threads.
DROP_ROOT_COMMAND = (
    "setpriv",
    f"--reuid={UNPRIVILEGED_ID}",
    f"--regid={UNPRIVILEGED_ID}",
    "--clear-groups",
    "--no-new-privs",
)
_ENVIRONMENT = {"PATH": "/usr/bin:/bin"}


@cache
def can_drop_root() -> bool:
    """Whether this process is root, and may change its user. In a container without capabilities, it may not."""
    if os.geteuid() != 0:
        return False
    probe = ["/bin/sh", "-c", '"$@" true', "sh", *DROP_ROOT_COMMAND]
    result = subprocess.run(probe, env=_ENVIRONMENT, capture_output=True, text=True, check=False)  # noqa: S603 - fixed
    if result.returncode:
        emit("warning", f"etcd's programs run as root on this machine: {result.stderr.strip()}")
    return result.returncode == 0


class UnprivilegedLaunch(ExitStack):
    """What one program may use. Each method returns the path that the program needs; end it within the block.

    The methods raise ``SnapshotError`` if a file can't be handed over.
    """

    def __init__(self) -> None:
        super().__init__()
        self._descriptors: list[int] = []

    @property
    def launcher(self) -> tuple[str, ...]:
        """The words in front of its command."""
        return DROP_ROOT_COMMAND if can_drop_root() else ()

    @property
    def process_options(self) -> dict[str, Any]:
        """Arguments for ``subprocess``. Our environment is not passed on: it may have secrets."""
        return {"env": _ENVIRONMENT, "pass_fds": self._descriptors}

    def share_program(self, program: Path) -> str:
        """Let it run a program."""
        if not os.access(program, os.X_OK):
            raise SnapshotError(
                f"{program} can't be started",
                state="nothing was changed",
                remedy="if its file system is mounted noexec, set etcd.release.cache to a directory on another one",
            )
        return f"{self._share(program.parent, add_mode=stat.S_IXOTH)}/{program.name}"

    def share_file(self, file: Path) -> str:
        """Let it read a file in a private directory."""
        return self._share(file, add_mode=stat.S_IROTH)

    def lend_directory(self, directory: Path) -> str:
        """Let it write to a directory inside a private one, until the block ends. Don't use paths in it meanwhile."""
        if can_drop_root():
            self.callback(_take_back_directory, directory)
            try:
                for path in (*directory.rglob("*"), directory):
                    os.chown(path, UNPRIVILEGED_ID, UNPRIVILEGED_ID, follow_symlinks=False)
            except OSError as error:
                raise _handover_error(directory, error) from error
        return self._share(directory)

    def _share(self, path: Path, add_mode: int = 0) -> str:
        if not can_drop_root():
            return str(path.absolute())
        try:
            descriptor = os.open(path, os.O_RDONLY)
            self.callback(os.close, descriptor)
            mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
            if add_mode & ~mode:
                os.fchmod(descriptor, mode | add_mode)
        except OSError as error:
            raise _handover_error(path, error) from error
        self._descriptors.append(descriptor)
        return f"/proc/self/fd/{descriptor}"


def _handover_error(path: Path, error: OSError) -> SnapshotError:
    return SnapshotError(
        f"{path} can't be handed to the user {UNPRIVILEGED_ID}, which runs etcd instead of root: {error.strerror}",
        state="this says nothing about the snapshot",
        remedy="use a local file system for it, or run this as another user than root",
    )


def _take_back_directory(directory: Path) -> None:
    """Make a tree ours again, from the top, so that it can't change meanwhile. Links in it are removed."""
    if directory.stat().st_uid == UNPRIVILEGED_ID:
        os.chown(directory, 0, 0)
        directory.chmod(0o700)
    for path in directory.iterdir():
        status = path.lstat()
        if stat.S_ISDIR(status.st_mode):
            _take_back_directory(path)
        elif not stat.S_ISREG(status.st_mode):
            path.unlink()
        elif status.st_uid == UNPRIVILEGED_ID:
            os.chown(path, 0, 0)
