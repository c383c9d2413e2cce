"""The checks of hosts before they get a member, and the refusals that follow from them. Nothing is changed."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Message, Options, join_messages
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.blocks import Notes, Text
from tasks.base.output.findings import findings_table, format_remedies
from tasks.base.output.progress import emit, emit_blocks, report_phase
from tasks.base.output.units import plural
from tasks.base.run import task
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused, raise_if_errors
from tasks.health.advice.evidence import Evidence
from tasks.health.observe import Observation
from tasks.health.registry import load_checks, run_checks, select_checks
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.parallel import run_on_hosts
from tasks.machines.plans.model import Plan
from tasks.machines.preflight.connectivity import ConnectionResult
from tasks.machines.preflight.probe import HostProbe, ProbeQuery
from tasks.machines.preflight.run import probe_all_connections, probe_host
from tasks.machines.timelines.rules import ObservedTimelines


@task("preflight-checks")
def run_preflight_checks(
    cluster: Cluster, facts: Mapping[str, HostFacts], errors: Mapping[str, EtcdFlowsError], accept: Iterable[str]
) -> tuple[Finding, ...]:
    """Run all preflight checks, and publish their findings as an artifact of the run.

    There are none if another tool has set up etcd.

    Args:
        facts: The facts of the hosts that respond, by name.
        errors: The errors of the other hosts; each becomes a finding.
        accept: Names of the checks whose errors are accepted.
    """
    if cluster.is_externally_managed:
        return ()
    with report_phase("check the hosts before anything is changed"):
        queries = {
            name: ProbeQuery.for_host(cluster, cluster.host(name), host_facts) for name, host_facts in facts.items()
        }
        probes, probe_errors = run_on_hosts(
            map(cluster.host, facts), lambda host: probe_host.submit(queries[host.name])
        )
        connections = probe_all_connections(cluster, facts)
    findings = judge_hosts(observe_hosts(cluster, facts, probes, connections, {**errors, **probe_errors}), accept)
    blocks = (
        findings_table(findings, all_hosts=[host.name for host in cluster.hosts]),
        Notes(format_remedies(cluster.name, findings)),
    )
    publish_blocks("preflight", cluster.name, blocks, f"Preflight of {cluster.name}")
    return findings


def observe_hosts(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    probes: Mapping[str, HostProbe],
    connections: Mapping[str, Sequence[ConnectionResult]],
    errors: Mapping[str, EtcdFlowsError],
) -> Observation:
    """Return what a preflight has read; all mappings are by the host's name."""
    state = ClusterState(cluster, facts, ObservedTimelines(()), host_errors=errors)
    return Observation(Evidence(state), probes=probes, connections=connections)


def judge_hosts(observation: Observation, accept: Iterable[str] = ()) -> tuple[Finding, ...]:
    """Return the findings of the preflight checks; errors of those that ``--accept`` names are waived. Pure."""
    accepted_names = set(accept).intersection(list_blocking_checks())
    return tuple(
        replace(finding, level="waived") if finding.level == "error" and finding.check in accepted_names else finding
        for result in run_checks(select_checks(load_checks(), "preflight"), observation)
        for finding in result.findings
    )


def list_blocking_checks() -> list[str]:
    """Return the names of the preflight checks whose errors refuse a flow, unless the operator accepts them."""
    return list(dict.fromkeys(check.name for check in load_checks() if check.refuses_setup))


def member_host_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], probes: Mapping[str, HostProbe]
) -> list[Finding]:
    """Return the errors with which the member of a probed host would not start again, or on other data. Pure."""
    results = run_checks(select_checks(load_checks(), "member-host"), observe_hosts(cluster, facts, probes, {}, {}))
    return [error for result in results for error in result.select("error")]


def log_preflight_findings(cluster: Cluster, findings: tuple[Finding, ...]) -> None:
    """Show all findings except those that are ok."""
    problems = [finding for finding in findings if finding.level != "ok"]
    passed_count = len(findings) - len(problems)
    if not problems:
        emit("detail", f"preflight: {plural(passed_count, 'check')}, all passed")
        return
    summary = Text(f"preflight: {plural(passed_count, 'check')} passed; review these:", "warning")
    remedies = format_remedies(cluster.name, [finding for finding in problems if finding.level != "error"])
    emit_blocks("warning", [summary, findings_table(problems), Notes(remedies)])


def check_preflight_passed(findings: Iterable[Finding], host_errors: Iterable[EtcdFlowsError] = ()) -> None:
    """Raise all errors that the preflight checks have found, together with those of hosts that could not be checked."""
    refusals = [
        Refused(
            Message(f"{finding.check}: ", finding.text),
            host=finding.host,
            state="nothing was changed on any host",
            remedy=join_messages("; or ", filter(None, (finding.remedy, Options("--accept", finding.check)))),
        )
        for finding in findings
        if finding.level == "error" and finding.check in list_blocking_checks()
    ]
    raise_if_errors([*host_errors, *refusals], "preflight checks failed; nothing was changed on any host")


def add_waiver_notes(plan: Plan, findings: Iterable[Finding]) -> Plan:
    """Add the waived errors to the plan's notes. Its steps, and so its digest, stay the same."""
    waived = [finding for finding in findings if finding.level == "waived"]
    return plan.with_notes(*(f"accepted by the operator: {finding.check}: " + finding.summary for finding in waived))
