"""A control group for each host.

``systemd-nspawn --keep-unit`` takes the caller's group as its own. Hosts booted from one shell would then share
one tree, and one host's systemd removes, or waits for, the groups of another's units of the same name.
"""

import contextlib
import shlex
from pathlib import Path

from tests.lab.system import Process

_TOP = "etcd-flows-lab"


def _hierarchies() -> list[Path]:
    """Return the hierarchies in which systemd tracks units: cgroup v2, and v1's name=systemd."""
    mount_points = []
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        mount_fields, _, right = line.partition(" - ")
        kind, _, options = right.split(" ", 2)
        if kind == "cgroup2" or (kind == "cgroup" and "name=systemd" in options):
            mount_points.append(Path(mount_fields.split()[4]))
    return mount_points


def wrap_in_cgroup(lab_id: str, host: str, argv: list[str]) -> list[str]:
    """Return a command that runs ``argv`` in the host's control group, with the same process id."""
    groups = [shlex.quote(str(top / _TOP / lab_id / host)) for top in _hierarchies()]
    steps = [f"mkdir -p {group} && echo $$ >{group}/cgroup.procs" for group in groups]
    return ["sh", "-ec", "\n".join([*steps, 'exec "$@"']), "sh", *argv]


def list_processes(lab_id: str) -> list[Process]:
    """Return the ids of all processes on a lab's hosts."""
    numbers = {
        int(word)
        for top in _hierarchies()
        for listing in (top / _TOP / lab_id).rglob("cgroup.procs")
        for word in _read_words(listing)
    }
    return [process for number in numbers if (process := Process.from_pid(number))]


def _read_words(listing: Path) -> list[str]:
    try:
        return listing.read_text().split()
    except OSError:
        return []


def remove(lab_id: str, host: str = "") -> None:
    """Remove the empty control groups of a host, or of a whole lab."""
    for top in _hierarchies():
        start = top / _TOP / lab_id / host
        groups = sorted((path for path in start.rglob("*") if path.is_dir()), key=lambda path: -len(path.parts))
        for group in [*groups, start, *([top / _TOP] if not host else [])]:
            with contextlib.suppress(OSError):
                group.rmdir()
