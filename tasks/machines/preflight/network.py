"""Checks of addresses, ports, names and the connections between members. Pure."""

import ipaddress
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from tasks.base.config.cluster import Cluster, Host, bracket_ipv6, is_ip_address
from tasks.base.findings import Finding
from tasks.base.output.units import plural
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.systemd_units import SYSTEMD_UNIT, format_disable_command, is_service_name
from tasks.machines.preflight.connectivity import ConnectionResult, MemberPort
from tasks.machines.preflight.probe import PORT_KINDS, HostProbe, ListeningSocket, listen_address_and_port

#: Maximum election timeout that etcd accepts (50 s, etcd's tuning guide).
ELECTION_MAX_MS = 50_000
_PORT_USERS = {"peer": "peers", "client": "clients"}
_LISTEN_SETTINGS = {"peer": "peer_listen_address", "client": "listen_address"}
_FAILURE_TEXTS = {
    "refused": "refused: etcd has just stopped, or a firewall rejects it",
    "timeout": "no response: a firewall or a route drops it",
    "only-small": "small packets arrive, but large ones are lost: the network's MTU is lower than that of the hosts",
    "no-route": "no route to it, or a firewall rejects it",
    "unresolved": "the name does not resolve there",
    "failed": "failed",
}


def _list_listen_addresses(host: Host) -> list[tuple[str, int]]:
    """All addresses and ports on which etcd will listen."""
    listeners = [listen_address_and_port(host, kind) for kind in PORT_KINDS]
    if not get_host_kind(host).permits_setup_changes:  # the cluster file has no more of its settings
        return listeners
    metrics = dict.fromkeys((host.loopback_address, host.metrics_address or host.loopback_address))
    return [
        *listeners,
        (host.loopback_address, host.client_port),
        *((address, host.metrics_port) for address in metrics),
    ]


def port_findings(_cluster: Cluster, host: Host, facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    """Yield the ports of the member that another process uses."""
    if probe.sockets is None:
        yield Finding.warning("/proc/net/tcp can't be read, so ports in use are unknown", host=host.name)
        return
    sockets = find_taken_ports(host, facts, probe.sockets)
    if not sockets:
        ports = ", ".join(str(port) for port in (host.client_port, host.peer_port, host.metrics_port))
        state = "used by the member" if facts.service.running else "free"
        yield Finding.ok(f"{ports}: {state}", host=host.name)
    for socket in sockets:
        endpoint = f"{bracket_ipv6(socket.address)}:{socket.port}"
        text = f"{endpoint} is in use by {socket.holder}"
        remedy = f"set {_port_setting(host, socket.port)} for {host.name} to a free port"
        if socket.program == "etcd":
            remedy += ", or use another host; leave that etcd running, others may depend on it"
        elif is_service_name(socket.unit):
            remedy += f"; or, only if nobody needs {socket.unit}: {format_disable_command(socket.unit)}"
        yield Finding.error(text, remedy, host=host.name)


def find_taken_ports(host: Host, facts: HostFacts, sockets: Iterable[ListeningSocket]) -> list[ListeningSocket]:
    """Return the sockets of other processes that keep the host's member from listening."""
    return [
        socket
        for socket in dict.fromkeys(sockets)
        if any(socket.conflicts_with(address, port) for address, port in _list_listen_addresses(host))
        and not _is_member_socket(host, facts, socket)
    ]


def _is_member_socket(host: Host, facts: HostFacts, socket: ListeningSocket) -> bool:
    """Whether the socket is that of a member which runs, or which systemd or the kubelet is about to restart.

    A member that keeps failing may be another process than when the facts were read. While a process exits, its
    sockets are still listed, but without an owner.
    """
    is_restarting = facts.service.active == "activating"
    if not (facts.service.running or is_restarting):
        return False
    is_next_process = is_restarting and get_host_kind(host).is_restarted_process(socket.program)
    return (
        socket.pid in (facts.service.main_pid, 0) or socket.unit == (host.existing or SYSTEMD_UNIT) or is_next_process
    )


def _port_setting(host: Host, port: int) -> str:
    return {host.client_port: "client_port", host.peer_port: "peer_port"}.get(port, "metrics_port")


def address_findings(_cluster: Cluster, host: Host, _facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    """Yield the addresses of the member that the host does not have."""
    if probe.addresses is None:
        yield Finding.warning("the host's own addresses are unknown", host=host.name)
        return
    settings_by_address = find_missing_addresses(host, probe.addresses)
    for text, keys in settings_by_address.items():
        listed_addresses = ", ".join(sorted(probe.addresses - {"127.0.0.1", "::1"})[:6]) or "none"
        remedy = f"correct `address`, or set {' and '.join(keys)}, for {host.name}"
        yield Finding.error(
            f"{text} is not an address of this host (it has {listed_addresses})", remedy, host=host.name
        )
    if not settings_by_address:
        yield Finding.ok("all are on the host", host=host.name)


def find_missing_addresses(host: Host, host_addresses: Iterable[str]) -> dict[str, list[str]]:
    """Return the addresses that the member is to listen on and the host lacks, each with the keys that set it."""
    own_addresses = {ipaddress.ip_address(address) for address in host_addresses}
    settings_by_address: dict[str, list[str]] = {}
    bound = [(_LISTEN_SETTINGS[kind], listen_address_and_port(host, kind)[0]) for kind in PORT_KINDS]
    if host.metrics_address:
        bound.append(("metrics_address", host.metrics_address))
    for key, text in bound:
        address = ipaddress.ip_address(text)
        if not (address.is_unspecified or address.is_loopback or address in own_addresses):
            settings_by_address.setdefault(str(address), []).append(key)
    return settings_by_address


def name_resolution_findings(cluster: Cluster, probes: Mapping[str, HostProbe]) -> Iterator[Finding]:
    """Whether every host resolves the names of all members correctly."""
    for name, probe in probes.items():
        findings = [finding for host in cluster.hosts for finding in _host_name_findings(host, name, probe, probes)]
        member_names = {
            address
            for host in cluster.hosts
            for address in (host.address, host.peer_address)
            if not is_ip_address(address)
        }
        if member_names and not findings:
            findings.append(Finding.ok(f"{', '.join(sorted(member_names))}: correct", host=name))
        yield from findings


def _host_name_findings(
    host: Host, source: str, probe: HostProbe, probes: Mapping[str, HostProbe]
) -> Iterator[Finding]:
    for name in dict.fromkeys((host.peer_address, host.address)):
        if is_ip_address(name):
            continue
        lookup = probe.names.get(name)
        remedy = f"correct {name} in DNS or in /etc/hosts of {source}, or use an IP address in the cluster file"
        if lookup is None:
            text = f"there is no getent, so {name} can't be checked"
            yield Finding.warning(text, host=source)
        elif not lookup.addresses:
            why = "the resolver did not respond in time" if lookup.code in (124, 137) else "unknown there"
            yield Finding.error(f"{name} ({host.name}) does not resolve: {why}", remedy, host=source)
        else:
            yield from _resolved_address_findings(host, name, lookup.addresses, source, probes, remedy)


def _resolved_address_findings(
    host: Host, name: str, addresses: Sequence[str], source: str, probes: Mapping[str, HostProbe], remedy: str
) -> Iterator[Finding]:
    resolved = [ipaddress.ip_address(address.partition("%")[0]) for address in addresses]
    resolution = f"{name} resolves to {', '.join(addresses)}"
    if any(address.is_loopback for address in resolved):
        if source != host.name:
            text = f"{resolution}: that is this host itself, not {host.name}"
            yield Finding.error(text, remedy, host=source)
        elif not get_host_kind(host).permits_shared_machine:
            text = f"{resolution}: other hosts would get a different address"
            remedy = f"remove {name} from the line with that loopback address in /etc/hosts"
            yield Finding.warning(text, remedy, host=source)
        return
    host_addresses = probes[host.name].addresses if host.name in probes else None
    if host_addresses is not None and not {str(address) for address in resolved} & host_addresses:
        text = f"{resolution}, which is not an address of {host.name} (NAT, or the wrong machine)"
        yield Finding.warning(text, remedy, host=source)


def connectivity_findings(
    cluster: Cluster, connections: Mapping[str, Sequence[ConnectionResult]], serving_names: Collection[str] = ()
) -> Iterator[Finding]:
    """Check which members reach each other. Peer ports must be reachable; a blocked client port may be intended.

    Args:
        serving_names: The members that have just responded, so that they listen even if nobody reaches them.
    """
    if len(cluster.hosts) < 2:
        return
    reached = {
        connection.target
        for attempts in connections.values()
        for connection in attempts
        if connection.outcome == "connected" or connection.target.host in serving_names
    }
    for host in cluster.hosts:
        if host.name in connections:
            yield from _source_findings(cluster, host, connections[host.name], reached)
    yield from _round_trip_findings(
        cluster, [connection for attempts in connections.values() for connection in attempts]
    )


def _source_findings(
    cluster: Cluster, host: Host, connections: Sequence[ConnectionResult], reached: Collection[MemberPort]
) -> Iterator[Finding]:
    # Members on the worker itself share one machine, so nothing can block their connections.
    other_hosts = [
        candidate
        for candidate in cluster.hosts
        if candidate != host and not (candidate.connection == host.connection == "local")
    ]
    findings = []
    for other_host in other_hosts:
        attempts = [connection for connection in connections if connection.target.host == other_host.name]
        failed = [connection for connection in attempts if connection.outcome not in ("connected", "unknown")]
        unknown = [
            kind
            for kind in PORT_KINDS
            if kind not in {attempt.target.kind for attempt in attempts if attempt.outcome != "unknown"}
        ]
        if failed:
            findings.append(_unreachable_finding(host, other_host, failed, reached))
        if unknown:
            ports = " and ".join(_PORT_USERS[kind] for kind in unknown)
            text = f"whether it reaches {other_host.name}'s port for {ports} is unknown"
            remedy = f"this needs bash on {host.name}, and a response from {other_host.name}"
            findings.append(Finding.warning(text, remedy, host=host.name))
    if other_hosts and not findings:
        slowest = max((connection.ms for connection in connections if connection.ms is not None), default=None)
        timing = f", in {slowest:.1f} ms at most" if slowest is not None else ""
        findings.append(Finding.ok(f"reaches {plural(len(other_hosts), 'other member')}{timing}", host=host.name))
    yield from findings


def _unreachable_finding(
    host: Host, other_host: Host, failed: Sequence[ConnectionResult], reached: Collection[MemberPort]
) -> Finding:
    reasons = dict.fromkeys(_FAILURE_TEXTS[connection.outcome] for connection in failed)
    endpoints = " and ".join(
        f"{connection.target.address_and_port} ({_PORT_USERS[connection.target.kind]})" for connection in failed
    )
    text = f"does not reach {other_host.name} at {endpoints}: {'; '.join(reasons)}"
    if any(connection.outcome == "failed" for connection in failed):
        text += f" ({failed[-1].output[:120]})"
    # Only a running etcd is reported as `refused`. If it refuses all, it has stopped, and the next start reports why.
    blocked = [connection for connection in failed if connection.outcome != "refused" or connection.target in reached]
    is_peer_blocked = any(connection.target.kind == "peer" for connection in blocked)
    ports = ", ".join(str(connection.target.port) for connection in failed)
    remedy = (
        f"allow TCP port {ports} from {host.name} to {other_host.name}, or correct the addresses of {other_host.name}"
    )
    if any(connection.outcome == "only-small" for connection in failed):
        remedy = f"correct the MTU between {host.name} and {other_host.name}, or lower it on their network interfaces"
    if not blocked:
        remedy = f"if etcd is still running on {other_host.name}, {remedy}"
    return Finding.of("error" if is_peer_blocked else "warning", text, remedy, host=host.name)


def _round_trip_findings(cluster: Cluster, connections: Sequence[ConnectionResult]) -> Iterator[Finding]:
    """Compare the slowest peer round trip with the timeouts: heartbeat 1, election 10 round trips (tuning guide)."""
    timed = [
        (connection.ms, connection)
        for connection in connections
        if connection.ms is not None and connection.target.kind == "peer"
    ]
    if not timed:
        return
    ms, connection = max(timed, key=lambda pair: pair[0])
    heartbeat, election = cluster.etcd.heartbeat_ms, cluster.etcd.election_ms
    if ms <= heartbeat and 10 * ms <= election:
        return
    text = (
        f"a round trip from {connection.source} to {connection.target.host} takes {ms:.0f} ms; etcd.heartbeat_ms is "
        f"{heartbeat}, etcd.election_ms {election}: the leader may change even when nothing is wrong"
    )
    yield Finding.warning(text, advise_timeouts(cluster, ms))


def advise_timeouts(cluster: Cluster, round_trip_ms: float) -> str:
    """Return the remedy that sets the heartbeat interval and the election timeout for such a round trip."""
    heartbeat_ms = max(cluster.etcd.heartbeat_ms, math.ceil(round_trip_ms / 50) * 50)
    election_ms = max(cluster.etcd.election_ms, min(10 * heartbeat_ms, ELECTION_MAX_MS))
    return f"set etcd.heartbeat_ms: {heartbeat_ms}, etcd.election_ms: {election_ms}"
