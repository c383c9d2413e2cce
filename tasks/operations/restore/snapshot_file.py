"""The file that every host gets: the source, without what must not be restored (:mod:`.contents`)."""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import emit
from tasks.data.snapshots.segments.rebuild import write_edited_snapshot
from tasks.operations.restore.contents import REVOKED_TTL_BY_LEASE_OPTION, is_near_quota, plan_database_changes
from tasks.operations.restore.declared_users import RestoredUsers
from tasks.operations.restore.source import RestoreSource


class SnapshotFile(NamedTuple):
    """The file that every host gets, on the worker; ``RestoredData`` explains the fields."""

    path: Path
    sha256: str
    bytes: int
    has_checksum: bool
    revision: int
    keys: int
    compacted: bool = False


def prepare_snapshot_file(
    cluster: Cluster,
    source: RestoreSource,
    leases: str,
    scratch: Path,
    *,
    names: Collection[str],
    users: RestoredUsers | None = None,
) -> SnapshotFile:
    """Write the file, unless the source can be used as it is.

    Args:
        leases: Value of ``--leases``.
        names: Members of the restored cluster.
        users: Those of the cluster file's ``clients``.

    Raises:
        SnapshotError: There is not enough disk space.
    """
    contents, compacted = source.contents, is_near_quota(cluster, source.bytes)
    ttl = REVOKED_TTL_BY_LEASE_OPTION[leases]
    changes = plan_database_changes(contents, ttl, names, compacted=compacted, login=cluster.client_login)
    if users and cluster.clients is not None:  # they include ours
        changes = replace(changes, admins=(), password_admin=None, buckets=users.buckets)
    if not changes:
        return SnapshotFile(
            source.path, source.sha256, source.bytes, source.has_checksum, contents.last_record, contents.keys
        )
    deleted = sum(len(lease.keys) for lease in changes.revoke)
    emit("detail", "preparing the snapshot for the restore" + ", without its history" * compacted)
    # A member's data, which is still to be stored as it is, has a directory of its own.
    target = source.path if source.path.parent == scratch else scratch / "prepared.db"
    edited = write_edited_snapshot(source.path, target, changes)
    revision = changes.revision if deleted else contents.last_record
    return SnapshotFile(target, edited.sha256, edited.bytes, True, revision, contents.keys - deleted, compacted)
