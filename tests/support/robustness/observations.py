"""What the judge knows: the client's writes, and the copies of the data at one moment. Nothing here reads a host."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

#: Each write is a transaction. It creates a key below this prefix that stays, and shows that a copy has the write.
MARKER_PREFIX = "written/"
#: It also creates, overwrites or deletes a key below this prefix.
CHANGED_PREFIX = "changed/"
#: Some also create a key with a lease, such as ``leased/3600/etcd-01/000006`` with a TTL of 3600 seconds.
LEASED_PREFIX = "leased/"
#: This key is written once, before the first backup. Only a fault changes its value, and without a new revision.
CONSTANT_KEY, CONSTANT_VALUE = "constant", "value-of-creator"
#: The place of all snapshots; other places are hosts.
STORE = "local"
#: The directories of a host that have etcd's settings, certificates, unit and programs.
SETUP_DIRS = ("/etc/etcd", "/etc/ssl/etcd", "/etc/systemd/system", "/opt/bin")

#: The name of a write: the member that it was sent to, and its number there, such as ``etcd-01/000012``.
Write = str


def get_change(write: Write) -> tuple[str, str | None]:
    """Return the key that a write changes, and its new value; None if it deletes the key.

    Three writes in a row change the same key, and the last one deletes every second key. No later write corrects a key
    that has an old value again.
    """
    member, number = write.split("/")
    key_number, position = divmod(int(number), 3)
    is_deletion = position == 2 and key_number % 2 == 0
    return f"{CHANGED_PREFIX}{member}/{key_number:06d}", None if is_deletion else write


def get_lease_ttl(key: str) -> int:
    """Return the TTL in seconds of the lease of a key below :data:`LEASED_PREFIX`."""
    return int(key.split("/")[1])


def get_place(name: str) -> str:
    """Return the host of ``HOST`` or ``HOST:PATH``; :data:`STORE` for the store, and for a snapshot's id."""
    return name.partition(":")[0] if name.startswith("etcd-") else STORE


def compute_values(writes: Iterable[Write]) -> dict[str, str]:
    """Return the keys and values that these changes leave, if they are applied in this order."""
    changes = dict(map(get_change, writes))
    return {key: value for key, value in changes.items() if value is not None}


class WriteTimes(NamedTuple):
    """When a write was sent and acknowledged, in seconds since the start of the history."""

    sent: float
    acknowledged: float


@dataclass(frozen=True)
class Copy:
    """A snapshot or a data directory whose database can be read.

    Args:
        name: The id of a snapshot, or ``HOST:PATH``.
        revision: The newest one in the database.
        applied: The revision of each write in the database, oldest first.
        values: The database's keys below :data:`CHANGED_PREFIX`.
        committed: Writes that are only in the log, and that etcd applies when it starts on this copy alone.
        uncommitted: Later writes in the log. They may have been acknowledged, since the commit index is saved lazily.
        is_in_use: Whether it is the directory that the host starts etcd on.
        is_intact: False if the log of a directory is missing or damaged.
        is_voter: False if its log says that its member was removed, or is a learner.
        compacted: The revision up to which the database is compacted; 0 if it never was.
        changes: The revision and the key of each record in the database. They also show leases that have expired.
        leased_keys: The database's keys below :data:`LEASED_PREFIX`.
        constant_value: The value of :data:`CONSTANT_KEY`; empty if it lacks that key.
        previous_name: Its name before etcd-flows moved it out of another tool's data directory; empty if it did not.
    """

    name: str
    revision: int
    applied: Mapping[Write, int]
    values: Mapping[str, str]
    committed: frozenset[Write] = frozenset()
    uncommitted: frozenset[Write] = frozenset()
    is_in_use: bool = False
    is_intact: bool = True
    is_voter: bool = True
    compacted: int = 0
    changes: frozenset[tuple[int, str]] = frozenset()
    leased_keys: frozenset[str] = frozenset()
    constant_value: str = ""
    previous_name: str = ""

    @property
    def place(self) -> str:
        """The name of the host, or :data:`STORE`."""
        return get_place(self.name)

    @property
    def timeline(self) -> str:
        """The number in the name of a directory; it does not change when a directory is moved."""
        return (self.previous_name or self.name).rpartition("/")[2].partition("-")[0]

    @property
    def writes(self) -> frozenset[Write]:
        """The writes that a restore of this copy has."""
        return self.committed.union(self.applied)

    def contains(self, other: Copy) -> bool:
        """Return whether this copy has all writes of another one, and its other changes that are not compacted."""
        if other.constant_value not in ("", self.constant_value):
            return False
        compacted = max(self.compacted, other.compacted)
        lacks_changes = any(revision > compacted for revision, _key in other.changes - self.changes)
        return self.writes >= other.writes and self.revision >= other.revision and not lacks_changes

    def can_be_compared_with(self, other: Copy) -> bool:
        """Return whether etcd has hashes of both at one revision, which are equal if their data is."""
        is_compacted_equally = self.compacted == other.compacted < min(self.revision, other.revision)
        return is_compacted_equally and self.is_intact and other.is_intact


def collect_writes(copies: Iterable[Copy]) -> set[Write]:
    """Return the writes that at least one of these copies has."""
    return {write for copy in copies for write in copy.writes}


def collect_logged_writes(copies: Collection[Copy]) -> set[Write]:
    """Return all writes of these copies, with those that only a running cluster would commit."""
    return collect_writes(copies).union(*(copy.uncommitted for copy in copies))


@dataclass(frozen=True)
class SiteObservation:
    """The truth at one moment.

    Args:
        acknowledged: The writes that were acknowledged before the copies were read.
        copies: All that can be read, by name; also where the product can't reach them.
        unreachable: The places that the product can't reach.
        files: What shows a change of each file, by ``PLACE:PATH``: the setup, the state file and the names of the data
            directories of each host, and all files of the store.
    """

    acknowledged: Mapping[Write, WriteTimes] = field(default_factory=dict)
    copies: Mapping[str, Copy] = field(default_factory=dict)
    unreachable: frozenset[str] = frozenset()
    files: Mapping[str, str] = field(default_factory=dict)

    @property
    def snapshots(self) -> list[Copy]:
        """The copies in the store."""
        return [copy for copy in self.copies.values() if copy.place == STORE]

    @property
    def member_copies(self) -> dict[str, Copy]:
        """The directory that each host uses, by the name of the host."""
        return {copy.place: copy for copy in self.copies.values() if copy.is_in_use}


@dataclass(frozen=True)
class MemberReport:
    """What a member says at the end of a history.

    Args:
        voters: Their names, sorted.
        hash: Of its data, at a revision that all members have.
        writes: Those whose markers it serves, oldest first.
        values: Its keys below :data:`CHANGED_PREFIX`.
        is_enabled: Whether systemd starts it when the host boots.
    """

    name: str
    accepts_writes: bool
    voters: tuple[str, ...]
    cluster_id: str
    hash: int
    writes: tuple[Write, ...]
    values: Mapping[str, str]
    is_enabled: bool = True
