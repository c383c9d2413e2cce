"""The files of a restored member, except for the bulk of its database: etcdutl writes them on the worker."""

from pathlib import Path
from typing import NamedTuple

from tasks.base.config.cluster import Host
from tasks.base.local.scratch import local_scratch_directory, translate_write_errors
from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.snapshots.database.excerpt import DatabasePatch, compute_patch
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.database.raft_index import raise_raft_index
from tasks.data.snapshots.verify.temporary_member import restore_with_etcdutl, revision_bump_flags
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH, PREPARED_RECORD_FILE
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.timelines.record import Timeline

#: etcdutl writes only the members to the log. The rest of the file is zeros.
_LOG_BYTES_TO_READ = 1 << 20


class PaddedFile(NamedTuple):
    """A file of ``size`` bytes that has zeros after ``content``; ``path`` is relative to the data directory."""

    path: str
    content: bytes
    size: int


class MemberFiles(NamedTuple):
    """What makes a member's data directory of the file that all hosts get."""

    patch: DatabasePatch
    files: tuple[PaddedFile, ...]

    @classmethod
    def from_excerpt(
        cls,
        database: Database,
        excerpt: Path,
        tools: LocalEtcdBinaries,
        timeline: Timeline,
        host: Host,
        *,
        bump: int,
        first_index: int,
    ) -> MemberFiles:
        """Let etcdutl restore the edited excerpt of a database for one member, and collect what it has written.

        Args:
            bump: Added to the revision.
            first_index: Where the raft log starts; 0 for etcdutl's own index.

        Raises:
            SnapshotError: etcdutl has failed, or this machine lacks disk space.
        """
        flags = (
            f"--name={host.name}",
            f"--initial-cluster={timeline.initial_cluster}",
            f"--initial-cluster-token={timeline.token}",
            f"--initial-advertise-peer-urls={host.peer_url}",
            "--skip-hash-check",
            *revision_bump_flags(bump),
        )
        with local_scratch_directory(excerpt.parent) as scratch, translate_write_errors(scratch):
            data_dir = scratch / "data"
            restore_with_etcdutl(excerpt, tools, data_dir, flags)
            if first_index:
                with translate_parse_errors(host.name, "the log that etcdutl has written"):
                    raise_raft_index(data_dir, first_index)
            paths = sorted([*data_dir.glob("member/wal/*.wal"), *data_dir.glob("member/snap/*.snap")])
            record = timeline.for_member(host.name).to_bytes()
            files = (
                *(_read_start(data_dir, path) for path in paths),
                PaddedFile(PREPARED_RECORD_FILE, record, len(record)),
            )
            return cls(compute_patch(database.path, data_dir / MEMBER_DB_PATH), files)

    @property
    def with_patch(self) -> tuple[PaddedFile, ...]:
        """The files, and the two parts of the patch as ``new-pages`` and ``meta-pages``."""
        parts = {"new-pages": self.patch.new_pages, "meta-pages": self.patch.meta_pages}
        return (*self.files, *(PaddedFile(name, pages, len(pages)) for name, pages in parts.items()))


def _read_start(data_dir: Path, path: Path) -> PaddedFile:
    with path.open("rb") as file:
        content = file.read(_LOG_BYTES_TO_READ if path.suffix == ".wal" else -1)
    return PaddedFile(str(path.relative_to(data_dir)), content.rstrip(b"\0"), path.stat().st_size)
