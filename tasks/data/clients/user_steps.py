"""How bootstrap-cluster, a restore and the check describe a difference between etcd's users and the cluster file."""

from collections.abc import Iterator
from datetime import UTC, datetime

from tasks.base.config.clients import API_SERVER_CLIENT
from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import API_SERVER_CN_SUFFIX, build_common_name
from tasks.base.messages import Message, Wording
from tasks.base.output.units import plural
from tasks.data.clients.declared_users import UserChanges
from tasks.data.clients.issued_certificates import IssuedCertificates
from tasks.machines.etcd.errors import SERVER_NAME_RISK
from tasks.machines.plans.model import Step

ENABLE_STEP = Step("", "enable-auth", "enable etcd's authentication")


def list_user_steps(cluster: Cluster, changes: UserChanges) -> Iterator[Step]:
    """Yield one step for each user that changes, and one that enables authentication."""
    yield from (describe_user_change(cluster, changes, name) for name in changes.changed_users)
    if changes.enables_auth:
        yield ENABLE_STEP
    elif not changes.changed_users and not changes.is_empty:
        yield Step("", "roles", "update roles that no user has")


def list_lockouts(cluster: Cluster, changes: UserChanges) -> list[Step]:
    """Return the steps after which a client that works now may be refused, or a removed administrator is back."""
    names = (*changes.returning_admins, *filter(changes.takes_access_from, changes.changed_users))
    steps = [describe_user_change(cluster, changes, name) for name in names]
    return [*steps, ENABLE_STEP] if changes.enables_auth else steps


def describe_user_change(cluster: Cluster, changes: UserChanges, name: str) -> Step:
    """Return the step for one of the users that change."""
    user, why = changes.declared.get(name), "it loses access" if changes.takes_access_from(name) else ""
    if user is None:
        action = "revoke the client's role from" if name in changes.target.users else "remove"
        return Step("", f"user-{name}", f"{action} the user {name}", why="it is no longer in the cluster file")
    client = (cluster.clients or {}).get(user.client)
    access = "all permissions"
    if client and not client.admin:
        access = f"{'read' if client.read_only else 'read and write'} {', '.join(client.prefixes)}"
    if name in changes.earlier_passwords:
        login, why = ", an EARLIER password again", "its secret on this machine may be outdated"
    elif name in changes.returning_admins:
        login, why = ", although it was REMOVED", "this cluster file may be outdated"
    elif name in changes.wrong_passwords:
        login, why = ", a new password" if user.read_password else ", no password", why and "its old password ends"
    else:
        login = ", with a password" if user.read_password else ""
    action = "change" if name in changes.current.users else "create"
    return Step("", f"user-{name}", f"{action} the user {name}: {access}{login}", why=why)


def describe_denied_admin(name: str) -> str:
    """Say why a declared user does not get the role root."""
    return f"{name} does not get the role root: a member's server certificate has this name, and {SERVER_NAME_RISK}"


def list_user_notes(changes: UserChanges) -> Iterator[str]:
    """Yield which users are left as they are."""
    yield from map(describe_denied_admin, changes.denied_admins)
    if names := changes.foreign_users:
        yield f"{plural(len(names), 'user')} not in `clients`, and left unchanged: {', '.join(names)}"


def list_uncompared_passwords(changes: UserChanges) -> Iterator[Wording]:
    """Yield why a password can't be read."""
    for name, error in changes.passwords.errors.items():
        yield Message(f"the password of {name} was not compared: ", error.message)


def describe_locked_out_certificates(
    cluster: Cluster, changes: UserChanges, certificates: IssuedCertificates
) -> Iterator[Wording]:
    """Yield which known certificates lose access when authentication is enabled, and which ones are unknown. Pure."""
    valid_records = (record for record in certificates.in_use if record.expiry >= datetime.now(UTC))
    for record in {(record.name, record.common_name): record for record in valid_records}.values():
        if record.application == "monitoring":
            continue
        user = changes.declared.get(record.name)
        if not record.common_name and user and user.read_password:
            yield f"{record.name} LOSES ACCESS unless it already has its username and password in its configuration"
        elif not record.common_name:
            yield f"the certificate {record.name} LOSES ACCESS: add {record.name} to `clients`, with a password"
        elif not changes.target.users.get(record.common_name):
            yield f"the certificate {record.name} LOSES ACCESS: to keep that, add {record.common_name} to `clients`"
    if any(build_common_name(host.name, API_SERVER_CN_SUFFIX) not in changes.target.users for host in cluster.hosts):
        yield (
            "the certificates apiserver-etcd-client.crt of the hosts LOSE ACCESS: if API servers use them, add "
            f"{API_SERVER_CLIENT} to `clients`"
        )
    for error in certificates.errors:
        yield Message("further certificates may be recorded where they can't be read now: ", error.message)
    yield (
        "certificates that etcd-flows 0.2.0 or another tool has issued are unknown: each of them loses access unless "
        "its common name is in `clients`"
    )
