"""The free disk space that a member needs for new data. Pure; the advice and the flows calculate it the same way."""

#: Bytes for etcd's log, in addition to the data: etcd immediately creates two segments of 64 MB; plus a reserve.
_LOG_RESERVE_BYTES = 256 << 20


def required_bytes_to_restore(db_bytes: int) -> int:
    """Return the free bytes that each host needs for a restore: for the file, the restored data and etcd's log."""
    return 2 * db_bytes + _LOG_RESERVE_BYTES


def required_bytes_to_join(db_bytes: int) -> int:
    """Return the free bytes that a member needs to join: for a copy of the others' data, and etcd's log."""
    return int(db_bytes * 1.2) + _LOG_RESERVE_BYTES
