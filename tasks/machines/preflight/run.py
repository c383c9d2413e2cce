"""The probes of all hosts, and their attempts to connect to each other. Nothing is changed."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.base.messages import Message, Options
from tasks.base.overrides import Override
from tasks.base.run import Pending, task
from tasks.errors import Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.parallel import ErrorsByHost, run_on_hosts
from tasks.machines.preflight.connectivity import ConnectionResult, MemberPort, list_member_ports, probe_connections
from tasks.machines.preflight.network import connectivity_findings
from tasks.machines.preflight.probe import HostProbe, ProbeQuery, run_host_probe
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import open_shell


def probe_hosts_of_members(
    cluster: Cluster, facts: Mapping[str, HostFacts]
) -> tuple[dict[str, HostProbe], ErrorsByHost]:
    """Probe addresses, ports and directories of the hosts that have facts; return results and errors by name."""

    def submit(host: Host) -> Pending[HostProbe]:
        query = ProbeQuery.for_host(cluster, host, facts[host.name])
        return probe_host.submit(replace(query, measure_fsync=False, names=(), exposed_addresses=()))

    probes, errors = run_on_hosts(cluster.with_only_hosts(facts).hosts, submit)
    return probes, errors


def blocked_peer_findings(
    cluster: Cluster, facts: Mapping[str, HostFacts], serving_names: Collection[str] = ()
) -> list[Finding]:
    """Let the hosts connect to each other; return a finding for each member whose peer port a host does not reach.

    Args:
        serving_names: See :func:`~tasks.machines.preflight.network.connectivity_findings`; as in the following
            functions.
    """
    findings = connectivity_findings(cluster, probe_all_connections(cluster, facts), serving_names)
    return [finding for finding in findings if finding.level == "error"]


def blocked_peer_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], member: str = "", serving_names: Collection[str] = ()
) -> list[Refused]:
    """Errors about blocked connections between members, without which no restore or replacement can succeed.

    Args:
        member: Consider only its connections; empty for those between all members.
    """
    return blocked_connection_errors(cluster, probe_all_connections(cluster, facts), member, serving_names)


def blocked_connection_errors(
    cluster: Cluster,
    attempts_by_host: Mapping[str, Sequence[ConnectionResult]],
    member: str = "",
    serving_names: Collection[str] = (),
) -> list[Refused]:
    """The errors of :func:`blocked_peer_errors`, from each host's attempts to connect to the others. Pure."""
    connections = {
        name: [
            attempt
            for attempt in attempts
            if attempt.outcome == "connected" or member in ("", name, attempt.target.host)
        ]
        for name, attempts in attempts_by_host.items()
    }
    return [
        Refused(
            finding.text,
            host=finding.host,
            state="nothing was changed",
            remedy=Message(
                finding.remedy, "; if etcd can connect nevertheless, add ", Options("--accept", Override.BLOCKED_PEERS)
            ),
        )
        for finding in connectivity_findings(cluster, connections, serving_names)
        if finding.level == "error"
    ]


def probe_all_connections(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, tuple[ConnectionResult, ...]]:
    """Let every host connect to all others, in parallel. If a host fails to try, it has no results."""
    ports = list_member_ports(cluster, facts)
    targets = {name: tuple(target for target in ports if target.host != name) for name in facts}
    hosts = [host for host in cluster.with_only_hosts(facts).hosts if targets[host.name]]
    results, _ = run_on_hosts(hosts, lambda host: probe_member_connectivity.submit(host, targets[host.name]))
    return {name: results.get(name, ()) for name in facts}


@task("probe-host", "probe {query.host.name}", is_transient_host_error)
def probe_host(query: ProbeQuery) -> HostProbe:
    """Check one host before anything is changed there."""
    with open_shell(query.host) as shell:
        return run_host_probe(shell, query)


@task("reach-members", "connect from {host.name}", is_transient_host_error)
def probe_member_connectivity(host: Host, targets: tuple[MemberPort, ...]) -> tuple[ConnectionResult, ...]:
    """Test the connections from one host to the other members."""
    with open_shell(host) as shell:
        return probe_connections(shell, targets)
