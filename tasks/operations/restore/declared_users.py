"""Writes the users of the cluster file's ``clients`` into the data of a restore, and enables authentication there.

So the members never serve with the access rules of an older snapshot, or without any. What the file leaves open, such
as a password that can't be read here, or was replaced, is taken from the cluster's newest known users, never from older
data. Without that section, our users keep only the access that they still had. Users that were made by hand are the
snapshot's.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.config.secrets import Secret
from tasks.base.config.setting_history import UNSET
from tasks.base.config.shared_settings import name_entry
from tasks.base.messages import Command, Message, Wording
from tasks.data.clients.current_clients import select_current_clients
from tasks.data.clients.declared_users import (
    CREATED_ROLE,
    PASSWORDS_ROLE,
    ROLE_PREFIX,
    UNKNOWN_RECORD,
    UserChanges,
    declare_users,
    diff_users,
    list_password_records,
    list_stored_clients,
    read_passwords,
    was_removed,
)
from tasks.data.clients.issued_certificates import read_issued_certificates
from tasks.data.clients.user_steps import describe_locked_out_certificates, list_user_notes, list_user_steps
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import RestoreSource
from tasks.data.snapshots import judge_cluster_file
from tasks.data.snapshots.database import DatabaseReader
from tasks.machines.etcd.users import AuthSetup, PasswordMatch, StoredUsers
from tasks.machines.hosts.history_file import merge_host_histories
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.restore.login import hash_password, matches_hash, select_logins, was_password_used
from tasks.operations.restore.previous_auth import read_previous_users


class RestoredUsers(NamedTuple):
    """The cluster with the clients and the login that count, the users if they change, and the plan's notes."""

    cluster: Cluster
    changed: StoredUsers | None
    notes: tuple[Wording, ...]


def plan_restored_users(
    state: ClusterState, source: RestoreSource, previous_auth: PreviousAuth | None
) -> RestoredUsers:
    """Compare the data with ``clients`` and the newest known users; without a difference, nothing is replaced."""
    cluster, owner = state.cluster, source.others.owner
    if owner and owner.name == cluster.name:  # at first, the run has read only a few manifests, and waited only briefly
        cluster = replace(cluster, file_status=judge_cluster_file(cluster, catalogs=source.others.catalogs))
    is_outdated = cluster.file_status.is_outdated_in("clients")
    if cluster.is_externally_managed or not (
        cluster.clients is not None or is_outdated or source.contents.auth_enabled
    ):
        return RestoredUsers(cluster, None, ())
    with DatabaseReader.open(source.database.path) as reader:
        stored = reader.read_users()
    read_previous = cache(partial(read_previous_users, state, source, previous_auth))
    is_live = previous_auth is not None and previous_auth.place in ("member", "directory")
    cluster, kept_admins, notes = select_logins(cluster, stored, read_previous, is_live=is_live)

    clients, kept_names = cluster.clients, set[str]()
    if is_outdated and (clients is not None or CREATED_ROLE in (read_previous() or stored).setup.roles):
        known_clients = list_stored_clients((read_previous() or stored).setup)
        on_hosts = merge_host_histories(cluster, state.facts if read_previous() else {})
        clients, kept_names = select_current_clients(cluster, known_clients, on_hosts)
        notes += _describe_omitted_clients(cluster, () if clients is None else known_clients.keys() - clients.keys())
    if clients is None:
        users = RestoredUsers(replace(cluster, clients=None), None, tuple(notes))
        return _omit_ended_access(users, state, stored, read_previous, kept_admins)

    removed_names = [name for name in clients if was_removed((read_previous() or stored).setup, name)]
    notes += (
        Message(f"{name} was removed, and stays so. To add it again, run: ", Command("bootstrap-cluster"))
        for name in removed_names
    )
    cluster = replace(cluster, clients={name: client for name, client in clients.items() if name not in removed_names})
    # By user, why it gets the newest known password instead of its secret.
    reasons: dict[str, Wording] = dict.fromkeys(
        (kept_names - {*removed_names}) | kept_admins, "only the current cluster file has its secret"
    )
    earlier_names, doubtful_names = _find_replaced_passwords(cluster, stored, read_previous)
    reasons |= dict.fromkeys(earlier_names, "its secret has an earlier one: update that secret")
    doubt = Message(
        "its secret may have an earlier one; if it has the newest, run afterwards: ", Command("bootstrap-cluster")
    )
    reasons |= dict.fromkeys(doubtful_names, doubt)

    def match_password(user: str, password: Secret | None) -> PasswordMatch:
        if user in reasons:
            return "same" if password else "none"
        if user not in stored.hashes:
            return "none"
        return "same" if password and matches_hash(password, stored.hashes[user]) else "other"

    changes = diff_users(
        cluster,
        state.facts,
        stored.setup,
        match_password,
        lambda: previous.setup.users if (previous := read_previous()) else {},
        kept_admins,
    )
    reasons |= {
        name: Message(error.message, ". To set it after the restore, run: ", Command("bootstrap-cluster"))
        for name, error in changes.passwords.errors.items()
    }
    previous = read_previous() if reasons or changes.passwords.values else None
    if previous and not is_live:  # either password may have replaced the other
        previous = previous._replace(
            hashes={n: value for n, value in previous.hashes.items() if n not in doubtful_names}
        )
    target, hashes = _add_passwords(source, stored, previous, changes, reasons.keys())

    notes += (*_list_changes(cluster, changes), *list_user_notes(changes))
    notes += (_describe_kept_password(name, reasons[name], is_known=name in hashes) for name in sorted(reasons))
    if previous_auth and not previous_auth.status.is_enabled:  # until now, every certificate had access
        certificates = read_issued_certificates(cluster, source.others.unread_stores)
        notes += describe_locked_out_certificates(cluster, changes, certificates)
    return RestoredUsers(cluster, _select_if_changed(stored, target, hashes), tuple(notes))


def _add_passwords(
    source: RestoreSource,
    stored: StoredUsers,
    previous: StoredUsers | None,
    changes: UserChanges,
    kept_names: Collection[str],
) -> tuple[AuthSetup, dict[str, bytes]]:
    """The restored users, with the record of all passwords that they have had, and the hashes of their present ones."""
    target, changed_names = changes.target, {*changes.wrong_passwords, *kept_names}
    hashes = {name: value for name, value in stored.hashes.items() if name not in changed_names}
    for name in changes.passwords.values.keys() - {*hashes, *kept_names}:
        hashes[name] = hash_password(source.contents, name, changes.passwords.values[name])
    if previous:
        hashes |= {name: previous.hashes[name] for name in kept_names if name in previous.hashes}
        if records := previous.setup.roles.get(PASSWORDS_ROLE):
            records |= target.roles.get(PASSWORDS_ROLE, frozenset())
            target = replace(target, roles={**target.roles, PASSWORDS_ROLE: records})
    return target, hashes


def _omit_ended_access(
    restored: RestoredUsers,
    state: ClusterState,
    stored: StoredUsers,
    read_previous: Callable[[], StoredUsers | None],
    kept_admins: set[str],
) -> RestoredUsers:
    """Without ``clients``, the users that etcd-flows has created keep only their newest roles and password."""
    setup = stored.setup
    names = {name for name, roles in setup.users.items() if any(role.startswith(ROLE_PREFIX) for role in roles)}
    names = (names - declare_users(restored.cluster, state.facts).keys()) | (kept_admins & setup.users.keys())
    if not names or not (newest := read_previous()):
        return restored
    users = {name: roles for name, roles in setup.users.items() if name not in names}
    users |= {name: setup.users[name] & roles for name, roles in newest.setup.users.items() if name in names}
    roles = {name: granted for name, granted in newest.setup.roles.items() if name.startswith(ROLE_PREFIX)}
    hashes = {name: value for name, value in stored.hashes.items() if name not in names}
    hashes |= {name: value for name, value in newest.hashes.items() if name in names}
    changed = _select_if_changed(stored, replace(setup, users=users, roles={**setup.roles, **roles}), hashes)
    notes = (f"{name} was removed, and stays so" for name in sorted(names - users.keys()))
    return RestoredUsers(restored.cluster, changed, (*restored.notes, *notes))


def _select_if_changed(stored: StoredUsers, target: AuthSetup, hashes: Mapping[str, bytes]) -> StoredUsers | None:
    is_unchanged = (target, hashes) == (stored.setup, stored.hashes)
    return None if is_unchanged else StoredUsers(max(stored.revision, 1) + 1, target, hashes)


def _find_replaced_passwords(
    cluster: Cluster, stored: StoredUsers, read_previous: Callable[[], StoredUsers | None]
) -> tuple[set[str], set[str]]:
    """The clients whose secret has a password from before their newest known one; and those for which it may."""
    declared = {name: user for name, user in declare_users(cluster, {}).items() if user.client}
    earlier_names, doubtful_names = set[str](), set[str]()
    for name, password in read_passwords(declared).values.items():
        newest = read_previous() or stored
        records, newest_hash = list_password_records(newest.setup, name), newest.hashes.get(name, b"")
        if name not in newest.setup.users or matches_hash(password, newest_hash):
            continue
        if was_password_used(cluster, name, password, stored, newest):
            (earlier_names if newest_hash else doubtful_names).add(name)
        elif not records or UNKNOWN_RECORD in records:
            doubtful_names.add(name)
    return earlier_names, doubtful_names


def _describe_omitted_clients(cluster: Cluster, names: Iterable[str]) -> Iterator[str]:
    for name in sorted(names):
        if cluster.file_status.history.get_current(name_entry("clients", name)) != {UNSET}:
            yield f"{name} LOSES ACCESS: it is unknown whether it was added after this cluster file, or removed by it"


def _list_changes(cluster: Cluster, changes: UserChanges) -> Iterator[str]:
    if changes.enables_auth:
        yield "authentication is off in this data, and the restore enables it: only those in `clients` will have access"
    else:
        yield from (f"the restore will {step.summary}" for step in list_user_steps(cluster, changes))


def _describe_kept_password(name: str, reason: Wording, *, is_known: bool) -> Message:
    result = (
        "keeps the newest password that the cluster is known to have had"
        if is_known
        else "is LOCKED: it gets no password"
    )
    return Message(f"{name} {result}, since ", reason)
