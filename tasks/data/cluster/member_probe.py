"""A closer look at members that do not serve: their ports, their process, their metrics, and a handshake with peers.

Nothing is changed. What can't be looked at is None, and is named as such in the advice.
"""

import ipaddress
import shlex
import socket
import ssl
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise, permutations
from typing import Literal, NamedTuple

lazy import httpx

from tasks.base.bounded_http import read_response
from tasks.base.config.cluster import Cluster, Host, is_ip_address
from tasks.base.findings import Finding
from tasks.base.messages import Message, Options
from tasks.base.overrides import Override
from tasks.base.run import Pending, task
from tasks.base.untrusted_input import defuse_foreign_text, translate_parse_errors
from tasks.data.cluster.member_status import hosts_with_running_member
from tasks.data.cluster.state import ClusterState
from tasks.errors import AccessDenied, EtcdFlowsError
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.errors import LoginTimedOut, QuorumMissing
from tasks.machines.etcd.health import MemberMetrics, create_peer_context, open_peer_port
from tasks.machines.etcd.members import find_loopback_address, with_running_settings
from tasks.machines.etcd.tasks import read_host_metrics
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.service_logs import find_failure_in_log
from tasks.machines.parallel import ContextThreadPool, run_on_hosts
from tasks.machines.pki.certificates import certificate_sans, host_sans
from tasks.machines.pki.renewal import read_host_certificates
from tasks.machines.preflight.probe import (
    ListeningSocket,
    listening_sockets_script,
    own_addresses_script,
    parse_listening_sockets,
    parse_own_addresses,
    parse_proc_net_address,
)
from tasks.machines.ssh.scripts import load_script
from tasks.machines.ssh.shell import open_shell

_FUNCTIONS = load_script(__file__, "member_probe.sh")
#: File descriptors that etcd keeps from each of its client ports (embed/etcd.go: reservedInternalFDNum).
_RESERVED_FILES = 150
_READ_TIMEOUT_SECONDS = 3.0
#: More than a jumbo frame, so that a handshake also fails if only small packets get through.
_LARGE_REQUEST_BYTES = 9000
_UNUSABLE_KEY_PAIR = "its peer certificate and its key are damaged, or do not belong together"

#: What a read through a client port has shown; with ``no-quorum``, the member has answered without completing it.
PortAnswer = Literal["serves", "no-quorum", "none"]


@dataclass(frozen=True)
class ProcessProbe:
    """The process of a member.

    Args:
        is_frozen: Whether a signal or a debugger has stopped it.
        is_blocked: Whether one of its threads has waited for one and the same request to a disk for three seconds.
        max_open_files: 0 if there is no limit.
        connections_by_client: Number of connections to its client port, by the address of the client.
        stalled_peer_connections: Number of connections with other members on which TCP is sending again.
    """

    age_seconds: int
    is_frozen: bool = False
    is_blocked: bool = False
    open_files: int = 0
    max_open_files: int = 0
    connections_by_client: Mapping[str, int] = field(default_factory=dict)
    stalled_peer_connections: int = 0

    @property
    def is_out_of_connections(self) -> bool:
        """Whether etcd accepts no further connection on a client port."""
        if not self.max_open_files:
            return False
        connection_count = sum(self.connections_by_client.values())
        return connection_count >= self.max_open_files - _RESERVED_FILES or self.open_files >= self.max_open_files


@dataclass(frozen=True)
class MemberProbe:
    """What a host shows about its member.

    Args:
        sockets: The sockets that listen on the member's ports.
        addresses: The addresses of the host's network interfaces; None if they are unknown.
        process: None if the member does not run.
        client_port, loopback_port: The answers at the address for clients, and at that for programs on the host.
        last_error: The most severe of the last lines in its log; empty if none reports a problem.
    """

    sockets: tuple[ListeningSocket, ...] = ()
    addresses: frozenset[str] | None = None
    process: ProcessProbe | None = None
    client_port: PortAnswer | None = None
    loopback_port: PortAnswer | None = None
    metrics: MemberMetrics | None = None
    last_error: str = ""

    @property
    def serves_anywhere(self) -> bool:
        """Whether a read has succeeded on any port, so that the member has a quorum."""
        return "serves" in (self.client_port, self.loopback_port)


def probe_members(state: ClusterState, silent_names: Collection[str]) -> dict[str, MemberProbe]:
    """Look at the hosts of all members that do not serve; a host that fails has no result.

    Args:
        silent_names: The members that should answer, which are also asked again.
    """

    def submit(host: Host) -> Pending[MemberProbe]:
        return probe_member.submit(host, state.facts[host.name], is_silent=host.name in silent_names)

    hosts = state.cluster.with_only_hosts(state.facts.keys() - state.views.keys()).hosts
    return run_on_hosts(hosts, submit).results


@task("probe-member", "probe {host.name}")
def probe_member(host: Host, facts: HostFacts, *, is_silent: bool) -> MemberProbe:
    """Look at one member that does not serve.

    Raises:
        HostError: Its host does not respond.
    """
    probe = _probe_host(host, facts, is_silent=is_silent)
    if not is_silent or probe.process is None or probe.process.is_frozen:
        return probe
    host = with_running_settings(host, facts)
    with ContextThreadPool(1) as pool:
        metrics = pool.submit(_read_metrics, host)
        loopback_host = find_loopback_address(host, facts)
        loopback_port = _ask_port(loopback_host) if loopback_host else None
        # The client port is asked after the loopback port: a leader may have been elected since the member was first
        # asked.
        client_port = _ask_port(host) if loopback_port in ("serves", None) else None
    return replace(probe, client_port=client_port, loopback_port=loopback_port, metrics=metrics.result())


def _probe_host(host: Host, facts: HostFacts, *, is_silent: bool) -> MemberProbe:
    script = listening_sockets_script((host.client_port, host.peer_port, host.metrics_port)) + own_addresses_script()
    if facts.service.running:
        script += f"{_FUNCTIONS}\nlook_process {facts.service.main_pid} {host.client_port:04X} {host.peer_port:04X}\n"
    with open_shell(host) as shell:
        output = shell.run(script, what="looking at the member")
        report = shell.run(get_host_kind(host).report_failure_script(), check=False).text if is_silent else ""
    is_big_endian = facts.machine == "s390x"
    with translate_parse_errors(host.name):
        lines = FactLines(output.stdout)
        return MemberProbe(
            sockets=parse_listening_sockets(lines, is_big_endian),
            addresses=parse_own_addresses(lines) if lines.first("addresses") else None,
            process=_parse_process(lines, is_big_endian),
            last_error=defuse_foreign_text(find_failure_in_log(report) or ""),
        )


def _parse_process(lines: FactLines, is_big_endian: bool) -> ProcessProbe | None:
    rows = lines.rows("process", 2)
    if not rows:
        return None
    process_state, age_seconds = rows[0]
    connections_by_client = Counter[str]()
    for address, count in lines.rows("client", 2):
        connections_by_client[parse_proc_net_address(address, is_big_endian)] += int(count)
    return ProcessProbe(
        age_seconds=int(age_seconds),
        is_frozen=process_state in ("T", "t"),
        is_blocked=lines.first("blocked") == "yes",
        open_files=int(lines.first_number("open_files") or 0),
        max_open_files=int(lines.first_number("max_open_files") or 0),
        connections_by_client=dict(connections_by_client),
        stalled_peer_connections=int(lines.first_number("stalled") or 0),
    )


def _ask_port(host: Host) -> PortAnswer:
    try:
        with connect_member(host, _READ_TIMEOUT_SECONDS) as connection:
            connection.view()
    except QuorumMissing, LoginTimedOut:
        return "no-quorum"
    except EtcdFlowsError:
        return "none"
    return "serves"


def _read_metrics(host: Host) -> MemberMetrics | None:
    with suppress(EtcdFlowsError):
        return read_host_metrics(host)
    return None


def find_closed_members(state: ClusterState) -> tuple[str, ...]:
    """Return the members that refuse connections on their client port, of those whose host we can't log in to.

    If SSH takes another way, as through a jump host, the member's address may lead to another machine from here, so
    it is not tried.
    """
    hosts = state.cluster.with_only_hosts(state.blocking_errors.keys() - state.facts.keys()).hosts
    direct_hosts = [
        host for host in hosts if not (host.ssh.jump or host.ssh.alias) and host.ssh.address == host.address
    ]
    with ContextThreadPool(len(direct_hosts) or 1) as pool:
        attempts = {host.name: pool.submit(_refuses_connections, host) for host in direct_hosts}
    return tuple(name for name, attempt in attempts.items() if attempt.result())


def _refuses_connections(host: Host) -> bool:
    try:
        socket.create_connection((host.address, host.client_port), _READ_TIMEOUT_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)  # a timeout says nothing: a firewall may drop our packets
    return False


class Handshake(NamedTuple):
    """A request from one member's host to the peer port of another one, with the first one's certificate.

    Args:
        outcome: ``unknown`` if there was no connection or no answer; ``not-forwarded`` if sshd does not allow it.
        reason: Why it was refused.
    """

    source: str
    target: str
    outcome: Literal["accepted", "refused", "unknown", "not-forwarded"]
    reason: str = ""


@task("shake-hands")
def try_handshakes(state: ClusterState, names: Collection[str]) -> tuple[Handshake, ...]:
    """Let each of these members connect to all other running members, and those to it, as etcd does."""
    hosts = hosts_with_running_member(state.cluster, state.facts)
    pairs = [
        (source, target) for source, target in permutations(hosts, 2) if source.name in names or target.name in names
    ]
    sources = dict.fromkeys(source for source, _ in pairs)
    with ContextThreadPool(len(sources) + len(pairs) or 1) as pool:
        contexts = {source.name: pool.submit(create_peer_context, source) for source in sources}
        attempts = [
            pool.submit(_try_handshake, source, target, state.facts[source.name], contexts[source.name])
            for source, target in pairs
        ]
    return tuple(attempt.result() for attempt in attempts)


def _try_handshake(source: Host, target: Host, source_facts: HostFacts, context: Future[ssl.SSLContext]) -> Handshake:
    handshake = _request_version(source, target, context)
    if handshake.outcome == "refused":  # a member that ends closes the connection, too; a second attempt gets none
        handshake = _request_version(source, target, context)
    if handshake.outcome != "refused" or handshake.reason == _UNUSABLE_KEY_PAIR:
        return handshake
    address, chain = _find_source_address(source, target), read_host_certificates(source, source_facts, "peer")
    if address and chain and address not in certificate_sans(chain[0]):
        return handshake._replace(reason=f"the connection comes from {address}, which is not in the peer certificate")
    return handshake


def source_address_findings(cluster: Cluster, host: Host, facts: HostFacts) -> Iterator[Finding]:
    """Yield the other members that would refuse a new member on this host because of the address it connects from.

    Only for our own certificates: another tool's members may be set up to skip that verification. Behind NAT, the
    peers see another address than the host knows of, so one with a listen address of its own is not judged either.
    """
    if cluster.is_externally_managed or host.peer_scheme != "https" or host.connection == "local":
        return
    if host.peer_listen_address != host.peer_address:
        return
    chain = read_host_certificates(host, facts, "peer")
    known_addresses = {*host_sans(host, cluster.pki.extra_sans), *(certificate_sans(chain[0]) if chain else ())}
    for peer in cluster.hosts:
        if peer.name != host.name and (address := _find_source_address(host, peer)) and address not in known_addresses:
            text = f"connects to {peer.name} from {address}, which is not in its peer certificate"
            remedy = Message(
                f"correct the routes of {host.name}, so that it connects from {host.peer_address}; if etcd accepts "
                "the other address nevertheless, let it join with replace-member and ",
                Options("--accept", Override.BLOCKED_PEERS),
            )
            yield Finding("error", "connectivity", text, host.name, remedy)


def _find_source_address(source: Host, target: Host) -> str:
    """Return the address from which one host connects to another; empty if it is unknown, or if names are used.

    The other member refuses the connection unless the peer certificate has it (source: transport.checkCertSAN).
    """
    if not is_ip_address(source.peer_address) or not is_ip_address(target.peer_address):
        return ""
    with suppress(EtcdFlowsError, ValueError), open_shell(source) as shell:
        words = shell.run(f"ip route get {shlex.quote(target.peer_address)}").text.split()
        return str(ipaddress.ip_address(dict(pairwise(words)).get("src", "")))
    return ""


def _request_version(source: Host, target: Host, context: Future[ssl.SSLContext]) -> Handshake:
    try:
        with open_peer_port(source, target.peer_url, context.result()) as client:
            read_response(client, "GET", "/version", headers={"padding": "0" * _LARGE_REQUEST_BYTES})
    except ssl.SSLError:  # the key pair can't be loaded; httpx wraps the errors of a connection
        return Handshake(source.name, target.name, "refused", _UNUSABLE_KEY_PAIR)
    except AccessDenied:
        return Handshake(source.name, target.name, "not-forwarded")
    except EtcdFlowsError, OSError, httpx.TimeoutException:
        return Handshake(source.name, target.name, "unknown")
    except httpx.HTTPError as error:
        return Handshake(source.name, target.name, "refused", defuse_foreign_text(str(error)))
    return Handshake(source.name, target.name, "accepted")


def describe_refused_handshakes(handshakes: Collection[Handshake]) -> list[str]:
    """Return one line for each member that has refused handshakes, and for each different reason."""
    without_key_pair = sorted({handshake.source for handshake in handshakes if handshake.reason == _UNUSABLE_KEY_PAIR})
    sources_by_refusal = dict[tuple[str, str], list[str]]()
    for handshake in handshakes:
        if handshake.outcome == "refused" and {handshake.source, handshake.target}.isdisjoint(without_key_pair):
            sources_by_refusal.setdefault((handshake.target, handshake.reason), []).append(handshake.source)
    return [
        *(f"{name}: {_UNUSABLE_KEY_PAIR}" for name in without_key_pair),
        *(f"{target} refuses {', '.join(sources)}: {why}" for (target, why), sources in sources_by_refusal.items()),
    ]
