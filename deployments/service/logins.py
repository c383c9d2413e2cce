"""The operator's logins to the accounts that the service uses on hosts and jump hosts."""

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from deployments.cli.known_hosts import trust_host
from deployments.cli.ssh_config import SshClientConfig, read_ssh_config
from deployments.service.keys import READ_KEYS_SCRIPT, SERVICE_KEY_FILES, render_addition
from deployments.service.other_machines import describe_this_machine
from deployments.service.system import Account
from tasks.base.config.cluster import Host, JumpHost
from tasks.errors import EtcdFlowsError
from tasks.machines.ssh.connection import build_ssh_login
from tasks.machines.ssh.host_keys import load_known_host_keys
from tasks.machines.ssh.pool import close_all_connections
from tasks.machines.ssh.shell import Shell

_PARALLEL_LOGINS = 8


def name_login(host: Host) -> str:
    """Return the account and the host, as ``USER@ADDRESS``; with the port unless that is 22."""
    return f"{host.ssh.user}@{host.ssh.alias or host.ssh.address}" + (
        "" if host.ssh.port == 22 else f":{host.ssh.port}"
    )


@dataclass(frozen=True)
class Login:
    """One account on a host or a jump host.

    Args:
        host: How the operator logs in there, without becoming root.
        route: For ``ssh.alias``, what the operator's ssh does.
    """

    host: Host
    route: SshClientConfig | None = None

    def __str__(self) -> str:
        return name_login(self.host)

    def list_known_hosts_lines(self) -> list[str]:
        """Return what the service's known_hosts needs; nothing if the cluster file has the key."""
        if self.host.ssh.host_key:
            return []
        if self.route:
            return [f"{self.route.known_hosts_name} {key.line}" for key in trust_host(self.route).keys]
        trust = build_ssh_login(self.host).trust
        known = load_known_host_keys(trust)
        return [f"{trust.known_hosts_name} {key.line}" for key in known.trusted if key not in known.revoked]


class LoginFacts(NamedTuple):
    """What a login has shown.

    Args:
        own_address: The address from which the host sees this machine connect.
    """

    login: Login
    authorized_keys: str = ""
    own_address: str = ""
    known_hosts_lines: tuple[str, ...] = ()
    error: EtcdFlowsError | None = None


def list_logins(operator: Account, hosts: Iterable[Host]) -> list[Login]:
    """Return each account that flows log in to for these hosts; a jump host follows the hosts behind it."""
    with operator.acting():
        logins = [login for host in hosts for login in _list_hops(replace(host, existing="", service="systemd"))]
    return list({str(login): login for login in reversed(logins)}.values())[::-1]


def _list_hops(host: Host) -> Iterator[Login]:
    ssh = host.ssh.replace(sudo="none")
    if ssh.alias:
        *jumps, route = read_ssh_config(ssh.alias).hops
        yield Login(replace(host, ssh=ssh), route)
        for hop in reversed(jumps):
            entry = hop.to_alias_entry()
            yield Login(replace(host, ssh=ssh.replace(alias=entry.alias, user=entry.user, host_key=None)), hop)
        return
    yield Login(replace(host, ssh=ssh))
    while jump := ssh.jump:
        ssh = ssh.replace(**dict(jump))
        yield Login(replace(host, ssh=ssh))


def with_operators_keys(hosts: Iterable[Host], operator: Account, key: Path | None) -> list[Host]:
    """Return those hosts of the service's file that use its keys, with the agent and the keys of the operator."""

    def with_key(jump: JumpHost | None) -> JumpHost | None:
        return jump and jump.replace(key=None, jump=with_key(jump.jump))

    settings = {"key": key, "agent": True, "known_hosts": operator.home / ".ssh/known_hosts"}
    return [
        replace(host, ssh=host.ssh.replace(**settings, jump=with_key(host.ssh.jump)))
        for host in hosts
        if host.ssh.key in (None, *SERVICE_KEY_FILES)
    ]


def inspect_logins(operator: Account, logins: Iterable[Login]) -> list[LoginFacts]:
    """Log in to all of them. A failure is part of the result."""

    def inspect(login: Login) -> LoginFacts:
        try:
            output = (
                Shell(login.host).run(READ_KEYS_SCRIPT, what="reading authorized_keys").stdout.decode(errors="replace")
            )
            address, _, authorized_keys = output.partition("\n")
            return LoginFacts(login, authorized_keys, address, tuple(login.list_known_hosts_lines()))
        except EtcdFlowsError as error:
            return LoginFacts(login, error=error)

    with operator.acting(), ThreadPoolExecutor(_PARALLEL_LOGINS) as pool:
        facts = list(pool.map(inspect, logins))
        close_all_connections()
    return facts


def authorize_service(operator: Account, facts: Sequence[LoginFacts], public_keys: Sequence[str]) -> None:
    """Add the service's keys to those of these accounts that lack them."""
    for address in dict.fromkeys(fact.own_address for fact in facts):
        logins = [fact.login for fact in facts if fact.own_address == address]
        change_authorized_keys(operator, logins, render_addition(public_keys, describe_this_machine(address)))


def change_authorized_keys(operator: Account, logins: Iterable[Login], script: str) -> None:
    """Run a script of :mod:`deployments.service.keys` on one after the other."""
    with operator.acting():
        try:
            for login in logins:
                Shell(login.host).run(script, what="changing authorized_keys")
        finally:
            close_all_connections()
