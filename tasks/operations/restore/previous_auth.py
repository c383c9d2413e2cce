"""The last known status of a cluster's authentication: from its members, their data, its backups or stored changes.

A source that can't be read shows nothing: a restore must not depend on it.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from tasks.base.config.cluster import Cluster, Host
from tasks.base.copy_id import CopyId
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.state import ClusterState, data_dir_timeline_number, unmanaged_timeline_number
from tasks.data.copies import RestoreSource
from tasks.data.snapshots import Catalog, CatalogEntry, Repository
from tasks.data.snapshots.database import DatabaseReader
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.machines.etcd.users import StoredUsers
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import open_shell
from tasks.operations.restore.auth import PreviousAuth, select_newest_auth
from tasks.operations.restore.stored_auth import find_newest_snapshot, read_auth_of_changes, select_stored_auth


def find_previous_auth(state: ClusterState, source: RestoreSource) -> PreviousAuth | None:
    """Find the newest status anywhere; None if nothing shows it."""
    serving = find_serving_auth(state)
    if serving and serving.status != UNUSED_AUTH:  # otherwise the members may have been emptied, or reset
        return serving
    on_members = [serving] if serving else _read_data_dirs(state, source)
    may_download = not on_members and not source.contents.auth_enabled
    return select_newest_auth(on_members, _read_stores(source, may_download=may_download))


def find_serving_auth(state: ClusterState) -> PreviousAuth | None:
    """Return what the members with a quorum report; None if none does. Pure."""
    reported = [
        PreviousAuth(AuthStatus(view.auth_enabled, view.auth_revision), "member", name, state.current_timeline_number)
        for name, view in state.views.items()
        if view.auth_enabled or view.auth_revision
    ]
    return select_newest_auth(reported, None)


def read_previous_users(
    state: ClusterState, source: RestoreSource, previous: PreviousAuth | None
) -> StoredUsers | None:
    """Return the users as of the newest known status; None if no readable copy is as new as that."""

    def list_copies(timeline: int) -> Iterator[StoredUsers | None]:
        if source.timeline == timeline:
            with DatabaseReader.open(source.database.path) as reader:
                yield reader.read_users()
        for directory in _read_each_data_dir(state, source, DatabaseReader.read_users):
            if directory.timeline == timeline:
                yield directory.content
        owner, newest = source.others.owner, find_newest_snapshot(source.others.catalogs)
        if owner and newest and newest.manifest.timeline and newest.manifest.timeline.number == timeline:
            yield _read_snapshot(owner, source.others.catalogs, newest, DatabaseReader.read_users)

    # Revisions of users can be compared only within a timeline. A member that refuses our requests shows none.
    if previous and previous.status.revision:
        for users in list_copies(previous.timeline):
            if users and users.revision >= previous.status.revision:
                return users
    return None


def _read_data_dirs(state: ClusterState, source: RestoreSource) -> list[PreviousAuth]:
    """Read the directories in use. etcd commits its database as soon as authentication is enabled or disabled."""
    directories = _read_each_data_dir(state, source, DatabaseReader.read_auth_status)
    return [PreviousAuth(status, "directory", name, timeline) for name, timeline, status in directories]


class _DirectoryContent[T](NamedTuple):
    name: str  # HOST:PATH
    timeline: int
    content: T


def _read_each_data_dir[T](
    state: ClusterState, source: RestoreSource, read_file: Callable[[DatabaseReader], T]
) -> list[_DirectoryContent[T]]:
    """Read a few pages of each database that is in use; from its copy on this machine, if there is one."""
    unmanaged = unmanaged_timeline_number(state.facts.values())
    local_databases = {copy.name: copy.path for copy in (*source.others.read_dirs, source.original)}

    def read(host: Host) -> _DirectoryContent[T] | None:
        facts = state.facts[host.name]
        directory = facts.data_dir.in_use
        if directory is None or directory.prepared or directory.replaced:
            return None
        name = CopyId.of_directory(host.name, directory.path)
        if name in local_databases:
            with DatabaseReader.open(local_databases[name]) as reader:
                content = read_file(reader)
        elif facts.data_dir.database_bytes:
            with open_shell(host) as shell, DatabaseReader.open(f"{directory.path}/{MEMBER_DB_PATH}", shell) as reader:
                content = read_file(reader)
        else:
            return None
        return _DirectoryContent(name, data_dir_timeline_number(directory, facts, unmanaged), content)

    contents, errors = run_on_hosts(state.cluster.with_only_hosts(state.facts).hosts, in_thread(read))
    for name, error in errors.items():
        emit("detail", Message("its authentication setting can't be read: ", error.message), host=name)
    return [content for content in contents.values() if content]


def _read_stores(source: RestoreSource, *, may_download: bool) -> PreviousAuth | None:
    """Return the status at the end of the stored changes, or else in the newest snapshot.

    Args:
        may_download: Whether to fetch that snapshot if its manifest lacks the status.
    """
    owner, catalogs = source.others.owner, source.others.catalogs
    newest = find_newest_snapshot(catalogs)
    if owner is None or newest is None:
        return None
    in_changes, in_snapshot = read_auth_of_changes(owner, catalogs, newest), newest.manifest.auth
    if newest.id == source.name.snapshot_id:
        in_snapshot = AuthStatus(source.contents.auth_enabled, source.contents.auth_revision)
    elif in_snapshot is None and in_changes is None and may_download:
        in_snapshot = _read_snapshot(owner, catalogs, newest, DatabaseReader.read_auth_status)
    return select_stored_auth(newest, in_snapshot, in_changes)


def _read_snapshot[T](
    owner: Cluster, catalogs: Sequence[Catalog], entry: CatalogEntry, read_file: Callable[[DatabaseReader], T]
) -> T | None:
    emit("info", f"fetching {entry.id}, the newest snapshot, to see who had access")
    with (
        suppress(EtcdFlowsError),
        Repository.open_database(owner, catalogs, entry) as database,
        DatabaseReader.open(database.path) as reader,
    ):
        return read_file(reader)
    return None
