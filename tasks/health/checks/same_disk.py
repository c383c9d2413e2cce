"""Whether the backups would be lost together with a member's disk.

A directory store is on this machine, so that takes a member on this machine. Where the server of a bucket keeps its
data can't be seen.
"""

import socket
from collections.abc import Iterator
from contextlib import suppress
from os import major, minor
from pathlib import Path
from urllib.parse import urlsplit

from tasks.base.config.cluster import is_loopback_address
from tasks.base.findings import Finding
from tasks.base.host_names import format_host_names
from tasks.base.messages import Message, Options, offer
from tasks.base.output.promises import BACKUP_PROMISES
from tasks.base.overrides import Override
from tasks.health.model import Check
from tasks.health.observe import Observation, each_host
from tasks.machines.etcd.members import ClusterView

_BLOCK_DEVICES = Path("/sys/dev/block")
_LISTENING = "0A"  # the state of a socket in /proc/net/tcp


def _backups_in_directories(observation: Observation) -> Iterator[tuple[Observation, list[Path]]]:
    """Yield the directories of the stores, if there is a backup, and no other kind of store."""
    stores = observation.cluster.snapshots.stores
    directories = [store.directory for store in stores if store.directory]
    has_backup = any(catalog.newest_backup for catalog in observation.catalogs)
    if has_backup and len(directories) == len(stores) and observation.advice.is_healthy:
        yield observation, directories


def _same_disk_findings(observation: Observation, directories: list[Path]) -> Iterator[Finding]:
    """A member's own disks are that of its data, and that of its system."""
    data_dirs = dict(_list_local_members(observation))
    member_disks = {disk for data_dir in data_dirs.values() for disk in find_disks(data_dir) | find_disks(Path("/"))}
    if any(member_disks.isdisjoint(find_disks(directory)) for directory in directories):
        return
    text = (
        f"the only backups, in {', '.join(map(str, directories))}, are on the same disk as "
        f"{format_host_names(sorted(data_dirs))}, and would be lost with it"
    )
    if Override.SAME_DISK in observation.accept:
        yield Finding.of("waived", text)
        return
    remedy = Message(
        "add an off-site store to snapshots.stores, such as a bucket or a mounted share",
        offer("; for a test cluster, use ", Options("--accept", Override.SAME_DISK)),
    )
    yield Finding.warning(text, remedy)


def _list_local_members(observation: Observation) -> Iterator[tuple[str, Path]]:
    """Yield the members that run on this machine, each with its data directory; without SSH, that is taken as ``/``."""
    if not observation.state:
        yield from ((name, Path("/")) for name, view in observation.views.items() if _has_local_peer_port(view))
    for host, facts in each_host(observation):
        if host.connection == "local" or facts.boot == _identify_this_system():
            yield host.name, Path(facts.data_dir.path or host.paths.data_dir)


def _identify_this_system() -> str | None:
    """Return what ``HostFacts.boot`` is for this machine; None except on Linux."""
    with suppress(OSError):
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {Path('/proc/self/ns/pid').readlink()}"
    return None


def _has_local_peer_port(view: ClusterView) -> bool:
    """A client port on this machine is no evidence: it may be forwarded."""
    urls = [
        urlsplit(url) for entry in view.members if entry.member_id == view.status.member_id for url in entry.peer_urls
    ]
    return any(url.port in _list_listening_ports() and _is_own_address(url.hostname or "") for url in urls)


def _list_listening_ports() -> set[int]:
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()]
    return {int(address.rpartition(":")[2], 16) for _, address, _, state, *_ in rows if state == _LISTENING}


def _is_own_address(name: str) -> bool:
    """Connecting a datagram socket sends nothing, and selects the address itself as the source only if it is ours."""
    with suppress(OSError, UnicodeError):
        family, kind, _, _, address = socket.getaddrinfo(name, 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return is_loopback_address(str(address[0])) or probe.getsockname()[0] == address[0]
    return False


def find_disks(path: Path) -> set[Path]:
    """Return the disks below a path's file system, through partitions and volumes; without any, its device number.

    Of a path that this user can't see, the nearest directory above it counts.
    """
    device = next(directory for directory in (path, *path.parents) if directory.exists()).stat().st_dev
    return _resolve_disks(_BLOCK_DEVICES / f"{major(device)}:{minor(device)}")


def _resolve_disks(link: Path) -> set[Path]:
    device = link.resolve()
    if (device / "partition").exists():
        return _resolve_disks(device.parent)
    return {disk for lower in device.glob("slaves/*") for disk in _resolve_disks(lower)} or {device}


CHECKS = (Check("backups/same-disk", _backups_in_directories, _same_disk_findings, warning_breaks=BACKUP_PROMISES),)
