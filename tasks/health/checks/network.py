"""Whether the members have their addresses and ports, and accept new connections from clients and from each other."""

import socket
from collections.abc import Iterator
from dataclasses import replace

from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.base.output.promises import CAN_BE_RESTORED, SERVES, SURVIVES
from tasks.data.cluster.faults import describe_wrong_ports
from tasks.data.cluster.member_probe import describe_refused_handshakes, try_handshakes
from tasks.data.cluster.state import ClusterState
from tasks.health.model import Check, preflight_check
from tasks.health.observe import Observation, each_probed_host, everything, healthy_state
from tasks.health.preflight import member_host_errors
from tasks.machines.etcd.members import cluster_with_running_settings
from tasks.machines.parallel import ContextThreadPool
from tasks.machines.preflight.firewall import firewall_findings
from tasks.machines.preflight.network import (
    address_findings,
    connectivity_findings,
    name_resolution_findings,
    port_findings,
)
from tasks.machines.preflight.run import blocked_peer_findings, probe_all_connections, probe_hosts_of_members

#: A firewall that drops the connections of this machine is common, and must not make the check slow.
_CLIENT_PORT_SECONDS = 1.0


def host_findings(state: ClusterState) -> list[Finding]:
    """Run the preflight checks whose errors keep a member from starting again, or from getting other data."""
    probes, errors = probe_hosts_of_members(state.cluster, state.facts)
    findings = [Finding.from_error("warning", error, "not checked: ", host=name) for name, error in errors.items()]
    findings += [replace(error, check="") for error in member_host_errors(state.cluster, state.facts, probes)]
    return findings or [Finding.ok("addresses, ports and directories are usable on all hosts")]


def client_port_findings(state: ClusterState) -> list[Finding]:
    """Check that each member accepts new clients from another machine: our own requests are made on its host.

    A firewall may admit only some machines, so it is enough if this one or another member's host can connect.
    """
    cluster = cluster_with_running_settings(state.cluster, state.facts)
    findings = []
    with ContextThreadPool(len(cluster.hosts)) as pool:
        are_open = list(pool.map(_accepts_connection, cluster.hosts))
    closed_hosts = [host for host, is_open in zip(cluster.hosts, are_open, strict=True) if not is_open]
    if not closed_hosts:
        return [Finding.ok("all members accept new connections from this machine")]
    if len(cluster.hosts) == 1:
        return [Finding.skipped("this machine can't connect to it, and no other one was tried")]
    attempts = [attempt for attempts in probe_all_connections(cluster, state.facts).values() for attempt in attempts]
    for host in closed_hosts:
        outcomes = {
            attempt.outcome
            for attempt in attempts
            if (attempt.target.host, attempt.target.kind) == (host.name, "client")
        }
        if "connected" in outcomes:
            findings.append(Finding.ok("it accepts new connections from other hosts", host=host.name))
            continue
        if not outcomes - {"unknown"}:
            text = "this machine can't connect to it, and the other hosts could not try"
            findings.append(Finding.skipped(text, host=host.name))
            continue
        text = f"neither this machine nor another member's host can open a new connection to port {host.client_port}"
        remedy = "check its firewall; if that admits only the clients, also admit this machine or the other members"
        findings.append(Finding.warning(text, remedy, host=host.name))
    return findings


def _accepts_connection(host: Host) -> bool:
    try:
        with socket.create_connection((host.address, host.client_port), _CLIENT_PORT_SECONDS):
            return True
    except OSError:
        return False


def connection_findings(state: ClusterState) -> list[Finding]:
    """Let each member open a new connection to each other one. Those that they have outlast a firewall or a lost key.

    Ports are tried by themselves only if a handshake has no result, since etcd logs each such attempt as a warning.
    """
    handshakes = try_handshakes(state, state.views)
    if refusals := describe_refused_handshakes(handshakes):
        remedy = "restart no member before you have corrected the peer certificates, their keys, or the clocks"
        return [Finding.error(refusal, remedy) for refusal in refusals]
    if not handshakes:
        return []
    if all(handshake.outcome == "accepted" for handshake in handshakes):
        return [Finding.ok("the members can open new connections to each other")]
    if blocked_connections := blocked_peer_findings(state.cluster, state.facts, state.views):
        return _wrong_peer_port_findings(state) or blocked_connections
    if unanswered := [handshake for handshake in handshakes if handshake.outcome == "unknown"]:
        remedy = "check again; if it stays so, check the network between them, and the files of their peer certificates"
        return [
            Finding.warning(f"a request to {target} got no answer", remedy, host=source)
            for source, target, *_ in unanswered
        ]
    text = "no peer port is seen to be blocked, but no TLS handshake was tried, since sshd does not forward"
    return [Finding.skipped(text)]


def _wrong_peer_port_findings(state: ClusterState) -> list[Finding]:
    """Report members that listen on the wrong peer port; they still serve, through connections that they open."""
    remedy = "correct that setting, and restart this member before any other"
    return [
        Finding.error(reason, remedy, host=host.name)
        for host in state.cluster.with_only_hosts(state.views).hosts
        if (reason := describe_wrong_ports(host, state.facts[host.name], "peer"))
    ]


def _firewall_findings(observation: Observation) -> Iterator[Finding]:
    blocked_names = {
        attempt.target.host
        for attempts in observation.connections.values()
        for attempt in attempts
        if attempt.target.kind == "peer" and attempt.outcome in ("timeout", "no-route")
    }
    for _, host, _, probe in each_probed_host(observation):
        yield from firewall_findings(host, probe.firewalls, host.name in blocked_names)


CHECKS = (
    preflight_check("ports", each_probed_host, port_findings, "member-host"),
    preflight_check("addresses", each_probed_host, address_findings, "member-host"),
    preflight_check("firewall", everything, _firewall_findings),
    preflight_check("names", lambda observation: [(observation.cluster, observation.probes)], name_resolution_findings),
    preflight_check(
        "connectivity", lambda observation: [(observation.cluster, observation.connections, ())], connectivity_findings
    ),
    Check(
        "preflight",
        healthy_state,
        host_findings,
        error_breaks=(SURVIVES, CAN_BE_RESTORED),
        warning_doubts=(SURVIVES,),
        predicts_refusal_of=("replace-member",),
        needs_idle_hosts=True,
    ),
    Check(
        "connectivity/members",
        healthy_state,
        connection_findings,
        error_breaks=(SURVIVES,),
        warning_doubts=(SURVIVES,),
        predicts_refusal_of=("replace-member", "disaster-restore"),
        needs_idle_hosts=True,
    ),
    Check("client port", healthy_state, client_port_findings, warning_doubts=(SERVES,), needs_idle_hosts=True),
)
