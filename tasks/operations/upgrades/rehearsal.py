"""Rehearse an upgrade: copies of all members' data run as a separate cluster, which is upgraded first.

Whether an upgrade works depends on the cluster's history (design.md#upgrade-path), which no check of versions can see.
The copies keep their member ids, names and addresses. They run on the drill machine, in a network namespace that has
only a loopback device with these addresses: nothing leaves it, so they never reach the real members. Their certificates
come from a CA that exists only for the rehearsal.

The members keep serving while they are copied, so the copies differ. The leader is copied last: as long as it stays the
leader, its log has all entries that any copy has. It starts first, with just enough others for a quorum: one copy may
have a commit that the others lack.

Where that is impossible, a snapshot is upgraded through the same versions, as a single member on this machine.
"""

import contextlib
import hashlib
import shlex
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tasks.base.config.cluster import Cluster, DrillHost, Host
from tasks.base.config.etcd import admin_common_names
from tasks.base.local.scratch import get_scratch_parent, local_scratch_directory
from tasks.base.messages import Message, Wording
from tasks.data.snapshots import open_snapshot_capture
from tasks.data.snapshots.database import Database, DatabaseEdits, DatabaseReader
from tasks.errors import EtcdFlowsError, SnapshotError
from tasks.machines.etcd.connect import ReachableMembers, find_reachable_members
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.config import render_etcd_env
from tasks.machines.install.data_dir_listing import DataDirListing, list_remote_data_dir
from tasks.machines.releases.etcd_versions import minor_version_of
from tasks.machines.ssh.download import pull_file
from tasks.machines.ssh.shell import open_shell
from tasks.machines.ssh.upload import push_file
from tasks.operations.upgrades.remote_scratch import (
    ETCD_BINARIES_DISK_BYTES,
    RemoteScratchDir,
    remote_scratch_directory,
)
from tasks.operations.upgrades.sandbox_cluster import (
    ENTER_SANDBOX_COMMAND,
    SandboxCluster,
    SandboxMemberFailed,
    create_sandbox_network,
)

#: Attempts to copy all members without a change of the leader.
_COPY_ATTEMPTS = 3
_LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class RehearsedVersion:
    """A version that all copies reached."""

    version: str
    # Name of each member, and the seconds from the stop of its copy until that served reads and writes again. In the
    # first version, which is no upgrade, some copies have not run before.
    restart_seconds: tuple[tuple[str, float], ...]
    differences: str = ""  # what differs from before the upgrade, or between the members; empty if nothing does


@dataclass(frozen=True)
class UpgradeRehearsal:
    """The result of a rehearsal."""

    versions: tuple[RehearsedVersion, ...]
    failure: str = ""  # what failed, with member, version and the reason in etcd's log; empty if the upgrade worked
    snapshot_only_reason: Wording = ""  # why only a snapshot was upgraded; empty if the whole cluster was
    machine: str = ""  # where it ran; empty for this machine
    seconds: float = 0.0

    @property
    def ok(self) -> bool:
        """Whether the upgrade worked, and changed no data."""
        return not self.failure and not any(version.differences for version in self.versions)


def rehearse_upgrade(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    versions: Sequence[str],
    *,
    drill_host: DrillHost | None,
) -> UpgradeRehearsal:
    """Upgrade copies of all members. The members themselves are only read.

    Args:
        facts: The facts of all hosts.
        versions: The version that the members run, then each one to pass through.
        drill_host: The machine; None for this one. Root access is not needed there.

    Raises:
        InputError: The cluster file has settings that one of the versions does not accept.
        EtcdFlowsError: Not even a snapshot could be upgraded, for a reason that says nothing about the upgrade.
    """
    started, sources = time.monotonic(), find_reachable_members(cluster)
    for version in versions:
        render_etcd_env(cluster.with_version(version), cluster.hosts[0])
    local_machine = DrillHost(_as_local_host(cluster.hosts[0]), str(get_scratch_parent()))
    try:
        with _open_member_copies(cluster, facts, versions, drill_host or local_machine) as sandbox:
            rehearsal = _upgrade_copies(sandbox, versions)
    except EtcdFlowsError as error:
        why = Message(f"{error.host}: ", error.message) if error.host else error.message
        with _open_restored_snapshot(cluster, sources, versions, local_machine) as sandbox:
            rehearsal = replace(_upgrade_copies(sandbox, versions), snapshot_only_reason=why)
    machine = drill_host.host.name if drill_host and not rehearsal.snapshot_only_reason else ""
    return replace(rehearsal, machine=machine, seconds=time.monotonic() - started)


def _upgrade_copies(sandbox: SandboxCluster, versions: Sequence[str]) -> UpgradeRehearsal:
    """Start the copies, and upgrade them one by one to each version; the first one, which leads, comes last.

    Raises:
        SnapshotError: They do not even work with the version that the members run.
    """
    rehearsed_versions, first_state = list[RehearsedVersion](), None
    try:
        sandbox.start(versions[0])
        for version in versions:
            seconds = tuple((host.name, sandbox.restart(host, version)) for host in reversed(sandbox.hosts))
            state = sandbox.read_state(version, first_state.revision if first_state else 0)
            first_state = first_state or state
            if minor_version_of(version) == "3.5":
                sandbox.rewrite_voters(version, state.members)
            rehearsed_versions.append(RehearsedVersion(version, seconds, state.describe_differences(first_state)))
    except SandboxMemberFailed as error:
        if not rehearsed_versions:
            title = "copies of the data do not even work with the current version"
            raise SnapshotError(title, remedy="run it again").caused_by(error) from error
        return UpgradeRehearsal(tuple(rehearsed_versions), str(error.message))
    return UpgradeRehearsal(tuple(rehearsed_versions))


# --- the copies -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _open_member_copies(
    cluster: Cluster, facts: Mapping[str, HostFacts], versions: Sequence[str], drill_host: DrillHost
) -> Iterator[SandboxCluster]:
    """Copy all members to a machine, and create their network there.

    Raises:
        EtcdFlowsError: A member can't be copied, or the machine is not suitable.
    """
    listings = dict[str, DataDirListing]()
    for host in cluster.hosts:
        with open_shell(host) as shell:
            listings[host.name] = list_remote_data_dir(shell, facts[host.name].data_dir.path)
    total = sum(listing.bytes + MEMBER_DISK_OVERHEAD_BYTES for listing in listings.values())
    largest = max(listing.bytes for listing in listings.values())
    purpose = f"copies of {len(listings)} members and etcd's programs"
    with remote_scratch_directory(
        drill_host, total, total + ETCD_BINARIES_DISK_BYTES * len(versions), purpose
    ) as scratch:
        addresses = create_sandbox_network(scratch, cluster)
        with local_scratch_directory(needed=largest + MEMBER_DISK_OVERHEAD_BYTES) as local_dir:
            leader = _copy_all_members(cluster, listings, scratch, local_dir)
        hosts = sorted(cluster.hosts, key=lambda host: host.name != leader)
        yield SandboxCluster(scratch, replace(cluster, hosts=tuple(hosts)), versions, addresses, ENTER_SANDBOX_COMMAND)


def _copy_all_members(
    cluster: Cluster, listings: Mapping[str, DataDirListing], scratch: RemoteScratchDir, local_dir: Path
) -> str:
    """Copy the data of all members, that of the leader last; returns the leader's name."""
    for _ in range(_COPY_ATTEMPTS):
        sources = find_reachable_members(cluster)
        for error in sources.member_errors.values():
            raise error
        leader_and_term = _find_leader(sources)
        complete = [
            _copy_member(cluster, host, listings[host.name], sources, scratch, local_dir)
            for host in sorted(cluster.hosts, key=lambda host: host.name == leader_and_term[0])
        ]
        if all(complete) and leader_and_term == _find_leader(find_reachable_members(cluster)):
            return leader_and_term[0]
    raise SnapshotError(
        f"the leader changed, or logs were purged, during each of {_COPY_ATTEMPTS} attempts to copy the members",
        remedy="run again when the cluster has less load",
    )


def _find_leader(sources: ReachableMembers) -> tuple[str, int]:
    """Name and term of the leader."""
    leaders = [(status.name, status.raft_term) for status in sources.statuses if status.is_leader]
    if len(leaders) != 1:
        raise SnapshotError("the members have no leader", remedy="wait a few seconds, then run again")
    return leaders[0]


def _copy_member(
    cluster: Cluster,
    host: Host,
    listing: DataDirListing,
    sources: ReachableMembers,
    scratch: RemoteScratchDir,
    local_dir: Path,
) -> bool:
    """Copy the data of a running member; returns whether its log is complete.

    The order matters: etcd needs a database at least as new as the newest raft snapshot, and a log that goes further.
    """
    local, target = local_dir / "file", f"{scratch.directory}/{host.name}/data/member"

    def upload(path: str, pieces: Iterator[bytes]) -> None:
        with local.open("wb") as file:
            file.writelines(pieces)
        if path == listing.database_path:
            _add_certificate_users(cluster, local, with_checksum=False)
        with local.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        push_file(scratch.shell, local, f"{target}/{path}", sha256=sha256, pack=True)

    with open_shell(host) as shell:
        scratch.run(f"rm -rf -- {shlex.quote(target)}\n", "removing an earlier copy")
        first_listing = list_remote_data_dir(shell, listing.directory)
        if snapshots := [file.path for file in first_listing.files if file.path.endswith(".snap")]:
            upload(max(snapshots), pull_file(shell, f"{listing.directory}/{max(snapshots)}"))
        with open_snapshot_capture(cluster, sources.addresses[host.name]) as capture:
            upload(listing.database_path, capture.read_verified())
        for path in sorted(_wal_paths(list_remote_data_dir(shell, listing.directory))):
            upload(path, pull_file(shell, f"{listing.directory}/{path}", verify=False))
        return _wal_paths(first_listing) <= _wal_paths(list_remote_data_dir(shell, listing.directory))


def _add_certificate_users(cluster: Cluster, database: Path, *, with_checksum: bool) -> None:
    """Let the rehearsal's certificates log in to a copy, so that the password is not sent to the drill machine.

    Authentication stays enabled: the copies apply entries of their logs, and must all refuse the same ones.
    """
    with DatabaseReader.open(database) as reader:
        needs_users = cluster.client_login and reader.read_auth_status().is_enabled
    admins = admin_common_names(host.name for host in cluster.hosts) if needs_users else ()
    Database.from_file(database).edit(DatabaseEdits(admins=admins), with_checksum=with_checksum)


def _wal_paths(listing: DataDirListing) -> set[str]:
    return {file.path for file in listing.files if file.path.endswith(".wal")}


@contextlib.contextmanager
def _open_restored_snapshot(
    cluster: Cluster, sources: ReachableMembers, versions: Sequence[str], local_machine: DrillHost
) -> Iterator[SandboxCluster]:
    """Restore a snapshot of one member on this machine, as a separate cluster."""
    name = sources.choices[0].name
    db_bytes = next(status.db_bytes for status in sources.statuses if status.name == name)
    with remote_scratch_directory(
        local_machine,
        db_bytes,
        2 * db_bytes + MEMBER_DISK_OVERHEAD_BYTES + ETCD_BINARIES_DISK_BYTES * len(versions),
        "a snapshot and etcd's programs",
    ) as scratch:
        host = replace(cluster.host(name), address=_LOOPBACK, peer_address=_LOOPBACK, client_port=_find_free_port())
        single_member = replace(cluster, hosts=(replace(host, peer_port=_find_free_port()),))
        file = Path(scratch.directory) / "snapshot.db"
        with open_snapshot_capture(cluster, sources.best_address) as capture:
            capture.save(file)
        _add_certificate_users(cluster, file, with_checksum=True)
        sandbox = SandboxCluster(scratch, single_member, versions, {_LOOPBACK: _LOOPBACK})
        identity_flags = (
            "--initial-cluster",
            single_member.initial_cluster,
            "--initial-advertise-peer-urls",
            single_member.hosts[0].peer_url,
        )
        arguments = shlex.join((file.name, "--name", name, "--data-dir", f"{name}/data", *identity_flags))
        etcdutl = f'env -i PATH="$PATH" {scratch.launcher} {versions[0]}/etcdutl'
        scratch.run(f"{etcdutl} snapshot restore {arguments}\n", "restoring the snapshot")
        file.unlink()
        yield sandbox


def _find_free_port() -> int:
    with socket.socket() as listener:
        listener.bind((_LOOPBACK, 0))
        return int(listener.getsockname()[1])


def _as_local_host(host: Host) -> Host:
    """The worker, with the same user."""
    return replace(host, name="this machine", connection="local", ssh=host.ssh.replace(sudo="none"))
