"""Tasks of the preflight checks."""

from __future__ import annotations

from tasks.config.cluster import Host
from tasks.preflight.connectivity import ConnectionResult, MemberPort, probe_connections
from tasks.preflight.probe import HostProbe, ProbeQuery, run_host_probe
from tasks.run import task
from tasks.ssh.errors import is_transient_host_error
from tasks.ssh.shell import open_shell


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
