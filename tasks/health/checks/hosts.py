"""The health of hosts: whether they respond, and their services. Pure."""

from collections.abc import Iterator

from tasks.base.config.cluster import Host
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.base.output.promises import SURVIVES
from tasks.errors import describe_host_errors
from tasks.health.advice.model import Advice
from tasks.health.model import Check
from tasks.health.observe import Observation, each_host, everything
from tasks.machines.hosts.facts import HostFacts, package_purge_findings
from tasks.machines.hosts.kinds import get_host_kind, see_log_remedy
from tasks.machines.install.host_steps import has_force_new_cluster


def _reachability_findings(observation: Observation) -> Iterator[Finding]:
    errors = observation.evidence.state.host_errors
    for name, problem in describe_host_errors(errors).items():
        yield Finding.error(problem, errors[name].remedy or "", name)


def _is_advised_to_unblock(finding: Finding, advice: Advice, observation: Observation) -> bool:
    return finding.host in advice.members and finding.host in observation.evidence.state.blocking_errors


def _is_advised_to_start(finding: Finding, advice: Advice, _observation: Observation) -> bool:
    return finding.level == "error" and bool(advice.command) and finding.host in advice.members


def _forced_cluster_findings(host: Host, facts: HostFacts) -> Iterator[Finding]:
    if has_force_new_cluster(host, facts):
        text = "ETCD_FORCE_NEW_CLUSTER is set: on restart, etcd forgets the other members, and writes are lost"
        yield Finding.error(text, f"delete it from {host.paths.env_file} now")


def _purge_findings(host: Host, facts: HostFacts) -> tuple[Finding, ...]:
    return package_purge_findings(host.paths.data_dir, facts)


def _service_finding(host: Host, facts: HostFacts) -> Finding:
    service = facts.service
    if not service.running:
        reason = f": {service.failure}" if service.failure else ""
        return Finding.error(f"etcd is {service.active}{reason}", see_log_remedy(host))
    if not service.enabled:
        remedy = Message("to enable it: ", Command("bootstrap-cluster"))
        return Finding.warning("etcd is running, but will not start at boot", remedy)
    boot = get_host_kind(host).enabled_note
    return Finding.ok(f"etcd is running (pid {service.main_pid}){boot}")


CHECKS = (
    Check(
        "reachable",
        everything,
        _reachability_findings,
        selections=("members", "preflight"),
        error_breaks=(SURVIVES,),
        repeats_advice=_is_advised_to_unblock,
    ),
    Check(
        "service",
        each_host,
        _service_finding,
        error_breaks=(SURVIVES,),
        warning_breaks=(SURVIVES,),
        repeats_advice=_is_advised_to_start,
    ),
    Check("data-dir/package", each_host, _purge_findings, selections=("members", "preflight")),
    Check("settings", each_host, _forced_cluster_findings, error_breaks=(SURVIVES,)),
)
