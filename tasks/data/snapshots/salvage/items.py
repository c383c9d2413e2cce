"""Check the items of etcd's buckets: etcd exits at its start if it can't parse one of them. Pure.

Formats: api/mvccpb/kv.proto, api/authpb/auth.proto, server/lease/leasepb/lease.proto and server/storage/schema in etcd.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from tasks.base.protobuf import parse_exact_message, parse_message
from tasks.base.protobuf_fields import iter_protobuf_fields
from tasks.data.snapshots.database.contents import SECTOR_BYTES
from tasks.data.snapshots.database.messages import AlarmMember, KeyValue, Lease, Role, User
from tasks.data.snapshots.salvage.pages import Item, Leaf
from tasks.machines.hosts.json_records import parse_json_object

_KEY_FIELD = (1, 2)  # its number and wire type in ``KeyValue``
#: The key of a record: a revision and a number within it, both far below 2^63, and ``t`` for a deletion.
_POSITION = re.compile(rb"[\x00-\x3f].{7}_\0{4}.{4}t?", re.DOTALL)
_DELETION_POSITION_BYTES = 18
_ZERO_SECTOR = bytes(SECTOR_BYTES)


class Record(NamedTuple):
    """A change of a key.

    Args:
        position: Its key in the bucket ``key``, which starts with its revision.
        key: Empty in the record with which a restore has raised the revisions.
        offset: The offset of the whole ``KeyValue`` in the file; ``size`` is its number of bytes.
        version: 0 for a deletion.
        lease: The key of its lease in the bucket ``lease``; empty for none.
        digest: The digest of the key and the value; None for a deletion.
        has_zeros: Whether the value looks as if a sector or page in it was zeroed; it may really be like that.
    """

    position: bytes
    key: bytes
    offset: int
    size: int
    version: int = 0
    lease: bytes = b""
    digest: bytes | None = None
    has_zeros: bool = False


def is_position(key: bytes) -> bool:
    """Whether a key can be one of the bucket ``key``."""
    return _POSITION.fullmatch(key) is not None


def get_revision(position: bytes) -> int:
    """Return the revision that a position starts with; 0 if it is empty."""
    return int.from_bytes(position[:8], "big")


def digest_value(key: bytes, value: bytes) -> bytes:
    """Return what a value is compared by. It includes the key: an equal value of another key confirms nothing."""
    return hashlib.sha256(len(key).to_bytes(8, "big") + key + value).digest()[:16]


def encode_lease_id(lease: int) -> bytes:
    """Return the key of a lease in the bucket ``lease``; empty for 0, which means no lease."""
    return (lease % (1 << 64)).to_bytes(8, "big") if lease else b""


def parse_records(leaf: Leaf, page_size: int) -> list[Record | None]:
    """Return the record of each item in a leaf of the bucket ``key``; None for one that is damaged."""
    records, previous_key = list[Record | None](), b""
    for item in leaf.items:
        record = None
        if item.is_intact and previous_key < item.key < leaf.keys.end:
            with suppress(ValueError):
                record = _parse_record(item, page_size)
        if record:
            previous_key = item.key
        elif item.is_intact and records:
            records[-1] = None  # the damage may have started in the previous value, where it can't be seen
        records.append(record)
    return records


def parse_damaged_key(item: Item) -> bytes:
    """Return the key that a damaged record is about; empty if that can't be read either."""
    with suppress(ValueError):
        number, wire_type, key = next(iter_protobuf_fields(item.value), (0, 0, b""))
        if is_position(item.key) and (number, wire_type) == _KEY_FIELD:
            return key
    return b""


def _parse_record(item: Item, page_size: int) -> Record:
    """Raises ValueError if etcd can't have written the item."""
    if not is_position(item.key):
        raise ValueError("not a revision")
    stored = parse_exact_message(KeyValue, item.value)
    record = Record(item.key, stored.key, item.offset, len(item.value))
    is_deletion = len(item.key) == _DELETION_POSITION_BYTES
    if (not item.value and not is_deletion) or (is_deletion and record.key and len(stored.ListFields()) == 1):
        return record
    created, modified, version, value = stored.create_revision, stored.mod_revision, stored.version, stored.value
    is_plausible = 0 < version <= modified - created + 1 and (version == 1) == (created == modified)
    if is_deletion or not record.key or modified != get_revision(item.key) or not is_plausible:
        raise ValueError("not a record of this revision")
    # Kubernetes' values end with one zero.
    last_page_bytes = (item.offset + len(item.value)) % page_size
    has_zeros = _ZERO_SECTOR in value or (last_page_bytes > 1 and value.endswith(bytes(last_page_bytes)))
    lease = encode_lease_id(stored.lease)
    return record._replace(version=version, lease=lease, digest=digest_value(record.key, value), has_zeros=has_zeros)


def _is_lease(key: bytes, value: bytes) -> bool:
    return encode_lease_id(parse_exact_message(Lease, value).id) == key


def _is_user(key: bytes, value: bytes) -> bool:
    user = parse_exact_message(User, value)
    for text in (user.name, user.password, *user.roles):
        text.decode()
    return bool(user.name == key)


def has_root_role(user: bytes) -> bool:
    """Whether a valid item of the bucket ``authUsers`` is a user that may manage users and roles."""
    return b"root" in parse_message(User, user).roles


def _is_role(key: bytes, value: bytes) -> bool:
    return bool(parse_exact_message(Role, value).name == key)


def _is_alarm(key: bytes, value: bytes) -> bool:
    return bool(parse_exact_message(AlarmMember, key).ListFields()) and not value


def _is_member_id(key: bytes, _value: bytes) -> bool:
    return re.fullmatch(rb"[0-9a-f]{1,16}", key) is not None


def _is_member(key: bytes, value: bytes) -> bool:
    member = parse_json_object(value)
    return _is_member_id(key, value) and member.get("id") == int(key, 16) and isinstance(member.get("peerURLs"), list)


_VERSION = rb"3\.\d\.\d+"
_COMPACTED_POSITION = rb"[\x00-\x3f].{7}_\0{8}"
#: The keys of the buckets ``auth``, ``cluster`` and ``meta``, and what their values look like.
_SETTING_PATTERNS = {
    b"authEnabled": rb"[\x00\x01]",
    b"authRevision": rb".{8}",
    b"clusterVersion": _VERSION,
    b"downgrade": rb'\{"target-version":"(%b)?","enabled":(true|false)\}' % _VERSION,
    b"confState": rb'\{("\w+":(\[\d+(,\d+)*\]|true|false),?)*\}',
    b"consistent_index": rb".{8}",
    b"term": rb".{8}",
    b"scheduledCompactRev": _COMPACTED_POSITION,
    b"finishedCompactRev": _COMPACTED_POSITION,
    b"storageVersion": rb"(%b)?" % _VERSION,
}


def _is_setting(key: bytes, value: bytes) -> bool:
    return key in _SETTING_PATTERNS and re.fullmatch(_SETTING_PATTERNS[key], value, re.DOTALL) is not None


#: All buckets of etcd 3.4 to 3.7 except ``key``, each with the check of its items.
SMALL_BUCKETS: Mapping[bytes, Callable[[bytes, bytes], bool]] = {
    b"alarm": _is_alarm,
    b"auth": _is_setting,
    b"authRoles": _is_role,
    b"authUsers": _is_user,
    b"cluster": _is_setting,
    b"lease": _is_lease,
    b"members": _is_member,
    b"members_removed": _is_member_id,
    b"meta": _is_setting,
}


def is_valid_item(bucket: bytes, item: Item) -> bool:
    """Whether etcd can parse an item of one of the :data:`SMALL_BUCKETS`."""
    try:
        return item.is_intact and SMALL_BUCKETS[bucket](item.key, item.value)
    except ValueError:
        return False
