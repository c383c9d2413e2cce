"""The access that a restore omits if the cluster file's ``clients`` are outdated. Pure.

The history only takes access away. It may be older than the file, if the newest record was lost with the hosts.
"""

from dataclasses import replace

from tasks.base.config.clients import ClientSettings
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import UNSET, FileStatus
from tasks.base.config.shared_settings import name_entry, name_item
from tasks.data.clients.declared_users import client_role, list_stored_clients
from tasks.machines.etcd.users import READ, ROOT, AuthSetup


def keep_current_clients(cluster: Cluster) -> Cluster:
    """Return the cluster without the access that its file has, and a later one has ended.

    If a later file has dropped ``clients``, so does the result: see :func:`omit_ended_access`.
    """
    status = cluster.file_status
    if cluster.clients is None or not status.is_outdated_in("clients"):
        return cluster
    if "clients" in status.outdated:
        return replace(cluster, clients=None)
    clients = {
        name: _omit_outdated_grants(client, entry, status)
        for name, client in cluster.clients.items()
        if (entry := name_entry("clients", name)) not in status.outdated
    }
    return replace(cluster, clients=clients)


def _omit_outdated_grants(client: ClientSettings, entry: str, status: FileStatus) -> ClientSettings:
    prefixes = (prefix for prefix in client.prefixes if name_item(f"{entry}.prefixes", prefix) not in status.outdated)
    return ClientSettings.model_construct(
        prefixes=tuple(prefixes),
        read_only=client.read_only or f"{entry}.read_only" in status.outdated,
        admin=client.admin and f"{entry}.admin" not in status.outdated,
        password=None if f"{entry}.password" in status.outdated else client.password,
    )


def omit_ended_access(status: FileStatus, stored: AuthSetup) -> AuthSetup:
    """If only one of this file and the current one has ``clients``: the data's users, less what that section lacks."""

    def is_set(name: str) -> bool:
        if "clients" in status.file.digests:
            return name in status.file.digests
        return status.history.get_current(name) != {UNSET}

    users, roles = dict(stored.users), dict(stored.roles)
    for client in list_stored_clients(stored):
        entry, role = name_entry("clients", client), client_role(client)
        holders = [name for name, granted in users.items() if role in granted]
        if not is_set(entry):
            users = {name: granted for name, granted in users.items() if name not in holders}
            del roles[role]
            continue
        if not is_set(f"{entry}.admin"):
            users |= {name: users[name] - {ROOT} for name in holders}
        roles[role] = frozenset(
            permission._replace(kind=READ) if is_set(f"{entry}.read_only") else permission
            for permission in roles[role]
            if is_set(name_item(f"{entry}.prefixes", permission.key.decode(errors="replace")))
        )
    return replace(stored, users=users, roles=roles)
