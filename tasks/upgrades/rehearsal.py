"""Rehearse an upgrade: copies of all members' data run as a cluster of their own, which is upgraded first.

Whether an upgrade works depends on the cluster's history (rule 43), which no check of versions can see. The copies keep
their member ids, names and addresses. They run on the drill machine, in a network namespace that has only a loopback
device with these addresses: nothing leaves it, so they never reach the real members. Their certificates come from a CA
that exists only for the rehearsal.

The members keep serving while they are copied, so the copies differ. The leader is copied last: as long as it stays the
leader, its log has all entries that any copy has. It starts first, with just enough others for a quorum (rule 45).

Where that is impossible, a snapshot is upgraded through the same versions, as a single member on this machine.
"""

from __future__ import annotations

import contextlib
import hashlib
import shlex
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from tasks.config.cluster import Cluster, DrillHost, Host
from tasks.errors import EtcdFlowsError, SnapshotError
from tasks.etcd.config import render_etcd_env
from tasks.etcd.versions import minor_version_of
from tasks.hosts.facts import HostFacts
from tasks.pki.client import ClientCertPaths
from tasks.snapshots.backup.data_dir_copy import DataDirListing, list_remote_data_dir
from tasks.snapshots.backup.source_member import SnapshotSources, find_snapshot_sources, get_operator_client_files
from tasks.snapshots.backup.take_snapshot import open_snapshot_capture
from tasks.snapshots.database.contents import SECTOR_BYTES
from tasks.snapshots.format.manifest import new_snapshot_id
from tasks.snapshots.verify.remote_scratch import ETCD_BINARIES_DISK_BYTES, RemoteScratchDir, remote_scratch_directory
from tasks.snapshots.verify.temporary_member import MEMBER_DISK_OVERHEAD_BYTES, local_scratch_directory
from tasks.ssh.shell import open_shell
from tasks.ssh.transfer import pull_file, push_file
from tasks.upgrades.sandbox_cluster import (
    ENTER_SANDBOX_COMMAND,
    SandboxCluster,
    SandboxMemberFailed,
    create_sandbox_network,
)

PhaseDoneCallback = Callable[[str, float], None]

#: Attempts to copy all members without a change of the leader.
_ATTEMPTS = 3
_LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class RehearsedVersion:
    """A version that all copies reached."""

    version: str
    # By member: from the stop of its copy until that served reads and writes again. In the first version, which is no
    # upgrade, the last ones to start have not run before.
    restart_seconds: tuple[tuple[str, float], ...]
    differences: str = ""  # what differs from before the upgrade, or between the members; empty if nothing does


@dataclass(frozen=True)
class UpgradeRehearsal:
    """The result of a rehearsal."""

    versions: tuple[RehearsedVersion, ...]
    failure: str = ""  # what failed, with member, version and the reason in etcd's log; empty if the upgrade worked
    snapshot_only_reason: str = ""  # why only a snapshot was upgraded; empty if the whole cluster was
    machine: str = ""  # where it ran; empty for this machine
    seconds: float = 0.0

    @property
    def ok(self) -> bool:
        """Whether the upgrade worked, and changed no data."""
        return not self.failure and not any(each.differences for each in self.versions)


def rehearse_upgrade(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    versions: Sequence[str],
    *,
    place: DrillHost | None,
    tell: PhaseDoneCallback = lambda name, seconds: None,
) -> UpgradeRehearsal:
    """Upgrade copies of all members. The members themselves are only read.

    Args:
        facts: Of all hosts.
        versions: The version that the members run, then each one to pass through.
        place: The machine; None for this one. Root access is not needed there.
        tell: Called after each phase, with its name and duration in seconds.

    Raises:
        InputError: The cluster file has settings that one of the versions does not accept.
        EtcdFlowsError: Not even a snapshot could be upgraded, for a reason that says nothing about the upgrade.
    """
    began, sources = time.monotonic(), find_snapshot_sources(cluster, get_operator_client_files(cluster))
    for version in versions:
        render_etcd_env(cluster.with_version(version), cluster.hosts[0])
    here = DrillHost(_local(cluster.hosts[0]), tempfile.gettempdir())
    try:
        with _copies(cluster, facts, versions, place or here, tell) as twin:
            found = _upgrade(twin, versions, tell)
    except EtcdFlowsError as error:
        why = f"{error.host}: {error.message}" if error.host else error.message
        with _snapshot(cluster, sources, versions, here) as twin:
            found = replace(_upgrade(twin, versions, tell), snapshot_only_reason=why)
    machine = place.host.name if place and not found.snapshot_only_reason else ""
    return replace(found, machine=machine, seconds=time.monotonic() - began)


def _upgrade(twin: SandboxCluster, versions: Sequence[str], tell: PhaseDoneCallback) -> UpgradeRehearsal:
    """Start the copies, and upgrade them one by one to each version; the first one, which leads, comes last.

    Raises:
        SnapshotError: They do not even work with the version that the members run.
    """
    done, before = list[RehearsedVersion](), None
    try:
        twin.start(versions[0])
        for version in versions:
            seconds = tuple((host.name, twin.restart(host, version)) for host in reversed(twin.hosts))
            now = twin.read_state(version, before.revision if before else 0)
            before = before or now
            if minor_version_of(version) == "3.5":
                twin.rewrite_voters(version, now.members)
            done.append(RehearsedVersion(version, seconds, now.describe_differences(before)))
            tell(f"run etcd {version}", sum(took for _, took in seconds))
    except SandboxMemberFailed as error:
        if not done:
            why = f"copies of the data do not even work with the current version: {error}"
            raise SnapshotError(why, remedy="run it again") from error
        return UpgradeRehearsal(tuple(done), str(error))
    return UpgradeRehearsal(tuple(done))


# --- the copies -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _copies(
    cluster: Cluster, facts: Mapping[str, HostFacts], versions: Sequence[str], place: DrillHost, tell: PhaseDoneCallback
) -> Iterator[SandboxCluster]:
    """Copy all members to a machine, and create their network there.

    Raises:
        EtcdFlowsError: A member can't be copied, or the machine is not suitable.
    """
    data = dict[str, DataDirListing]()
    for host in cluster.hosts:
        with open_shell(host) as shell:
            data[host.name] = list_remote_data_dir(shell, facts[host.name].data_dir.path)
    total, largest = (
        sum(one.bytes + MEMBER_DISK_OVERHEAD_BYTES for one in data.values()),
        max(one.bytes for one in data.values()),
    )
    purpose = f"copies of {len(data)} members and etcd's programs"
    with remote_scratch_directory(place, total, total + ETCD_BINARIES_DISK_BYTES * len(versions), purpose) as there:
        addresses = create_sandbox_network(there, cluster)
        with local_scratch_directory(needed=largest + MEMBER_DISK_OVERHEAD_BYTES) as here:
            began = time.monotonic()
            leader = _copy_all(cluster, data, there, here)
            tell("copy the members' data", time.monotonic() - began)
        hosts = sorted(cluster.hosts, key=lambda host: host.name != leader)
        yield SandboxCluster(there, replace(cluster, hosts=tuple(hosts)), versions, addresses, ENTER_SANDBOX_COMMAND)


def _copy_all(cluster: Cluster, data: Mapping[str, DataDirListing], there: RemoteScratchDir, here: Path) -> str:
    """Copy the data of all members, that of the leader last; returns the leader's name."""
    files = get_operator_client_files(cluster)
    for _ in range(_ATTEMPTS):
        sources = find_snapshot_sources(cluster, files)
        for error in sources.member_errors.values():
            raise error
        before = _leader(sources)
        complete = [
            _copy(cluster, host, data[host.name], files, sources, there, here)
            for host in sorted(cluster.hosts, key=lambda host: host.name == before[0])
        ]
        if all(complete) and before == _leader(find_snapshot_sources(cluster, files)):
            return before[0]
    raise SnapshotError(
        f"the leader changed, or logs were purged, during each of {_ATTEMPTS} attempts to copy the members",
        remedy="run again when the cluster has less load",
    )


def _leader(sources: SnapshotSources) -> tuple[str, int]:
    """Name and term of the leader."""
    found = [(status.name, status.raft_term) for status in sources.statuses if status.is_leader]
    if len(found) != 1:
        raise SnapshotError("the members have no leader", remedy="wait a few seconds, then run again")
    return found[0]


def _copy(
    cluster: Cluster,
    host: Host,
    data: DataDirListing,
    files: ClientCertPaths,
    sources: SnapshotSources,
    there: RemoteScratchDir,
    here: Path,
) -> bool:
    """Copy the data of a running member; returns whether its log is complete.

    The order matters: etcd needs a database at least as new as the newest raft snapshot, and a log that goes further.
    """
    local, target = here / "file", f"{there.directory}/{host.name}/data/member"

    def bring(path: str, pieces: Iterator[bytes]) -> None:
        with local.open("wb") as file:
            file.writelines(pieces)
            if path == data.database_path:  # a snapshot has a checksum at its end
                file.truncate(file.tell() // SECTOR_BYTES * SECTOR_BYTES)
        with local.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        push_file(there.shell, local, f"{target}/{path}", sha256=sha256, pack=True)

    with open_shell(host) as shell:
        there.run(f"rm -rf -- {shlex.quote(target)}\n", "removing an earlier copy")
        before = list_remote_data_dir(shell, data.directory)
        if snapshots := [file.path for file in before.files if file.path.endswith(".snap")]:
            bring(max(snapshots), pull_file(shell, f"{data.directory}/{max(snapshots)}"))
        with open_snapshot_capture(cluster, files, sources, host.name, new_snapshot_id(datetime.now(UTC))) as capture:
            bring(data.database_path, capture.pieces)
        for path in sorted(_logs(list_remote_data_dir(shell, data.directory))):
            bring(path, pull_file(shell, f"{data.directory}/{path}", growing=True))
        return _logs(before) <= _logs(list_remote_data_dir(shell, data.directory))


def _logs(data: DataDirListing) -> set[str]:
    return {file.path for file in data.files if file.path.endswith(".wal")}


@contextlib.contextmanager
def _snapshot(
    cluster: Cluster, sources: SnapshotSources, versions: Sequence[str], here: DrillHost
) -> Iterator[SandboxCluster]:
    """Restore a snapshot of one member on this machine, as a cluster of its own."""
    name = sources.choices[0].name
    count = next(status.db_bytes for status in sources.statuses if status.name == name)
    with remote_scratch_directory(
        here,
        count,
        2 * count + MEMBER_DISK_OVERHEAD_BYTES + ETCD_BINARIES_DISK_BYTES * len(versions),
        "a snapshot and etcd's programs",
    ) as there:
        host = replace(cluster.host(name), address=_LOOPBACK, peer_address=_LOOPBACK, client_port=_free_port())
        alone = replace(cluster, hosts=(replace(host, peer_port=_free_port()),))
        twin = SandboxCluster(there, alone, versions, {_LOOPBACK: _LOOPBACK})
        files, file = get_operator_client_files(cluster), Path(there.directory) / "snapshot.db"
        with (
            open_snapshot_capture(cluster, files, sources, name, new_snapshot_id(datetime.now(UTC))) as capture,
            file.open("wb") as out,
        ):
            out.writelines(capture.pieces)
        own = ("--initial-cluster", alone.initial_cluster, "--initial-advertise-peer-urls", alone.hosts[0].peer_url)
        words = shlex.join((str(file), "--name", name, "--data-dir", f"{name}/data", *own))
        there.run(f"{versions[0]}/etcdutl snapshot restore {words}\n", "restoring the snapshot")
        file.unlink()
        yield twin


def _free_port() -> int:
    with socket.socket() as one:
        one.bind((_LOOPBACK, 0))
        return int(one.getsockname()[1])


def _local(host: Host) -> Host:
    """The machine that runs this, with the same user."""
    return replace(host, name="this machine", connection="local", ssh=host.ssh.replace(sudo="none"))
