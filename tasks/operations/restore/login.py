"""The user of ``client_login`` in restored data.

A restore replaces users and passwords with those of its snapshot. Without a login, the restored members could be
neither verified nor backed up, and that would show only after the previous ones were stopped. So this one user keeps
the password of the cluster file, and the plan says so; unless that login has ended, and our certificates replace it.
"""

import base64
import hashlib
from collections.abc import Callable
from dataclasses import replace

import bcrypt

from tasks.base.config.cluster import Cluster
from tasks.base.config.hosts import ClientLogin
from tasks.base.config.secrets import Secret
from tasks.base.messages import Wording
from tasks.data.clients.declared_users import CREATED_ROLE, hash_used_password, list_password_records, was_removed
from tasks.data.copies import RestoreSource
from tasks.data.snapshots.database import DatabaseContents
from tasks.errors import Refused
from tasks.machines.etcd.errors import ADD_LOGIN_REMEDY
from tasks.machines.etcd.users import MAX_PASSWORD_BYTES, ROOT, PasswordUser, StoredUsers
from tasks.machines.pki.client import read_client_cert_name

_SALT_BYTES = 16
_SALT_PREFIX = b"$2a$10$"  # the variant of Go's bcrypt, and etcd's default --bcrypt-cost
_TO_BCRYPT_ALPHABET = bytes.maketrans(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/",
    b"./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789",
)


def select_logins(
    cluster: Cluster, stored: StoredUsers, read_previous: Callable[[], StoredUsers | None], *, is_live: bool
) -> tuple[Cluster, set[str], list[Wording]]:
    """Return one of our own clusters without its logins that have ended, the users that replace them, and notes.

    Those users keep their newest password, so that the current cluster file can still log in.

    Args:
        is_live: Whether the hosts show the newest users, so that none can have been added after these.
    """
    login, notes, successors = cluster.client_login, list[Wording](), set[str]()
    advice = "this restore uses the certificates of etcd-flows instead; get the current cluster file and its secrets"
    name = read_client_cert_name(cluster.client_certificate)
    if name and was_removed((read_previous() or stored).setup, name):
        cluster = replace(cluster, client_certificate=None)
        notes.append(f"client_certificate is outdated, since {name} was removed: {advice}")
    if login and _has_ended(cluster, login, stored, read_previous(), is_live=is_live):
        cluster = replace(cluster, client_login=None, hosts=tuple(replace(host, login=None) for host in cluster.hosts))
        notes.append(f"client_login is outdated, since {login.user} was removed or has a later password: {advice}")
        successors.add(login.user)
    if not (notes or (is_live and cluster.file_status.is_outdated_in("clients"))) or not (previous := read_previous()):
        return cluster, set(), notes
    successors.update(name for name, roles in previous.setup.users.items() if roles == {CREATED_ROLE, ROOT})
    own_name = cluster.client_login.user if cluster.client_login else ""
    return cluster, (successors & previous.hashes.keys()) - {own_name}, notes


def _has_ended(
    cluster: Cluster, login: ClientLogin, stored: StoredUsers, previous: StoredUsers | None, *, is_live: bool
) -> bool:
    newest, password, name = previous or stored, login.read_password(), login.user
    if name in newest.hashes:
        is_newest = matches_hash(password, newest.hashes[name])
        return not is_newest and was_password_used(cluster, name, password, stored, newest)
    is_missing = previous is not None and previous.setup.is_enabled and name not in previous.setup.users
    return was_removed(newest.setup, name) or (is_missing and (is_live or name in stored.setup.users))


def was_password_used(cluster: Cluster, user: str, password: Secret, stored: StoredUsers, newest: StoredUsers) -> bool:
    """Whether a user has this password in the restored data, or has had it according to the newest known users."""
    is_recorded = hash_used_password(cluster, user, password) in list_password_records(newest.setup, user)
    return is_recorded or matches_hash(password, stored.hashes.get(user, b""))


def plan_login_user(contents: DatabaseContents, login: ClientLogin) -> PasswordUser | None:
    """The user to write into a snapshot, so that the login works with the role root; None if it does already.

    Raises:
        InputError: The password can't be read.
    """
    if not contents.auth_enabled:
        return None
    password = login.read_password()
    if login.user in contents.root_users and has_password(contents, login.user, password):
        return None
    return PasswordUser(login.user, hash_password(contents, login.user, password))


def describe_login_difference(contents: DatabaseContents, login: ClientLogin) -> str:
    """The note for the plan if :func:`plan_login_user` returns a user."""
    if login.user not in contents.users:
        return (
            f"the snapshot has no user {login.user}, which client_login names: the restore adds it, with the role "
            f"root and the password in {login.password}. All other users and passwords will be those of the snapshot"
        )
    if has_password(contents, login.user, login.read_password()):
        return (
            f"in the snapshot, the user {login.user} lacks the role root, which etcd-flows needs: the restore adds it"
        )
    return (
        f"the snapshot has another password for {login.user} than the one in {login.password}. So that etcd-flows can "
        f"log in after the restore, {login.user} gets the password in {login.password}, and the role root: other "
        f"clients that log in as {login.user} need that password, too. All other users and passwords will be those of "
        "the snapshot"
    )


def missing_login_errors(cluster: Cluster, source: RestoreSource) -> tuple[Refused, ...]:
    """Refuse data with authentication if the cluster file has neither a password nor a certificate to log in with."""
    has_own_certificates = not cluster.is_externally_managed
    has_certificate = has_own_certificates or bool(cluster.client_certificate and cluster.client_certificate.cert)
    if cluster.client_login or has_certificate or not source.contents.auth_enabled:
        return ()
    message = f"authentication is enabled in {source.name}, so etcd-flows could not log in after the restore"
    return (Refused(message, remedy=ADD_LOGIN_REMEDY),)


def hash_password(contents: DatabaseContents, user: str, password: Secret) -> bytes:
    """Hash a password for a user of this data, as etcd does; the same each time."""
    return bcrypt.hashpw(password.reveal().encode()[:MAX_PASSWORD_BYTES], _derive_salt(contents, user))


def has_password(contents: DatabaseContents, user: str, password: Secret) -> bool:
    """Whether a user of this data has this password."""
    return matches_hash(password, dict(contents.password_users).get(user, b""))


def matches_hash(password: Secret, password_hash: bytes) -> bool:
    """Whether a hash, as etcd stores it, is that of this password."""
    try:
        return bcrypt.checkpw(password.reveal().encode()[:MAX_PASSWORD_BYTES], password_hash)
    except ValueError:  # the user has no password
        return False


def _derive_salt(contents: DatabaseContents, user: str) -> bytes:
    """A salt that is unique to the snapshot. It can't be random: a resumed restore has to prepare the same file."""
    seed = repr((user, contents.password_users, contents.members, contents.consistent_index)).encode()
    salt = base64.b64encode(hashlib.sha256(seed).digest()[:_SALT_BYTES]).rstrip(b"=")
    return _SALT_PREFIX + salt.translate(_TO_BCRYPT_ALPHABET)
