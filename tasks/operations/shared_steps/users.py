"""The steps that give a cluster the users and roles of its file's ``clients``."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from tasks.base.config.clients import API_SERVER_CLIENT
from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import API_SERVER_CN_SUFFIX, build_common_name
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import plural
from tasks.base.run import task
from tasks.data.clients.declared_users import UserChanges, diff_users
from tasks.data.clients.issued_certificates import IssuedCertificates, read_issued_certificates
from tasks.data.clients.live_users import apply_user_changes, read_user_changes
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused, raise_if_errors
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.errors import OWN_CERTIFICATE_REMEDY, SERVER_NAME_RISK
from tasks.machines.etcd.users import AuthSetup
from tasks.machines.pki.client import get_operator_client_files, read_client_cert_name
from tasks.machines.plans.model import Phase, RunContext, Step
from tasks.machines.plans.phases import ClusterPhase
lazy from tasks.machines.etcd.client import EtcdClient


@dataclass(frozen=True)
class UserPlan:
    """The part of a plan that concerns etcd's users.

    Args:
        lockouts: The steps after which a client that works now may be refused. They need a confirmation.
    """

    steps: tuple[Step, ...] = ()
    lockouts: tuple[Step, ...] = ()
    notes: tuple[Wording, ...] = ()


#: This is for a cluster file without ``clients``.
NO_USER_CHANGES = UserPlan()
_ENABLE_STEP = Step("", "enable-auth", "enable etcd's authentication")
_COMPARE_STEP = Step("", "compare-users", "add the users and permissions that are missing")


@task("inspect-users")
def inspect_users(state: ClusterState) -> UserPlan:
    """Compare the cluster's users with its file.

    If that is impossible, as without a quorum, the plan repairs the members first, and then takes no access away.

    Raises:
        InputError: A password that has to be set can't be read.
        Refused: etcd-flows would lose its own access.
    """
    cluster = state.cluster
    if cluster.clients is None:
        return NO_USER_CHANGES
    if not state.current_timeline_number:  # a new cluster has no clients yet
        changes = diff_users(cluster, state.facts, AuthSetup(), lambda _user, _password: "none")
        _check_applicable(cluster, changes)
        return UserPlan(tuple(list_user_steps(cluster, changes)))
    if state.quorum is None:
        return UserPlan((_COMPARE_STEP,), notes=("etcd's users are compared with `clients` when it has a quorum",))
    try:
        with connect_to_members(cluster) as members:
            changes = members.call_with_failover(partial(read_user_changes, cluster, state.facts))
    except EtcdFlowsError as error:
        return UserPlan((_COMPARE_STEP,), notes=(Message("etcd's users can't be read now: ", error.message),))
    _check_applicable(cluster, changes)
    notes = list(_list_notes(changes))
    if changes.enables_auth:
        notes[:0] = describe_locked_out_certificates(cluster, changes, read_issued_certificates(cluster))
    return UserPlan(tuple(list_user_steps(cluster, changes)), tuple(_list_lockouts(cluster, changes)), tuple(notes))


def plan_user_changes(state: ClusterState, users: UserPlan) -> Phase:
    """Create, change and remove users and roles; then enable authentication."""
    return ClusterPhase("update-users", "update etcd's users", users.steps, partial(_converge_users, state, users))


def _converge_users(state: ClusterState, users: UserPlan, context: RunContext) -> None:
    """Compare again, since an interrupted attempt or another administrator may have changed the users."""
    cluster = context.cluster
    allowed_steps = {step.name for step in users.steps if step in users.lockouts or step == _ENABLE_STEP}

    def converge(client: EtcdClient) -> None:
        changes = read_user_changes(cluster, state.facts, client)
        _check_applicable(cluster, changes)
        if new_lockouts := [step for step in _list_lockouts(cluster, changes) if step.name not in allowed_steps]:
            raise Refused(
                f"clients may lose access by a step that the plan did not show: {new_lockouts[0].summary}",
                state="the members are up to date; etcd's users were not changed",
                remedy=Command("bootstrap-cluster", "--plan", cluster=cluster),
            )
        apply_user_changes(changes, client)

    with connect_to_members(cluster) as members:
        members.call_with_failover(converge)


def _check_applicable(cluster: Cluster, changes: UserChanges) -> None:
    if changes.denied_admins:
        login = cluster.client_login
        name = login.user if login else read_client_cert_name(get_operator_client_files(cluster))
        if name in changes.denied_admins:
            raise Refused(
                f"etcd-flows would lose its access: {describe_denied_admin(name)}",
                state="etcd's users were not changed",
                remedy="name another user in client_login" if login else OWN_CERTIFICATE_REMEDY,
            )
    errors = changes.passwords.errors
    raise_if_errors([errors[name] for name in errors if changes.enables_auth or name not in changes.current.users])


def list_user_steps(cluster: Cluster, changes: UserChanges) -> Iterator[Step]:
    """Yield one step for each user that changes, and one that enables authentication."""
    yield from (_describe_user_change(cluster, changes, name) for name in changes.changed_users)
    if changes.enables_auth:
        yield _ENABLE_STEP
    elif not changes.changed_users and not changes.is_empty:
        yield Step("", "roles", "update roles that no user has")


def _list_lockouts(cluster: Cluster, changes: UserChanges) -> list[Step]:
    if changes.enables_auth:
        return [_ENABLE_STEP]
    names = filter(changes.takes_access_from, changes.changed_users)
    return [_describe_user_change(cluster, changes, name) for name in names]


def _describe_user_change(cluster: Cluster, changes: UserChanges, name: str) -> Step:
    user, why = changes.declared.get(name), "it loses access" if changes.takes_access_from(name) else ""
    if user is None:
        action = "revoke the client's role from" if name in changes.target.users else "remove"
        return Step("", f"user-{name}", f"{action} the user {name}", why="it is no longer in the cluster file")
    client = (cluster.clients or {}).get(user.client)
    access = "all permissions"
    if client and not client.admin:
        access = f"{'read' if client.read_only else 'read and write'} {', '.join(client.prefixes)}"
    if name in changes.wrong_passwords:
        login, why = ", a new password" if user.read_password else ", no password", why and "its old password ends"
    else:
        login = ", with a password" if user.read_password else ""
    action = "change" if name in changes.current.users else "create"
    return Step("", f"user-{name}", f"{action} the user {name}: {access}{login}", why=why)


def describe_denied_admin(name: str) -> str:
    """Say why a declared user does not get the role root."""
    return f"{name} does not get the role root: a member's server certificate has this name, and {SERVER_NAME_RISK}"


def _list_notes(changes: UserChanges) -> Iterator[Wording]:
    yield from map(describe_denied_admin, changes.denied_admins)
    for name, error in changes.passwords.errors.items():
        yield Message(f"the password of {name} was not compared: ", error.message)
    if names := changes.foreign_users:
        yield f"{plural(len(names), 'user')} not in `clients`, and left unchanged: {', '.join(names)}"


def describe_locked_out_certificates(
    cluster: Cluster, changes: UserChanges, certificates: IssuedCertificates
) -> Iterator[Wording]:
    """Yield which known certificates lose access when authentication is enabled, and which ones are unknown. Pure."""
    for record in certificates.in_use:
        if record.application == "monitoring" or record.expiry < datetime.now(UTC):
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
