"""The users and roles that a cluster file with ``clients`` asks for, and how a cluster differs from them.

:func:`diff_users` is the one answer to who may access etcd: bootstrap-cluster and restores apply its result, and the
check reports it. A host that joins gets its part of that, from :func:`declare_host_users`.

Each client has a role of its own, with its permissions. A user that etcd-flows has created also has
:data:`CREATED_ROLE`, which grants nothing: only such a user is ever removed. So etcd itself has the record of what is
ours, and a restore keeps that record consistent with the users. A removed user leaves an empty role with its name, by
which it is recognized if it is created again. Likewise, :data:`PASSWORDS_ROLE` shows which passwords a client has had.
"""

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from tasks.base.config.clients import API_SERVER_CLIENT, ClientSettings
from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.etcd import API_SERVER_CN_SUFFIX, ETCDCTL_CN_SUFFIX, OPERATOR_COMMON_NAME, build_common_name
from tasks.base.config.secrets import Secret, resolve_secret
from tasks.errors import InputError
from tasks.machines.etcd.key_ranges import prefix_range_end
from tasks.machines.etcd.users import MAX_PASSWORD_BYTES, READ, READ_WRITE, ROOT, AuthSetup, PasswordMatch, Permission
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.certificates import certificate_common_name, parse_pem_certificates
from tasks.machines.pki.client import read_client_cert_name
from tasks.machines.pki.renewal import host_cert_path

ROLE_PREFIX = "etcd-flows/"
CREATED_ROLE = "etcd-flows/created"
#: No user has this role. The keys of its permissions are salted hashes of the passwords that users have got.
PASSWORDS_ROLE = "etcd-flows/used-passwords"
#: Among these, stands for the passwords that a user may have got by hand, or from release 0.3.0.
UNKNOWN_RECORD = "unknown"
_CLIENT_ROLE_PREFIX = "etcd-flows/client/"
_REMOVED_ROLE_PREFIX = "etcd-flows/removed/"
#: The common name of the certificate that kubeadm gives its API servers, which keep it when a cluster is adopted.
_KUBEADM_API_SERVER = "kube-apiserver-etcd-client"


class DeclaredUser(NamedTuple):
    """A user that has to exist.

    Args:
        client: The name of its entry in ``clients``. Empty for a user of etcd-flows, which may have further roles.
        read_password: None if it logs in with a certificate.
    """

    roles: frozenset[str]
    client: str = ""
    read_password: Callable[[], Secret] | None = None


_OWN_USER = DeclaredUser(frozenset({ROOT}))


def client_role(client: str) -> str:
    """The name of a client's role."""
    return _CLIENT_ROLE_PREFIX + client


def list_stored_clients(setup: AuthSetup) -> dict[str, ClientSettings]:
    """Return the clients that have their user and their role, without passwords."""
    clients = dict[str, ClientSettings]()
    for name, roles in setup.users.items():
        if (permissions := setup.roles.get(client_role(name))) is not None and client_role(name) in roles:
            clients[name] = ClientSettings.model_construct(
                prefixes=tuple(sorted(permission.key.decode(errors="replace") for permission in permissions)),
                read_only=any(permission.kind != READ_WRITE for permission in permissions),
                admin=ROOT in roles,
            )
    return clients


def declare_users(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, DeclaredUser]:
    """Return all users by name: those of etcd-flows, and those of the clients."""
    users = {ROOT: _OWN_USER, OPERATOR_COMMON_NAME: _OWN_USER}
    if configured_name := read_client_cert_name(cluster.client_certificate):
        users[configured_name] = _OWN_USER
    for host in cluster.hosts:
        users |= declare_host_users(cluster, host, facts.get(host.name))
    if login := cluster.client_login:
        users[login.user] = _OWN_USER._replace(read_password=login.read_password)
    for name, client in (cluster.clients or {}).items():
        read_password = partial(resolve_secret, client.password) if client.password else None
        users[name] = _declare_client_user(name, client)._replace(read_password=read_password)
        if name == API_SERVER_CLIENT:
            users[_KUBEADM_API_SERVER] = _declare_client_user(name, client)
    return users


def declare_host_users(cluster: Cluster, host: Host, facts: HostFacts | None) -> dict[str, DeclaredUser]:
    """Return the users of the certificates on a member's host: that of etcdctl, and that for an API server."""
    users = dict.fromkeys(_list_host_common_names(host, facts, "etcdctl-etcd-client", ETCDCTL_CN_SUFFIX), _OWN_USER)
    if client := (cluster.clients or {}).get(API_SERVER_CLIENT):
        names = _list_host_common_names(host, facts, "apiserver-etcd-client", API_SERVER_CN_SUFFIX)
        users = dict.fromkeys(names, _declare_client_user(API_SERVER_CLIENT, client)) | users
    return users


def list_server_names(cluster: Cluster, facts: Mapping[str, HostFacts]) -> set[str]:
    """Return the common names of the members' server certificates. None of them newly gets the role root.

    etcd's HTTP gateway logs in with that certificate, and passes some requests on without their client's identity.
    """
    names = {name for host in cluster.hosts for name in _list_host_common_names(host, facts.get(host.name), "server")}
    return names - {ROOT}  # without it, etcd enables no authentication


def _list_host_common_names(host: Host, facts: HostFacts | None, cert_name: str, suffix: str = "") -> list[str]:
    """The common name that a certificate gets from us, and its current one, which another tool may have set."""
    current_names = _read_common_names(facts.file(host_cert_path(host, cert_name)).content or b"") if facts else []
    return list(dict.fromkeys([build_common_name(host.name, suffix), *current_names]))


def _read_common_names(pem: bytes) -> list[str]:
    try:
        name = certificate_common_name(parse_pem_certificates(pem)[0])
    except ValueError:
        return []
    return [name] if name else []


def _declare_client_user(name: str, client: ClientSettings) -> DeclaredUser:
    return DeclaredUser(frozenset({client_role(name), ROOT} if client.admin else {client_role(name)}), name)


def _list_permissions(client: ClientSettings) -> frozenset[Permission]:
    kind, prefixes = READ if client.read_only else READ_WRITE, (prefix.encode() for prefix in client.prefixes)
    return frozenset(Permission(prefix, prefix_range_end(prefix), kind) for prefix in prefixes)


class Passwords(NamedTuple):
    """The passwords that can be read, and the errors of the others; both by user."""

    values: dict[str, Secret]
    errors: dict[str, InputError]


def read_passwords(users: Mapping[str, DeclaredUser]) -> Passwords:
    """Read the password of each user that has one."""
    passwords = Passwords({}, {})
    for name, user in users.items():
        if user.read_password is None:
            continue
        try:
            password = user.read_password()
            if len(password.reveal().encode()) > MAX_PASSWORD_BYTES:
                message = f"the password of {name} is longer than the {MAX_PASSWORD_BYTES} bytes that etcd accepts"
                raise InputError(message, remedy="choose a shorter one")
            passwords.values[name] = password
        except UnicodeEncodeError:  # an environment variable can have any bytes
            passwords.errors[name] = InputError(f"the password of {name} is not UTF-8 text", remedy="choose another")
        except InputError as error:
            passwords.errors[name] = error
    return passwords


@dataclass(frozen=True)
class UserChanges:
    """The users and roles as they are, and as they have to be.

    Args:
        wrong_passwords: The existing users whose password has to change, and what they have now.
        denied_admins: The declared users that don't get the role root: see :func:`list_server_names`.
        earlier_passwords: The users whose password would change to one that they have had before.
    """

    declared: Mapping[str, DeclaredUser]
    passwords: Passwords
    current: AuthSetup
    target: AuthSetup
    wrong_passwords: Mapping[str, PasswordMatch]
    denied_admins: Collection[str]
    earlier_passwords: Collection[str]

    @property
    def enables_auth(self) -> bool:
        """Whether authentication is still off."""
        return not self.current.is_enabled

    @property
    def foreign_users(self) -> list[str]:
        """The users that are neither in the cluster file, nor were created by etcd-flows."""
        users = self.target.users
        return sorted(name for name in users.keys() - self.declared.keys() if CREATED_ROLE not in users[name])

    @property
    def changed_users(self) -> list[str]:
        """The users that are created or removed, or whose roles, permissions or password change."""
        names = dict.fromkeys([*self.target.users, *self.current.users])
        return [name for name in names if name in self.wrong_passwords or self._has_other_roles(name)]

    @property
    def ended_users(self) -> list[str]:
        """The users that have access through an entry or a host that is no longer in the cluster file."""
        return [name for name in self.changed_users if name not in self.declared]

    @property
    def returning_admins(self) -> list[str]:
        """The removed users of ``client_login`` or ``client_certificate`` that are created again."""
        names = (name for name, user in self.declared.items() if not (user.client or name.endswith(ETCDCTL_CN_SUFFIX)))
        return [name for name in names if was_removed(self.current, name)]

    @property
    def is_empty(self) -> bool:
        """Whether the cluster matches its file."""
        return self.current == self.target and not self.wrong_passwords

    def takes_access_from(self, name: str) -> bool:
        """Whether a client that now works as this user may be refused afterwards."""
        roles = self.current.users.get(name, frozenset())
        if not self.current.is_enabled or not roles:
            return False
        if name not in self.target.users:  # a host that has left the cluster has no use for its etcdctl
            return roles != {CREATED_ROLE, ROOT} or not name.endswith(ETCDCTL_CN_SUFFIX)
        if self.wrong_passwords.get(name, "none") != "none":
            return True
        if ROOT in self.target.users[name]:
            return False
        granted = _collect_permissions(self.target, name)
        return ROOT in roles or not all(_is_covered(old, granted) for old in _collect_permissions(self.current, name))

    def _has_other_roles(self, name: str) -> bool:
        if self.current.users.get(name) != self.target.users.get(name):
            return True
        return _collect_permissions(self.current, name) != _collect_permissions(self.target, name)


def _collect_permissions(setup: AuthSetup, user: str) -> set[Permission]:
    return {permission for role in setup.users.get(user, ()) for permission in setup.roles.get(role, ())}


def _is_covered(old: Permission, granted: Collection[Permission]) -> bool:
    if old.range_end == b"\0":  # no end
        return old in granted
    last_key = old.range_end or old.key + b"\0"
    return any(
        new.key <= old.key and last_key <= new.range_end and new.kind in (old.kind, READ_WRITE) for new in granted
    )


def diff_users(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    current: AuthSetup,
    match_password: Callable[[str, Secret | None], PasswordMatch],
    read_newest_users: Callable[[], Mapping[str, frozenset[str]]] = dict,
    kept_admins: Collection[str] = (),
) -> UserChanges:
    """Compare users and roles with the cluster file. A password that can't be read is not compared.

    Args:
        match_password: Compares the password of an existing user with one; with None, it only says if there is one.
        read_newest_users: For a restore, returns the roles of the users that the cluster had last. An API server may
            have a copy of a lost host's certificate, whose name the file does not show; it keeps access that it had.
        kept_admins: For a restore, the users with which the current file may log in, if this one is outdated.
    """
    declared = dict.fromkeys(kept_admins, _OWN_USER) | declare_users(cluster, facts)
    denied_admins = sorted(
        name
        for name in declared.keys() & list_server_names(cluster, facts)
        if ROOT in declared[name].roles - current.users.get(name, frozenset())
    )
    declared = {name: user for name, user in declared.items() if name not in denied_admins}
    passwords = read_passwords(declared)
    roles = {name: granted for name, granted in current.roles.items() if not name.startswith(_CLIENT_ROLE_PREFIX)}
    roles |= {client_role(name): _list_permissions(client) for name, client in (cluster.clients or {}).items()}
    roles = {ROOT: frozenset[Permission](), CREATED_ROLE: frozenset[Permission](), **roles}
    users = dict(_list_users_made_by_hand(current, {*roles}))
    for name in current.users.keys() - users.keys() - declared.keys():
        is_api_server = client_role(API_SERVER_CLIENT) in current.users[name] & roles.keys()
        if is_api_server and read_newest_users().get(name) == current.users[name]:
            users[name] = current.users[name]
        else:
            roles[_REMOVED_ROLE_PREFIX + name] = frozenset()
    wrong_passwords = dict[str, PasswordMatch]()
    for name, user in declared.items():
        if name not in current.users:
            users[name] = user.roles | {CREATED_ROLE}
            continue
        users[name] = user.roles | (current.users[name] & {CREATED_ROLE} if user.client else current.users[name])
        if (user.client or user.read_password) and name not in passwords.errors:
            match = match_password(name, passwords.values.get(name))
            if match != ("same" if user.read_password else "none"):
                wrong_passwords[name] = match
    target, earlier_passwords = AuthSetup(True, users, roles), set[str]()
    if wrong_passwords or target != current:  # the record alone is no reason for a change
        records = {name: hash_used_password(cluster, name, value) for name, value in passwords.values.items()}
        replaced_names = {name for name in records if current.is_enabled and wrong_passwords.get(name) == "other"}
        earlier_passwords = {name for name in replaced_names if records[name] in list_password_records(current, name)}
        unrecorded = (
            name for name in records.keys() & current.users.keys() if not list_password_records(current, name)
        )
        target = _add_password_records(target, [*records.items(), *((name, UNKNOWN_RECORD) for name in unrecorded)])
    return UserChanges(declared, passwords, current, target, wrong_passwords, denied_admins, earlier_passwords)


def _add_password_records(setup: AuthSetup, records: Collection[tuple[str, str]]) -> AuthSetup:
    added = {Permission(f"{PASSWORDS_ROLE}/{user}/{record}".encode(), b"", READ) for user, record in records}
    permissions = setup.roles.get(PASSWORDS_ROLE, frozenset()) | added
    return replace(setup, roles={**setup.roles, PASSWORDS_ROLE: permissions}) if added else setup


def hash_used_password(cluster: Cluster, user: str, password: Secret) -> str:
    """Return the record of a password in :data:`PASSWORDS_ROLE`. A guess is about as costly as with etcd's own hash."""
    salt = f"etcd-flows {cluster.name} {user}".encode()
    return hashlib.scrypt(password.reveal().encode(), salt=salt, n=1 << 14, r=8, p=1, dklen=6).hex()


def list_password_records(setup: AuthSetup, user: str) -> set[str]:
    """Return the records of all passwords that a user has had."""
    keys = (
        permission.key.decode(errors="replace").rpartition("/") for permission in setup.roles.get(PASSWORDS_ROLE, ())
    )
    return {record for start, _, record in keys if start == f"{PASSWORDS_ROLE}/{user}"}


def was_removed(setup: AuthSetup, user: str) -> bool:
    """Whether etcd-flows has removed a user, and it has not been created again."""
    return _REMOVED_ROLE_PREFIX + user in setup.roles and user not in setup.users


def _list_users_made_by_hand(current: AuthSetup, kept_roles: set[str]) -> Iterator[tuple[str, frozenset[str]]]:
    """Yield the users that stay even if they are not declared, with the roles that they keep."""
    for name, roles in current.users.items():
        if CREATED_ROLE not in roles and _REMOVED_ROLE_PREFIX + name not in current.roles:
            # The entry of a client has replaced the user's own roles, so its role root came from there, too.
            ended_entries = (roles - kept_roles) & {client_role(name), client_role(API_SERVER_CLIENT)}
            yield name, (roles & kept_roles) - ({ROOT} if ended_entries else set())
