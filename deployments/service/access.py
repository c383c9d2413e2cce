"""The service's access to the hosts: a key of its own, authorized through the operator's login.

So the operator's key, its passphrase and the agent stay theirs, and the service's access can be revoked on its own.
The service trusts the host keys that the operator's login has just verified.
"""

import os
import socket
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from deployments.cli.known_hosts import trust_host
from deployments.cli.ssh_config import SshClientConfig, read_ssh_config, split_destination
from deployments.service.handover import SERVICE_SSH_KEY, Handover
from deployments.service.system import Account, ServiceStep, get_service_account, read_service_file
from tasks.base.config.cluster import Cluster, Host, JumpHost
from tasks.errors import EtcdFlowsError, raise_if_errors
from tasks.health.checks.access import list_ssh_hosts
from tasks.machines.ssh.connection import build_ssh_login
from tasks.machines.ssh.host_keys import load_known_host_keys, parse_known_hosts
from tasks.machines.ssh.pool import close_all_connections
from tasks.machines.ssh.scripts import shell_assignments
from tasks.machines.ssh.shell import Shell

_KNOWN_HOSTS, _SSH_CONFIG = SERVICE_SSH_KEY.with_name("known_hosts"), SERVICE_SSH_KEY.with_name("config")
#: The options of ssh_config(5) that say how a host is reached; the others are about the operator's keys and habits.
_ROUTE_OPTIONS = ("HostName", "Port", "User", "ProxyJump", "ProxyCommand", "HostKeyAlias", "BindAddress")

_HAS_KEY_SCRIPT = 'grep -qsF -- "$key" "$HOME/.ssh/authorized_keys"'
_ADD_KEY_SCRIPT = f"""
{_HAS_KEY_SCRIPT} && exit 0
umask 077
mkdir -p "$HOME/.ssh"
cd "$HOME/.ssh"
[ -z "$(tail -c 1 authorized_keys 2>/dev/null)" ] || echo >>authorized_keys
printf '%s %s\\n' "$key" "$comment" >>authorized_keys
sync authorized_keys . ..
"""
_REMOVE_KEY_SCRIPT = f"""
{_HAS_KEY_SCRIPT} || exit 0
sed -i --follow-symlinks "\\\\#$key#d" "$HOME/.ssh/authorized_keys"
"""


class ServiceKey(NamedTuple):
    """The service's SSH key: the public one, and the file of the private one if that has to be written."""

    public: str
    new_private: bytes = b""


def read_service_key() -> ServiceKey:
    """Return the service's key, or a new one."""
    content = read_service_file(SERVICE_SSH_KEY)
    key = serialization.load_ssh_private_key(content, None) if content else Ed25519PrivateKey.generate()
    public = key.public_key().public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()
    if content:
        return ServiceKey(public)
    encoding = (serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption())
    return ServiceKey(public, key.private_bytes(*encoding))


def plan_service_key(key: ServiceKey) -> Iterator[ServiceStep]:
    """Write the key if it is new."""

    def write() -> None:
        get_service_account().write_file(Path(f"{SERVICE_SSH_KEY}.pub"), f"{key.public} {_comment()}\n".encode())
        get_service_account().write_file(SERVICE_SSH_KEY, key.new_private)

    if key.new_private:
        yield ServiceStep(f"create the service's SSH key, {SERVICE_SSH_KEY}", write)


def _comment() -> str:
    return f"etcd-flows@{socket.gethostname()}"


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
        return f"{self.host.ssh.user}@{self.host.ssh.alias or self.host.ssh.address}"

    def run(self, script: str, key: ServiceKey, *, check: bool = True) -> bool:
        """Run a script that gets the public key; returns whether it has succeeded."""
        script = shell_assignments(key=key.public, comment=_comment()) + script
        return Shell(self.host).run(script, check=check, what="changing authorized_keys").ok

    def list_known_hosts_lines(self) -> list[str]:
        """Return what the service's known_hosts needs; nothing if the cluster file has the key."""
        if self.host.ssh.host_key:
            return []
        if self.route:
            return [f"{self.route.known_hosts_name} {key.line}" for key in trust_host(self.route).keys]
        trust = build_ssh_login(self.host).trust
        known = load_known_host_keys(trust)
        return [f"{trust.known_hosts_name} {key.line}" for key in known.trusted if key not in known.revoked]


def list_logins(hosts: Iterable[Host]) -> list[Login]:
    """Return each account that flows log in to for these hosts; a jump host follows the hosts behind it."""
    logins = [login for host in hosts for login in _list_hops(replace(host, existing="", service="systemd"))]
    return list({(str(login), login.host.ssh.port): login for login in reversed(logins)}.values())[::-1]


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


def _with_operators_keys(host: Host, operator: Account) -> Host:
    """The service's cluster file names the service's key; the operator has the agent and the keys in ~/.ssh."""

    def without_key(jump: JumpHost | None) -> JumpHost | None:
        return jump and jump.replace(key=None, jump=without_key(jump.jump))

    known_hosts = operator.home / ".ssh/known_hosts"
    return replace(
        host, ssh=host.ssh.replace(key=None, agent=True, known_hosts=known_hosts, jump=without_key(host.ssh.jump))
    )


class _LoginFacts(NamedTuple):
    login: Login
    has_key: bool = False
    known_hosts_lines: tuple[str, ...] = ()
    error: EtcdFlowsError | None = None


def _inspect_login(key: ServiceKey, login: Login) -> _LoginFacts:
    try:
        has_key = login.run(_HAS_KEY_SCRIPT, key, check=False)
        return _LoginFacts(login, has_key, tuple(login.list_known_hosts_lines()))
    except EtcdFlowsError as error:
        return _LoginFacts(login, error=error)


class AccessPlan(NamedTuple):
    """The steps that give the service access, and the logins that could not be checked."""

    steps: list[ServiceStep]
    notes: list[str]


def plan_host_access(handover: Handover, key: ServiceKey) -> AccessPlan:
    """Log in as the operator, and plan what the service lacks.

    Raises:
        EtcdFlowsError: A host of a cluster that is new to the service can't be reached, or refuses the operator.
    """
    operator, hosts = handover.operator, list_ssh_hosts(handover.cluster)
    if handover.is_service_file:
        hosts = [_with_operators_keys(host, operator) for host in hosts if host.ssh.key in (None, SERVICE_SSH_KEY)]
    with operator.acting(), ThreadPoolExecutor(8) as pool:
        facts = list(pool.map(partial(_inspect_login, key), list_logins(hosts)))
        close_all_connections()
    if handover.is_new:  # a jump host may allow no commands; the first backup shows whether it accepts the key
        addresses = {host.ssh.alias or host.ssh.address for host in hosts}
        is_host = [(fact.login.host.ssh.alias or fact.login.host.ssh.address) in addresses for fact in facts]
        raise_if_errors([fact.error for fact, needed in zip(facts, is_host, strict=True) if needed and fact.error])
    reached = [fact for fact in facts if not fact.error]
    steps = [
        *_plan_known_hosts(reached),
        *_plan_ssh_config([fact.login for fact in (facts if handover.is_new else reached)]),
    ]
    if logins := [fact.login for fact in reached if not fact.has_key]:
        summary = f"add the service's key to authorized_keys of {', '.join(map(str, logins))}"
        steps.append(ServiceStep(summary, partial(_run_on_logins, operator, logins, _ADD_KEY_SCRIPT, key)))
    notes = [
        f"{operator.name} can't run commands as {fact.login}; unless it accepts the service's key, add this to its "
        f"authorized_keys: {key.public}"
        for fact in facts
        if fact.error
    ]
    return AccessPlan(steps, notes)


def _run_on_logins(operator: Account, logins: Iterable[Login], script: str, key: ServiceKey) -> None:
    with operator.acting():
        try:
            for login in logins:
                login.run(script, key)
        finally:
            close_all_connections()


def _plan_known_hosts(facts: Iterable[_LoginFacts]) -> Iterator[ServiceStep]:
    text = (read_service_file(_KNOWN_HOSTS) or b"").decode("utf-8-sig", errors="replace")
    lines = []
    for line in (line for fact in facts for line in fact.known_hosts_lines):
        name, _, key = line.partition(" ")
        if key not in (known.line for known in parse_known_hosts(text, name).trusted):
            lines.append(line)
    if lines:
        names = ", ".join(dict.fromkeys(line.partition(" ")[0] for line in lines))
        yield ServiceStep(f"let the service trust your host keys of {names}", partial(_append, _KNOWN_HOSTS, lines))


def _plan_ssh_config(logins: Iterable[Login]) -> Iterator[ServiceStep]:
    present_lines = (read_service_file(_SSH_CONFIG) or b"").decode(errors="replace").splitlines()
    for route in (login.route for login in logins if login.route):
        name = split_destination(route.destination)[1]
        if f"Host {name}" not in present_lines:
            settings = ((option, route.options.get(option.lower(), "none")) for option in _ROUTE_OPTIONS)
            lines = [f"Host {name}", *(f"  {option} {value}" for option, value in settings if value != "none")]
            yield ServiceStep(f"copy your way to {name} to {_SSH_CONFIG}", partial(_append, _SSH_CONFIG, lines))


def _append(path: Path, lines: Iterable[str]) -> None:
    previous = (read_service_file(path) or b"").splitlines()
    get_service_account().write_file(path, b"".join(line + b"\n" for line in (*previous, *map(os.fsencode, lines))))


def revoke_host_access(user: Account, cluster: Cluster) -> list[str]:
    """Remove the service's key from a cluster's hosts, with a user's login; returns the logins where that failed."""
    key, failed = read_service_key(), list[str]()
    with user.acting():
        for login in list_logins(list_ssh_hosts(cluster)):
            try:
                login.run(_REMOVE_KEY_SCRIPT, key)
            except EtcdFlowsError:
                failed.append(str(login))
        close_all_connections()
    return failed
