"""etcd's users and roles as plain data, and the requests that lead from one set of them to another."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

#: The name of the role that may do everything, and of the user without which etcd enables no authentication.
ROOT = "root"
#: Values of ``authpb.Permission.Type``.
READ, READ_WRITE = 0, 2
MAX_PASSWORD_BYTES = 72  # bcrypt's limit

#: How a user's password compares with an expected one. ``none``: it can log in only with a certificate.
PasswordMatch = Literal["same", "other", "none"]
#: ``turned-off``: authentication was enabled. ``reverted``: changes of users or roles are lost; ``unknown``: maybe.
AuthLoss = Literal["turned-off", "reverted", "unknown"]


class Permission(NamedTuple):
    """Access to a range of keys."""

    key: bytes
    range_end: bytes
    kind: int


@dataclass(frozen=True)
class AuthSetup:
    """Whether authentication is enabled, the roles of each user, and the permissions of each role."""

    is_enabled: bool = False
    users: Mapping[str, frozenset[str]] = field(default_factory=dict)
    roles: Mapping[str, frozenset[Permission]] = field(default_factory=dict)


class StoredUsers(NamedTuple):
    """A database's users and roles, their revision, and the bcrypt hash of each user that has a password."""

    revision: int
    setup: AuthSetup
    hashes: Mapping[str, bytes]


class PasswordUser(NamedTuple):
    """A user of etcd's authentication, and the bcrypt hash of its password."""

    name: str
    password_hash: bytes


class AuthRequest(NamedTuple):
    """A method of etcd's service ``Auth``, and the fields of its request, without a password."""

    method: str
    fields: Mapping[str, Any]


def list_auth_requests(current: AuthSetup, target: AuthSetup, replaced_users: Collection[str]) -> Iterator[AuthRequest]:
    """Yield the requests that change the users and roles. All that grant access precede those that take it away.

    Args:
        replaced_users: Users to delete and add again: etcd can't add a password to a user that has none, or remove one.
    """
    for role, permissions in target.roles.items():
        if role not in current.roles:
            yield AuthRequest("RoleAdd", {"name": role})
        for key, range_end, kind in sorted(permissions - current.roles.get(role, frozenset())):
            permission = {"key": key, "range_end": range_end, "permType": kind}
            yield AuthRequest("RoleGrantPermission", {"name": role, "perm": permission})
    kept_users = {name: roles for name, roles in current.users.items() if name not in replaced_users}
    for name, roles in target.users.items():
        if name not in kept_users:
            if name in current.users:
                yield AuthRequest("UserDelete", {"name": name})
            yield AuthRequest("UserAdd", {"name": name})
        for role in sorted(roles - kept_users.get(name, frozenset())):
            yield AuthRequest("UserGrantRole", {"user": name, "role": role})
    yield from _list_removals(AuthSetup(current.is_enabled, kept_users, current.roles), target)
    if target.is_enabled and not current.is_enabled:
        yield AuthRequest("AuthEnable", {})


def _list_removals(current: AuthSetup, target: AuthSetup) -> Iterator[AuthRequest]:
    for name, roles in current.users.items():
        if name not in target.users:
            yield AuthRequest("UserDelete", {"name": name})
            continue
        for role in sorted(roles - target.users[name]):
            yield AuthRequest("UserRevokeRole", {"name": name, "role": role})
    for role, permissions in current.roles.items():
        if role not in target.roles:
            yield AuthRequest("RoleDelete", {"role": role})
            continue
        # A range whose kind of access changes was updated by its grant.
        kept_ranges = {(key, range_end) for key, range_end, _ in target.roles[role]}
        for key, range_end in sorted({(key, range_end) for key, range_end, _ in permissions} - kept_ranges):
            yield AuthRequest("RoleRevokePermission", {"role": role, "key": key, "range_end": range_end})
