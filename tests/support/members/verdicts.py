"""Verdicts of check-cluster, made from given observations or from real stores."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from flows.runtime.inspection import judge_stores, list_checks
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.findings import Finding
from tasks.base.output.promises import Promise
from tasks.base.overrides import Override
from tasks.data.snapshots import Catalog
from tasks.errors import EtcdFlowsError
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.newest_backup import read_backups
from tasks.health.checks import backups, data, latency, members
from tasks.health.model import CheckResult
from tasks.health.observe import Observation
from tasks.health.registry import run_checks
from tasks.health.verdict import Verdict
from tasks.machines.etcd.health import MemberMetrics
from tasks.machines.etcd.members import ClusterView


def observe_members(evidence: Evidence, metrics: Mapping[str, MemberMetrics] | None = None) -> Observation:
    """Return the observation of these members, which have these metrics or none."""
    return Observation(evidence, known_facts={latency.read_metrics: (metrics or {}, {})})


def member_health_findings(
    cluster: Cluster,
    views: Mapping[str, ClusterView],
    errors: Mapping[str, EtcdFlowsError],
    quotas: Mapping[str, int | None],
) -> list[Finding]:
    """Run the checks of the members on these responses; ``quotas`` are those in their metrics."""
    metrics = {name: replace(MemberMetrics(None, 0, 0, 0), quota=quota) for name, quota in quotas.items()}
    observation = observe_members(Evidence.from_client_ports(cluster, views, errors), metrics)
    return [finding for result in run_checks(members.CHECKS, observation) for finding in result.findings]


def make_result(check_id: str, *findings: Finding) -> CheckResult:
    """Return the result of the declared check with this id, if it has these findings."""
    (check,) = (check for check in list_checks("members", "stores") if check.id == check_id)
    return CheckResult(check, [replace(finding, check=check.name) for finding in findings])


def make_verdict(evidence: Evidence, *other_findings: Finding) -> Verdict:
    """Return the verdict on these members, if they have a recent backup and would start again."""
    observation = observe_members(
        replace(evidence, backup=evidence.backup or NewestBackup("20261222T000000Z-6f3a9c1e"))
    )
    results = [
        *run_checks(members.CHECKS, observation),
        make_result("restart", Finding.ok("it would start again")),
        make_result("backups/age", Finding.ok("it is recent")),
        *(make_result(finding.check, finding) for finding in other_findings),
    ]
    return Verdict(observation, results)


def list_broken_store_promises(cluster_file: Path) -> list[Promise]:
    """Read the stores of a cluster, and return the promises that they don't keep."""
    cluster = load_cluster(cluster_file).cluster
    verdict = judge_stores(cluster, *read_backups(Evidence.from_client_ports(cluster, {}, {})))
    return [promise for promise in verdict.store_promises if not promise.holds]


def check_backups(observation: Observation) -> Verdict:
    """Read the stores again, compare them with the members as they were observed, and run the checks of backups."""
    observation = replace(observation, known_facts={data.compare_members: data.DataCheck([Finding.warning("unknown")])})
    stores, comparison = backups.read_stores(observation), backups.compare_with_copies(observation)
    observation = replace(observation, catalogs=stores.catalogs, accept=(Override.SAME_DISK,))
    observation = observation.with_evidence(backup=stores.newest, missing_data=comparison.missing)
    checks = [check for check in list_checks("members", "stores") if check.name in ("backups", "restore")]
    return Verdict(observation, run_checks(checks, observation))


def stored_backup_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> list[Finding]:
    """Return what these catalogs show about whether their backups can be restored."""
    checks = [check for check in list_checks("stores") if check.name == "restore"]
    observation = replace(Observation.of_cluster_file(cluster), catalogs=catalogs)
    return Verdict(observation, run_checks(checks, observation)).findings
