"""Reading the copies of a cluster's data for a restore: only that shows which one has the writes of all others."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader
from tasks.cluster.inventory import RunningMembers, take_inventory
from tasks.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, InputError, SnapshotDamaged, SnapshotError
from tasks.messages import Message, Options
from tasks.output.progress import emit
from tasks.restore.source import RestoreSource
from tasks.snapshots.catalog.inventory import select_hashes_to_compare
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.verify.hashes import MemberStarter, open_hash_reader, serve_database
from tasks.timelines.history import HashReader
from tasks.timelines.host_timelines import get_data_dir_timeline
from tasks.timelines.inventory import DataCopy, DataHash, Inventory


@dataclass
class DataSurvey:
    """What a restore has learned about the copies so far.

    Args:
        catalogs: Of the stores that can be read, with this cluster's snapshots.
        read_dirs: The directories that were copied to this machine, by ``HOST:PATH``; None for the damaged ones.
        split_names: The copies that differ from one that seemed to contain them.
        matching_names: The copies whose hashes the head has that was compared last.
    """

    state: ClusterState
    catalogs: Sequence[Catalog]
    members: RunningMembers
    reader: DataDirReader
    read_dirs: dict[str, DataDirCopy | None] = field(default_factory=dict)
    split_names: set[str] = field(default_factory=set)
    matching_names: set[str] = field(default_factory=set)

    @property
    def unreadable_dirs(self) -> list[str]:
        """The directories that could not be read, as ``HOST:PATH``."""
        return [name for name, read_dir in self.read_dirs.items() if read_dir is None]

    def take_inventory(self) -> Inventory:
        """Read all directories whose data has not been given up, and return the inventory.

        Raises:
            SnapshotError: See :meth:`read_data_dir`.
        """
        inventory = take_inventory(self.catalogs, self.members, self.state, self.read_dirs, self.split_names)
        directories = [copy for copy in inventory.containers if copy.kind == "directory"]
        unread = [copy for copy in directories if copy.name not in self.read_dirs and copy not in inventory.superseded]
        for copy in sorted(unread, key=lambda copy: copy.name):
            self.read_data_dir(copy)
        return self.take_inventory() if unread else inventory

    def read_data_dir(self, copy: DataCopy) -> DataDirCopy | None:
        """Copy a data directory to this machine, unless that was done before; None if it is damaged.

        Raises:
            SnapshotError: The host or this machine has failed, so it is unknown whether its data is the newest.
        """
        if copy.name in self.read_dirs:
            return self.read_dirs[copy.name]
        try:
            self.read_dirs[copy.name] = copy_named_data_dir(self.state, copy.name, self.reader)
        except (InputError, SnapshotDamaged) as error:
            emit("warning", Message("its data can't be read: ", error.message), host=copy.host)
            self.read_dirs[copy.name] = None
        except EtcdFlowsError as error:
            remedy = error.or_else(Message("leave it out: ", Options("--dead", copy.host))).remedy or "run again"
            raise SnapshotError(
                f"the data of {copy.host} may be the newest, and could not be read",
                state="nothing was changed",
                remedy=Message(
                    remedy,
                    "; only if that is impossible, name other data with ",
                    Options("--snapshot"),
                    " or ",
                    Options("--from-data-dir"),
                ),
            ).caused_by(error) from error
        return self.read_dirs[copy.name]

    def find_contradictions(self, inventory: Inventory, head: DataCopy, source: RestoreSource | None = None) -> bool:
        """Compare the hashes of the copies that a head seems to contain with its own; returns whether any differs.

        Without a quorum, a member with a lower revision may be behind, or may have been reset and got other writes.

        Args:
            source: The fetched file, if the head is a snapshot; without it, a snapshot is not compared.
        """
        if head.is_stored and source is None:
            return False
        expected = self._list_contained_hashes(inventory, head)
        if head.hash:  # etcd is started only for hashes that can be compared
            compacted = head.hash.compact_revision
            expected = {
                name: data_hash for name, data_hash in expected.items() if data_hash.compact_revision == compacted
            }
        with self._open_hash_reader(head, source) as read_hash:
            own_hashes = {name: read_hash(data_hash.revision) for name, data_hash in expected.items()}
        self.matching_names = {name for name, data_hash in expected.items() if data_hash == own_hashes[name]}
        names = {name for name, data_hash in expected.items() if data_hash.contradicts(own_hashes[name])}
        is_new = not names <= self.split_names
        self.split_names |= names
        return is_new

    def _list_contained_hashes(self, inventory: Inventory, head: DataCopy) -> dict[str, DataHash]:
        # A backup was compared with the earlier ones when it was taken.
        hashes = {} if head.kind == "backup" else select_hashes_to_compare(inventory, head.name)
        for copy in inventory.contained_in(head):
            if copy == head or copy.is_stored:
                continue
            data_hash = self.members.read_hash(copy.host, copy.revision) if copy.kind == "member" else copy.hash
            if data_hash:
                hashes[copy.name] = data_hash
        return hashes

    def _open_hash_reader(self, head: DataCopy, source: RestoreSource | None) -> AbstractContextManager[HashReader]:
        if head.kind == "member":
            return nullcontext(self.members.create_hash_readers()[head.name])
        serve: MemberStarter | None = None
        if read_dir := self.read_dirs.get(head.name):
            serve = partial(self.reader.serve, read_dir)
        elif source and source.path:
            serve = partial(serve_database, self.state.cluster, source.path, self.reader.scratch)
        return open_hash_reader(serve, head.hash)


def copy_named_data_dir(state: ClusterState, location: str, reader: DataDirReader) -> DataDirCopy:
    """Copy a data directory, or only a database, from ``HOST:PATH`` or a path on this machine."""
    name, colon, path = location.partition(":")
    host = next((host for host in state.cluster.hosts if colon and host.name == name), None)
    if host is None:
        return reader.copy_and_inspect(state.cluster.hosts[0], Path(location).absolute(), is_local=True)
    if host.name not in state.facts:
        raise InputError(f"{host.name} does not respond", remedy="name a directory on another host")
    data_dirs = state.facts[host.name].data_dir
    if Path(path) == Path(host.paths.data_dir):
        path = data_dirs.path
    directory = next((directory for directory in data_dirs.all if directory.path == path.removesuffix("/member")), None)
    return reader.copy_and_inspect(host, path, get_data_dir_timeline(directory) if directory else None)
