"""Writes the users of the cluster file's ``clients`` into the data of a restore, and enables authentication there.

So the members never serve with the access rules of an older snapshot, or without any. What the file leaves open, such
as a password that can't be read here, is taken from the cluster's newest known users, never from older data. Users that
were made by hand are the snapshot's.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

from tasks.base.config.secrets import Secret
from tasks.base.config.setting_history import FileStatus
from tasks.base.messages import Command, Message, Wording
from tasks.data.clients.current_clients import keep_current_clients, omit_ended_access
from tasks.data.clients.declared_users import UserChanges, diff_users
from tasks.data.clients.issued_certificates import read_issued_certificates
from tasks.data.clients.stored_users import encode_auth_buckets, read_stored_setup
from tasks.data.clients.user_steps import describe_locked_out_certificates, list_user_notes, list_user_steps
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots.database.bolt_file import BoltFile, BoltItem
from tasks.machines.etcd.users import PasswordMatch
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.restore.login import has_password, hash_password
from tasks.operations.restore.previous_auth import read_previous_users
from tasks.operations.restore.source import RestoreSource


class RestoredUsers(NamedTuple):
    """The new content of the buckets with users and roles, by name, and the notes for the plan."""

    buckets: Mapping[bytes, list[BoltItem]]
    notes: tuple[Wording, ...]


def plan_restored_users(
    state: ClusterState, source: RestoreSource, previous_auth: PreviousAuth | None
) -> RestoredUsers:
    """Compare the data with ``clients``; without that section, or without a difference, no bucket is replaced."""
    cluster, contents = keep_current_clients(state.cluster), source.contents
    if cluster.clients is None:
        is_outdated = "clients" in cluster.file_status.outdated
        return _plan_unmanaged_users(cluster.file_status, source) if is_outdated else RestoredUsers({}, ())
    with BoltFile(source.database.path) as file:
        current = read_stored_setup(file)
    state = replace(state, cluster=cluster)
    stored_hashes = dict(contents.password_users)
    read_previous = cache(partial(read_previous_users, state, source, previous_auth))

    def match_password(user: str, password: Secret | None) -> PasswordMatch:
        if user not in stored_hashes:
            return "none"
        return "same" if password and has_password(contents, user, password) else "other"

    changes = diff_users(cluster, state.facts, current, match_password, lambda: read_previous().roles)

    replaced_names = changes.wrong_passwords.keys() | changes.passwords.errors.keys()
    hashes = {name: value for name, value in stored_hashes.items() if name not in replaced_names}
    for name in changes.passwords.values.keys() - hashes.keys():
        hashes[name] = hash_password(contents, name, changes.passwords.values[name])
    for name in changes.passwords.errors:
        if previous_hash := read_previous().hashes.get(name):
            hashes[name] = previous_hash

    notes = [*_list_changes(state, changes), *_list_unread_passwords(changes, hashes), *list_user_notes(changes)]
    if previous_auth and not previous_auth.status.is_enabled:  # until now, every certificate had access
        certificates = read_issued_certificates(cluster, source.others.unread_stores)
        notes += describe_locked_out_certificates(cluster, changes, certificates)
    if changes.is_empty and hashes == stored_hashes:
        return RestoredUsers({}, tuple(notes))
    return RestoredUsers(encode_auth_buckets(changes.target, hashes, max(contents.auth_revision, 1) + 1), tuple(notes))


def _plan_unmanaged_users(status: FileStatus, source: RestoreSource) -> RestoredUsers:
    """It is unknown whether the users are managed, so the restore only takes ended access away."""
    with BoltFile(source.database.path) as file:
        stored = read_stored_setup(file)
    target, contents = omit_ended_access(status, stored), source.contents
    state = "on, with its passwords" if stored.is_enabled else "OFF"
    note = f"the copies of the cluster file disagree on `clients`, so authentication stays as in this data: {state}"
    if target == stored:
        return RestoredUsers({}, (note,))
    buckets = encode_auth_buckets(target, dict(contents.password_users), max(contents.auth_revision, 1) + 1)
    return RestoredUsers(buckets, (note, "the restore will remove the access that `clients` no longer has"))


def _list_changes(state: ClusterState, changes: UserChanges) -> Iterator[str]:
    if changes.enables_auth:
        yield "authentication is off in this data, and the restore enables it: only those in `clients` will have access"
    else:
        yield from (f"the restore will {step.summary}" for step in list_user_steps(state.cluster, changes))


def _list_unread_passwords(changes: UserChanges, hashes: Mapping[str, bytes]) -> Iterator[Wording]:
    for name, error in changes.passwords.errors.items():
        if name in hashes:
            result = "keeps the newest password that the cluster is known to have had"
        else:
            result = "is LOCKED: it gets no password"
        repair = Message("To set it after the restore, run: ", Command("bootstrap-cluster"))
        yield Message(f"{name} {result}, since ", error.message, ". ", repair)
