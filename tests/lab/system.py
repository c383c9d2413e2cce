"""The Linux features that the lab needs: namespaces, mounts, locks, and process handles that survive reused ids."""

import contextlib
import ctypes
import fcntl
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

NETNS_DIR = Path("/run/netns")
CLONE_NEWNET = 0x40000000
_CAP_SYS_ADMIN = 21
_libc = ctypes.CDLL(None, use_errno=True)
#: Numbers of system calls, the same on all architectures. Portable builds of Python, such as conda's, lack them.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


class LabError(Exception):
    """The lab itself failed, not the product."""


def run(*argv: str | Path, stdin: str | None = None, check: bool = True, timeout: float = 120.0) -> str:
    """Run a command on this machine, and return its output.

    Raises:
        LabError: It failed (and ``check`` is set) or took longer than ``timeout`` seconds.
    """
    words = [str(word) for word in argv]
    try:
        result = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=timeout, check=False)
    except (subprocess.TimeoutExpired, OSError) as error:
        raise LabError(f"{' '.join(words)}: {error}") from error
    if check and result.returncode != 0:
        raise LabError(f"{' '.join(words)}: exit {result.returncode}: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout


def missing_mount_requirement(purpose: str) -> str | None:
    """Return why this process can't mount anything, or None if it can; ``purpose`` is the subject of that sentence."""
    if os.geteuid() != 0:
        return f"{purpose} needs root"
    status = Path("/proc/self/status").read_text()
    effective = int(next(line.split()[1] for line in status.splitlines() if line.startswith("CapEff")), 16)
    if not effective >> _CAP_SYS_ADMIN & 1:
        return "root may not make namespaces and mounts here (CAP_SYS_ADMIN is missing)"
    return None


def missing_requirement() -> str | None:
    """Return why no lab can run on this machine, or None if one can."""
    if reason := missing_mount_requirement("the lab of real hosts"):
        return reason
    tools = {"systemd-nspawn": "systemd-container", "ip": "iproute2", "ssh-keygen": "openssh-client"}
    missing_packages = sorted(package for tool, package in tools.items() if shutil.which(tool) is None)
    return (
        f"packages are missing: {' '.join(missing_packages)} (make lab-tools installs them)"
        if missing_packages
        else None
    )


# --- processes ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Process:
    """A process, identified by its id and start time.

    Args:
        start: Start time in clock ticks since boot (proc(5), field 22 of stat).
    """

    pid: int
    start: int

    @classmethod
    def from_pid(cls, pid: int) -> Process | None:
        """Return the process that currently has this id, or None."""
        try:
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            return None
        return None if fields[0] in (b"Z", b"X") else cls(pid, int(fields[19]))

    @property
    def is_running(self) -> bool:
        """Whether the process is still running; a zombie is not."""
        return Process.from_pid(self.pid) == self

    def kill(self) -> None:
        """Send SIGKILL unless the id was reused; the pidfd prevents a race between the check and the signal."""
        with contextlib.suppress(ProcessLookupError):
            descriptor = open_pidfd(self.pid)
            try:
                if self.is_running:
                    _system_call(_PIDFD_SEND_SIGNAL, descriptor, signal.SIGKILL, 0, 0)
            finally:
                os.close(descriptor)


def open_pidfd(pid: int) -> int:
    """Return a descriptor of a process, which becomes readable when it ends."""
    return _system_call(_PIDFD_OPEN, pid, 0)


def _system_call(*numbers: int) -> int:
    result: int = _libc.syscall(*map(ctypes.c_long, numbers))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def processes_in(namespace: str) -> list[Process]:
    """Return all processes in the named network namespace."""
    try:
        namespace_inode = (NETNS_DIR / namespace).stat()
    except OSError:
        return []
    processes = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        with contextlib.suppress(OSError):
            if not os.path.samestat((entry / "ns/net").stat(), namespace_inode):
                continue
            if process := Process.from_pid(int(entry.name)):
                processes.append(process)
    return processes


def find_init(namespace: str) -> Process | None:
    """Return the init of the container in a network namespace: process 1 of a PID namespace directly below ours."""
    depth = len(_namespace_pids("self")) + 1
    for process in processes_in(namespace):
        with contextlib.suppress(OSError, StopIteration):
            numbers = _namespace_pids(str(process.pid))
            if len(numbers) == depth and numbers[-1] == "1":
                return process
    return None


def _namespace_pids(process: str) -> list[str]:
    """Return the ids of a process in its PID namespaces, the innermost last."""
    status = Path(f"/proc/{process}/status").read_text()
    return next(line.split()[1:] for line in status.splitlines() if line.startswith("NSpid:"))


def ancestor_pids() -> set[int]:
    """Return the ids of this process and its ancestors."""
    pids, pid = set(), os.getpid()
    while pid > 0 and pid not in pids:
        pids.add(pid)
        with contextlib.suppress(OSError, IndexError, ValueError):
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return pids


def wait_until(description: str, condition: Callable[[], bool], timeout: float, max_interval: float = 0.5) -> None:
    """Poll until the condition is true: 30 times a second at first, then less often.

    Many conditions query a server or a host, which costs more CPU time than the work that is waited for.

    Args:
        description: The condition in words, for the error message.
        timeout: Seconds.
        max_interval: The longest pause between two polls, in seconds.

    Raises:
        LabError: The condition is still false after ``timeout`` seconds.
    """
    start = time.monotonic()
    while not condition():
        elapsed = time.monotonic() - start
        if elapsed > timeout:
            raise LabError(f"gave up after {timeout:.0f} s waiting until {description}")
        time.sleep(min(max(0.03, elapsed / 10), max_interval))


# --- network namespaces ---------------------------------------------------------------------------------------------


_original_namespace: int | None = None  # the network namespace of this process before it entered a lab


def _setns(descriptor: int) -> None:
    if _libc.setns(descriptor, CLONE_NEWNET) != 0:
        code = ctypes.get_errno()
        raise LabError(f"setns: {os.strerror(code)}")


def enter_namespace(namespace: str) -> None:
    """Move the calling thread, and all that it starts later, into a network namespace permanently."""
    global _original_namespace
    if _original_namespace is None:
        _original_namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    with (NETNS_DIR / namespace).open() as handle:
        _setns(handle.fileno())


def run_in_namespace[T](namespace: str, work: Callable[[], T]) -> T:
    """Call ``work`` in a temporary thread in a network namespace, and return its result."""
    with (NETNS_DIR / namespace).open() as handle:
        return _run_in_thread(handle.fileno(), work)


def run_outside_lab[T](work: Callable[[], T]) -> T:
    """Call ``work``, such as a download, in the original network namespace, even after :func:`enter_namespace`."""
    return work() if _original_namespace is None else _run_in_thread(_original_namespace, work)


def _run_in_thread[T](descriptor: int, work: Callable[[], T]) -> T:
    results: list[T] = []
    errors: list[BaseException] = []

    def body() -> None:
        try:
            _setns(descriptor)
            results.append(work())
        except BaseException as error:  # noqa: BLE001 - handed to the caller
            errors.append(error)

    thread = threading.Thread(target=body, daemon=True)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]


def delete_namespace(name: str) -> None:
    """Remove a named network namespace, if it exists."""
    if (NETNS_DIR / name).exists():
        run("ip", "netns", "del", name, check=False)


# --- mounts and locks -----------------------------------------------------------------------------------------------


def mounts_below(directory: Path) -> list[str]:
    """Return the mount points at or below a directory, innermost first."""
    points = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    unescaped_points = [point.replace("\\040", " ") for point in points]
    return [p for p in reversed(unescaped_points) if p == str(directory) or p.startswith(f"{directory}/")]


def thaw_below(directory: Path) -> None:
    """Unfreeze the disks mounted below a directory: a frozen disk blocks its processes and can't be unmounted."""
    for point in mounts_below(directory)[:-1]:
        subprocess.run(["fsfreeze", "--unfreeze", point], capture_output=True, check=False)


def unmount_below(directory: Path) -> None:
    """Unmount everything at or below a directory; busy mounts are detached."""
    thaw_below(directory)
    for point in mounts_below(directory):
        if subprocess.run(["umount", point], capture_output=True, check=False).returncode != 0:
            subprocess.run(["umount", "-l", point], capture_output=True, check=False)


@contextlib.contextmanager
def hold_file_lock(path: Path) -> Iterator[None]:
    """Hold a lock between processes during the block; it is released when its holder dies."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as handle:
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield
