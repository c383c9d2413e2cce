"""Whether the cluster survives a failure: each member would start again, reach the others, and could be replaced."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from dataclasses import replace

from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.base.run import task
from tasks.data.cluster.faults import describe_wrong_ports
from tasks.data.cluster.member_probe import describe_refused_handshakes, try_handshakes
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.restart import RESTART_CHECK, restart_findings
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import EtcdFlowsError, MultipleErrors
from tasks.health.advice.live import find_lock_owner
from tasks.health.checks.inspection import HealthInspection
from tasks.machines.etcd.members import cluster_with_running_settings
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.parallel import ContextThreadPool
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.plans.model import Plan
from tasks.machines.preflight.checks import member_host_errors
from tasks.machines.preflight.run import blocked_peer_findings, probe_all_connections, probe_hosts_of_members
from tasks.operations.membership.join import MemberJoin, prepare_join
from tasks.operations.shared_steps.first_timeline import ClusterIdentity

#: Computes the plan of replace-member, whose list of phases is in that flow's file.
JoinPlanner = Callable[[MemberJoin], Plan]
CONNECTIVITY_CHECK, CLIENT_PORT_CHECK = "connectivity", "client port"
PREFLIGHT_CHECK, REPLACEMENT_CHECK = "preflight", "replacement"
#: With fewer members, the others have no quorum when one fails.
MIN_MEMBERS_TO_SURVIVE = 3
#: A firewall that drops the connections of this machine is common, and must not make the check slow.
_CLIENT_PORT_SECONDS = 1.0


@task("check-survival")
def survival_findings(inspection: HealthInspection, plan_join: JoinPlanner) -> list[Finding]:
    """Check what a restart and a replacement of each member need; not while the cluster has a more urgent problem."""
    state = inspection.state
    if not inspection.advice.is_healthy:
        return []
    if state is None:
        text = "without SSH, it is unknown whether the members would start again, and could be replaced"
        return [Finding("skipped", RESTART_CHECK, text)]
    with ContextThreadPool(3) as pool:
        checks = [pool.submit(check, state) for check in (host_findings, connection_findings, client_port_findings)]
        findings = [*restart_findings(state), *dict.fromkeys(replacement_findings(state, plan_join))]
        findings += [finding for check in checks for finding in check.result()]
    has_problems = any(finding.level in ("warning", "error") for finding in findings)
    if has_problems and (lock_owner := find_lock_owner(state)):  # it may be between two of its steps
        return [Finding("warning", RESTART_CHECK, f"not checked, since {lock_owner} is changing the hosts")]
    return findings


def host_findings(state: ClusterState) -> list[Finding]:
    """Run the preflight checks whose errors keep a member from starting again, or from getting other data."""
    probes, errors = probe_hosts_of_members(state.cluster, state.facts)
    findings = [
        Finding("warning", PREFLIGHT_CHECK, Message("not checked: ", error.message), name, error.remedy or "")
        for name, error in errors.items()
    ]
    findings += [
        replace(error, check=PREFLIGHT_CHECK) for error in member_host_errors(state.cluster, state.facts, probes)
    ]
    return findings or [Finding("ok", PREFLIGHT_CHECK, "addresses, ports and directories are usable on all hosts")]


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
        return [Finding("ok", CLIENT_PORT_CHECK, "all members accept new connections from this machine")]
    if len(cluster.hosts) == 1:
        return [Finding("skipped", CLIENT_PORT_CHECK, "this machine can't connect to it, and no other one was tried")]
    attempts = [attempt for attempts in probe_all_connections(cluster, state.facts).values() for attempt in attempts]
    for host in closed_hosts:
        outcomes = {
            attempt.outcome
            for attempt in attempts
            if (attempt.target.host, attempt.target.kind) == (host.name, "client")
        }
        if "connected" in outcomes:
            findings.append(Finding("ok", CLIENT_PORT_CHECK, "it accepts new connections from other hosts", host.name))
            continue
        if not outcomes - {"unknown"}:
            text = "this machine can't connect to it, and the other hosts could not try"
            findings.append(Finding("skipped", CLIENT_PORT_CHECK, text, host.name))
            continue
        text = f"neither this machine nor another member's host can open a new connection to port {host.client_port}"
        remedy = "check its firewall; if that admits only the clients, also admit this machine or the other members"
        findings.append(Finding("warning", CLIENT_PORT_CHECK, text, host.name, remedy))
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
        return [Finding("error", CONNECTIVITY_CHECK, refusal, None, remedy) for refusal in refusals]
    if not handshakes:
        return []
    if all(handshake.outcome == "accepted" for handshake in handshakes):
        return [Finding("ok", CONNECTIVITY_CHECK, "the members can open new connections to each other")]
    if blocked_connections := blocked_peer_findings(state.cluster, state.facts, state.views):
        return _wrong_peer_port_findings(state) or blocked_connections
    if unanswered := [handshake for handshake in handshakes if handshake.outcome == "unknown"]:
        remedy = "check again; if it stays so, check the network between them, and the files of their peer certificates"
        return [
            Finding("warning", CONNECTIVITY_CHECK, f"a request to {target} got no answer", source, remedy)
            for source, target, *_ in unanswered
        ]
    text = "no peer port is seen to be blocked, but no TLS handshake was tried, since sshd does not forward"
    return [Finding("skipped", CONNECTIVITY_CHECK, text)]


def _wrong_peer_port_findings(state: ClusterState) -> list[Finding]:
    """Report members that listen on the wrong peer port; they still serve, through connections that they open."""
    remedy = "correct that setting, and restart this member before any other"
    return [
        Finding("error", CONNECTIVITY_CHECK, reason, host.name, remedy)
        for host in state.cluster.with_only_hosts(state.views).hosts
        if (reason := describe_wrong_ports(host, state.facts[host.name], "peer"))
    ]


def replacement_findings(state: ClusterState, plan_join: JoinPlanner) -> Iterator[Finding]:
    """Plan replace-member for each member as if it had lost its data, and yield the refusals. No host is asked."""
    if len(state.cluster.hosts) < MIN_MEMBERS_TO_SURVIVE:
        return
    for host in state.cluster.hosts:
        try:
            _plan_replacement(_assume_data_lost(state, host), host, plan_join)
        except EtcdFlowsError as refusal:
            for error in refusal.errors if isinstance(refusal, MultipleErrors) else (refusal,):
                text = Message("replace-member would be refused: ", error.message)
                yield Finding("error", REPLACEMENT_CHECK, text, error.host or host.name, error.remedy or "")
        else:
            yield Finding("ok", REPLACEMENT_CHECK, "it could be replaced", host.name)


def _assume_data_lost(state: ClusterState, host: Host) -> ClusterState:
    facts = state.facts[host.name]
    service = replace(facts.service, active="inactive", main_pid=0, environ=None)
    data_dir = replace(facts.data_dir, kind="empty", entries=(), users=(), all=(), ids=None)
    all_facts = {**state.facts, host.name: replace(facts, service=service, data_dir=data_dir)}
    views = {name: view for name, view in state.views.items() if name != host.name}
    return build_cluster_state(with_installed_version(state.cluster, state.facts), all_facts, views=views)


def _plan_replacement(state: ClusterState, host: Host, plan_join: JoinPlanner) -> None:
    authority = load_ca_without_key(state.cluster)
    if join := prepare_join("replace-member", state, host, authority, ClusterIdentity.generate()):
        check_needs(state.cluster, plan_join(join), state.facts, plan_only=False)
