"""The last known status of a cluster's authentication: from its members, their data, its backups or stored changes.

A source that can't be read shows nothing: a restore must not depend on it.
"""

from contextlib import suppress
from pathlib import Path

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.state import ClusterState, data_dir_timeline_number, unmanaged_timeline_number
from tasks.data.snapshots.capture.remote_database import read_remote_database_auth
from tasks.data.snapshots.capture.tasks import SavedSnapshot
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.database.contents import read_database_auth
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.format.age_keys import load_decryption_keys
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.data.snapshots.verify.temporary_member import MEMBER_DB_PATH
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import open_shell
from tasks.operations.restore.auth import PreviousAuth, select_newest_auth
from tasks.operations.restore.source import RestoreSource
from tasks.operations.restore.stored_auth import find_newest_snapshot, read_auth_of_changes, select_stored_auth


def find_previous_auth(state: ClusterState, source: RestoreSource, scratch: Path) -> PreviousAuth | None:
    """Find the newest status anywhere; None if nothing shows it."""
    serving = find_serving_auth(state)
    if serving and serving.status != UNUSED_AUTH:  # otherwise the members may have been emptied, or reset
        return serving
    on_members = [serving] if serving else _read_data_dirs(state, source)
    may_download = not on_members and not source.contents.auth_enabled
    return select_newest_auth(on_members, _read_stores(source, scratch, may_download=may_download))


def find_serving_auth(state: ClusterState) -> PreviousAuth | None:
    """Return what the members with a quorum report; None if none does. Pure."""
    reported = [
        PreviousAuth(AuthStatus(view.auth_enabled, view.auth_revision), "member", name, state.current_timeline_number)
        for name, view in state.views.items()
        if view.auth_enabled or view.auth_revision
    ]
    return select_newest_auth(reported, None)


def _read_data_dirs(state: ClusterState, source: RestoreSource) -> list[PreviousAuth]:
    """Read the directories in use. etcd commits its database as soon as authentication is enabled or disabled."""
    unmanaged = unmanaged_timeline_number(state.facts.values())
    local_databases = {copy.data.where: copy.database for copy in source.others.read_dirs}
    if isinstance(source.unstored, SavedSnapshot):
        local_databases[source.name] = source.unstored.path

    def read(host: Host) -> PreviousAuth | None:
        facts = state.facts[host.name]
        directory = facts.data_dir.in_use
        if directory is None or directory.prepared or directory.replaced:
            return None
        name = f"{host.name}:{directory.path}"
        if name in local_databases:
            status = read_database_auth(local_databases[name])
        elif facts.data_dir.database_bytes:
            with open_shell(host) as shell:
                status = read_remote_database_auth(shell, f"{directory.path}/{MEMBER_DB_PATH}")
        else:
            return None
        return PreviousAuth(status, "directory", name, data_dir_timeline_number(directory, facts, unmanaged))

    statuses, errors = run_on_hosts(state.cluster.with_only_hosts(state.facts).hosts, in_thread(read))
    for name, error in errors.items():
        emit("detail", Message("its authentication setting can't be read: ", error.message), host=name)
    return [status for status in statuses.values() if status]


def _read_stores(source: RestoreSource, scratch: Path, *, may_download: bool) -> PreviousAuth | None:
    """Return the status at the end of the stored changes, or else in the newest snapshot.

    Args:
        may_download: Whether to fetch that snapshot if its manifest lacks the status.
    """
    owner, catalogs = source.others.owner, source.others.catalogs
    newest = find_newest_snapshot(catalogs)
    if owner is None or newest is None:
        return None
    in_changes, in_snapshot = read_auth_of_changes(owner, catalogs, newest), newest.manifest.auth
    if newest.id == source.name.partition("@")[0]:
        in_snapshot = AuthStatus(source.contents.auth_enabled, source.contents.auth_revision)
    elif in_snapshot is None and in_changes is None and may_download:
        in_snapshot = _download_auth(owner, newest, scratch)
    return select_stored_auth(newest, in_snapshot, in_changes)


def _download_auth(owner: Cluster, entry: CatalogEntry, scratch: Path) -> AuthStatus | None:
    emit("info", f"fetching {entry.id}, the newest snapshot, to see whether it has authentication enabled")
    path = scratch / f"newest-{entry.id}.db"
    try:
        with suppress(EtcdFlowsError), open_cluster_stores(owner, entry.store) as stores:
            download_snapshot(entry, stores[entry.store], load_decryption_keys(owner.snapshots), path)
            return read_database_auth(path)
        return None
    finally:
        path.unlink(missing_ok=True)
