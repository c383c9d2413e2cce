"""Ranges of keys, as etcd's API takes them."""


def prefix_range_end(prefix: bytes) -> bytes:
    """The first key after all those that start with ``prefix`` (etcd's clientv3.GetPrefixRangeEnd)."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"
