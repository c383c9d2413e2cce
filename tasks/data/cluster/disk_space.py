"""The free disk space that a member needs for new data. Pure; the advice and the flows calculate it the same way."""

#: Bytes for etcd's log, in addition to the data: etcd immediately creates two segments of 64 MB; plus a reserve.
_LOG_RESERVE_BYTES = 256 << 20


def required_bytes_for_data(db_bytes: int) -> int:
    """Return the free bytes that a member needs to join, or to be restored: for a copy of the data, and etcd's log."""
    return int(db_bytes * 1.2) + _LOG_RESERVE_BYTES
