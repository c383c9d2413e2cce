"""Process trees from ``/proc``, and running a command as an unprivileged user."""

import contextlib
import os
from contextlib import suppress
from pathlib import Path

#: Prefix of a command that root runs as the user nobody.
NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")


def process_tree(pid: int) -> list[int]:
    """Return ``pid`` and the ids of all its descendants; processes may end while they are listed."""
    children: list[str] = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                children += (thread / "children").read_text().split()
    pids = [pid]
    for child in children:
        pids += process_tree(int(child))
    return pids


def processes_using(directory: Path) -> dict[int, int]:
    """Return the user ID of each other process that has this directory or a file below it open, by process ID."""
    users = dict[int, int]()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(OSError):
                    if descriptor.readlink().is_relative_to(directory):
                        users[int(process.name)] = int((process / "status").read_text().split("Uid:")[1].split()[0])
    users.pop(os.getpid(), None)
    return users
