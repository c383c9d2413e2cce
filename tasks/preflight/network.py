"""Checks of addresses, ports, names and the connections between members. Pure."""

from __future__ import annotations

import ipaddress
import math
from collections.abc import Collection, Iterator, Mapping, Sequence

from tasks.config.cluster import Cluster, Host, bracket_ipv6, is_ip_address
from tasks.findings import Finding
from tasks.hosts.facts import HostFacts
from tasks.hosts.services import SYSTEMD_UNIT
from tasks.output.units import plural
from tasks.preflight.connectivity import ConnectionResult, MemberPort
from tasks.preflight.probe import PORT_KINDS, HostProbe, ListeningSocket, listen_address_and_port

#: Maximum election timeout that etcd accepts (50 s, etcd's tuning guide).
ELECTION_MAX_MS = 50_000
_KIND = {"peer": "peers", "client": "clients"}
_KEY = {"peer": "peer_listen_address", "client": "listen_address"}
_WHY = {
    "refused": "refused: etcd has just stopped, or a firewall rejects it",
    "timeout": "no response: a firewall or a route drops it",
    "no-route": "no route to it, or a firewall rejects it",
    "unresolved": "the name does not resolve there",
    "failed": "failed",
}


def port_and_address_findings(host: Host, facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    """Checks of one host that don't depend on the others."""
    yield from _ports(host, facts, probe)
    yield from _addresses(host, probe)


def _bound(host: Host) -> list[tuple[str, str, int]]:
    """All addresses on which etcd will listen: purpose, address, port."""
    found = [(_KIND[kind], *listen_address_and_port(host, kind)) for kind in PORT_KINDS]
    metrics = dict.fromkeys((host.loopback_address, host.metrics_address or host.loopback_address))
    return [
        *found,
        ("clients on the host", host.loopback_address, host.client_port),
        *(("metrics", address, host.metrics_port) for address in metrics),
    ]


def _ports(host: Host, facts: HostFacts, probe: HostProbe) -> Iterator[Finding]:
    if probe.sockets is None:
        yield Finding("warning", "ports", "/proc/net/tcp can't be read, so ports in use are unknown", host.name)
        return
    taken: dict[ListeningSocket, list[str]] = {}
    for what, address, port in _bound(host):
        for socket in probe.sockets:
            if socket.conflicts_with(address, port) and not _etcds(facts, socket):
                taken.setdefault(socket, []).append(what)
    if not taken:
        ports = ", ".join(str(port) for port in (host.client_port, host.peer_port, host.metrics_port))
        state = "used by the member" if facts.service.running else "free"
        yield Finding("ok", "ports", f"{ports}: {state}", host.name)
    for socket in taken:
        where = f"{bracket_ipv6(socket.address)}:{socket.port}"
        text = f"{where} is in use by {socket.holder}"
        remedy = f"set {_port_key(host, socket.port)} for {host.name} to a free port"
        if socket.program == "etcd":
            remedy += ", or use another host; leave that etcd running, others may depend on it"
        elif socket.unit.endswith(".service"):
            remedy += f"; or, only if nobody needs {socket.unit}: systemctl disable --now {socket.unit}"
        yield Finding("error", "ports", text, host.name, remedy)


def _etcds(facts: HostFacts, socket: ListeningSocket) -> bool:
    """Whether the socket is the member's own. If a member runs, a socket with an unknown owner counts as its own.

    If systemd was about to restart the member when the facts were read, it may be running now as another process.
    """
    if facts.service.active == "activating" and socket.unit == SYSTEMD_UNIT:
        return True
    return facts.service.running and socket.pid in (facts.service.main_pid, 0)


def _port_key(host: Host, port: int) -> str:
    return {host.client_port: "client_port", host.peer_port: "peer_port"}.get(port, "metrics_port")


def _addresses(host: Host, probe: HostProbe) -> Iterator[Finding]:
    if probe.addresses is None:
        yield Finding("warning", "addresses", "the host's own addresses are unknown", host.name)
        return
    own = {ipaddress.ip_address(address) for address in probe.addresses}
    wrong: dict[str, list[str]] = {}
    bound = [(_KEY[kind], listen_address_and_port(host, kind)[0]) for kind in PORT_KINDS]
    if host.metrics_address:
        bound.append(("metrics_address", host.metrics_address))
    for key, text in bound:
        address = ipaddress.ip_address(text)
        if not (address.is_unspecified or address.is_loopback or address in own):
            wrong.setdefault(str(address), []).append(key)
    for text, keys in wrong.items():
        has = ", ".join(sorted(probe.addresses - {"127.0.0.1", "::1"})[:6]) or "none"
        remedy = f"correct `address`, or set {' and '.join(keys)}, for {host.name}"
        yield Finding("error", "addresses", f"{text} is not an address of this host (it has {has})", host.name, remedy)
    if not wrong:
        yield Finding("ok", "addresses", "all are on the host", host.name)


def name_resolution_findings(cluster: Cluster, probes: Mapping[str, HostProbe]) -> Iterator[Finding]:
    """Whether every host resolves the names of all members correctly."""
    for name, probe in probes.items():
        found = [finding for host in cluster.hosts for finding in _names_of(host, name, probe, probes)]
        used = {a for host in cluster.hosts for a in (host.address, host.peer_address) if not is_ip_address(a)}
        if used and not found:
            found.append(Finding("ok", "names", f"{', '.join(sorted(used))}: correct", name))
        yield from found


def _names_of(host: Host, source: str, probe: HostProbe, probes: Mapping[str, HostProbe]) -> Iterator[Finding]:
    for name in dict.fromkeys((host.peer_address, host.address)):
        if is_ip_address(name):
            continue
        lookup = probe.names.get(name)
        remedy = f"correct {name} in DNS or in /etc/hosts of {source}, or use an IP address in the cluster file"
        if lookup is None:
            text = f"there is no getent, so {name} can't be checked"
            yield Finding("warning", "names", text, source, "")
        elif not lookup.addresses:
            why = "the resolver did not respond in time" if lookup.code in (124, 137) else "unknown there"
            yield Finding("error", "names", f"{name} ({host.name}) does not resolve: {why}", source, remedy)
        else:
            yield from _wrong(host, name, lookup.addresses, source, probes, remedy)


def _wrong(
    host: Host, name: str, addresses: Sequence[str], source: str, probes: Mapping[str, HostProbe], remedy: str
) -> Iterator[Finding]:
    found = [ipaddress.ip_address(address.partition("%")[0]) for address in addresses]
    said = f"{name} resolves to {', '.join(addresses)}"
    if any(address.is_loopback for address in found):
        if source != host.name:
            text = f"{said}: that is this host itself, not {host.name}"
            yield Finding("error", "names", text, source, remedy)
        elif host.service == "systemd":
            text = f"{said}: other hosts would get a different address"
            remedy = f"remove {name} from the line with that loopback address in /etc/hosts"
            yield Finding("warning", "names", text, source, remedy)
        return
    there = probes[host.name].addresses if host.name in probes else None
    if there is not None and not {str(address) for address in found} & there:
        text = f"{said}, which is not an address of {host.name} (NAT, or the wrong machine)"
        yield Finding("warning", "names", text, source, remedy)


def connectivity_findings(cluster: Cluster, knocks: Mapping[str, Sequence[ConnectionResult]]) -> Iterator[Finding]:
    """Check which members reach each other. Peer ports must be reachable; a blocked client port may be intended."""
    if len(cluster.hosts) < 2:
        return
    reached = {knock.target for tried in knocks.values() for knock in tried if knock.outcome == "connected"}
    for host in cluster.hosts:
        if host.name in knocks:
            yield from _from(cluster, host, knocks[host.name], reached)
    yield from _round_trips(cluster, [knock for tried in knocks.values() for knock in tried])


def _from(
    cluster: Cluster, host: Host, knocks: Sequence[ConnectionResult], reached: Collection[MemberPort]
) -> Iterator[Finding]:
    # Members on the worker itself share one machine, so nothing can block their connections.
    others = [o for o in cluster.hosts if o != host and not (o.connection == host.connection == "local")]
    found = []
    for other in others:
        tried = [knock for knock in knocks if knock.target.host == other.name]
        failed = [knock for knock in tried if knock.outcome not in ("connected", "unknown")]
        unknown = [kind for kind in PORT_KINDS if kind not in {k.target.kind for k in tried if k.outcome != "unknown"}]
        if failed:
            found.append(_unreached(host, other, failed, reached))
        if unknown:
            ports = " and ".join(_KIND[kind] for kind in unknown)
            text = f"whether it reaches {other.name}'s port for {ports} is unknown"
            remedy = f"this needs bash on {host.name}, and a response from {other.name}"
            found.append(Finding("warning", "connectivity", text, host.name, remedy))
    if others and not found:
        slowest = max((knock.ms for knock in knocks if knock.ms is not None), default=None)
        took = f", in {slowest:.1f} ms at most" if slowest is not None else ""
        found.append(Finding("ok", "connectivity", f"reaches {plural(len(others), 'other member')}{took}", host.name))
    yield from found


def _unreached(host: Host, other: Host, failed: Sequence[ConnectionResult], reached: Collection[MemberPort]) -> Finding:
    reasons = dict.fromkeys(_WHY[knock.outcome] for knock in failed)
    where = " and ".join(f"{knock.target.address_and_port} ({_KIND[knock.target.kind]})" for knock in failed)
    text = f"does not reach {other.name} at {where}: {'; '.join(reasons)}"
    if any(knock.outcome == "failed" for knock in failed):
        text += f" ({failed[-1].output[:120]})"
    # Only a running etcd is reported as `refused`. If it refuses all, it has stopped, and the next start reports why.
    blocked = [knock for knock in failed if knock.outcome != "refused" or knock.target in reached]
    peer = any(knock.target.kind == "peer" for knock in blocked)
    ports = ", ".join(str(knock.target.port) for knock in failed)
    remedy = f"allow TCP port {ports} from {host.name} to {other.name}, or correct the addresses of {other.name}"
    if not blocked:
        remedy = f"if etcd is still running on {other.name}, {remedy}"
    return Finding("error" if peer else "warning", "connectivity", text, host.name, remedy)


def _round_trips(cluster: Cluster, knocks: Sequence[ConnectionResult]) -> Iterator[Finding]:
    """Compare the slowest peer round trip with the timeouts: heartbeat 1, election 10 round trips (tuning guide)."""
    timed = [(knock.ms, knock) for knock in knocks if knock.ms is not None and knock.target.kind == "peer"]
    if not timed:
        return
    ms, knock = max(timed, key=lambda pair: pair[0])
    heartbeat, election = cluster.etcd.heartbeat_ms, cluster.etcd.election_ms
    if ms <= heartbeat and 10 * ms <= election:
        return
    wanted = max(heartbeat, math.ceil(ms / 50) * 50)
    text = (
        f"a round trip from {knock.source} to {knock.target.host} takes {ms:.0f} ms; etcd.heartbeat_ms is "
        f"{heartbeat}, etcd.election_ms {election}: the leader may change even when nothing is wrong"
    )
    remedy = f"set etcd.heartbeat_ms: {wanted}, etcd.election_ms: {min(10 * wanted, ELECTION_MAX_MS)}"
    yield Finding("warning", "connectivity", text, None, remedy)
