"""Reads and encodes the users and roles in a database file."""

from collections.abc import Mapping
from typing import NamedTuple

from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database import messages
from tasks.data.snapshots.database.bolt_file import BoltFile, BoltItem
from tasks.data.snapshots.database.contents import read_auth_status
from tasks.machines.etcd.users import AuthSetup, Permission


class StoredUsers(NamedTuple):
    """A database's users and roles, their revision, and the bcrypt hash of each user that has a password."""

    revision: int
    setup: AuthSetup
    hashes: Mapping[str, bytes]


def read_stored_users(file: BoltFile) -> StoredUsers:
    """Read the users, and the permissions of their roles; that takes only a few pages.

    Raises:
        SnapshotDamaged: One of those is damaged.
    """
    status = read_auth_status(file)
    users = [parse_message(messages.User, value) for _, value in file.items(b"authUsers")]
    roles = [parse_message(messages.Role, value) for _, value in file.items(b"authRoles")]
    permissions = {
        role.name.decode(): frozenset(Permission(item.key, item.range_end, item.type) for item in role.permissions)
        for role in roles
    }
    roles_by_user = {user.name.decode(): frozenset(role.decode() for role in user.roles) for user in users}
    hashes = {user.name.decode(): user.password for user in users if user.password}
    return StoredUsers(status.revision, AuthSetup(status.is_enabled, roles_by_user, permissions), hashes)


def encode_auth_buckets(setup: AuthSetup, hashes: Mapping[str, bytes], revision: int) -> dict[bytes, list[BoltItem]]:
    """Return the items of etcd's three buckets for authentication. A user without a hash gets no password."""
    users, roles = list[BoltItem](), list[BoltItem]()
    # etcd searches a user's roles and a role's permissions by bisection, so both are sorted.
    for name, role_names in setup.users.items():
        user = messages.User(name=name.encode(), password=hashes.get(name), roles=sorted(map(str.encode, role_names)))
        user.options.no_password = name not in hashes
        users.append((user.name, user.SerializeToString()))
    for name, permissions in setup.roles.items():
        role = messages.Role(name=name.encode())
        for key, range_end, kind in sorted(permissions):
            role.permissions.add(type=kind, key=key, range_end=range_end)
        roles.append((role.name, role.SerializeToString()))
    auth = [(b"authEnabled", bytes([setup.is_enabled])), (b"authRevision", revision.to_bytes(8, "big"))]
    return {b"auth": auth, b"authUsers": sorted(users), b"authRoles": sorted(roles)}
