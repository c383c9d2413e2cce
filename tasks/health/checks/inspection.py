"""What check-cluster reads from hosts and members, once for all checks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.output.progress import report_phase
from tasks.base.run import task
from tasks.data.cluster.facts import gather_facts
from tasks.data.cluster.inspect import inspect_members
from tasks.data.cluster.member_status import get_member_reports
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.live import add_cause_of_full_database, look_closer
from tasks.health.advice.model import Advice
from tasks.health.checks.hooks import restart_hook_findings
from tasks.machines.etcd.connect import list_member_endpoints
from tasks.machines.etcd.members import ClusterView
from tasks.machines.etcd.tasks import get_cluster_view, get_endpoint_cert_expiries
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.parallel import run_on_hosts
from tasks.machines.pki.renewal import member_cert_expiries
from tasks.operations.control_plane.record import find_unfinished_nodes
from tasks.operations.restore.previous_data import add_unfinished_restore


@dataclass(frozen=True)
class HealthInspection:
    """What hosts and members have reported. All mappings are by the member's name.

    Args:
        evidence: All that the diagnosis rests on, as far as the checks have come.
        cert_expiries: When each certificate expires, by its file name without ``.crt``; None if it can't be read.
            ``client`` is the cluster file's ``client_certificate``, with which this machine logs in at that member.
        restart_hook_findings: Read together with the facts, since a run that is restarting members may end soon.
    """

    evidence: Evidence
    cert_expiries: Mapping[str, Mapping[str, datetime | None]] = field(default_factory=dict)
    restart_hook_findings: tuple[Finding, ...] = ()

    @property
    def cluster(self) -> Cluster:
        """The cluster, with its version of etcd determined."""
        return self.evidence.cluster

    @property
    def state(self) -> ClusterState | None:
        """The cluster's state; None if the cluster file has only endpoints, and no hosts."""
        return self.evidence.state if self.evidence.has_hosts else None

    @property
    def facts(self) -> Mapping[str, HostFacts]:
        """Facts of the hosts that have responded."""
        return self.evidence.state.facts

    @property
    def views(self) -> Mapping[str, ClusterView]:
        """The views of the members that have responded."""
        return self.evidence.state.views

    @property
    def member_errors(self) -> Mapping[str, EtcdFlowsError]:
        """The errors of the running members that have not responded."""
        return self.evidence.state.member_errors

    @property
    def advice(self) -> Advice:
        """What to do next, according to the evidence."""
        return diagnose(self.evidence)

    @property
    def readable_cert_expiries(self) -> dict[str, dict[str, datetime]]:
        """The expiries in ``cert_expiries``, without the certificates that can't be read."""
        return {
            member_name: {cert_name: expiry for cert_name, expiry in expiries.items() if expiry}
            for member_name, expiries in self.cert_expiries.items()
        }

    def with_evidence(self, evidence: Evidence) -> HealthInspection:
        """Return the inspection with more evidence."""
        return replace(self, evidence=evidence)


@task("inspect-cluster")
def inspect_health(cluster: Cluster) -> HealthInspection:
    """Read the state of hosts and members, and look closer at those that do not serve.

    Raises:
        InputError: ``etcd.extra`` is invalid for the etcd version of the cluster.
        Refused: Two hosts are the same machine.
    """
    return _inspect_hosts(cluster) if cluster.hosts else _inspect_endpoints(cluster)


@report_phase("check the members")
def _inspect_endpoints(cluster: Cluster) -> HealthInspection:
    """Query members that another tool manages, through their client ports."""
    endpoints = list_member_endpoints(cluster)
    views, errors = run_on_hosts(endpoints, get_cluster_view.submit)
    tls_endpoints = [member for member in endpoints if member.certificate]
    expiries, _ = run_on_hosts(tls_endpoints, get_endpoint_cert_expiries.submit)
    evidence = Evidence.from_client_ports(cluster, views, errors)
    return HealthInspection(add_cause_of_full_database(evidence), expiries)


@report_phase("check hosts and members")
def _inspect_hosts(cluster: Cluster) -> HealthInspection:
    inspection = _read_hosts_and_members(cluster)
    has_begun_to_serve = any(probe.client_port == "serves" for probe in inspection.evidence.probes.values())
    leader_ids = {view.status.leader_id for view in inspection.views.values()}
    if has_begun_to_serve or ("0" in leader_ids and len(leader_ids) > 1):
        return _read_hosts_and_members(cluster)  # as after an election: the advice would be for a state that has ended
    return inspection


def _read_hosts_and_members(cluster: Cluster) -> HealthInspection:
    cluster, facts, host_errors = gather_facts(cluster)
    hook_findings = tuple(restart_hook_findings(cluster, facts))
    state = inspect_members(cluster, facts, host_errors, get_member_reports(cluster, facts))
    expiries = {name: member_cert_expiries(cluster, host_facts) for name, host_facts in facts.items()}
    evidence = add_unfinished_restore(Evidence(state, unfinished_nodes=tuple(find_unfinished_nodes(state))))
    return HealthInspection(look_closer(evidence), expiries, hook_findings)
