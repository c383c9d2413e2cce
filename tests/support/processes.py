"""Process trees from ``/proc``, and running a command as an unprivileged user."""

from __future__ import annotations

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
