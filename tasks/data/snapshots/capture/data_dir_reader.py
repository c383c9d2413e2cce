"""Reading the data of members that can't serve, from copies of their data directories.

A data directory is copied to this machine, and its write-ahead log is replayed: onto its database, or onto nothing if
that is damaged. The result has the entries that the member knew to be committed; the rest of the log is kept apart.
"""

import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.release import ReleaseSpec
from tasks.base.copy_id import CopyId
from tasks.base.local.scratch import check_local_disk_space
from tasks.base.messages import Message, Wording
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size
from tasks.data.snapshots.capture import data_dir_copy
from tasks.data.snapshots.capture.member import SnapshotSourceFacts, manifest_members_from_config
from tasks.data.snapshots.database.bolt_file import BoltFile
from tasks.data.snapshots.database.contents import append_checksum, hash_file
from tasks.data.snapshots.database.file import Database, DataDirProblem
from tasks.data.snapshots.format.manifest import CORRUPT_ALARM_NOTE
from tasks.data.snapshots.replay.log_tail import LogTail
from tasks.data.snapshots.replay.member_log import MemberLog, read_member_log
from tasks.data.snapshots.replay.scratch_member import replay_log
from tasks.data.snapshots.replay.selection import RAFT_BUCKETS, Buckets, Replay, select_all_entries, select_entries
from tasks.data.snapshots.verify.temporary_member import verify_database_pages
from tasks.errors import EtcdFlowsError, HostError, SnapshotDamaged, SnapshotError
from tasks.machines.etcd.members import AuthStatus
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES, TemporaryMemberFailed
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.binaries import installed_etcd_version
from tasks.machines.install.data_dir_listing import DataDirListing, list_local_data_dir, list_remote_data_dir
from tasks.machines.parallel import ContextThreadPool
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries, ensure_local_etcd_binaries, release_for_snapshot
from tasks.machines.releases.etcd_versions import minor_version_of, parse_version
from tasks.machines.ssh.shell import Shell
from tasks.machines.timelines.host_timelines import get_timeline_at


@dataclass(frozen=True)
class DataDirReader:
    """Reads data directories.

    Args:
        scratch: Private directory for the copies.
        earlier_copies: The copies that this run still has; a directory that has not changed since is not copied again.
    """

    cluster: Cluster
    facts: Mapping[str, HostFacts]
    scratch: Path
    earlier_copies: list[Database] = field(default_factory=list)

    def read(self, name: CopyId) -> Database:
        """Like :meth:`copy_and_inspect`, on a host that has responded; the result has the directory's timeline."""
        timeline = get_timeline_at(self.facts[name.host], name.path.removesuffix("/member"))
        return replace(self.copy_and_inspect(self.cluster.host(name.host), name.path), timeline=timeline)

    def copy_and_inspect(self, host: Host, directory: str | Path, *, is_local: bool = False) -> Database:
        """Copy a data directory, or only a database, and find out how new its data is.

        Args:
            is_local: Whether it is on this machine, and not on the host.

        Raises:
            InputError: The directory can't be read, or has neither a database nor a log.
            SnapshotError: It is damaged, or there is not enough disk space here.
        """
        listing = _list_files(host, directory, is_local=is_local)
        if earlier_copy := next((copy for copy in self.earlier_copies if copy.listing == listing), None):
            return earlier_copy
        read_at = datetime.now(UTC)
        listing, copy = self._copy_files(host, listing, data_dir_copy.copy_replayable_files)
        return replace(self._read_copy(host, listing, copy), read_at=read_at)

    def copy_log_tail(self, host: Host, directory: str, index: int) -> LogTail:
        """Copy only the end of a member's log, from an index on. The member may run, and may lack its database.

        Raises:
            EtcdFlowsError: The host or this machine has failed.
        """
        shell = Shell(host)
        listing = list_remote_data_dir(shell, directory)
        for copy in self.earlier_copies:
            if copy.listing == listing and copy.tail and 0 < copy.tail.applied_index <= index:
                return LogTail.from_log(listing.where, copy.tail.log, index)
        paths = data_dir_copy.copy_last_log_files(listing, self._create_target(host), shell, index)
        return LogTail.from_log(listing.where, read_member_log(paths), index)

    def copy(self, host: Host, directory: str) -> tuple[DataDirListing, Path]:
        """Copy all files of a host's data directory, however damaged; returns the list of files, and the copy."""
        return self._copy_files(host, _list_files(host, directory, is_local=False), data_dir_copy.copy_data_dir)

    def _select_release(self, host: Host, data_version: str) -> ReleaseSpec:
        """The version that is installed on the host, which has applied the entries of the log before.

        But a host that was reset to before an upgrade may have got data of the newer version from its peers.
        """
        versions = {
            peer.name: installed_etcd_version(peer, self.facts[peer.name])
            for peer in self.cluster.with_only_hosts(self.facts).hosts
        }
        own_version = versions.get(host.name) or ""
        all_versions = [own_version, *filter(None, versions.values())]
        releases = [release_for_snapshot(self.cluster.release, version) for version in all_versions]
        needed = parse_version(data_version) if minor_version_of(data_version) else (0, 0, 0)
        return next((release for release in releases if parse_version(release.version) >= needed), releases[0])

    def _copy_files(
        self, host: Host, listing: DataDirListing, copy_files: Callable[[DataDirListing, Path, Shell | None], Path]
    ) -> tuple[DataDirListing, Path]:
        shell = Shell(host) if listing.host else None
        emit("detail", f"copy {listing.where} ({format_size(listing.bytes)})", host=listing.host or None)
        check_local_disk_space(self.scratch, 2 * listing.bytes + MEMBER_DISK_OVERHEAD_BYTES)
        target = self._create_target(host)
        try:
            return listing, copy_files(listing, target, shell)
        except HostError, SnapshotError:
            # If etcd does not keep failing, it may be loading its data, or have recovered: leave it running.
            if shell is None or not data_dir_copy.is_etcd_crash_looping(shell):
                raise
        emit("info", "etcd does not stay up, but keeps writing to its data: stopping it for the copy", host=host.name)
        with data_dir_copy.stop_etcd_temporarily(shell):
            listing = replace(list_remote_data_dir(shell, listing.directory), where=listing.where)
            return listing, copy_files(listing, target, shell)

    def _create_target(self, host: Host) -> Path:
        """Several directories of a host may have the same name."""
        return Path(tempfile.mkdtemp(prefix=f"copy-{host.name}-", dir=self.scratch))

    def _read_copy(self, host: Host, listing: DataDirListing, copy: Path) -> Database:
        """Replay the log of a copy; if etcd can use none of it, read only the database."""
        database = copy / "member" / listing.database_path if listing.database_path else copy / "db"
        received = copy / "member" / listing.received_database_path if listing.received_database_path else None
        bases = _list_bases(database, received)
        paths = [copy / "member" / file.path for file in listing.files]
        read_log = cache(partial(read_member_log, [path for path in paths if path.suffix != ".wal" or path.exists()]))
        data_version = (bases[0].cluster_version if bases else "") or read_log(0).cluster_version
        binaries = ensure_local_etcd_binaries(self._select_release(host, data_version))
        replay_error: SnapshotError | None = None
        for replay, base in _list_replays(read_log, bases) if listing.has_wal else ():
            try:
                return self._replay_and_inspect(listing, base or database, replay, binaries, has_base=bool(base))
            except (TemporaryMemberFailed, SnapshotDamaged) as error:
                replay_error = error
        if not database.exists():
            cause = SnapshotError("the database is missing", remedy="use the data of another member, or a backup")
            raise data_dir_copy.unusable_data_dir_error(listing, cause)
        read_dir = self._inspect_database(listing, database, binaries)
        log = read_log(read_dir.contents.consistent_index) if listing.has_wal else None
        problem, reason = _explain_unused_log(log, replay_error)
        subject = f"{listing.where}: only the database can be used, at revision {read_dir.contents.revision}"
        emit("warning", Message(subject, ", since ", reason))
        applied_index = 0 if problem == "no-database" else read_dir.contents.consistent_index
        tail = LogTail.from_log(listing.where, log, applied_index) if log else None
        return replace(read_dir, problem=problem, tail=tail)

    def _replay_and_inspect(
        self, listing: DataDirListing, path: Path, replay: Replay, binaries: LocalEtcdBinaries, *, has_base: bool
    ) -> Database:
        """Replay the log onto the database at ``path``; without a base, onto an empty one that replaces it."""
        with ContextThreadPool(1) as pool:  # each of these reads the whole file, on another core than etcd
            page_check = pool.submit(verify_database_pages if has_base else lambda *_: None, path, binaries)
            if replay.indexes:
                page_check.result()
                replay_log(replay, path if has_base else None, path, binaries)
            hashing = pool.submit(hash_file, path)
            try:
                database = self._add_hash(_read_database(listing, path, binaries))
            finally:
                page_check.result()  # damage is the cause of any other error
        cluster_id = f"{replay.log.cluster_id:x}" if replay.log.cluster_id else ""
        tail = LogTail.from_log(listing.where, replay.log, replay.last_index)
        database = replace(database, cluster_id=cluster_id, tail=tail)
        if _may_lack_entries(replay):
            doubt = f"{listing.where}: writes after revision {database.contents.revision} may be missing"
            emit("warning", f"{doubt}, since the write-ahead log is damaged, or lacks entries")
            return replace(database, problem="damaged-log")
        emit("detail", f"{listing.where}: revision {database.contents.revision}")
        digest = append_checksum(path, hashing.result())
        return replace(database, known_digest=digest, facts=_build_facts(self.cluster, database))

    def _inspect_database(self, listing: DataDirListing, path: Path, binaries: LocalEtcdBinaries) -> Database:
        try:
            database = _read_database(listing, path, binaries)
        except SnapshotError as error:
            raise data_dir_copy.unusable_data_dir_error(listing, error) from error
        # Without a hash, nothing would show that it has other writes than a copy with a higher revision.
        with suppress(EtcdFlowsError):
            return self._add_hash(database)
        return database

    def _add_hash(self, database: Database) -> Database:
        revision = database.contents.revision
        with database.serve(self.cluster) as client:
            newest = client.hash_kv()
            # Leases expire in this etcd, which adds revisions.
            return replace(database, hashkv=newest if newest.revision == revision else client.hash_kv(revision))


def _read_database(listing: DataDirListing, path: Path, binaries: LocalEtcdBinaries) -> Database:
    database = Database(listing.where, path, listing.last_write_time, binaries.version)
    return replace(database, known_contents=database.contents, listing=listing, binaries=binaries)


def _build_facts(cluster: Cluster, database: Database) -> SnapshotSourceFacts:
    """The facts for the manifest of a database onto which its whole log was replayed."""
    contents, has_alarm = database.contents, "CORRUPT" in database.contents.alarms
    note = f"from a copy of the data directory {database.name}: writes that this member had not committed are missing"
    return SnapshotSourceFacts(
        source=database.name,
        via="stream",
        # The data may be much older than the snapshot, so it must not be used as the state of that cluster at that time
        # (:mod:`tasks.data.snapshots.catalog.recovery_target`).
        etcd_cluster_id="",
        origin_cluster_id=database.cluster_id,
        members=manifest_members_from_config(cluster),
        etcd_version=database.version,
        raft_term=contents.term,
        raft_index=contents.consistent_index,
        revision_min=contents.revision,
        revision_max=contents.revision,
        hashkv=database.hashkv,
        notes=(note, CORRUPT_ALARM_NOTE) if has_alarm else (note,),
        written=database.taken_at,
        alarm=has_alarm,
        keys=contents.keys,
        auth=AuthStatus(contents.auth_enabled, contents.auth_revision),
    )


def _list_files(host: Host, directory: str | Path, *, is_local: bool) -> DataDirListing:
    """List a data directory; only its database, if the path names that."""
    path = Path(directory)
    is_database_only = path.name == "db"
    path = path.parent if is_database_only else path
    listing = list_local_data_dir(path) if is_local else list_remote_data_dir(Shell(host), str(path))
    if is_database_only and listing.database_path:
        return replace(listing, files=tuple(file for file in listing.files if file.path == listing.database_path))
    return listing


@dataclass(frozen=True)
class _Base:
    """A database that a log may be replayed onto, and its buckets about the cluster."""

    path: Path
    buckets: Buckets

    @property
    def applied_index(self) -> int:
        """The index of the last entry that it includes."""
        return int.from_bytes(self.buckets[b"meta"].get(b"consistent_index", b""), "big")

    @property
    def cluster_version(self) -> str:
        """The cluster version in the database; empty if it has none."""
        return self.buckets[b"cluster"].get(b"clusterVersion", b"").decode(errors="replace")


def _list_bases(database: Path, received: Path | None) -> list[_Base]:
    """Return the databases that can be read, the newest first.

    The one from the leader counts only if it is newer than the member's.
    """
    own_base, received_base = _read_base(database), _read_base(received) if received else None
    bases = [own_base] if own_base else []
    if received_base and received_base.applied_index > (own_base.applied_index if own_base else 0):
        bases.insert(0, received_base)
    return bases


def _read_base(database: Path) -> _Base | None:
    """Read the raft state of a database; None if the database is missing or damaged."""
    with suppress(FileNotFoundError, SnapshotDamaged), BoltFile(database) as file:
        return _Base(database, {name: dict(file.items(name)) for name in (*RAFT_BUCKETS, b"cluster")})
    return None


def _list_replays(read_log: Callable[[int], MemberLog], bases: list[_Base]) -> Iterator[tuple[Replay, Path | None]]:
    """Yield the ways to replay a log, each with the database to start from: first the one that takes less time.

    Args:
        read_log: Returns the log, given the first index that is needed.
    """
    for base in bases:
        replay = select_entries(read_log(base.applied_index), base.buckets)
        if replay and (replay.indexes or replay.is_complete):
            yield replay, base.path
    # With only a part of the log, a salvage may find much more in the damaged database.
    replay = select_all_entries(read_log(0), bases[0].applied_index if bases else 0)
    if replay and replay.is_complete:
        yield replay, None


def _may_lack_entries(replay: Replay) -> bool:
    """Whether the member may have had entries that its log has lost."""
    # A disk that has lost the database may have zeroed the end of the log, too, which looks like a torn write.
    return not replay.is_complete or (replay.replaces_lost_database and replay.log.end != "intact")


def _explain_unused_log(log: MemberLog | None, replay_error: SnapshotError | None) -> tuple[DataDirProblem, Wording]:
    """Why none of a log could be replayed: the kind of the problem, and the words for a warning."""
    if log is None:
        return "no-log", "it has no write-ahead log"
    if replay_error:
        return "damaged", Message("etcd does not start on a copy: ", replay_error.message)
    if log.end == "damaged" or (log.damage and log.end == "intact") or not log.entries:
        return "damaged-log", "the write-ahead log is damaged"
    return "no-database", "it is not the one that the write-ahead log continues"
