"""Whether access to etcd is as the cluster file declares it, and whether our own login is safe."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.data.clients.declared_users import UserChanges, list_server_names
from tasks.data.clients.live_users import is_auth_disabled, read_user_changes
from tasks.data.clients.user_steps import describe_user_change, list_uncompared_passwords, list_user_notes
from tasks.data.cluster.state import ClusterState
from tasks.errors import PkiError
from tasks.health.model import Check
from tasks.health.observe import Observation
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.endpoints import read_served_certificate
from tasks.machines.etcd.errors import ADD_LOGIN_REMEDY, OWN_CERTIFICATE_REMEDY, SERVER_NAME_RISK
from tasks.machines.pki.certificates import certificate_common_name
from tasks.machines.pki.client import read_client_cert_name


def _state_with_clients(observation: Observation) -> Iterator[tuple[ClusterState]]:
    """An open cluster is reported even while the members have another problem."""
    state = observation.state
    if state and state.cluster.clients is not None and (observation.advice.is_healthy or is_auth_disabled(state)):
        yield (state,)


def user_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield an error for access that the cluster file has ended, and a warning for any other difference."""
    cluster = state.cluster
    remedy = Message("see ", Command("bootstrap-cluster", "--plan", cluster=cluster).in_backticks)
    changes = None if is_auth_disabled(state) else _read_changes(state)
    if changes is None or changes.enables_auth:
        text = "etcd's authentication is off, despite `clients`: every client can read and write all keys"
        yield Finding.error(text, remedy)
        return
    for name in changes.changed_users:
        if name in changes.ended_users:
            yield Finding.error(f"the user {name} is no longer in the cluster file, but has access", remedy)
        elif name in changes.earlier_passwords:
            text = f"the password of {name} in etcd differs from its secret, which has an earlier one"
            yield Finding.warning(text, Message("update that secret; only if it is right, ", remedy))
        elif name in changes.wrong_passwords:
            yield Finding.warning(f"the password of {name} in etcd differs from its secret", remedy)
        else:
            step = describe_user_change(cluster, changes, name)
            yield Finding.warning(f"bootstrap-cluster would {step.summary}", remedy)
    if not changes.changed_users:
        yield Finding.ok("authentication is enabled, and each client has its user and its permissions")
    yield from map(Finding.skipped, list_uncompared_passwords(changes))
    yield from map(Finding.ok, list_user_notes(changes))


def _read_changes(state: ClusterState) -> UserChanges:
    read = partial(read_user_changes, state.cluster, state.facts, finds_unwanted_passwords=False)
    with connect_to_members(state.cluster) as members:
        return members.call_with_failover(read)


def _configured_login(observation: Observation) -> Iterator[tuple[Observation, str]]:
    """Yield the common name of ``client_certificate``, if etcd takes it as the user, or is about to."""
    cluster = observation.cluster
    has_auth = cluster.clients is not None or any(view.auth_enabled for view in observation.views.values())
    if has_auth and cluster.client_login is None and (name := read_client_cert_name(cluster.client_certificate)):
        yield observation, name


def server_login_findings(observation: Observation, name: str) -> Iterator[Finding]:
    """Yield a warning if ``client_certificate`` has the common name of a member's server certificate."""
    cluster = observation.cluster
    server_names = list_server_names(cluster, observation.facts)
    for endpoint in cluster.endpoints:
        if endpoint.certificate and endpoint.name in observation.views:
            with suppress(PkiError):  # the check of the certificates reports that
                server_names.add(certificate_common_name(read_served_certificate(endpoint)))
    if name in server_names:
        way_out = ADD_LOGIN_REMEDY if cluster.is_externally_managed else OWN_CERTIFICATE_REMEDY
        yield Finding.warning(
            f"client_certificate has the common name {name}, like a member's server certificate: {SERVER_NAME_RISK}",
            f"{way_out}; then, if the user {name} has the role root, revoke that with `etcdctl user revoke-role`",
        )


CHECKS = (
    Check("users", _state_with_clients, user_findings, needs_idle_hosts=True),
    Check("users/login", _configured_login, server_login_findings),
)
