"""Reads parts of a database without etcd, on this machine or on a host."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database import messages
from tasks.data.snapshots.database.bolt_file import BoltFile, parse_meta_pages
from tasks.data.snapshots.database.contents import iter_mvcc_records, read_auth_status
from tasks.data.snapshots.segments.files import parse_record_revision
from tasks.machines.etcd.members import AuthStatus
from tasks.machines.etcd.users import AuthSetup, Permission, StoredUsers
lazy from tasks.data.snapshots.database.remote import open_remote_database
lazy from tasks.machines.ssh.shell import Shell


class DatabaseReader:
    """An open database. Its methods raise ``SnapshotDamaged`` if a page that they need is damaged."""

    def __init__(self, file: BoltFile) -> None:
        self._file = file

    @classmethod
    @contextmanager
    def open(cls, path: Path | str, shell: Shell | None = None) -> Iterator[Self]:
        """Open a file until the block ends.

        Args:
            shell: On its host; None for this machine. From there, only a few pages can be read, and no values.

        Raises:
            SnapshotDamaged: It is not an etcd database. For a host, see :func:`~.remote.open_remote_database`.
        """
        with open_remote_database(shell, str(path)) if shell else BoltFile(Path(path)) as file:
            yield cls(file)

    @staticmethod
    def describe_header_damage(header: bytes, size: int) -> str:
        """Say what the start and the size of a member's database show to be wrong with it; empty if nothing."""
        metas = parse_meta_pages(header).values()
        if not metas:
            return "the first pages of its database are damaged"
        if all(size < meta.pages * meta.page_size for meta in metas):
            return "its database is truncated"
        return ""

    def read_last_revision(self) -> int:
        """Read the revision of the newest record; 0 if there is none."""
        return parse_record_revision(self._file.last_key(b"key"))

    def read_auth_status(self) -> AuthStatus:
        """Read whether authentication is enabled, and the revision of the users and roles."""
        return read_auth_status(self._file)

    def read_users(self) -> StoredUsers:
        """Read the users, and the permissions of their roles."""
        status = self.read_auth_status()
        users = [parse_message(messages.User, value) for _, value in self._file.items(b"authUsers")]
        roles = [parse_message(messages.Role, value) for _, value in self._file.items(b"authRoles")]
        permissions = {
            role.name.decode(): frozenset(Permission(item.key, item.range_end, item.type) for item in role.permissions)
            for role in roles
        }
        roles_by_user = {user.name.decode(): frozenset(role.decode() for role in user.roles) for user in users}
        hashes = {user.name.decode(): user.password for user in users if user.password}
        return StoredUsers(status.revision, AuthSetup(status.is_enabled, roles_by_user, permissions), hashes)

    def list_live_keys(self, *prefixes: bytes, with_encrypted: bool = False) -> dict[bytes, tuple[int, str]]:
        """Read all records, and return the keys with these prefixes, in the order of their last changes.

        Args:
            with_encrypted: Whether to add all others whose values Kubernetes has encrypted.

        Returns:
            The revision of each, and the provider and the name of the key that encrypts it, if there is one.
        """
        live_keys = dict[bytes, tuple[int, str]]()
        for revision, key, deleted, _, _, encryption in iter_mvcc_records(self._file):
            live_keys.pop(key, None)
            if (encryption and with_encrypted) or (not deleted and key.startswith(prefixes)):
                live_keys[key] = revision, " ".join(part.decode() for part in encryption or () if part)
        return live_keys

    def read_value(self, key: bytes, revision: int) -> bytes:
        """Read the value that a key has got at a revision; raises ``SnapshotDamaged`` if there is none."""
        for _, start, end in self._file.item_offsets(b"key", revision.to_bytes(8, "big")):
            record = parse_message(messages.KeyValue, self._file.data[start:end])
            if record.key == key and record.mod_revision >= revision:
                return bytes(record.value)
        raise self._file.damage_error(f"has no record at revision {revision}")
