"""Converts etcd's refusals to our errors. Their texts are the same over gRPC and from etcdctl."""

import re
import shlex
from collections.abc import Iterable

from tasks.base.config.current_cluster import get_current_cluster
from tasks.base.config.etcd import OPERATOR_COMMON_NAME, admin_common_names
from tasks.base.messages import Command, Message, Wording, join_messages
from tasks.base.next_steps import NextStep
from tasks.errors import (
    AccessDenied,
    CommandFailed,
    CommandTimeout,
    EtcdFlowsError,
    HostError,
    PkiError,
    RequestTooLarge,
)
lazy from tasks.machines.pki.client import may_be_server_certificate

#: Errors for requests above etcd's limit, and above that of its gRPC server, 512 KiB higher (grpcOverheadBytes). Our
#: own limit for answers is reported with a capital R.
_TOO_LARGE_PHRASES = ("request is too large", "received message larger than max")


class BehindProxy(HostError):
    """The endpoint is an ``etcd grpc-proxy``: it hides the members, and passes each request to any of them."""


class HistoryCompacted(HostError):
    """The requested revision no longer exists: the cluster was compacted."""


class FutureRevision(HostError):
    """The member has not reached the requested revision."""


class DatabaseFull(HostError):
    """etcd refuses a write, since a database has reached its quota."""


class EtcdctlUnusable(CommandFailed):
    """No request was sent, since etcdctl can't be run on the host. That says nothing about the member."""


class TlsUnsupported(PkiError):
    """gRPC can't use a key or a cipher, although etcdctl can."""


class QuorumMissing(CommandFailed):
    """The member reports its status, but does not complete a request that needs a quorum."""


class LoginFailed(AccessDenied):
    """etcd rejects the user and the password, or requires them. All members do the same."""


class LoginTimedOut(CommandTimeout):
    """The member responds, but has not completed a login, for which it needs a quorum."""


def error_from_refusal(message: str, response: str, host: str | None) -> HostError | None:
    """Return the error for a request that etcd has refused; None if the response is no known refusal.

    Args:
        message: What failed, for the error.
        response: The details of a gRPC status, or the errors that etcdctl has printed.
    """
    if is_auth_error(response):
        return _access_error(message, response, host)
    if "required revision has been compacted" in response:
        return HistoryCompacted(message, host=host, remedy="run it again")
    if "required revision is a future revision" in response:
        return FutureRevision(message, host=host, remedy="run it again")
    if "database space exceeded" in response:
        remedy = Message(
            Command("check-cluster").in_backticks,
            " shows how to free up space; do not compact by hand: that deletes the history of all keys, which a "
            "restore of single keys may need",
        )
        return DatabaseFull(message, host=host, state="the cluster refuses writes", remedy=remedy)
    if any(phrase in response for phrase in _TOO_LARGE_PHRASES):
        return RequestTooLarge(message, host=host, remedy=_request_limit_remedy())
    if "too many operations in txn" in response:
        return RequestTooLarge(message, host=host, remedy="start all members with a higher --max-txn-ops")
    return None


def _request_limit_remedy() -> Wording:
    cluster = get_current_cluster()
    if cluster and cluster.hosts:
        return Message("set a higher ETCD_MAX_REQUEST_BYTES in etcd.extra, then run: ", Command("bootstrap-cluster"))
    return "start all members with a higher --max-request-bytes"


# Errors of etcd's authentication (api/v3rpc/rpctypes/error.go, auth/store.go); errors about unreadable files are
# similar, but lack the prefix.
_WRONG_PASSWORD = re.compile("(etcdserver|auth): authentication failed")
_NO_USER = re.compile("(etcdserver|auth): user name is empty")
_NO_PERMISSION = re.compile("(etcdserver|auth): (user (name )?not found|permission denied)")
_OLD_TOKEN = re.compile("(etcdserver|auth): (invalid auth token|revision (of auth store|in header) is old)")

#: The remedy for a cluster file without a login.
ADD_LOGIN_REMEDY = (
    "add a user with the role root to the cluster file: `client_login: {user: root, password: env:ETCDCTL_PASSWORD}`"
)
#: Why the common name of a member's server certificate must not have the role root (etcd's commit 19397a8b9e).
SERVER_NAME_RISK = "etcd's HTTP gateway can run other clients' requests as that user"
#: The remedy for a server's certificate as the login to a cluster that etcd-flows manages.
OWN_CERTIFICATE_REMEDY = (
    "remove client_certificate from the cluster file, and run etcd-flows on a machine that has the CA's key"
)


def _access_error(message: str, response: str, host: str | None) -> AccessDenied:
    """The error for a refusal by etcd's authentication; the arguments are those of :func:`error_from_refusal`."""
    cluster = get_current_cluster()
    login = cluster.client_login if cluster else None
    if login is None:
        if _NO_USER.search(response):
            return LoginFailed(
                "etcd requires a user and a password, and none is set", host=host, remedy=ADD_LOGIN_REMEDY
            )
        return AccessDenied(message, host=host, remedy=auth_remedy())
    if _WRONG_PASSWORD.search(response):
        return LoginFailed(
            f"etcd rejects the login: the password in {login.password} is wrong, or there is no user {login.user}",
            host=host,
            remedy=f"put the password of {login.user} into {login.password}, or correct client_login.user",
        )
    if _NO_PERMISSION.search(response):
        return AccessDenied(
            f"the etcd user {login.user} lacks the role root ({message})", host=host, remedy=auth_remedy()
        )
    return AccessDenied(message, host=host, remedy="etcd's users have changed during the request: run it again")


def check_login_accepted(errors: Iterable[EtcdFlowsError]) -> None:
    """Raise the first :class:`LoginFailed` among the errors of members. Such a member must not count as down."""
    for error in errors:
        if isinstance(error, LoginFailed):
            raise error


def auth_remedy() -> Message:
    """What to do if etcd's authentication is enabled, and our user lacks the role root, or does not exist."""
    return join_messages(". ", (step.text for step in list_auth_steps()))


def list_auth_steps(members: tuple[str, ...] = ()) -> list[NextStep]:
    """Return :func:`auth_remedy` as a step for the members with these names, followed by its alternatives."""
    cluster = get_current_cluster()
    if cluster and cluster.client_login:
        grant = shlex.join(["etcdctl", "user", "grant-role", cluster.client_login.user, "root"])
        return [NextStep("fix", f"as etcd's user root, run: {grant}", members=members)]
    is_server = bool(cluster and cluster.client_certificate and may_be_server_certificate(cluster.client_certificate))
    if cluster and cluster.is_externally_managed:
        remedy = ADD_LOGIN_REMEDY
        if not is_server and not cluster.hosts:  # on a host, etcdctl has the member's server certificate
            remedy = f"give the role root to the user with the common name of the client certificate, or {remedy}"
        return [NextStep("fix", f"etcd's authentication is enabled: {remedy}", members=members)]
    users = shlex.join(admin_common_names(host.name for host in cluster.hosts)) if cluster else OPERATOR_COMMON_NAME
    add = f'for user in {users}; do etcdctl user add "$user" --no-password; etcdctl user grant-role "$user" root; done'
    settings = Command("client-certificate", "root", "--days", "1")
    replace_login = f"; then {OWN_CERTIFICATE_REMEDY}" if is_server else ""
    texts = (
        "etcd's authentication is enabled: create users with the role root for these certificates: "
        f"`{add}`{replace_login}",
        Message("Without root's password, run that with the settings that ", settings.in_backticks, " prints"),
    )
    return [NextStep("fix", text, members=members) for text in texts]


def is_auth_error(message: Wording) -> bool:
    """Whether a message is from etcd's own authentication, which refused a client.

    Without a login, etcd takes the common name of a client's certificate as the user name (etcd docs,
    "Authentication").
    """
    return any(pattern.search(str(message)) for pattern in (_WRONG_PASSWORD, _NO_USER, _NO_PERMISSION, _OLD_TOKEN))


def auth_remedy_or(message: str, otherwise: Wording) -> Wording:
    """Return the remedy for a message of etcd's authentication, and ``otherwise`` for any other message."""
    if not is_auth_error(message):
        return otherwise
    return _access_error(message, message, None).remedy or otherwise
