"""The user of ``client_login`` in restored data.

A restore replaces users and passwords with those of its snapshot. Without a login, the restored members could be
neither verified nor backed up, and that would show only after the previous ones were stopped. So this one user keeps
the password of the cluster file, and the plan says so.
"""

import base64
import hashlib

import bcrypt

from tasks.base.config.cluster import Cluster
from tasks.base.config.hosts import ClientLogin
from tasks.base.config.secrets import Secret
from tasks.data.copies import RestoreSource
from tasks.data.snapshots.database import DatabaseContents, PasswordUser
from tasks.errors import Refused
from tasks.machines.etcd.errors import ADD_LOGIN_REMEDY
from tasks.machines.etcd.users import MAX_PASSWORD_BYTES

_SALT_BYTES = 16
_SALT_PREFIX = b"$2a$10$"  # the variant of Go's bcrypt, and etcd's default --bcrypt-cost
_TO_BCRYPT_ALPHABET = bytes.maketrans(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/",
    b"./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789",
)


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
