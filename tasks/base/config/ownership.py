"""Files that a command finds without an explicit path must not come from other users of this machine.

A cluster file decides which secrets are sent where, and Prefect's settings decide which server gets the shared keys.
Git has the same rule for repositories (``safe.directory``).
"""

import os
import stat
import sys
from functools import cache
from pathlib import Path
from typing import Any

from tasks.errors import InputError

#: Prefect reads its settings from these files in the working directory.
PREFECT_SETTINGS_FILES = (".env", "prefect.toml", "pyproject.toml")


def is_trusted_user(uid: int) -> bool:
    """Whether a user is root, this user, the one who ran sudo, or the owner of this code."""
    if os.geteuid() == 0 and os.environ.get("SUDO_UID") == str(uid):
        return True
    # A command that runs as the service has the one who ran sudo as its saved user.
    return uid in (0, os.geteuid(), os.getresuid()[2], Path(__file__).stat().st_uid)


def describe_foreign_control(path: Path) -> str:
    """Say how another user decides what a file or directory contains; empty if none does, or could by creating it.

    In addition to the users of :func:`is_trusted_user`, the group of a file that one of them has made writable for it
    is trusted.
    """
    try:
        directory = path.parent.stat()
    except OSError:
        return ""
    try:
        entry, target = path.lstat(), path.stat()
    except OSError:  # its owner may have moved it away for this moment
        is_shared = not is_trusted_user(directory.st_uid) or _is_writable_by_all(path.parent, directory)
        return "another user can create it in its directory" if is_shared else ""
    for owner in (entry.st_uid, target.st_uid):
        if not is_trusted_user(owner):
            return f"it belongs to another user (uid {owner})"
    if _is_writable_by_all(path, target):
        return "every user can change it"
    if not is_trusted_user(directory.st_uid):
        return f"another user (uid {directory.st_uid}) owns its directory, and can replace it"
    if _is_writable_by_all(path.parent, directory) and not directory.st_mode & stat.S_ISVTX:
        return "every user can replace it in its directory"
    return ""


def _is_writable_by_all(path: Path, status: os.stat_result) -> bool:
    """The mode means nothing on a read-only mount: Kubernetes gives that of a ConfigMap the mode 2777."""
    if not status.st_mode & stat.S_IWOTH:
        return False
    try:
        return not os.statvfs(path).f_flag & os.ST_RDONLY
    except OSError:
        return True


@cache
def refuse_foreign_prefect_settings() -> None:
    """From now on, opening one of :data:`PREFECT_SETTINGS_FILES` of another user raises ``InputError``.

    Prefect has no option to ignore them, and reads them again and again, so a check at the start would miss a file that
    appears later. Python reports each file before it is opened (``open`` in its table of audit events).
    """

    def check(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or not isinstance(arguments[0], (str, Path)):
            return
        if not str(arguments[0]).endswith(PREFECT_SETTINGS_FILES):
            return
        file = Path(arguments[0]).absolute()
        if file.name in PREFECT_SETTINGS_FILES and (problem := describe_foreign_control(file)):
            raise InputError(
                f"Prefect would take its settings from {file}, but {problem}", remedy="run this in another directory"
            )

    sys.addaudithook(check)
