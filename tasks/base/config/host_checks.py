"""Checks of the hosts in a cluster file: members that conflict, or that can't be logged in to or reached."""

import ipaddress
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from itertools import combinations

from tasks.base.config.cluster import Cluster, Host, JumpHost, is_ip_address
from tasks.base.config.cluster_file import ClusterFile
from tasks.base.config.problems import KeyOffsets, KeyPath, ProblemCollector, ProblemSeverity


@dataclass(frozen=True)
class ConfigCheckContext:
    """Input of the checks; invalid parts of the file are replaced by values that cause no findings."""

    file: ClusterFile  # the keys that are valid
    cluster: Cluster  # resolved from them; as many hosts as the file has
    notes: ProblemCollector
    places: KeyOffsets
    invalid_paths: frozenset[KeyPath]  # of the values that were left out

    def add_problem(
        self, path: KeyPath, message: str, hint: str | None = None, severity: ProblemSeverity = "error"
    ) -> None:
        """Report a problem at a key path; if the key is not in the file, at the section that would contain it.

        Nothing is reported about a section with an invalid value, whose absence may be the only cause.
        """
        if not any(invalid_path[: len(path)] == path for invalid_path in self.invalid_paths):
            self.notes.add(self._offset(path), path, message, hint, severity)

    def host_line_number(self, index: int) -> int:
        """Return the line on which a host starts, by its index in the file."""
        return self.notes.line_and_column(self._offset(("hosts", index)))[0]

    def _offset(self, path: KeyPath) -> int:
        while path not in self.places:
            path = path[:-1]
        return self.places[path][1]

    @property
    def hosts(self) -> list[tuple[int, Host]]:
        """Hosts with their indexes in the file."""
        return list(enumerate(self.cluster.hosts))


def report_host_problems(context: ConfigCheckContext) -> None:
    """Report problems of the hosts: their number, conflicts between them, logins and addresses."""
    _report_member_count(context)
    _report_duplicates(context, "name", lambda host: host.name.lower(), "the same name (ignoring case) as")
    duplicate_indexes = _report_duplicates(
        context, "address", lambda host: (host.address, host.client_port), "the same address and client port as"
    )
    # Hosts with the same address share the peer address, login and ports, too; one finding is enough.
    _report_duplicates(
        context,
        "peer_address",
        lambda host: (host.peer_address, host.peer_port),
        "the same peer address as",
        duplicate_indexes,
    )
    _report_shared_machine_conflicts(context, duplicate_indexes)
    for index, host in context.hosts:
        _report_login_problems(context, index, host)
        _report_unreachable_addresses(context, index, host)


def _report_member_count(context: ConfigCheckContext) -> None:
    count = len(context.hosts)
    if count == 0:
        context.add_problem(
            ("hosts",),
            "a cluster needs at least one host",
            "add `hosts: [{name: etcd-01, address: 10.0.0.11}]`; three tolerate the loss of one, five of two",
        )
    elif count == 2:
        context.add_problem(
            ("hosts",),
            "two members: both must run, so any single failure stops the cluster; that is less safe than one member",
            "use three, which tolerate the loss of one",
            "warning",
        )
    elif count % 2 == 0:
        context.add_problem(
            ("hosts",),
            f"{count} members tolerate the loss of {(count - 1) // 2}, the same as {count - 1}, but every write "
            f"waits for {count // 2 + 1} members instead of {count // 2}, and there is one more host that can break",
            f"use {count - 1} or {count + 1}",
            "warning",
        )
    if count > 7:
        context.add_problem(
            ("hosts",),
            f"{count} members: every write waits for {count // 2 + 1} of them",
            "etcd advises 7 at most",
            "warning",
        )


def _report_duplicates(
    context: ConfigCheckContext,
    key: str,
    identity: Callable[[Host], Hashable],
    message: str,
    already_reported: frozenset[int] = frozenset(),
) -> frozenset[int]:
    """Report hosts that share an identity, except those in ``already_reported``; returns their indexes."""
    first_index_by_identity: dict[Hashable, int] = {}
    repeated = set()
    for index, host in context.hosts:
        first_index = first_index_by_identity.setdefault(identity(host), index)
        if first_index != index and index not in already_reported:
            repeated.add(index)
            first_host = f"hosts[{first_index}] on line {context.host_line_number(first_index)}"
            context.add_problem(("hosts", index, key), f"{message} {first_host}", "each needs its own")
    return frozenset(repeated)


def _machine_identity(host: Host) -> Hashable:
    """Identifies the machine that a host is on: equal for hosts on the same machine."""
    if host.connection == "local":
        return "local"
    if host.ssh.alias:
        return ("alias", host.ssh.alias)
    route: list[tuple[str, int]] = [(host.ssh.address, host.ssh.port)]
    jump: JumpHost | None = host.ssh.jump
    while jump:
        route.append((jump.address, jump.port))
        jump = jump.jump
    return tuple(route)


def _report_shared_machine_conflicts(context: ConfigCheckContext, duplicate_indexes: frozenset[int]) -> None:
    """Report members on one machine that share directories or listeners."""
    if len(context.hosts) > 1 and context.file.ssh.address:
        context.add_problem(
            ("ssh", "address"), "this would be the login address of all hosts", "put it under the `ssh` of each host"
        )
        return
    groups: dict[Hashable, list[tuple[int, Host]]] = {}
    for index, host in context.hosts:
        if index not in duplicate_indexes and not context.file.ssh.alias:  # which is refused anyway
            groups.setdefault(_machine_identity(host), []).append((index, host))
    for group in groups.values():
        for (first_index, first_host), (second_index, second_host) in combinations(group, 2):
            if first_host.paths.prefix == second_host.paths.prefix:
                reason = "connection local" if second_host.connection == "local" else "the same ssh address"
                context.add_problem(
                    ("hosts", second_index, "prefix"),
                    f"on the same machine ({reason}) as hosts[{first_index}] on line "
                    f"{context.host_line_number(first_index)}, and with the same directories",
                    "give each member there its own `prefix`, or each its own machine",
                )
        used_listeners: list[tuple[tuple[str, int], str]] = []
        for index, host in group:
            for key, listener in _listeners(host):
                if user := next(
                    (user for used_listener, user in used_listeners if _listeners_conflict(listener, used_listener)),
                    None,
                ):
                    message = f"port {listener[1]} is used twice on this machine, also by {user}"
                    context.add_problem(("hosts", index, key), message, "use another port or listen address")
                used_listeners.append((listener, f"hosts[{index}].{key} on line {context.host_line_number(index)}"))


def _listeners(host: Host) -> list[tuple[str, tuple[str, int]]]:
    listeners = [
        ("client_port", (host.listen_address, host.client_port)),
        ("peer_port", (host.peer_listen_address, host.peer_port)),
        ("metrics_port", (host.loopback_address, host.metrics_port)),
    ]
    if host.metrics_address and host.metrics_address != host.loopback_address:
        listeners.append(("metrics_port", (host.metrics_address, host.metrics_port)))
    return listeners


def _listeners_conflict(first: tuple[str, int], second: tuple[str, int]) -> bool:
    """Whether two listeners conflict; an unspecified address (0.0.0.0, ::) uses the port on all addresses."""
    if first[1] != second[1]:
        return False
    return first[0] == second[0] or any(
        ipaddress.ip_address(address).is_unspecified for address in (first[0], second[0])
    )


def _report_login_problems(context: ConfigCheckContext, index: int, host: Host) -> None:
    if host.paths.prefix and host.service == "systemd" and not context.file.etcd.existing:
        context.add_problem(
            ("hosts", index, "prefix"),
            "systemd reads no units below a prefix",
            "add `service: supervisor`, or leave it out",
        )
    if host.connection == "local":
        return
    ssh = host.ssh
    if not (ssh.alias or ssh.agent or ssh.key or ssh.password):
        context.add_problem(
            ("hosts", index), "no way to log in: no agent, no key, no password", "add `ssh.key: ~/.ssh/id_ed25519`"
        )
    if ssh.sudo == "none" and ssh.user != "root" and host.service != "supervisor":
        context.add_problem(
            ("hosts", index), "installing needs root, but ssh.user is not root and sudo is off", "`ssh.sudo: auto`"
        )


def _report_unreachable_addresses(context: ConfigCheckContext, index: int, host: Host) -> None:
    other_hosts = [other_host for position, other_host in context.hosts if position != index]
    for key, address in (("address", host.address), ("peer_address", host.peer_address)):
        is_loopback = is_ip_address(address) and ipaddress.ip_address(address).is_loopback
        if is_loopback and any(_machine_identity(other_host) != _machine_identity(host) for other_host in other_hosts):
            context.add_problem(
                ("hosts", index, key),
                "a loopback address, which the other hosts cannot reach",
                "use the host's own address",
            )
            return
