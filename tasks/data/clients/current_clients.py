"""The clients that a restore gives access if the cluster file's ``clients`` are outdated. Pure.

What the file and the history disagree on is granted only if the cluster's users have it, so the history supplies
nothing. A store's part may be older than the file, or forged; so the file or the hosts' part has to have it, too.
"""

from collections.abc import Mapping
from typing import NamedTuple

from tasks.base.config.clients import ClientSettings
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import UNSET, SettingHistory
from tasks.base.config.shared_settings import name_entry, name_item

_NO_CLIENT = ClientSettings.model_construct(read_only=True)


class CurrentClients(NamedTuple):
    """A section ``clients``, and the names of those that keep their password, although they have no secret in it."""

    clients: dict[str, ClientSettings] | None
    kept_passwords: set[str]


def select_current_clients(
    cluster: Cluster, stored: Mapping[str, ClientSettings], on_hosts: SettingHistory
) -> CurrentClients:
    """Return ``clients`` without the access that has been ended, and with that which only the current file has.

    Args:
        stored: The clients among the newest known users.
        on_hosts: The hosts' history, in which each change of the users is recorded first; empty if later users than
            those of ``stored`` are known to exist.
    """
    status, declared = cluster.file_status, cluster.clients or {}
    is_dropped = cluster.clients is not None and "clients" in status.outdated
    if is_dropped and "clients" in on_hosts.generations and on_hosts.get_current("clients") == {UNSET}:
        return CurrentClients(None, set())

    def grants(entry: str, name: str, *, in_file: bool, in_data: bool, is_limit: bool = False) -> bool:
        if status.outdated.isdisjoint({entry, name}):
            return in_file
        in_history = (status.history.get_current(name) == {UNSET}) == is_limit
        is_on_hosts = entry in on_hosts.generations and (on_hosts.get_current(name) == {UNSET}) == is_limit
        return in_data and (in_history or is_dropped) and (in_file or is_on_hosts or cluster.clients is None)

    clients, kept_passwords = dict[str, ClientSettings](), set[str]()
    for name in {**declared, **stored}:
        entry, own, kept = name_entry("clients", name), declared.get(name, _NO_CLIENT), stored.get(name, _NO_CLIENT)
        if not grants(entry, entry, in_file=name in declared, in_data=name in stored):
            continue
        prefixes = (
            prefix
            for prefix in dict.fromkeys((*own.prefixes, *kept.prefixes))
            if grants(
                entry,
                name_item(f"{entry}.prefixes", prefix),
                in_file=prefix in own.prefixes,
                in_data=prefix in kept.prefixes,
            )
        )
        writes = grants(
            entry, f"{entry}.read_only", in_file=not own.read_only, in_data=not kept.read_only, is_limit=True
        )
        has_password = grants(entry, f"{entry}.password", in_file=own.password is not None, in_data=True)
        if has_password and own.password is None:
            kept_passwords.add(name)
        clients[name] = ClientSettings.model_construct(
            prefixes=tuple(prefixes),
            read_only=not writes,
            admin=grants(entry, f"{entry}.admin", in_file=own.admin, in_data=kept.admin),
            password=own.password if has_password else None,
        )
    return CurrentClients(clients, kept_passwords)
