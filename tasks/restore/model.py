"""A restore: its timeline, and the file that every host gets. It exists only in the run; hosts get the timeline."""

from __future__ import annotations

from dataclasses import dataclass

from tasks.config.cluster import Host
from tasks.restore.source import RestoreSource
from tasks.timelines.record import Timeline, timeline_data_dir

#: Bytes for etcd's log, in addition to the data: etcd immediately creates two segments of 64 MB; plus a reserve.
RESTORE_RESERVE_BYTES = 256 << 20

#: The safety checks that an operator can override with ``--accept``.
RESTORE_OVERRIDES = {
    "other-cluster": "the snapshot is from another cluster",
    "no-checksum": "the file has no checksum (a copy of member/snap/db)",
    "other-version": "the snapshot is from the previous minor version",
    "no-bump": "etcdutl before 3.5.10 can't raise revisions: clients that cache them will silently work with wrong "
    "data",
    "older-data": "a store can't be read, and may have newer data",
    "blocked-peers": "the connection test to a member's peer port failed, but etcd can connect",
    "corrupt": "the snapshot has a CORRUPT alarm, but is known to come from a member with the right data",
    "no-hooks": "skip the `before_stop` hooks in the cluster file",
    "no-safety-snapshot": "do not store the members' current data first",
    "old-members-off": "the members that do not respond are wiped or fenced, so that they can't serve clients again",
    "empty-cluster": "build an empty cluster, although there may be backups of this cluster",
}
#: The ones that bootstrap-cluster may ask for; disaster-restore may ask for any.
BOOTSTRAP_OVERRIDES = (
    "other-cluster",
    "no-checksum",
    "other-version",
    "no-bump",
    "corrupt",
    "older-data",
    "old-members-off",
    "no-safety-snapshot",  # before a full database is compacted
    "empty-cluster",  # without a snapshot
)


@dataclass(frozen=True)
class RestoredData:
    """What a restore gives every member.

    Args:
        source: The data, as it was found.
        sha256: Of the file that is copied to the hosts: the source, or a copy without what must not be restored.
        bytes: Size of that file.
        has_checksum: Whether it ends with etcd's own checksum.
        revision: Its newest revision.
        keys: Its live keys; None if they were not counted.
        revision_bump: Added to the revision.
        revoked_ttl: Seconds: leases up to this TTL are not restored.
        compacted: Whether the file has only the newest record of each key.
        lost_hosts: Lost hosts that are given up.
        creates_cluster: Whether the cluster is created, so that there are no members to stop.
    """

    timeline: Timeline
    source: RestoreSource
    sha256: str
    bytes: int
    has_checksum: bool
    revision: int
    keys: int | None
    revision_bump: int
    revoked_ttl: int = 0
    compacted: bool = False
    lost_hosts: tuple[str, ...] = ()
    creates_cluster: bool = False

    def __str__(self) -> str:
        """Identifies the data in plans; a timeline's number and revision are not part of what is approved."""
        return (
            f"{self.source.name} {self.revoked_ttl} {self.compacted} {bool(self.revision_bump)} {self.timeline.members}"
        )

    @property
    def timeline_number(self) -> int:
        """Number of the new timeline."""
        return self.timeline.number

    @property
    def member_names(self) -> tuple[str, ...]:
        """Names of the members of the restored cluster."""
        return tuple(name for name, _ in self.timeline.members)

    @property
    def majority(self) -> int:
        """Members that must agree in the restored cluster."""
        return len(self.timeline.members) // 2 + 1

    @property
    def first_revision(self) -> int:
        """The first revision of the restored cluster; everything before it is compacted."""
        return self.revision + self.revision_bump

    @property
    def required_disk_bytes(self) -> int:
        """Free bytes that a host's filesystem needs: for the file, the restored data and etcd's log."""
        return 2 * self.bytes + RESTORE_RESERVE_BYTES

    def data_dir(self, host: Host) -> str:
        """The new data directory on a host."""
        return timeline_data_dir(host, self.timeline_number)
