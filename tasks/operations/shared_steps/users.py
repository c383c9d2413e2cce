"""The steps that give a cluster the users and roles of its file's ``clients``."""

from dataclasses import dataclass
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording
from tasks.base.run import task
from tasks.data.clients.declared_users import UserChanges, diff_users
from tasks.data.clients.issued_certificates import read_issued_certificates
from tasks.data.clients.live_users import apply_user_changes, read_user_changes
from tasks.data.clients.user_steps import (
    ENABLE_STEP,
    describe_denied_admin,
    describe_locked_out_certificates,
    list_lockouts,
    list_uncompared_passwords,
    list_user_notes,
    list_user_steps,
)
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused, raise_if_errors
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.errors import OWN_CERTIFICATE_REMEDY
from tasks.machines.etcd.users import AuthSetup
from tasks.machines.pki.client import get_operator_client_files, read_client_cert_name
from tasks.machines.plans.model import Phase, RunContext, Step
from tasks.machines.plans.phases import ClusterPhase
lazy from tasks.machines.etcd.client import EtcdClient


@dataclass(frozen=True)
class UserPlan:
    """The part of a plan that concerns etcd's users.

    Args:
        lockouts: The steps that need a confirmation; see :func:`~tasks.data.clients.user_steps.list_lockouts`.
    """

    steps: tuple[Step, ...] = ()
    lockouts: tuple[Step, ...] = ()
    notes: tuple[Wording, ...] = ()


#: This is for a cluster file without ``clients``.
NO_USER_CHANGES = UserPlan()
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
    notes = [*list_uncompared_passwords(changes), *list_user_notes(changes)]
    if changes.enables_auth:
        notes[:0] = describe_locked_out_certificates(cluster, changes, read_issued_certificates(cluster))
    return UserPlan(tuple(list_user_steps(cluster, changes)), tuple(list_lockouts(cluster, changes)), tuple(notes))


def plan_user_changes(state: ClusterState, users: UserPlan) -> Phase:
    """Create, change and remove users and roles; then enable authentication."""
    return ClusterPhase("update-users", "update etcd's users", users.steps, partial(_converge_users, state, users))


def _converge_users(state: ClusterState, users: UserPlan, context: RunContext) -> None:
    """Compare again, since an interrupted attempt or another administrator may have changed the users."""
    cluster = context.cluster
    allowed_steps = {step.name for step in users.steps if step in users.lockouts or step == ENABLE_STEP}

    def converge(client: EtcdClient) -> None:
        changes = read_user_changes(cluster, state.facts, client)
        _check_applicable(cluster, changes)
        if new_lockouts := [step for step in list_lockouts(cluster, changes) if step.name not in allowed_steps]:
            raise Refused(
                f"access may end or return by a step that the plan did not show: {new_lockouts[0].summary}",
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
