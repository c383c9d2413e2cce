"""Reading the data of members that can't serve, from copies of their data directories.

A data directory is copied to this machine, and etcd is started on the copy in a scratch directory; a database without
its write-ahead log is read directly. The result is stored as a snapshot, and restored as usual.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from tasks.config.cluster import Cluster, Host
from tasks.config.release import ReleaseSpec
from tasks.errors import EtcdFlowsError, HostError, ReleaseError, SnapshotDamaged, SnapshotError
from tasks.etcd.members import HashKV, MemberStatus
from tasks.hosts.facts import HostFacts
from tasks.install.binaries import installed_etcd_version
from tasks.install.identity import timeline_to_sign
from tasks.local.state_dir import make_private_dir
from tasks.messages import Message
from tasks.output.progress import emit
from tasks.output.units import format_size
from tasks.releases.etcd_tools import LocalEtcdBinaries, ensure_local_etcd_binaries, release_for_snapshot
from tasks.snapshots.capture import data_dir_copy
from tasks.snapshots.capture.data_dir_copy import DataDirListing, DataDirSnapshotCapture, OriginalData
from tasks.snapshots.capture.importing import ImportableDatabase, import_database
from tasks.snapshots.capture.progress import BackupProgressReporter
from tasks.snapshots.capture.upload import UploadTarget, build_backup_request, store_snapshot
from tasks.snapshots.catalog.repository import open_cluster_stores
from tasks.snapshots.database.contents import (
    check_local_disk_space,
    is_database_auth_enabled,
    read_consistent_index,
    read_database_contents,
)
from tasks.snapshots.format.manifest import SnapshotKind, new_snapshot_id
from tasks.snapshots.verify.temporary_member import (
    MEMBER_DB_PATH,
    MEMBER_DISK_OVERHEAD_BYTES,
    TemporaryMemberFailed,
    inspect_snapshot_file,
    local_scratch_directory,
    serve_snapshot_temporarily,
)
from tasks.ssh.shell import Shell, open_shell
from tasks.timelines.record import Timeline

if TYPE_CHECKING:
    from tasks.etcd.client import EtcdClient


@dataclass(frozen=True)
class DataDirCopy:
    """A copied data directory.

    Args:
        binaries: The programs that read it.
        etcd_starts: Whether etcd starts on it; if not, only its database can be read.
        keys: Number of live keys.
        hashkv: Of its newest revision; None if etcd does not even start on the database alone.
        timeline: Of the data; None if unknown.
        consistent_index: Of the last raft entry in its database, before etcd added any on the copy.
    """

    host: Host
    data: DataDirListing
    copy: Path
    status: MemberStatus
    binaries: LocalEtcdBinaries
    etcd_starts: bool
    keys: int
    hashkv: HashKV | None = None
    timeline: Timeline | None = None
    consistent_index: int = 0

    @property
    def database(self) -> Path:
        """The copied database."""
        return self.copy / "member" / self.data.database_path


@dataclass(frozen=True)
class DataDirReader:
    """Reads data directories.

    Args:
        scratch: Private directory for the copies.
        reason: For the manifests of stored snapshots.
    """

    cluster: Cluster
    facts: Mapping[str, HostFacts]
    scratch: Path
    reason: str

    def copy_and_inspect(
        self, host: Host, directory: str | Path, timeline: Timeline | None = None, *, is_local: bool = False
    ) -> DataDirCopy:
        """Copy a data directory, or only a database, and find out how new its data is.

        Args:
            is_local: Whether it is on this machine, and not on the host.

        Raises:
            InputError: The directory can't be read, or has no database.
            SnapshotError: It is damaged, or there is not enough disk space here.
        """
        listing, copy = self.copy(host, directory, is_local=is_local)
        consistent_index = 0
        with suppress(SnapshotError):  # the inspection reports the damage
            consistent_index = read_consistent_index(copy / "member" / listing.database_path)
        return replace(self._inspect_copy(host, listing, copy), timeline=timeline, consistent_index=consistent_index)

    def copy(self, host: Host, directory: str | Path, *, is_local: bool = False) -> tuple[DataDirListing, Path]:
        """The first half of :meth:`copy_and_inspect`; returns the list of files, and the copy."""
        path = Path(directory)
        is_database_only = path.name == "db"
        path = path.parent if is_database_only else path
        with open_shell(host) as shell:
            if is_local:
                listing = data_dir_copy.list_local_data_dir(path)
            else:
                listing = data_dir_copy.list_remote_data_dir(shell, str(path))
            if is_database_only:
                listing = replace(
                    listing, files=tuple(file for file in listing.files if file.path == listing.database_path)
                )
            return self._copy_files(host, listing, None if is_local else shell)

    def store_as_snapshot(
        self, copy: DataDirCopy, kind: SnapshotKind = "safety", *, superseded_by: int = 0, is_given_up: bool = False
    ) -> str:
        """Store a copy as a snapshot; returns its id.

        Args:
            superseded_by: Number of the timeline that has replaced this data; 0 if there is none.
            is_given_up: Whether the data no longer counts; the snapshot is then kept out of the inventory.

        Raises:
            StoreError: No store accepted it.
        """
        timeline = None if is_given_up else timeline_to_sign(self.cluster, self.facts, copy.timeline)
        request = build_backup_request(self.cluster, timeline, kind, self.reason)
        request = replace(request, superseded_by=superseded_by)
        if not copy.etcd_starts:
            inspection = inspect_snapshot_file(copy.database, copy.binaries, self.scratch, skip_hash_check=True)
            note = "imported: a member's database without its log"
            database = ImportableDatabase(
                copy.database, copy.data.where, "raw", (note,), written=copy.data.last_write_time
            )
            with self._open_upload_target() as target:
                return import_database(request, target, database, inspection).manifest.id
        with self._open_upload_target() as target, self._capture(copy, is_given_up=is_given_up) as capture:
            start_time = datetime.now(UTC)
            return store_snapshot(request, target, capture, new_snapshot_id(start_time), start_time).manifest.id

    def save_as_file(self, copy: DataDirCopy) -> Path:
        """Return a file in the scratch directory that a copy can be restored from.

        Raises:
            SnapshotError: There is not enough disk space.
        """
        if not copy.etcd_starts:
            return copy.database
        path = self.scratch / f"{copy.copy.name}.db"
        with self._capture(copy) as capture:
            capture.save(path)
        return path

    @contextmanager
    def _capture(self, copy: DataDirCopy, *, is_given_up: bool = False) -> Iterator[DataDirSnapshotCapture]:
        auth_database = self.scratch / "locked.db" if is_database_auth_enabled(copy.copy / MEMBER_DB_PATH) else None
        try:
            with self.serve(copy) as client:
                original = OriginalData(copy.status.revision, copy.consistent_index, copy.hashkv)
                yield DataDirSnapshotCapture(
                    client, self.cluster, copy.host, copy.data, auth_database, original, is_given_up=is_given_up
                )
        finally:
            if auth_database:  # the next capture creates it again
                auth_database.unlink(missing_ok=True)

    @contextmanager
    def serve(self, copy: DataDirCopy) -> Iterator[EtcdClient]:
        """Run etcd on a copy, until the block ends; on its database alone, if it does not start with the log.

        Raises:
            SnapshotError: etcd does not start.
        """
        if copy.etcd_starts:
            with data_dir_copy.run_force_new_cluster_member(copy.copy, copy.binaries) as client:
                yield client
            return
        with (
            local_scratch_directory(self.scratch) as scratch,
            serve_snapshot_temporarily(copy.database, copy.binaries, scratch, skip_hash_check=True) as client,
        ):
            yield client

    def _list_releases_to_try(self, host: Host) -> list[ReleaseSpec]:
        """First the version that is installed on the host, since newer ones can't read every log (rule 43).

        Then those of the other hosts: one that was reset to before an upgrade gets log entries of the newer version
        from its peers, and its own etcd does not start on those.
        """
        versions = {
            peer.name: installed_etcd_version(peer, self.facts[peer.name])
            for peer in self.cluster.with_only_hosts(self.facts).hosts
        }
        own_version = versions.get(host.name) or ""
        all_versions = dict.fromkeys([own_version, *filter(None, versions.values())])
        return [release_for_snapshot(self.cluster.release, version) for version in all_versions]

    def _copy_files(self, host: Host, listing: DataDirListing, shell: Shell | None) -> tuple[DataDirListing, Path]:
        emit("start", f"copy {listing.where} ({format_size(listing.bytes)})", host=listing.host or None)
        target = self.scratch / f"copy-{host.name}-{Path(listing.directory).parent.name}"  # the parent of `member`
        check_local_disk_space(self.scratch, 2 * listing.bytes + MEMBER_DISK_OVERHEAD_BYTES)
        try:
            return listing, data_dir_copy.copy_data_dir(listing, target, shell)
        except (HostError, SnapshotError):
            # If etcd does not keep failing, it may be loading its data, or have recovered: leave it running.
            if shell is None or not data_dir_copy.is_etcd_crash_looping(shell):
                raise
        emit("info", "etcd does not stay up, but keeps writing to its data: stopping it for the copy", host=host.name)
        with data_dir_copy.stop_etcd_temporarily(shell):
            listing = replace(data_dir_copy.list_remote_data_dir(shell, listing.directory), where=listing.where)
            return listing, data_dir_copy.copy_data_dir(listing, target, shell)

    def _inspect_copy(self, host: Host, listing: DataDirListing, copy: Path) -> DataDirCopy:
        """Start etcd on a copy; if there is no log, or that fails, read only the database."""
        reason: str | Message = "it has no write-ahead log"
        own_release, *other_releases = self._list_releases_to_try(host)
        if listing.has_wal:
            try:
                return _inspect_with_log(host, listing, copy, own_release)
            except (TemporaryMemberFailed, SnapshotDamaged) as error:
                reason = Message("etcd does not start on a copy: ", error.message)
            for release in other_releases:
                with suppress(ReleaseError, SnapshotError):  # only a further attempt: the database may still be read
                    return _inspect_with_log(host, listing, copy, release)
        try:
            contents = read_database_contents(copy / "member" / listing.database_path)
        except SnapshotError as error:
            raise data_dir_copy.unusable_data_dir_error(listing, error) from error
        emit(
            "warning",
            Message(f"{listing.where}: only the database can be used, at revision {contents.revision}, since ", reason),
        )
        status = data_dir_copy.member_status_from_database(host, contents, listing.bytes)
        binaries = ensure_local_etcd_binaries(own_release)
        database_only = DataDirCopy(host, listing, copy, status, binaries, etcd_starts=False, keys=contents.keys)
        # Without a hash, nothing would show that it has other writes than a copy with a higher revision.
        with suppress(EtcdFlowsError), self.serve(database_only) as client:
            return replace(database_only, hashkv=client.hash_kv(contents.revision))
        return database_only

    @contextmanager
    def _open_upload_target(self) -> Iterator[UploadTarget]:
        progress = BackupProgressReporter(self.cluster.name)
        with open_cluster_stores(self.cluster) as stores:
            yield UploadTarget.from_cluster(self.cluster, stores, progress)
            progress.done()


def _inspect_with_log(host: Host, listing: DataDirListing, copy: Path, release: ReleaseSpec) -> DataDirCopy:
    """Start this release of etcd on the copy of a data directory."""
    binaries = ensure_local_etcd_binaries(release)
    status, keys, hashkv = data_dir_copy.inspect_data_dir(host, copy, binaries)
    emit("info", f"{listing.where}: revision {status.revision}")
    return DataDirCopy(host, listing, copy, status, binaries, etcd_starts=True, keys=keys, hashkv=hashkv)


def restore_scratch_dir(cluster: Cluster, needed: int = 0) -> AbstractContextManager[Path]:
    """Private temporary directory for a fetched snapshot, which contains all secrets of the cluster in plain text.

    Args:
        needed: Bytes that must be free there.
    """
    directory = cluster.pki.state_dir / "restore"
    make_private_dir(directory)
    return local_scratch_directory(directory, needed=needed)
