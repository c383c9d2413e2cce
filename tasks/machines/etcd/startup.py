"""Starting etcd on a copy of some data, on any machine: the disk space and the time that it needs, and its failure."""

from tasks.errors import SnapshotError

MEMBER_DISK_OVERHEAD_BYTES = 200 << 20  # bytes that a member writes in addition to the database: log segments of 64 MB
MEMBER_START_BASE_SECONDS = 120  # seconds for a member without data to respond
MIN_READ_BYTES_PER_SECOND = 1 << 20  # minimum speed at which a machine reads, in bytes per second


def temporary_member_timeout(db_bytes: int) -> float:
    """Seconds for a member to start, or to hash its data: it reads all data, from the disk if memory is short."""
    return MEMBER_START_BASE_SECONDS + db_bytes / MIN_READ_BYTES_PER_SECOND


class TemporaryMemberFailed(SnapshotError):
    """etcd can't use the data that it was started on, and has exited."""
