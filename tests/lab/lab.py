"""A lab: hosts on two switches in a separate network namespace, cleaned up even after a kill -9.

Each lab has an id, so several can run in parallel, all with the same addresses: 198.18.0.0/24 and
198.18.1.0/24 (reserved for tests, RFC 2544), fd00:198:18::/64 and fd00:198:18:1::/64. This machine is .1 in each.
"""

import contextlib
import functools
import json
import os
import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

from tests.lab import base, cgroups
from tests.lab.hosts import LabHost
from tests.lab.machine import LabContext
from tests.lab.system import (
    NETNS_DIR,
    LabError,
    Process,
    ancestor_pids,
    delete_namespace,
    enter_namespace,
    hold_file_lock,
    missing_requirement,
    processes_in,
    run,
    run_outside_lab,
    unmount_below,
    wait_until,
)

LABS = Path(os.environ.get("ETCD_FLOWS_LAB_DIR", "/var/tmp/etcd-flows-lab"))
PREFIX = "efl-"


def lab_unavailable_reason() -> str | None:
    """Return why no lab can run on this machine, or None if one can."""
    reason = missing_requirement()
    if reason is None and not base.Image().path.is_dir() and shutil.which("debootstrap") is None:
        reason = "the hosts' base image is not made yet and package debootstrap is missing (make lab-tools installs it)"
    return reason


class Lab:
    """Hosts that boot on demand. The lab ends with this process, or with ``make lab-down`` if ``keep`` is set.

    With ``in_memory``, the hosts' disks are in this machine's memory, which is faster.
    """

    def __init__(self, lab_id: str, keep: bool = False, in_memory: bool = False) -> None:
        if reason := lab_unavailable_reason():
            raise LabError(reason)
        self.id = lab_id
        self.namespace = PREFIX + lab_id
        self.directory = LABS / lab_id
        self.keep = keep
        self.hosts: list[LabHost] = []
        self.client_key = self.directory / "id_ed25519"
        self._bases: dict[base.Image, Path] = {}
        with hold_file_lock(LABS / ".lock"):
            if self.directory.exists():
                raise LabError(f"there is a lab {lab_id} already (python -m tests.lab down {lab_id})")
            self.directory.mkdir(mode=0o755)
            if in_memory:
                run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", self.directory)
            self.save_state()
        self._build_network()
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", f"lab {lab_id}", "-f", self.client_key)

    def _build_network(self) -> None:
        run("ip", "netns", "add", self.namespace)
        batch = ["link set lo up"]
        for index, prefix6 in enumerate(("fd00:198:18::1/64", "fd00:198:18:1::1/64")):
            batch += [
                # a bridge without a fixed MAC address changes it whenever a port is added or removed
                f"link add br{index} address 02:00:5e:{index:02x}:00:fe type bridge forward_delay 0",
                f"addr add 198.18.{index}.1/24 dev br{index}",
                f"link set br{index} up",
                f"addr add {prefix6} dev br{index} nodad",
            ]
        run("ip", "-n", self.namespace, "-batch", "-", stdin="\n".join(batch))

    def save_state(self) -> None:
        """Write the lab's processes to its state file atomically, for cleaning up after a kill."""
        owner = None if self.keep else Process.from_pid(os.getpid())
        processes = [p for host in self.hosts for p in (host.init, host.nspawn, *host.helpers) if p is not None]
        state = {"owner": asdict(owner) if owner else None, "processes": [asdict(process) for process in processes]}
        temporary = self.directory / f".lab.json.{os.getpid()}.{id(processes)}"
        temporary.write_text(json.dumps(state))
        temporary.replace(self.directory / "lab.json")

    def enter(self) -> None:
        """Move this process into the lab's network permanently; call it before starting other threads."""
        enter_namespace(self.namespace)

    def boot_fresh_hosts(
        self, count: int, images: Sequence[base.Image] = (base.Image(),), *, real_power_cuts: bool = False
    ) -> list[LabHost]:
        """Return ``count`` booted hosts with pristine disks; used hosts are replaced with new ones of the same name.

        Args:
            images: The system of each host, in order; repeated if there are more hosts.
            real_power_cuts: Whether a power cut loses all unsynced data; see :class:`tests.lab.machine.Machine`.
        """
        for image in images:
            if image not in self._bases:
                self._bases[image] = run_outside_lab(functools.partial(base.ensure_image, image))
        place = LabContext(self.id, self.directory, self.namespace, self.client_key, self.save_state)
        hosts = self.hosts[:count]
        for number in range(len(self.hosts) + 1, count + 1):
            hosts.append(LabHost(place, number))
            self.hosts.append(hosts[-1])
        bases = {host.number: self._bases[images[index % len(images)]] for index, host in enumerate(hosts)}

        def prepare(host: LabHost) -> None:
            host.base = bases[host.number]
            host.has_real_power_cuts = real_power_cuts
            if host.directory.exists():
                host.reset()
                host.used = False
            else:
                host.create()
            host.boot()

        # Surplus hosts would respond at addresses that a test expects to be unreachable.
        # A power cut would mount their shared directories again, which ended with the test that shared them.
        idle = self.hosts[count:]
        with ThreadPoolExecutor(max(1, len(self.hosts))) as pool:
            list(pool.map(prepare, hosts))
            list(pool.map(LabHost.reset, [host for host in idle if host.running]))
        for host in hosts:
            host.used = True
        for host in idle:
            host.used = True
        return hosts

    def write_known_hosts(self, path: Path, hosts: list[LabHost] | None = None) -> Path:
        """Write a known_hosts file for these hosts, by default all, and return its path."""
        path.write_text("".join(host.known_hosts_lines() for host in hosts or self.hosts))
        return path

    def make_cluster_config(self, name: str, hosts: list[LabHost], **keys: Any) -> dict[str, Any]:
        """Return a cluster file's content (root over SSH, pinned host keys, few retries); keywords add keys."""
        return {"name": name, "hosts": [host.ssh_spec() for host in hosts], "retries": {"attempts": 4}} | keys

    def close(self) -> None:
        """Cut the power of all hosts, and remove the lab."""
        with ThreadPoolExecutor(max(1, len(self.hosts))) as pool:
            list(pool.map(LabHost.destroy, [host for host in self.hosts if host.directory.exists()]))
        remove_lab(self.id)


# --- abandoned labs -------------------------------------------------------------------------------------------------


def _state(lab_id: str) -> dict[str, Any]:
    try:
        state: dict[str, Any] = json.loads((LABS / lab_id / "lab.json").read_text())
    except OSError, ValueError:
        return {"owner": {"pid": 0, "start": 0}, "processes": []}
    return state


def list_lab_ids() -> list[str]:
    """Return the ids of all labs on this machine, including abandoned ones."""
    lab_ids = {entry.name for entry in LABS.iterdir() if entry.is_dir()} if LABS.is_dir() else set()
    spaces = {entry.name for entry in NETNS_DIR.iterdir()} if NETNS_DIR.is_dir() else set()
    return sorted(
        lab_ids | {name.removeprefix(PREFIX).partition("-etcd-")[0] for name in spaces if name.startswith(PREFIX)}
    )


def is_abandoned(lab_id: str) -> bool:
    """Return whether the lab's owner process has ended; a lab created with ``keep`` is never abandoned."""
    owner = _state(lab_id)["owner"]
    return owner is not None and not Process(**owner).is_running


def remove_lab(lab_id: str, kill_namespace_processes: bool = True) -> None:
    """Remove a lab in any state, with its processes, mounts, namespaces and disks.

    Args:
        kill_namespace_processes: Also kill the processes in the lab's own namespace, such as servers of a killed test
            run. This process and its ancestors are never killed.
    """
    for process in [*(Process(**entry) for entry in _state(lab_id)["processes"]), *cgroups.list_processes(lab_id)]:
        process.kill()
    names = [n.name for n in NETNS_DIR.iterdir()] if NETNS_DIR.is_dir() else []
    lab_namespaces = [n for n in names if n.startswith(f"{PREFIX}{lab_id}-etcd-")]
    protected_pids = ancestor_pids()
    for name in [*lab_namespaces, *([PREFIX + lab_id] if kill_namespace_processes else [])]:
        # Every process in this namespace belongs to the lab, even if its id was not saved.
        for process in processes_in(name):
            if process.pid not in protected_pids:
                process.kill()
    with contextlib.suppress(LabError):
        wait_until("processes are gone", lambda: not any(processes_in(name) for name in lab_namespaces), 10)
    directory = LABS / lab_id
    unmount_below(directory)
    for name in [*lab_namespaces, PREFIX + lab_id]:
        delete_namespace(name)
    cgroups.remove(lab_id)
    shutil.rmtree(directory, ignore_errors=True)


def remove_abandoned_labs() -> list[str]:
    """Remove the labs of killed test runs, and return their ids."""
    with hold_file_lock(LABS / ".lock"):
        abandoned_ids = [lab_id for lab_id in list_lab_ids() if is_abandoned(lab_id)]
        for lab_id in abandoned_ids:
            remove_lab(lab_id)
    return abandoned_ids
