"""The last status of a cluster's authentication that its stores show, in manifests and stored changes."""

from collections.abc import Collection, Sequence
from contextlib import suppress

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.data.snapshots import Catalog, CatalogEntry, Repository
from tasks.data.snapshots.database import Database, DatabaseReader
from tasks.errors import EtcdFlowsError, Refused, SnapshotDamaged
from tasks.machines.etcd.members import REFUSING_AUTH, AuthStatus
from tasks.operations.restore.auth import AuthPlace, PreviousAuth


def check_file_keeps_auth(
    owner: Cluster, catalogs: Sequence[Catalog], fetched: Database, accept: Collection[str]
) -> None:
    """Refuse to hand out data without authentication, if the cluster file or the newest stored state has it.

    The operator may restore that file with etcd's own tools, which refuse nothing. No member is asked.

    Raises:
        Refused: The data would open the cluster. If the operator has accepted that, it is only a warning.
    """
    try:
        with DatabaseReader.open(fetched.path) as reader:
            if reader.read_auth_status().is_enabled:
                return
    except SnapshotDamaged:  # it may have been fetched to be salvaged
        return
    newest = find_newest_snapshot(catalogs)
    stored = newest and select_stored_auth(newest, newest.manifest.auth, read_auth_of_changes(owner, catalogs, newest))
    if stored and stored.status.is_enabled:
        evidence = f"authentication is enabled {stored.where}"
    elif owner.clients is not None:
        evidence = "the cluster file has `clients`, which need authentication"
    else:
        return
    risk = f"{evidence}, but it is OFF in {fetched.name}: if you restore that, every client can use all keys"
    repair = "keep untrusted clients away until you have created the users again and run `etcdctl auth enable`"
    if Override.AUTH_OFF not in accept:
        raise Refused(
            risk,
            state="no file was written",
            remedy=Message(
                f"fetch data from after it was enabled, if there is any; or {repair}, and add ",
                Options("--accept", Override.AUTH_OFF),
            ),
        )
    emit("warning", f"{risk}; {repair}")


def find_newest_snapshot(catalogs: Sequence[Catalog]) -> CatalogEntry | None:
    """Return the snapshot with the cluster's newest users, of any kind. Pure."""
    entries = [entry for catalog in catalogs for entry in catalog.entries if not entry.manifest.is_imported]
    entries.sort(key=lambda entry: (entry.snapshot_time, entry.is_selectable), reverse=True)
    return next((entry for entry in entries if not entry.is_outvoted), None)  # even a damaged one has its manifest


def select_stored_auth(
    newest: CatalogEntry, in_snapshot: AuthStatus | None, in_changes: AuthStatus | None
) -> PreviousAuth | None:
    """Return the later one of the statuses in that snapshot and in the changes; None stands for unknown. Pure."""
    timeline = newest.manifest.timeline.number if newest.manifest.timeline else 0
    if in_changes and (in_snapshot is None or _is_later(in_changes, in_snapshot)):
        return PreviousAuth(in_changes, "changes", newest.id, timeline)
    place: AuthPlace = "snapshot" if newest.is_selectable else "damaged-snapshot"
    return PreviousAuth(in_snapshot, place, newest.id, timeline) if in_snapshot else None


def _is_later(in_changes: AuthStatus, in_snapshot: AuthStatus) -> bool:
    if in_changes == REFUSING_AUTH:
        return True
    return (in_changes.revision, in_changes.is_enabled) > (in_snapshot.revision, in_snapshot.is_enabled)


def read_auth_of_changes(owner: Cluster, catalogs: Sequence[Catalog], newest: CatalogEntry) -> AuthStatus | None:
    """Read the last changes of a snapshot's etcd cluster, unless they were stored before the snapshot."""
    last_segments = []
    for catalog in catalogs:
        last = catalog.find_last_segment(newest.manifest.data_cluster_id)
        if last and max(last.ended, last.stored_at) >= newest.snapshot_time:
            last_segments.append(last)
    last_segments.sort(key=lambda segment: (segment.ended, segment.began), reverse=True)
    if last_segments:
        with suppress(EtcdFlowsError), Repository.connect(owner, catalogs=catalogs) as repository:
            return repository.read_changes(last_segments).auth
    return None
