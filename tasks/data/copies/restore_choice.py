"""Which copy a restore takes if the operator names none; for ``latest``, see :mod:`.latest`.

All members are asked, and all data directories that count are read. The restore then takes a copy without asking if:

1. It is the only head of the inventory. It was compared by hash, where possible, with all that it seems to contain.
2. There is no outvoted copy about which the operator has not decided.
3. It is no directory that was left behind: nothing says why its member was replaced, and it may have been for damage.
4. Most hosts with a state file name its timeline, and none has a later one. An old disk or a test restore may have the
   only head; after a total loss, no host confirms anything.

Otherwise it lists the candidates, each with the reason why it is one. Of copies with the same data, it takes a backup
before another snapshot, a member or a directory, unless only the latter has the last changes of users and leases.
"""

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Self

from tasks.base.copy_id import CopyId
from tasks.base.messages import Message, Options
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.progress import emit
from tasks.data.cluster.state import UNMANAGED_TIMELINE, ClusterState
from tasks.data.copies.containment import Purpose, contains
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.hash_readers import HashReader, open_hash_reader
from tasks.data.copies.host_copies import explain_unreadable_dir
from tasks.data.copies.inventory import Inventory, explain_candidate
from tasks.data.copies.loss import UnreadCopy
from tasks.data.copies.survey import CopySurvey
from tasks.data.snapshots.capture.data_dir_reader import DataDirReader
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.replay.log_tail import LogTail
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotDamaged, SnapshotError
from tasks.machines.timelines import rules

#: Number of copies from before earlier restores that are offered, too, if the operator has to choose.
_MAX_GIVEN_UP_CHOICES = 3


def choose_data_to_restore(state: ClusterState, inventory: Inventory) -> DataCopy | None:
    """Return the copy to restore, by the rules in the module's docstring; None if there is no copy at all. Pure.

    Raises:
        Refused: The operator has to choose.
    """
    heads, outvoted = inventory.heads, inventory.outvoted
    if len(heads) > 1:
        raise _build_choice_error(state, inventory, heads, "each of several copies has writes that the others lack")
    if heads and outvoted:
        raise _build_choice_error(state, inventory, heads, "you have not decided about data that was outvoted")
    if heads and heads[0].is_left_behind:
        older = [copy for copy in inventory.contained_in(heads[0]) if not copy.is_left_behind][:1]
        raise _build_choice_error(state, inventory, [*heads, *older], "its member was replaced or removed")
    if heads and _do_hosts_confirm(state, heads[0]):
        return heads[0]
    candidates = [*heads, *_list_older_choices(inventory)]
    if candidates or outvoted:
        raise _build_choice_error(state, inventory, candidates, "most hosts have no record of it")
    return None


def _do_hosts_confirm(state: ClusterState, head: DataCopy) -> bool:
    timeline = head.timeline or UNMANAGED_TIMELINE
    observed = state.observed._replace(store=((timeline, head.revision),))
    newest_timeline, _ = rules.newest_data_version(observed)
    return newest_timeline == timeline and not rules.needs_explicit_source(observed)


def _list_older_choices(inventory: Inventory) -> list[DataCopy]:
    """The newest copies that were given up, and the newest data that hosts use in spite of that."""
    superseded = set(inventory.superseded)
    in_use = {
        copy.cluster_id: copy
        for copy, container in reversed(list(inventory.containers.items()))
        if container in superseded and not copy.is_stored and not copy.is_left_behind and copy not in superseded
    }
    given_up = [copy for copy in inventory.superseded if inventory.containers[copy] == copy]
    return [*in_use.values(), *given_up[:_MAX_GIVEN_UP_CHOICES]]


def _build_choice_error(
    state: ClusterState, inventory: Inventory, candidates: Iterable[DataCopy], reason: str
) -> Refused:
    """The error that lists the candidates with the command that restores each; outvoted copies come last."""
    copies = sorted([*candidates, *inventory.outvoted], key=lambda copy: copy.is_outvoted)
    restores = [
        run_step(explain_candidate(copy, inventory), state.restore_command(*copy.restore_options)) for copy in copies
    ]
    message = f"it is not certain which data is the cluster's newest, since {reason}"
    return Refused(message).with_steps([NextStep("choose", "Choose the data to restore")], restores)


def list_directories_to_read(inventory: Inventory) -> list[DataCopy]:
    """Return the directories that have not been read, and may have the newest data. Pure.

    One that was left behind is not among them if it has a snapshot, or if a later state of the serving cluster stands
    in for it: most hosts that were ever repaired have one, and clients would wait for the copy.
    """
    snapshots = [copy for copy in inventory.containers if copy.is_stored]
    served_copies = [copy for copy in inventory.containers if copy.cluster_revision is not None and not copy.difference]

    def is_outdated(directory: DataCopy) -> bool:
        if any(contains(snapshot, directory, Purpose.SKIP_STORING) for snapshot in snapshots):
            return True
        later_copies = [copy for copy in served_copies if copy.time > directory.time]
        return any(contains(copy, directory, Purpose.PASS_OVER) for copy in later_copies)

    unread = [copy for copy in inventory.undecided if copy.kind == "directory" and not copy.revision]
    directories = [copy for copy in unread if not (copy.is_left_behind and is_outdated(copy))]
    return sorted(directories, key=lambda copy: copy.name)


@dataclass(frozen=True)
class RestoreSurvey:
    """Reads the copies for a restore: only that shows which one has the writes of all others."""

    state: ClusterState
    copies: CopySurvey
    reader: DataDirReader

    @classmethod
    def start(cls, state: ClusterState, catalogs: Sequence[Catalog], scratch: Path) -> Self:
        """Ask the members; see :meth:`CopySurvey.start`."""
        return cls(state, CopySurvey.start(state, catalogs), DataDirReader(state.cluster, state.facts, scratch))

    @property
    def databases(self) -> tuple[Database, ...]:
        """The directories that were copied to this machine so far."""
        return tuple(filter(None, self.copies.read_dirs.values()))

    def list_unread_dirs(self) -> list[UnreadCopy]:
        """Return the directories that members have used, and that could not be read, or only in part."""
        unread = list[UnreadCopy]()
        for name, read_dir in self._get_used_dirs().items():
            problem = read_dir.problem if read_dir else explain_unreadable_dir(self.state.facts[name.host], name.path)
            if problem:
                unread.append(UnreadCopy(name, problem))
        return unread

    def _get_used_dirs(self) -> dict[CopyId, Database | None]:
        directories = ((name, other) for name, facts in self.state.facts.items() for other in facts.data_dir.all)
        left_behind = {CopyId.of_directory(name, other.path) for name, other in directories if other.replaced}
        return {name: read_dir for name, read_dir in self.copies.read_dirs.items() if name not in left_behind}

    def read_log_tails(self, cluster_id: str, index: int) -> tuple[list[LogTail], list[UnreadCopy]]:
        """Return the ends of one etcd cluster's logs: of directories that were read, and members without a leader.

        Args:
            index: The entries from this one on are needed, even if a member has applied it.

        Returns:
            These, and the members that run without their logs.

        Raises:
            EtcdFlowsError: A host or this machine has failed.
        """
        tails, unread = list[LogTail](), list[UnreadCopy]()
        for directory, read_dir in self._get_used_dirs().items():
            if read_dir is None:  # its log still shows what the cluster has written
                with suppress(InputError):
                    log_tail = self.reader.copy_log_tail(self.state.cluster.host(directory.host), directory.path, index)
                    tails.append(replace(log_tail, applied_index=0))
            elif read_dir.tail:
                tails.append(read_dir.tail)
        for name, copy in self.copies.members.copies.items():
            if copy.cluster_id != cluster_id or self.copies.members.statuses[name].has_leader:
                continue
            host, data_dir = self.state.cluster.host(name), self.state.facts[name].data_dir
            first_index = min(index, copy.raft_index)
            tail = self.reader.copy_log_tail(host, data_dir.path, first_index) if data_dir.has_wal else None
            if tail and tail.log.last_index >= copy.raft_index:
                tails.append(tail)
            else:  # its files were deleted, or replaced with older ones
                unread.append(UnreadCopy(copy.name, "no-log"))
        return [tail for tail in tails if tail.cluster_id == cluster_id], unread

    def read_and_compare(self) -> Inventory:
        """Read the directories, compare each head on a host with what it seems to contain, and return the inventory.

        Raises:
            SnapshotError: See :meth:`read_data_dir`.
        """
        self.copies.compare_members_with_stores()
        compared_names = set[str]()
        while True:  # each round may bring new heads
            inventory = self.copies.take_inventory()
            directories = [
                copy for copy in list_directories_to_read(inventory) if copy.name not in self.copies.read_dirs
            ]
            heads = [head for head in inventory.heads if not head.is_stored and head.name not in compared_names]
            if directories:
                for directory in directories:
                    self.read_data_dir(directory)
            elif heads:
                compared_names.add(heads[0].name)
                self.compare_with_contents(heads[0].name)
            else:
                self.copies.warn_about_recording_errors()
                return inventory

    def read_data_dir(self, copy: DataCopy) -> Database | None:
        """Copy a data directory to this machine, unless that was done before; None if it is damaged.

        Raises:
            SnapshotError: The host or this machine has failed, so it is unknown whether its data is the newest.
        """
        if copy.name in self.copies.read_dirs:
            return self.copies.read_dirs[copy.name]
        try:
            self.copies.read_dirs[copy.name] = read_data_dir_at(self.state, copy.name, self.reader)
        except (InputError, SnapshotDamaged) as error:
            emit("warning", Message("its data can't be read: ", error.message), host=copy.host)
            self.copies.read_dirs[copy.name] = None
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
        return self.copies.read_dirs[copy.name]

    def compare_with_contents(self, name: str, database: Database | None = None) -> Inventory:
        """Compare a head by hash with the copies that it seems to contain, and return the inventory after that.

        Without a quorum, a member with a lower revision may be behind, or may have been reset and got other writes.

        Args:
            database: The fetched file, if the head is a snapshot.
        """
        inventory = self.copies.take_inventory()
        head = inventory.get(name)
        with self._open_hash_reader(head, database) as read_hash:
            if head.kind != "backup":  # a backup was compared with the earlier ones when it was taken
                self.copies.read_hashes_of_newest_manifests(name, read_hash)
            for copy in inventory.contained_in(head):
                if copy == head or copy.is_stored:
                    continue
                own_hash = (
                    self.copies.members.read_hash(copy.host, copy.revision) if copy.kind == "member" else copy.hash
                )
                if own_hash:
                    self.copies.add_hash(copy.name, own_hash)
                    self.copies.read_hash_like(head, read_hash, own_hash)
        self.copies.record_hashes()
        self.copies.warn_about_recording_errors()
        return self.copies.take_inventory()

    def _open_hash_reader(self, head: DataCopy, database: Database | None) -> AbstractContextManager[HashReader]:
        if head.kind == "member":
            return nullcontext(partial(self.copies.members.read_hash, head.host))
        return open_hash_reader(self.state.cluster, self.copies.read_dirs.get(head.name) or database, head.hash)


def read_data_dir_at(state: ClusterState, location: CopyId, reader: DataDirReader) -> Database:
    """Copy a data directory, or only a database, from ``HOST:PATH`` or a path on this machine."""
    path = location.path
    host = next((host for host in state.cluster.hosts if path and host.name == location.host), None)
    if host is None:
        return reader.copy_and_inspect(state.cluster.hosts[0], Path(location).absolute(), is_local=True)
    if host.name not in state.facts:
        raise InputError(f"{host.name} does not respond", remedy="name a directory on another host")
    if Path(path) == Path(host.paths.data_dir):
        location = CopyId.of_directory(host.name, state.facts[host.name].data_dir.path)
    return reader.read(location)
