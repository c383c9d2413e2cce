"""The clients that a restore gives access if the cluster file's ``clients`` are outdated. Pure."""

from collections.abc import Iterator
from dataclasses import replace

from tasks.base.config.clients import ClientSettings
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import UNSET
from tasks.base.config.shared_settings import name_entry, name_item
from tasks.data.clients.declared_users import client_role
from tasks.machines.etcd.users import READ, ROOT, AuthSetup


def keep_current_clients(cluster: Cluster, stored: AuthSetup) -> Cluster:
    """Return the cluster with the access that this file or the restored data has, and the current file has, too."""
    if not cluster.file_status.is_outdated_in("clients"):
        return cluster

    def is_current(name: str) -> bool:
        return UNSET not in cluster.file_status.history.get_current(name)

    if not is_current("clients"):  # the users are no longer managed, so they stay as the data has them
        return replace(cluster, clients=dict(_list_stored_clients(stored)))
    candidates, clients = [*(cluster.clients or {}).items(), *_list_stored_clients(stored)], dict[str, ClientSettings]()
    for name in dict(candidates):
        entry, versions = name_entry("clients", name), [client for other, client in candidates if other == name]
        prefixes = dict.fromkeys(prefix for client in versions for prefix in client.prefixes)
        if is_current(entry):
            clients[name] = ClientSettings.model_construct(
                prefixes=tuple(prefix for prefix in prefixes if is_current(name_item(f"{entry}.prefixes", prefix))),
                read_only=is_current(f"{entry}.read_only") or all(client.read_only for client in versions),
                admin=is_current(f"{entry}.admin") and any(client.admin for client in versions),
                password=versions[0].password if is_current(f"{entry}.password") else None,
            )
    return replace(cluster, clients=clients)


def _list_stored_clients(stored: AuthSetup) -> Iterator[tuple[str, ClientSettings]]:
    for name, roles in stored.users.items():
        if client_role(name) in roles:
            permissions = stored.roles.get(client_role(name), frozenset())
            prefixes = tuple(permission.key.decode(errors="replace") for permission in sorted(permissions))
            is_read_only = all(permission.kind == READ for permission in permissions)
            yield name, ClientSettings.model_construct(prefixes=prefixes, read_only=is_read_only, admin=ROOT in roles)
