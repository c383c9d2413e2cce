"""The files of a restored member, except for the bulk of its database: etcdutl writes them on the worker."""

import socket
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster, Host
from tasks.base.local.scratch import local_scratch_directory, translate_write_errors
from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.snapshots.database.excerpt import DatabasePatch, compute_patch
from tasks.data.snapshots.verify.temporary_member import restore_with_etcdutl, revision_bump_flags
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH, PREPARED_RECORD_FILE
from tasks.machines.install.download import fetch_worker_tools
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS, parse_version
from tasks.operations.restore.model import Restore
from tasks.operations.restore.raft_index import choose_first_index, raise_raft_index

#: etcdutl writes only the members to the log. The rest of the file is zeros.
_LOG_BYTES_TO_READ = 1 << 20
_FIRST_VERSION_WITHOUT_LOOKUP = (3, 5, 6)  # source: netutil.urlsEqual


class PaddedFile(NamedTuple):
    """A file of ``size`` bytes that has zeros after ``content``; ``path`` is relative to the data directory."""

    path: str
    content: bytes
    size: int


class MemberFiles(NamedTuple):
    """What makes a member's data directory of the file that all hosts get."""

    patch: DatabasePatch
    files: tuple[PaddedFile, ...]


def build_member_files(restore: Restore, host: Host) -> MemberFiles:
    """Let the cluster's version of etcdutl restore the excerpt for one member, and collect what it has written.

    Raises:
        SnapshotError: etcdutl has failed, or this machine lacks disk space.
    """
    timeline = restore.data.timeline
    flags = (
        f"--name={host.name}",
        f"--initial-cluster={timeline.initial_cluster}",
        f"--initial-cluster-token={timeline.token}",
        f"--initial-advertise-peer-urls={host.peer_url}",
        "--skip-hash-check",
        *revision_bump_flags(restore.data.revision_bump),
    )
    with local_scratch_directory(restore.excerpt.parent) as scratch, translate_write_errors(scratch):
        data_dir = scratch / "data"
        restore_with_etcdutl(restore.excerpt, _fetch_etcdutl(restore.cluster, host), data_dir, flags)
        if first_index := choose_first_index(restore):
            with translate_parse_errors(host.name, "the log that etcdutl has written"):
                raise_raft_index(data_dir, first_index)
        paths = sorted([*data_dir.glob("member/wal/*.wal"), *data_dir.glob("member/snap/*.snap")])
        record = timeline.for_member(host.name).to_bytes()
        files = (
            *(_read_start(data_dir, path) for path in paths),
            PaddedFile(PREPARED_RECORD_FILE, record, len(record)),
        )
        return MemberFiles(compute_patch(restore.data.file.path, data_dir / MEMBER_DB_PATH), files)


def _fetch_etcdutl(cluster: Cluster, host: Host) -> LocalEtcdBinaries:
    """The cluster's version, unless that insists on resolving the peer's name, and only the hosts can do that."""
    if parse_version(cluster.release.version) < _FIRST_VERSION_WITHOUT_LOOKUP:
        try:
            socket.getaddrinfo(urlsplit(host.peer_url).hostname, None)
        except OSError:
            cluster = cluster.with_version(NEWEST_ETCD_VERSIONS["3.5"])
    return fetch_worker_tools(cluster)


def _read_start(data_dir: Path, path: Path) -> PaddedFile:
    with path.open("rb") as file:
        content = file.read(_LOG_BYTES_TO_READ if path.suffix == ".wal" else -1)
    return PaddedFile(str(path.relative_to(data_dir)), content.rstrip(b"\0"), path.stat().st_size)
