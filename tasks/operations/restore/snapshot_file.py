"""What every host gets: the source, and an excerpt of it without what must not be restored (:mod:`.contents`)."""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import report_if_slow
from tasks.data.snapshots.database.contents import append_checksum, edit_database, translate_write_errors
from tasks.data.snapshots.database.excerpt import write_excerpt
from tasks.data.snapshots.segments.rebuild import write_compacted_copy
from tasks.operations.restore.contents import is_near_quota, plan_database_changes
from tasks.operations.restore.declared_users import RestoredUsers
from tasks.operations.restore.source import RestoreSource


class SnapshotFile(NamedTuple):
    """The file that every host gets, on the worker; ``RestoredData`` and ``Restore`` explain the fields."""

    path: Path
    excerpt: Path
    sha256: str
    deleted_keys: frozenset[bytes]
    bytes: int
    revision: int
    keys: int
    compacted: bool


def prepare_snapshot_file(
    cluster: Cluster,
    source: RestoreSource,
    revoked_ttl: int,
    scratch: Path,
    *,
    names: Collection[str],
    users: RestoredUsers | None = None,
) -> SnapshotFile:
    """Write and edit the excerpt. The source is used as it is, unless its history would fill the quota.

    Args:
        revoked_ttl: Seconds: leases up to this TTL are not restored.
        names: Members of the restored cluster.
        users: Those of the cluster file's ``clients``.

    Raises:
        SnapshotError: There is not enough disk space.
    """
    contents, compacted = source.contents, is_near_quota(cluster, source.bytes)
    changes = plan_database_changes(contents, revoked_ttl, names, login=cluster.client_login)
    if users and cluster.clients is not None:  # they include ours
        changes = replace(changes, admins=(), password_admin=None, buckets=users.buckets)
    with translate_write_errors(scratch), report_if_slow(f"preparing {source.path.name} for the restore"):
        file = _drop_history(source, scratch) if compacted else source
        excerpt = write_excerpt(file.path, scratch)
        edit_database(excerpt, changes)
    deleted_keys = frozenset(key for lease in changes.revoke for key in lease.keys)
    revision, keys = changes.revision if deleted_keys else contents.last_record, contents.keys - len(deleted_keys)
    return SnapshotFile(file.path, excerpt, file.sha256, deleted_keys, file.bytes, revision, keys, compacted)


def _drop_history(source: RestoreSource, scratch: Path) -> RestoreSource:
    # A member's data, which is still to be stored as it is, has a directory of its own.
    target = source.path if source.path.parent == scratch else scratch / "prepared.db"
    write_compacted_copy(source.path, target)
    digest = append_checksum(target)
    return replace(source, path=target, sha256=digest.sha256, bytes=digest.bytes)
