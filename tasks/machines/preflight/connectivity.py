"""Test the connections from each host to all other members, and measure the round trips."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from tasks.base.config.cluster import Cluster, Host, bracket_ipv6
from tasks.base.untrusted_input import translate_parse_errors
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.preflight.probe import PortKind
from tasks.machines.ssh.scripts import load_script
from tasks.machines.ssh.shell import Shell

ConnectionOutcome = Literal[
    "connected", "refused", "timeout", "only-small", "no-route", "unresolved", "failed", "unknown"
]

_FUNCTIONS = load_script(__file__, "connect.sh")
#: Timeout in seconds for all attempts to one port. A lost SYN is first retransmitted after 1 s (RFC 6298).
PORT_TEST_TIMEOUT_SECONDS = 3
#: Connection attempts per port; the fastest one counts. A running member logs each of them, so it gets only one.
PORT_TEST_ATTEMPTS = 3


@dataclass(frozen=True)
class MemberPort:
    """A port of another member."""

    host: str
    kind: PortKind
    address: str
    port: int
    is_listening: bool  # whether a member is running there; if not, "connection refused" shows that packets arrive

    @property
    def address_and_port(self) -> str:
        """Address and port for messages."""
        return f"{bracket_ipv6(self.address)}:{self.port}"


@dataclass(frozen=True)
class ConnectionResult:
    """The result of one connection test."""

    source: str
    target: MemberPort
    outcome: ConnectionOutcome
    ms: float | None = None  # milliseconds until the connection was established: one round trip; None if unknown
    output: str = ""  # output of the program on the host


def list_member_ports(cluster: Cluster, facts: Mapping[str, HostFacts]) -> tuple[MemberPort, ...]:
    """The peer and client ports of all members."""

    def is_listening(host: Host, setting: str, url: str) -> bool:
        # A running member does not listen yet on an address that is new in the cluster file.
        service = facts[host.name].service
        return service.running and (service.environ or {}).get(setting, url) == url

    ports = []
    for host in cluster.with_only_hosts(facts).hosts:
        peer = is_listening(host, "ETCD_INITIAL_ADVERTISE_PEER_URLS", host.peer_url)
        client = is_listening(host, "ETCD_ADVERTISE_CLIENT_URLS", host.client_url)
        ports.append(MemberPort(host.name, "peer", host.peer_address, host.peer_port, peer))
        ports.append(MemberPort(host.name, "client", host.address, host.client_port, client))
    return tuple(ports)


def connectivity_script(targets: tuple[MemberPort, ...]) -> str:
    """The script that tests all connections in parallel."""
    calls = []
    for number, target in enumerate(targets):
        words = [
            number,
            target.address,
            target.port,
            1 if target.is_listening else PORT_TEST_ATTEMPTS,
            PORT_TEST_TIMEOUT_SECONDS,
        ]
        call = f"knock {shlex.join(str(word) for word in words)}"
        if target.kind == "peer" and target.is_listening:
            call += f" && send_large {shlex.join(str(word) for word in words[:3])}"
        calls.append(f"{call} &")
    return "\n".join([_FUNCTIONS, *calls, "wait", ""])


def probe_connections(shell: Shell, targets: tuple[MemberPort, ...]) -> tuple[ConnectionResult, ...]:
    """Test the connections from one host to other members.

    Raises:
        HostError: The test could not be run on the host.
    """
    output = shell.run(connectivity_script(targets), timeout=30.0, what="connecting to the other members")
    return parse_connection_results(shell.host, targets, output.stdout)


def parse_connection_results(
    host: Host, targets: tuple[MemberPort, ...], stdout: bytes
) -> tuple[ConnectionResult, ...]:
    """Parse the output of the script."""
    with translate_parse_errors(host.name):
        lines = FactLines(stdout)
        attempts = {
            int(number): (int(code), lines.decode_text(output_text))
            for number, code, output_text in lines.rows("knock", 3)
        }
        only_small_numbers = {int(number) for (number,) in lines.rows("only_small", 1)}
    results = []
    for number, target in enumerate(targets):
        if number in only_small_numbers:
            results.append(ConnectionResult(host.name, target, "only-small"))
        elif number in attempts:
            results.append(classify_connection_attempt(host.name, target, *attempts[number]))
        else:
            results.append(ConnectionResult(host.name, target, "unknown"))
    return tuple(results)


def classify_connection_attempt(source: str, target: MemberPort, code: int, output_text: str) -> ConnectionResult:
    """Interpret the result of bash's ``/dev/tcp``, with the messages of strerror(3) and gai_strerror(3)."""
    outcomes_by_text: tuple[tuple[str, ConnectionOutcome], ...] = (
        ("connection refused", "refused" if target.is_listening else "connected"),
        ("connection timed out", "timeout"),
        ("no route to host", "no-route"),
        ("network is unreachable", "no-route"),
        ("name resolution", "unresolved"),
        ("not known", "unresolved"),
        ("no address associated", "unresolved"),
        ("", "timeout" if code in (124, 137) else "failed"),
    )
    outcome = (
        "connected" if code == 0 else next(outcome for text, outcome in outcomes_by_text if text in output_text.lower())
    )
    microseconds = output_text.rpartition("microseconds ")[2].strip() if outcome == "connected" else ""
    return ConnectionResult(
        source, target, outcome, int(microseconds) / 1000 if microseconds.isdigit() else None, output_text.strip()
    )
