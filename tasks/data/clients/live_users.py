"""Reads and changes the users and roles of a running cluster."""

from collections.abc import Mapping

from tasks.base.config.cluster import Cluster
from tasks.base.config.secrets import Secret
from tasks.data.clients.declared_users import UserChanges, diff_users
from tasks.data.cluster.state import ClusterState
from tasks.machines.etcd.users import AuthSetup, PasswordMatch, Permission, list_auth_requests
from tasks.machines.hosts.facts import HostFacts
lazy from tasks.machines.etcd.client import EtcdClient


def is_auth_enabled(state: ClusterState) -> bool:
    """Whether a member with a quorum has reported that, or has refused a request for that reason. Pure."""
    return any(view.auth_enabled for view in state.views.values())


def is_auth_disabled(state: ClusterState) -> bool:
    """Whether a member with a quorum has reported that, and none the opposite. Pure."""
    return any(view.auth_revision for view in state.views.values()) and not is_auth_enabled(state)


def read_user_changes(
    cluster: Cluster, facts: Mapping[str, HostFacts], client: EtcdClient, *, finds_unwanted_passwords: bool = True
) -> UserChanges:
    """Compare a member's users and roles with the cluster file.

    Args:
        finds_unwanted_passwords: Whether to ask if a client with a certificate has a password. That takes a login which
            always fails, and which etcd logs, and counts as a failed request.
    """
    current = _read_auth_setup(client)

    def match_password(user: str, password: Secret | None) -> PasswordMatch:
        if password is None and not finds_unwanted_passwords:
            return "none"
        return client.match_password(user, password) if current.is_enabled else "other"  # etcd would not say

    return diff_users(cluster, facts, current, match_password)


def _read_auth_setup(client: EtcdClient) -> AuthSetup:
    is_enabled = client.read_auth_status().is_enabled
    users = {
        name: frozenset(client.send_auth_request("UserGet", name=name).roles)
        for name in client.send_auth_request("UserList").users
    }
    roles = {
        name: frozenset(
            Permission(permission.key, permission.range_end, permission.permType)
            for permission in client.send_auth_request("RoleGet", role=name).perm
        )
        for name in client.send_auth_request("RoleList").roles
    }
    return AuthSetup(is_enabled, users, roles)


def apply_user_changes(changes: UserChanges, client: EtcdClient) -> None:
    """Send the requests. After an interruption, compare again: none of them can be repeated."""
    for method, fields in list_auth_requests(changes.current, changes.target, changes.wrong_passwords):
        login = dict[str, object]()
        if method == "UserAdd":
            password = changes.passwords.values.get(fields["name"])
            login = {"password": password.reveal()} if password else {"options": {"no_password": True}}
        client.send_auth_request(method, **fields, **login)
