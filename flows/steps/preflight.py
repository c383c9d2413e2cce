"""The preflight checks of all hosts. Nothing is changed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from flows.steps.observe import gather
from flows.steps.reporting import publish_findings
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, Refused, refuse
from tasks.findings import Finding
from tasks.hosts.facts import HostFacts
from tasks.plan import Plan
from tasks.preflight.checks import apply_waivers, check_all, refusals, waived_notes
from tasks.preflight.connect import ConnectionTest, targets
from tasks.preflight.network import check_connectivity
from tasks.preflight.probe import ProbeQuery
from tasks.preflight.tasks import probe_host, reach_members
from tasks.reporting import tables
from tasks.reporting.human import plural
from tasks.reporting.progress import emit
from tasks.reporting.tables import as_table, remedies


def preflight(
    cluster: Cluster, facts: Mapping[str, HostFacts], errors: Mapping[str, EtcdFlowsError], waive: Iterable[str]
) -> tuple[Finding, ...]:
    """Run all preflight checks, and publish their findings as an artifact of the run.

    There are none if another tool has set up etcd.

    Raises:
        InputError: ``waive`` names an unknown check.
    """
    if cluster.keeps_setup:
        return ()
    emit("phase", "check the hosts before anything is changed")
    queries = {name: ProbeQuery.of(cluster, cluster.host(name), seen) for name, seen in facts.items()}
    probes, unasked = gather({name: probe_host.submit(query) for name, query in queries.items()})
    knocks = _knock(cluster, facts)
    findings = apply_waivers(check_all(cluster, facts, probes, knocks, {**errors, **unasked}), waive)
    publish_findings("preflight", cluster.name, findings, f"Preflight of {cluster.name}")
    return findings


def show(cluster: Cluster, findings: tuple[Finding, ...]) -> None:
    """Show all findings except those that are ok."""
    told = [finding for finding in findings if finding.level != "ok"]
    good = len(findings) - len(told)
    if not told:
        emit("info", f"preflight: {plural(good, 'check')}, all passed")
        return
    table = tables.as_text(as_table(told), indent="   ")
    advice = remedies(cluster.name, [finding for finding in told if finding.level != "error"])
    lines = [f"preflight: {plural(good, 'check')} passed; review these:", table, *(f" {line}" for line in advice)]
    emit("warning", "\n".join(lines))


def refuse_errors(findings: Iterable[Finding], errors: Mapping[str, EtcdFlowsError]) -> None:
    """Raise all errors of hosts and preflight checks, if there are any."""
    state = "preflight checks failed; nothing was changed on any host" if findings else "not all hosts could be checked"
    refuse([*errors.values(), *refusals(findings)], state)


def with_waivers(plan: Plan, findings: Iterable[Finding]) -> Plan:
    """Add the waived checks to the plan's notes. Its steps, and so its digest, stay the same."""
    return replace(plan, notes=(*plan.notes, *waived_notes(findings)))


def blocked_peers(cluster: Cluster, facts: Mapping[str, HostFacts], member: str = "") -> list[Refused]:
    """Errors about blocked connections between members, without which no restore or replacement can succeed.

    Args:
        member: Consider only its connections; empty for those between all members.
    """
    knocks = {
        name: [one for one in tried if one.outcome == "connected" or member in ("", name, one.target.host)]
        for name, tried in _knock(cluster, facts).items()
    }
    return [
        Refused(
            found.text,
            host=found.host,
            state="nothing was changed",
            remedy=f"{found.remedy}; if etcd can connect nevertheless, add --accept blocked-peers",
        )
        for found in check_connectivity(cluster, knocks)
        if found.level == "error"
    ]


def _knock(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, tuple[ConnectionTest, ...]]:
    """Let every host connect to all others, in parallel. If a host fails to try, it has no results."""
    wanted = targets(cluster, facts)
    futures = {}
    for host in cluster.only(facts).hosts:
        others = tuple(target for target in wanted if target.host != host.name)
        if others:
            futures[host.name] = reach_members.submit(host, others)
    found, _ = gather(futures)
    return {name: found.get(name, ()) for name in facts}
