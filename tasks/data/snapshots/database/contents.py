"""Read an etcd database without etcd, and edit a copy of it for a restore.

A snapshot ends with the SHA-256 of everything before it. The server appends it to the stream (etcd 3.4 to 3.7,
server/etcdserver/api/v3rpc/maintenance.go), and ``etcdctl snapshot save`` keeps it. bbolt's pages are multiples of 512
bytes, so ``size % 512 == 32`` distinguishes a file with it from a copy of ``member/snap/db`` without (the rule of
``etcdutl snapshot restore``).

etcd's buckets (server/storage/schema): ``key`` has a record for each change, in order of revision: revision (u64
big-endian), ``_``, number within the revision (u64), ``t`` for a deletion; its value is an ``mvccpb.KeyValue``.
``lease`` has ``leasepb.Lease`` by id; ``alarm`` has ``AlarmMember`` as key; ``auth``, ``authUsers`` and ``meta`` have
the rest.
"""

import hashlib
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, get_args

from tasks.base.output.progress import report_if_slow
from tasks.base.protobuf import parse_message
from tasks.base.protobuf_fields import read_varint
from tasks.data.snapshots.database.bolt_file import PAGE_SIZES, BoltEditor, BoltFile, BoltItem
from tasks.data.snapshots.database.messages import AlarmMember, KeyValue, Lease, Role, User, UserOptions
from tasks.machines.etcd.leases import GrantedLease
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS, AuthStatus
from tasks.machines.etcd.users import PasswordUser, StoredUsers
from tasks.machines.hosts.json_records import parse_json_object

CHECKSUM_TRAILER_BYTES = hashlib.sha256().digest_size
SECTOR_BYTES = 512
_READ_BYTES = 1 << 20


@dataclass(frozen=True)
class DatabaseDigest:
    """Size and checksums of a database file."""

    bytes: int  # size, trailer included
    sha256: str  # the SHA-256 of the whole file, trailer included, in hex
    has_trailer: bool  # whether its size is that of a snapshot with trailer
    trailer_matches: bool  # whether the trailer exists and is the hash of the data before it


class SnapshotHasher:
    """Computes in one pass the SHA-256 of a whole snapshot, and the one that its trailer must contain."""

    def __init__(self) -> None:
        self._hasher = hashlib.sha256()
        self._tail = b""
        self._size = 0

    def feed(self, data: bytes) -> None:
        """Hash the next bytes."""
        self._size += len(data)
        if len(data) >= CHECKSUM_TRAILER_BYTES:
            self._hasher.update(self._tail)
            self._hasher.update(memoryview(data)[:-CHECKSUM_TRAILER_BYTES])
            self._tail = data[-CHECKSUM_TRAILER_BYTES:]
        else:
            joined = self._tail + data
            self._hasher.update(joined[:-CHECKSUM_TRAILER_BYTES])
            self._tail = joined[-CHECKSUM_TRAILER_BYTES:]

    def finish(self) -> DatabaseDigest:
        """Return the digest of the bytes so far; more may be fed afterwards."""
        file_hasher = self._hasher.copy()
        file_hasher.update(self._tail)
        has_trailer = self._size % SECTOR_BYTES == CHECKSUM_TRAILER_BYTES and self._size > CHECKSUM_TRAILER_BYTES
        return DatabaseDigest(
            self._size, file_hasher.hexdigest(), has_trailer, has_trailer and self._hasher.digest() == self._tail
        )


#: Start of a record's key: revision, ``_``, number within the revision.
REVISION_KEY_STRUCT = struct.Struct(">QcQ")
#: Keys in the bucket ``meta`` with the revision up to which a database is compacted.
COMPACTION_META_KEYS = (b"scheduledCompactRev", b"finishedCompactRev")
_UINT64 = struct.Struct(">Q")
_TOMBSTONE_KEY_BYTES = 18
_VARINT = rb"[\x80-\xff]{0,9}[\x00-\x7f]"
#: Start of a value that Kubernetes has encrypted: provider, version, and the name of the key.
K8S_ENCRYPTED_PREFIX_REGEX = rb"k8s:enc:([\w-]+):v\d+:(?:([\w.-]{1,100}):)?"
#: A record after its key: create_revision, mod_revision, version, and the length of the value unless it is empty.
_FIELDS_AFTER_KEY = re.compile(
    b"\\x10%b\\x18%b\\x20(%b)(?:\\x2a(%b)(?:%b)?)?" % (*((_VARINT,) * 4), K8S_ENCRYPTED_PREFIX_REGEX), re.DOTALL
)
_LEASE_TAG = 0x30
_MAX_FINAL_VARINT_BYTE = 0x7F  # a greater byte is followed by another one
_ALARM_NAMES = {1: "NOSPACE", 2: "CORRUPT"}

#: How good a salvaged snapshot is. ``exact``: etcd has rebuilt it from a write-ahead log with every write.
#: ``unverified``: no loss was found, but not all could be verified. ``inexact``: data is lost or wrong, or may be.
SalvageVerdict = Literal["exact", "unverified", "inexact"]
_SALVAGED = "SALVAGED from a damaged database"
SALVAGE_NOTES: dict[SalvageVerdict, str] = {
    "exact": f"{_SALVAGED}: it was rebuilt from a write-ahead log that had every write of the member",
    "unverified": f"{_SALVAGED}: no loss was found, but not all of its keys and values could be verified",
    "inexact": f"{_SALVAGED}: keys may be missing or stale, and deleted keys may have returned",
}


@dataclass(frozen=True)
class DatabaseContents:
    """A summary of an etcd database: revisions, number of keys, leases, alarms, users and members."""

    revision: int
    # Revision of its newest remaining record. It is lower than `revision` if the newest one was compacted; etcdutl
    # counts from it when it raises revisions
    last_record: int
    compact_revision: int  # up to which it is compacted, 0 for never
    keys: int  # live keys at the newest revision
    leases: tuple[GrantedLease, ...]  # the longest first
    alarms: tuple[str, ...]  # `NOSPACE`, `CORRUPT`; each once, even if several members raised it
    auth_enabled: bool
    users: tuple[str, ...]
    root_users: tuple[str, ...]
    storage_version: str  # `3.6` and the like; empty before etcd 3.6
    consistent_index: int  # the index of the last raft entry that it includes
    term: int  # the term of that entry; 0 before etcd 3.5
    members: tuple[str, ...]  # ids, hexadecimal, and peer URLs of the cluster's members
    auth_revision: int = 0  # raised by each change of users, roles and permissions
    encrypted: tuple[str, ...] = ()  # providers and names of the keys with which Kubernetes has encrypted live values
    password_users: tuple[PasswordUser, ...] = field(default=(), repr=False)
    salvage_verdict: SalvageVerdict | None = None  # None unless `salvage` has written the file

    @property
    def witness_ids(self) -> frozenset[str]:
        """The leases that backups have left, and that have got no keys."""
        return frozenset(lease.id for lease in self.leases if lease.ttl == WITNESS_TTL_SECONDS and not lease.keys)

    @property
    def salvage_note(self) -> str:
        """Say what is known about a salvaged snapshot; empty for any other."""
        return SALVAGE_NOTES[self.salvage_verdict] if self.salvage_verdict else ""


@dataclass(frozen=True)
class DatabaseEdits:
    """The edits that prepare a database for a restore. False if there is nothing to edit."""

    revoke: tuple[GrantedLease, ...] = ()  # leases to revoke: they and their keys are deleted
    revision: int = 0  # the revision of these deletions; greater than the newest
    clear_alarms: bool = False
    disable_auth: bool = False  # whether to turn authentication off; users and roles are kept
    admins: tuple[str, ...] = ()  # users that get the role root and no password: they log in with their certificates
    password_admin: PasswordUser | None = field(default=None, repr=False)  # gets the role root and this password
    users: StoredUsers | None = field(default=None, repr=False)  # replace all users and roles

    def __bool__(self) -> bool:
        return self != DatabaseEdits(revision=self.revision)

    @property
    def deleted_keys(self) -> frozenset[bytes]:
        """The keys of the revoked leases."""
        return frozenset(key for lease in self.revoke for key in lease.keys)


def read_database_contents(path: Path) -> DatabaseContents:
    """Read a snapshot or a copy of ``member/snap/db``; all of its records are read once.

    Memory use depends on the number of live keys with a lease or an encrypted value, not on the size of the
    file; if a compaction was running during the snapshot, on the number of all keys.

    Raises:
        SnapshotDamaged: The file is not an etcd database, or is damaged.
        OSError: The file can't be read.
    """
    with BoltFile(path) as file, report_if_slow(f"reading the keys in {path.name}"):
        return _read_contents(file)


def read_compacted_revision(file: BoltFile) -> int:
    """Return the revision of the last compaction, finished or only started; 0 if there was none."""
    meta = dict(file.items(b"meta"))
    return max(_decode_uint64(meta.get(name)) for name in COMPACTION_META_KEYS)


def find_missing_leases(path: Path, after: int) -> set[int]:
    """Return the ids of leases that live keys refer to, but that the database lacks.

    Args:
        after: Only keys that were changed after this revision count; others are not read.
    """
    with BoltFile(path) as file:
        history = _read_history(file, 0, complete=True, after=after)
        return set(history.leased.values()) - {_decode_uint64(key) for key, _ in file.items(b"lease")}


def _read_contents(file: BoltFile) -> DatabaseContents:
    meta, auth = (dict(file.items(name)) for name in (b"meta", b"auth"))
    users = {name: parse_message(User, user) for name, user in file.items(b"authUsers")}
    compacted = read_compacted_revision(file)
    history = _read_history(file, compacted, complete=_decode_uint64(meta.get(b"finishedCompactRev")) == compacted)
    revision = max(history.revision, compacted, 1)
    if revision >> 63:  # etcd's revisions have a sign
        raise file.damage_error(f"has an impossible revision ({revision})")
    return DatabaseContents(
        revision=revision,
        last_record=history.revision,
        compact_revision=compacted,
        keys=history.keys,
        leases=_read_leases(file, history.leased),
        alarms=tuple(sorted({kind for _, kind in _read_alarms(file)})),
        auth_enabled=auth.get(b"authEnabled") == b"\x01",
        users=tuple(key.decode(errors="replace") for key in users),
        root_users=tuple(key.decode(errors="replace") for key, user in users.items() if b"root" in user.roles),
        password_users=tuple(
            PasswordUser(name.decode(errors="replace"), user.password) for name, user in users.items() if user.password
        ),
        storage_version=".".join(meta.get(b"storageVersion", b"").decode().split(".")[:2]),
        consistent_index=_decode_uint64(meta.get(b"consistent_index")),
        term=_decode_uint64(meta.get(b"term")),
        members=tuple(text for member in file.items(b"members") for text in _member_identifiers(*member)),
        auth_revision=_decode_uint64(auth.get(b"authRevision")),
        encrypted=tuple(
            sorted({" ".join(part.decode() for part in key if part) for key in history.encrypted.values()})
        ),
        salvage_verdict=read_salvage_mark(file),
    )


def encode_salvage_mark(verdict: SalvageVerdict) -> bytes:
    """Encode what a salvaged snapshot has between its last page and its checksum.

    etcd ignores it there, so the mark does not pass to the restored cluster and its snapshots, as a key would.
    """
    return f"salvaged by etcd-flows: {verdict}\n".encode().ljust(PAGE_SIZES[0], b"\0")


def read_salvage_mark(file: BoltFile) -> SalvageVerdict | None:
    """Return the verdict that a salvaged snapshot is marked with; None for any other file."""
    start, end = file.meta.pages * file.meta.page_size, len(file.data) - CHECKSUM_TRAILER_BYTES
    if end - start != PAGE_SIZES[0]:
        return None
    verdicts = {encode_salvage_mark(verdict): verdict for verdict in get_args(SalvageVerdict)}
    return verdicts.get(file.data[start:end])


def _member_identifiers(key: bytes, value: bytes) -> Iterator[str]:
    """Id and peer URLs of a member."""
    yield key.decode(errors="replace")
    urls = parse_json_object(value).get("peerURLs")
    if isinstance(urls, list):
        yield from map(str, urls)


def edit_database(path: Path, edits: DatabaseEdits) -> None:
    """Change a database in place; no other process may have it open. A checksum at its end is removed.

    Raises:
        SnapshotDamaged: The file is not an etcd database, or is damaged.
        OSError: The file can't be written.
    """
    revoked = {lease.id for lease in edits.revoke}
    buckets = _encode_auth_buckets(edits.users) if edits.users else {}
    with BoltFile(path) as file:
        auth = [(key, b"\x00" if key == b"authEnabled" else value) for key, value in file.items(b"auth")]
        leases = [(key, value) for key, value in file.items(b"lease") if f"{_decode_uint64(key):x}" not in revoked]
        users = dict(buckets.get(b"authUsers") or file.items(b"authUsers"))
    admins = {name.encode(): _encode_root_user(name.encode(), b"") for name in edits.admins}
    if admin := edits.password_admin:
        admins[admin.name.encode()] = _encode_root_user(admin.name.encode(), admin.password_hash)
    with BoltEditor(path) as editor:
        if edits.disable_auth:
            editor.replace(b"auth", auth)
        users_bucket = {b"authUsers": sorted((users | admins).items())} if admins else {}
        for bucket, items in {**buckets, **users_bucket}.items():
            editor.replace(bucket, items)
        if edits.clear_alarms:
            editor.replace(b"alarm", [])
        if revoked:
            editor.replace(b"lease", leases)
            editor.append(b"key", _revocation_records(edits))
        editor.commit()


def _encode_auth_buckets(stored: StoredUsers) -> dict[bytes, list[BoltItem]]:
    """Return the items of etcd's three buckets for authentication. A user without a hash gets no password."""
    revision, setup, hashes = stored
    users, roles = list[BoltItem](), list[BoltItem]()
    # etcd searches a user's roles and a role's permissions by bisection, so both are sorted.
    for name, role_names in setup.users.items():
        user = User(name=name.encode(), password=hashes.get(name), roles=sorted(map(str.encode, role_names)))
        user.options.no_password = name not in hashes
        users.append((user.name, user.SerializeToString()))
    for name, permissions in setup.roles.items():
        role = Role(name=name.encode())
        for key, range_end, kind in sorted(permissions):
            role.permissions.add(type=kind, key=key, range_end=range_end)
        roles.append((role.name, role.SerializeToString()))
    auth = [(b"authEnabled", bytes([setup.is_enabled])), (b"authRevision", revision.to_bytes(8, "big"))]
    return {b"auth": auth, b"authUsers": sorted(users), b"authRoles": sorted(roles)}


def _encode_root_user(name: bytes, password_hash: bytes) -> bytes:
    """Encode an ``authpb.User`` with the role root; the hash is empty for a user without a password."""
    credentials = {"password": password_hash} if password_hash else {"options": UserOptions(no_password=True)}
    return bytes(User(name=name, roles=[b"root"], **credentials).SerializeToString())


def read_auth_status(file: BoltFile) -> AuthStatus:
    """Read whether a database has authentication enabled, and the revision of its users and roles."""
    auth = dict(file.items(b"auth"))
    return AuthStatus(auth.get(b"authEnabled") == b"\x01", _decode_uint64(auth.get(b"authRevision")))


def disable_auth_and_nospace(path: Path) -> bool:
    """Disable authentication and clear a ``NOSPACE`` alarm, so that a temporary member accepts any request.

    Args:
        path: The database, changed in place if needed; that removes a checksum at its end.

    Returns:
        Whether it was changed.
    """
    with BoltFile(path) as file:
        has_only_nospace_alarm = {kind for _, kind in _read_alarms(file)} == {"NOSPACE"}
        edits = DatabaseEdits(clear_alarms=has_only_nospace_alarm, disable_auth=read_auth_status(file).is_enabled)
    if edits:
        edit_database(path, edits)
    return bool(edits)


def hash_file(path: Path) -> SnapshotHasher:
    """Return a hasher that has read a file."""
    hasher = SnapshotHasher()
    with path.open("rb") as file:
        while piece := file.read(_READ_BYTES):
            hasher.feed(piece)
    return hasher


def append_checksum(path: Path, hasher: SnapshotHasher | None = None) -> DatabaseDigest:
    """Append the SHA-256 trailer that ``etcdutl snapshot restore`` verifies, and return the file's digest.

    A file that already has a trailer is unchanged.

    Args:
        hasher: The result of :func:`hash_file`, if that was called since the last change.
    """
    hasher = hasher or hash_file(path)
    if not (digest := hasher.finish()).has_trailer:
        checksum = bytes.fromhex(digest.sha256)
        with path.open("ab") as file:
            file.write(checksum)
        hasher.feed(checksum)
    return hasher.finish()


def _revocation_records(edits: DatabaseEdits) -> Iterator[tuple[bytes, bytes]]:
    """Records as etcd writes them when it revokes a lease: one revision, keys in order."""
    for number, key in enumerate(sorted(key for lease in edits.revoke for key in lease.keys)):
        yield REVISION_KEY_STRUCT.pack(edits.revision, b"_", number) + b"t", KeyValue(key=key).SerializeToString()


@dataclass(frozen=True)
class _History:
    """The result of reading all records."""

    revision: int
    keys: int
    leased: dict[bytes, int]
    encrypted: dict[bytes, tuple[bytes, bytes]]  # provider and name of the key, by the names of live keys


def _read_history(file: BoltFile, compacted: int, *, complete: bool, after: int = 0) -> _History:
    """Read all records.

    Counting keys needs no memory: a compaction leaves one record for each key that exists at its revision. After that
    revision, a key starts with a record of version 1 and ends with a deletion.

    Args:
        complete: Whether the last compaction was finished; if not, a key may still have older records.
        after: Only records after this revision are read.
    """
    leased, encrypted, uncompacted_keys = dict[bytes, int](), dict[bytes, tuple[bytes, bytes]](), set[bytes]()
    revision = keys = 0
    for revision, key, deleted, created, lease, encryption_key in iter_mvcc_records(file, after):
        if revision > compacted:
            keys += created - deleted
        elif complete:
            keys += not deleted
        elif deleted:
            uncompacted_keys.discard(key)
        else:
            uncompacted_keys.add(key)
        if lease:
            leased[key] = lease
        elif leased:
            leased.pop(key, None)
        if encryption_key:
            encrypted[key] = encryption_key
        elif encrypted:
            encrypted.pop(key, None)
    return _History(revision, keys + len(uncompacted_keys), leased, encrypted)


def iter_mvcc_records(
    file: BoltFile, after: int = 0
) -> Iterator[tuple[int, bytes, bool, bool, int, tuple[bytes, bytes] | None]]:
    """Yield the records of the bucket ``key`` that are later than the revision ``after``, oldest first.

    Yields:
        The revision, the key, whether the record deletes the key, whether it creates the key, the lease id (0 for
        none), and the provider and key name with which Kubernetes encrypted the value (None if it did not).

    Raises:
        SnapshotDamaged: A record or a page is unreadable.
    """
    data, match, unpack = file.data, _FIELDS_AFTER_KEY.match, _UINT64.unpack_from
    for offset, value, end in file.item_offsets(b"key", after.to_bytes(8, "big")):
        (revision,) = unpack(data, offset)
        if revision <= after:
            continue
        if value == end:
            yield revision, b"", True, True, 0, None  # written by a restore that raised the revisions
            continue
        key_size, key_start = data[value + 1], value + 2
        if key_size > _MAX_FINAL_VARINT_BYTE:
            key_size, key_start = read_varint(data, value + 1)
        key_end = key_start + key_size
        if key_end > end:
            raise file.damage_error(f"has an unreadable record at revision {revision}")
        key = data[key_start:key_end]
        if value - offset == _TOMBSTONE_KEY_BYTES:
            yield revision, key, True, False, 0, None
            continue
        fields = match(data, key_end, end)
        if fields is None:
            raise file.damage_error(f"has an unreadable record at revision {revision}")
        version, length, provider, name = fields.groups()
        value_end = fields.end(2) + read_varint(length, 0)[0] if length else fields.end()
        lease = read_varint(data, value_end + 1)[0] if value_end < end and data[value_end] == _LEASE_TAG else 0
        yield revision, key, False, version == b"\x01", lease, (provider, name) if provider else None


def _read_leases(file: BoltFile, leased: dict[bytes, int]) -> tuple[GrantedLease, ...]:
    keys_by_lease: dict[int, list[bytes]] = {}
    for key, lease in leased.items():
        keys_by_lease.setdefault(lease, []).append(key)
    leases = []
    for name, value in file.items(b"lease"):
        lease_id = _decode_uint64(name)
        ttl = parse_message(Lease, value).ttl
        leases.append(GrantedLease(f"{lease_id:x}", ttl, tuple(sorted(keys_by_lease.pop(lease_id, ())))))
    return tuple(sorted(leases, key=lambda lease: (-lease.ttl, lease.id)))


def _read_alarms(file: BoltFile) -> Iterator[tuple[bytes, str]]:
    for key, _ in file.items(b"alarm"):
        kind = parse_message(AlarmMember, key).alarm
        if kind:
            yield key, _ALARM_NAMES.get(kind, f"alarm {kind}")


def _decode_uint64(value: bytes | None) -> int:
    """Decode 8 bytes, big-endian; 0 if there are none."""
    return int.from_bytes(value[:8], "big") if value else 0
