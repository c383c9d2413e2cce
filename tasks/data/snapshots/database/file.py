"""One type for a database file on this machine, whether it is from a store, a member, a data directory or a file."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Literal, Self

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.run import task
from tasks.data.snapshots.capture.member import SnapshotSourceFacts, open_snapshot_capture
from tasks.data.snapshots.database.bolt_file import BoltFile
from tasks.data.snapshots.database.contents import (
    CHECKSUM_TRAILER_BYTES,
    SECTOR_BYTES,
    DatabaseContents,
    DatabaseDigest,
    DatabaseEdits,
    SnapshotHasher,
    append_checksum,
    edit_database,
    read_database_contents,
)
from tasks.data.snapshots.database.excerpt import write_excerpt
from tasks.data.snapshots.database.rebuilt_state import RebuiltState
from tasks.data.snapshots.database.unpacking import detect_file_format, not_a_database_error
from tasks.data.snapshots.replay.log_tail import LogTail
from tasks.data.snapshots.verify.temporary_member import (
    restore_temporary_data_dir,
    run_temporary_member,
    serve_snapshot_temporarily,
    verify_database_pages,
)
from tasks.errors import HostError, InputError, SnapshotDamaged, SnapshotError
from tasks.machines.etcd.connect import find_reachable_members
from tasks.machines.etcd.members import HashKV
from tasks.machines.install.data_dir_listing import DataDirListing
from tasks.machines.parallel import ContextThreadPool
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.timelines.record import Timeline
lazy from tasks.data.snapshots.segments.rebuild import write_compacted_copy
lazy from tasks.machines.etcd.client import EtcdClient
lazy from tasks.machines.install.download import fetch_worker_tools

#: Why a data directory gave only a part of its writes. ``no-database``: the log is not that of the database.
DataDirProblem = Literal["damaged", "no-database", "damaged-log", "no-log"]
_READ_BYTES = 1 << 20


@dataclass(frozen=True)
class Database:
    """A database file on this machine, and where it is from. What its writer has found out is not computed again.

    Args:
        taken_at: Unix time of its state; for a file, when it was written.
        version: The version of etcd that has written it; empty if unknown.
        notes: What the operator has to know about this state.
        store: Name of the store that it was fetched from; empty if it is from elsewhere.
        rebuilt: The state that a snapshot was rebuilt to; None for the snapshot's own.
        facts: For the manifest of a member's data, as of ``read_at``; None if it can only be imported.
        timeline: The record in its data directory; None if unknown.
        listing: The files of its data directory; None if a member has provided it, or if it is from elsewhere.
        cluster_id: etcd's id of the cluster, according to that directory's log; empty if unknown.
        problem: Why it may lack entries that the member knew to be committed; None if there is no sign of it.
        tail: The entries of the log that it lacks; None if there is no log.
        binaries: The programs that have read it; None for those of the cluster.
        hashkv: The hash of its newest revision; None unless these have started on it.
    """

    name: CopyId
    path: Path
    taken_at: float
    version: str = ""
    notes: tuple[str, ...] = ()
    known_digest: DatabaseDigest | None = None
    known_contents: DatabaseContents | None = field(default=None, repr=False)

    store: str = ""
    rebuilt: RebuiltState | None = None

    facts: SnapshotSourceFacts | None = None
    read_at: datetime = field(default_factory=partial(datetime.now, UTC))
    timeline: Timeline | None = None
    listing: DataDirListing | None = None
    cluster_id: str = ""
    problem: DataDirProblem | None = None
    tail: LogTail | None = field(default=None, repr=False)
    binaries: LocalEtcdBinaries | None = None
    hashkv: HashKV | None = None

    @classmethod
    def from_file(cls, path: Path) -> Self:
        """Describe a plain file that the operator has named; raises ``InputError`` if it is no readable database."""
        if detect_file_format(path) != "database":
            raise not_a_database_error(path.name)
        return cls(CopyId.of_file(path.name), path, path.stat().st_mtime)

    @staticmethod
    @task("take-snapshot")
    def from_member(cluster: Cluster, path: Path) -> Database:
        """Write a snapshot of the best member to a file in a private directory.

        Raises:
            SnapshotError: The member could not be read completely, or the file could not be written.
        """
        address, started_at = find_reachable_members(cluster).best_address, datetime.now(UTC)
        try:
            with open_snapshot_capture(cluster, address) as capture:
                digest, facts = capture.save(path, address.name), capture.facts()
        except HostError as error:  # as when a snapshot is stored
            raise SnapshotError.from_cause(error, state="the member was only read") from error
        name, taken_at = CopyId(address.name), started_at.timestamp()
        return Database(name, path, taken_at, known_digest=digest, facts=facts, read_at=started_at)

    @property
    def host(self) -> str:
        """Name of the host whose member or directory it was read from; empty if it is from elsewhere."""
        if self.listing:
            return self.listing.host
        return self.name.host if self.name.kind == "directory" else ""

    @property
    def has_whole_log(self) -> bool:
        """Whether it has all that its member knew to be committed. Only then, a directory's has a checksum."""
        return self.problem is None

    @cached_property
    def digest(self) -> DatabaseDigest:
        """Its size and checksums. Raises ``SnapshotDamaged`` if it is truncated, or does not match etcd's checksum."""
        return self.known_digest or _read_digest(self.path)

    @cached_property
    def contents(self) -> DatabaseContents:
        """Its revisions, leases, users and so on. Raises ``SnapshotDamaged`` if a record can't be read."""
        return self.known_contents or read_database_contents(self.path)

    def verify(self, cluster: Cluster) -> Database:
        """Check its checksum, all pages and all records; return it with what that has shown.

        Raises:
            SnapshotError: It is damaged, or this machine has failed.
        """
        tools = fetch_worker_tools(cluster)
        with ContextThreadPool(1) as pool:  # both read the whole file, in parallel on two cores
            page_check = pool.submit(verify_database_pages, self.path, tools)
            verified = replace(self, known_digest=self.digest, known_contents=self.contents)
        page_check.result()
        return verified

    @contextmanager
    def serve(self, cluster: Cluster, bump: int = 0) -> Iterator[EtcdClient]:
        """Run a temporary member on a copy of it, until the block ends.

        Args:
            bump: See :func:`~tasks.data.snapshots.verify.temporary_member.restore_temporary_data_dir`.

        Raises:
            SnapshotError: etcd does not start.
        """
        tools = self.binaries or fetch_worker_tools(cluster)
        with (
            local_scratch_directory() as scratch,
            serve_snapshot_temporarily(self.path, tools, scratch, skip_hash_check=True, bump=bump) as client,
        ):
            yield client

    @contextmanager
    def serve_and_remove(self, tools: LocalEtcdBinaries) -> Iterator[tuple[EtcdClient, int]]:
        """Like :meth:`serve`, but check its pages first, and free up the space of the file, in whose directory it runs.

        Yields:
            The client, and the revision to read at: leases expire in this member, too, which deletes keys.
        """
        status, data_dir = verify_database_pages(self.path, tools), self.path.with_name("member")
        restore_temporary_data_dir(self.path, tools, data_dir, skip_hash_check=not self.digest.has_trailer)
        self.path.unlink()
        with run_temporary_member(data_dir, tools) as client:
            yield client, status.get_own_revision(client.hash_kv())

    def check_etcd_starts(self, tools: LocalEtcdBinaries, excerpt: Path, scratch: Path, *, only_excerpt: bool) -> None:
        """Start etcd on a copy that has the edits of an excerpt, or only on that. The checksum is not compared.

        Raises:
            TemporaryMemberFailed, SnapshotDamaged: etcd can't use the data.
            SnapshotError: This machine has failed.
        """
        path = excerpt if only_excerpt else self.path
        with serve_snapshot_temporarily(path, tools, scratch, skip_hash_check=True, excerpt=excerpt):
            pass

    def write_without_history(self, target: Path) -> Database:
        """Write a copy with only the newest record of each key; the target may be its own path."""
        write_compacted_copy(self.path, target)
        return Database(self.name, target, self.taken_at, known_digest=append_checksum(target))

    def write_edited_excerpt(self, edits: DatabaseEdits, scratch: Path) -> Path:
        """Leave the file as it is, and edit its :mod:`.excerpt` below a private directory; returns that."""
        excerpt = write_excerpt(self.path, scratch)
        edit_database(excerpt, edits)
        return excerpt

    def edit(self, edits: DatabaseEdits, *, with_checksum: bool) -> None:
        """Change the file in place, and let it end with etcd's checksum or without. This object is outdated then."""
        if edits:
            edit_database(self.path, edits)
        if with_checksum:
            append_checksum(self.path)
        else:
            os.truncate(self.path, self.path.stat().st_size // SECTOR_BYTES * SECTOR_BYTES)

    def compute_hash_like(self, cluster: Cluster, other_hash: HashKV) -> HashKV:
        """Hash it so that it can be compared with a copy that may have been compacted further, as a busy cluster is.

        Raises:
            EtcdFlowsError: etcd does not start on it, or it lacks the revision of that hash.
        """
        with self.serve(cluster) as client:
            if other_hash.compact_revision > 0:
                client.compact(other_hash.compact_revision, client.timeout)
            return client.hash_kv(other_hash.revision)


def read_file_pieces(path: Path) -> Iterator[bytes]:
    """Yield the content of a file.

    Raises:
        InputError: It can't be read.
    """
    try:
        with path.open("rb") as file:
            yield from iter(partial(file.read, _READ_BYTES), b"")
    except OSError as error:
        raise InputError(
            f"{path} can't be read: {error.strerror}", remedy="correct the path or the file's permissions"
        ) from error


def _read_digest(path: Path) -> DatabaseDigest:
    hasher = SnapshotHasher()
    with BoltFile(path):  # first: a large file that is truncated need not be read
        pass
    for piece in read_file_pieces(path):
        hasher.feed(piece)
    digest = hasher.finish()
    if digest.bytes % SECTOR_BYTES not in (0, CHECKSUM_TRAILER_BYTES):
        pages = digest.bytes // SECTOR_BYTES * SECTOR_BYTES
        raise _damaged_error(
            f"{path.name} is truncated or extended: {digest.bytes} bytes is not a valid size for a database",
            f"; if there is none, save a decompressed copy as copy.db, run `truncate -s {pages} copy.db`, and use that",
        )
    if digest.has_trailer and not digest.trailer_matches:
        raise _damaged_error(f"{path.name} is damaged: checksum mismatch")
    return digest


def _damaged_error(message: str, alternative: str = "") -> SnapshotDamaged:
    remedy = f"copy it again from its source, or use another snapshot{alternative}"
    return SnapshotDamaged(message, state="nothing was changed", remedy=remedy)
