"""Writes the users of the cluster file's ``clients`` into the data of a restore, and enables authentication there.

So the members never serve with the access rules of an older snapshot, or without any. Other users are the snapshot's.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tasks.base.config.secrets import Secret
from tasks.base.messages import Command, Message, Wording
from tasks.data.clients.declared_users import UserChanges, diff_users
from tasks.data.clients.issued_certificates import read_issued_certificates
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots.database import messages
from tasks.data.snapshots.database.bolt_file import BoltFile, BoltItem
from tasks.data.snapshots.database.contents import DatabaseContents
from tasks.machines.etcd.users import AuthSetup, PasswordMatch, Permission
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.restore.login import has_password, hash_password
from tasks.operations.restore.source import RestoreSource
from tasks.operations.shared_steps.users import describe_denied_admin, describe_locked_out_certificates


class RestoredUsers(NamedTuple):
    """The new content of the buckets with users and roles, by name, and the notes for the plan."""

    buckets: Mapping[bytes, list[BoltItem]]
    notes: tuple[Wording, ...]


def plan_restored_users(
    state: ClusterState, source: RestoreSource, previous_auth: PreviousAuth | None
) -> RestoredUsers:
    """Compare the data with ``clients``; without that section, or without a difference, no bucket is replaced."""
    if state.cluster.clients is None:
        return RestoredUsers({}, ())
    contents = source.contents

    def match_password(user: str, password: Secret | None) -> PasswordMatch:
        if all(user != name for name, _ in contents.password_users):
            return "none"
        return "same" if password and has_password(contents, user, password) else "other"

    # A lost host can't show its certificates, of which an API server may have a copy.
    changes = diff_users(state.cluster, state.facts, _read_auth_setup(source), match_password, keeps_host_users=True)
    notes = list(_list_notes(changes))
    if previous_auth and not previous_auth.status.is_enabled:  # until now, every certificate had access
        certificates = read_issued_certificates(state.cluster, source.others.unread_stores)
        notes += describe_locked_out_certificates(state.cluster, changes, certificates)
    return RestoredUsers({} if changes.is_empty else _encode_buckets(contents, changes), tuple(notes))


def _read_auth_setup(source: RestoreSource) -> AuthSetup:
    with BoltFile(source.path) as file:
        users = [messages.parse_message(messages.User, value) for _, value in file.items(b"authUsers")]
        roles = [messages.parse_message(messages.Role, value) for _, value in file.items(b"authRoles")]
        return AuthSetup(
            source.contents.auth_enabled,
            {user.name.decode(): frozenset(role.decode() for role in user.roles) for user in users},
            {
                role.name.decode(): frozenset(
                    Permission(item.key, item.range_end, item.type) for item in role.permissions
                )
                for role in roles
            },
        )


def _encode_buckets(contents: DatabaseContents, changes: UserChanges) -> dict[bytes, list[BoltItem]]:
    """Etcd searches a user's roles and a role's permissions by bisection, so both are sorted."""
    hashes = {name: value for name, value in contents.password_users if name not in changes.wrong_passwords}
    for name in changes.passwords.values.keys() - hashes.keys():
        hashes[name] = hash_password(contents, name, changes.passwords.values[name])
    users, roles = list[BoltItem](), list[BoltItem]()
    for name, role_names in changes.target.users.items():
        user = messages.User(name=name.encode(), password=hashes.get(name), roles=sorted(map(str.encode, role_names)))
        user.options.no_password = name not in hashes
        users.append((user.name, user.SerializeToString()))
    for name, permissions in changes.target.roles.items():
        role = messages.Role(name=name.encode())
        for key, range_end, kind in sorted(permissions):
            role.permissions.add(type=kind, key=key, range_end=range_end)
        roles.append((role.name, role.SerializeToString()))
    revision = max(contents.auth_revision, 1) + 1
    auth = [(b"authEnabled", b"\x01"), (b"authRevision", revision.to_bytes(8, "big"))]
    return {b"auth": auth, b"authUsers": sorted(users), b"authRoles": sorted(roles)}


def _list_notes(changes: UserChanges) -> Iterator[Wording]:
    if changes.enables_auth:
        yield "authentication is off in this data, and the restore enables it: only those in `clients` will have access"
    elif names := changes.changed_users:
        yield f"these users are restored as `clients` has them, and not as they were: {', '.join(names)}"
    yield from map(describe_denied_admin, changes.denied_admins)
    if names := changes.foreign_users:
        yield f"these users are not in `clients`, and are restored as they were: {', '.join(names)}"
    for name, error in changes.passwords.errors.items():
        result = "keeps the password that it has in this data" if name in changes.current.users else "gets no password"
        repair = Message("To set it after the restore, run: ", Command("bootstrap-cluster"))
        yield Message(f"{name} {result}, since ", error.message, ". ", repair)
