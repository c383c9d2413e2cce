"""Which of etcd's ports firewalld or ufw opens on a host, and the command that opens the others. Pure.

A connection test can't replace this: it says nothing about clients, Prometheus or a single member, and a firewall that
rejects connections looks like a port on which nothing listens yet. No firewall is ever changed.
"""

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from tasks.base.config.cluster import Host, is_loopback_address
from tasks.base.findings import Finding
from tasks.base.untrusted_input import ForeignText

FirewallProgram = Literal["firewalld", "ufw"]

_ALL_PORTS = "1-65535"
# These patterns match the output of `firewall-cmd --list-all` and `--info-service`. A rich rule is on a line of its
# own.
_FIREWALLD_ACCEPTS_ALL = re.compile(r"^\s*target: ACCEPT$", re.MULTILINE)
_FIREWALLD_PORT_LIST = re.compile(r"^\s*ports:(.*)$", re.MULTILINE)
_FIREWALLD_RICH_RULE = re.compile(r'^\s*rule .* port port="([\d-]+)" protocol="tcp".* accept\b', re.MULTILINE)
# These patterns match the output of `ufw status verbose`; the first column is the destination: `10.0.0.11 2379:2381/tcp
# on eth0`.
_UFW_ACCEPTS_ALL = re.compile(r"^Default: allow \(incoming\)", re.MULTILINE)
_UFW_PORTS = r"\d+(?::\d+)?"  # not an IPv6 address
_UFW_RULE = re.compile(rf"^(?:\S+ )?({_UFW_PORTS}(?:,{_UFW_PORTS})*)(?:/tcp)? .*\b(?:ALLOW|LIMIT) IN\b", re.MULTILINE)


@dataclass(frozen=True)
class ExposedPort:
    """A TCP port of a member that other machines connect to."""

    purpose: str  # who connects: clients, peers or metrics
    address: str  # IP address or name
    number: int


@dataclass(frozen=True)
class Firewall:
    """The active firewall in front of one address of a host."""

    program: FirewallProgram
    zone: ForeignText  # firewalld's zone of the address; empty for ufw
    open_ranges: tuple[tuple[int, int], ...]  # first and last TCP port of each rule that accepts them, from any source

    @property
    def description(self) -> str:
        """Program and zone, for messages."""
        return f"{self.program} (zone {self.zone})" if self.zone else self.program

    def opens(self, port: int) -> bool:
        """Whether a rule accepts this TCP port."""
        return any(first <= port <= last for first, last in self.open_ranges)


def list_exposed_ports(host: Host) -> tuple[ExposedPort, ...]:
    """The ports that a firewall must let through; those on loopback are not among them."""
    ports = [
        ExposedPort("clients", host.address, host.client_port),
        ExposedPort("peers", host.peer_address, host.peer_port),
    ]
    if host.metrics_address and host.has_metrics_port:
        ports.append(ExposedPort("metrics", host.metrics_address, host.metrics_port))
    return tuple(port for port in ports if not is_loopback_address(port.address))


def parse_open_ranges(program: str, rules: str) -> tuple[tuple[int, int], ...]:
    """Read the accepted TCP ports from the rules as the firewall's program lists them.

    Raises:
        ValueError: A port is not a number.
    """
    ranges = []
    for text in _list_firewalld_ranges(rules) if program == "firewalld" else _list_ufw_ranges(rules):
        first, _, last = text.partition("-")
        ranges.append((int(first), int(last or first)))
    return tuple(ranges)


def _list_firewalld_ranges(rules: str) -> Iterator[str]:
    if _FIREWALLD_ACCEPTS_ALL.search(rules):
        yield _ALL_PORTS
    for port_list in _FIREWALLD_PORT_LIST.findall(rules):
        yield from re.findall(r"([\d-]+)/tcp", port_list)
    yield from _FIREWALLD_RICH_RULE.findall(rules)


def _list_ufw_ranges(rules: str) -> Iterator[str]:
    if _UFW_ACCEPTS_ALL.search(rules):
        yield _ALL_PORTS
    for port_list in _UFW_RULE.findall(rules):
        yield from port_list.replace(":", "-").split(",")


def firewall_findings(host: Host, firewalls: Mapping[str, Firewall], is_peer_port_blocked: bool) -> Iterator[Finding]:
    """Yield one finding for each active firewall, or zone, in front of the member's ports.

    A port without a rule is only a warning, since a rule for a whole network may let it through.

    Args:
        firewalls: The firewalls, by the host's address.
        is_peer_port_blocked: Whether another host has tried to reach the peer port, and failed; that makes it an error.
    """
    ports_by_firewall: dict[Firewall, list[ExposedPort]] = {}
    for port in list_exposed_ports(host):
        if port.address in firewalls:
            ports_by_firewall.setdefault(firewalls[port.address], []).append(port)
    for firewall, ports in ports_by_firewall.items():
        closed_ports = [port for port in ports if not firewall.opens(port.number)]
        if not closed_ports:
            yield Finding.ok(f"{firewall.description} has rules for {_format_ports(ports)}", host=host.name)
            continue
        is_error = is_peer_port_blocked and any(port.purpose == "peers" for port in closed_ports)
        text = f"{firewall.description} is active, and has no rule for {_format_ports(closed_ports)}"
        command = _format_open_command(firewall, [port.number for port in closed_ports])
        yield Finding.of("error" if is_error else "warning", text, f"run there: `{command}`", host=host.name)


def _format_ports(ports: Sequence[ExposedPort]) -> str:
    return ", ".join(f"{port.number}/tcp ({port.purpose})" for port in ports)


def _format_open_command(firewall: Firewall, ports: Collection[int]) -> str:
    if firewall.program == "ufw":
        return f"sudo ufw allow {','.join(map(str, ports))}/tcp"
    # Now and after a reboot. `--reload` would also drop the rules that others have added without `--permanent`.
    command = shlex.join(["sudo", "firewall-cmd", f"--zone={firewall.zone}", *(f"--add-port={n}/tcp" for n in ports)])
    return f"{command} && {command} --permanent"
