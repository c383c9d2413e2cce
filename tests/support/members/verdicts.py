"""Verdicts of check-cluster, made from given findings or from real stores."""

from __future__ import annotations

from pathlib import Path

from tasks.base.config.load import load_cluster
from tasks.base.findings import Finding
from tasks.base.output.promises import Promise
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.newest_backup import read_backups
from tasks.health.checks.backups import BackupCheck, StoreCheck, assess_stores
from tasks.health.checks.inspection import HealthInspection
from tasks.health.checks.member_health import member_health_findings
from tasks.health.checks.promises import judge_stores
from tasks.health.checks.verdict import Verdict


def make_verdict(evidence: Evidence, *other_findings: Finding) -> Verdict:
    """Return the verdict on these members, if they have a recent backup and would start again."""
    stores = StoreCheck(NewestBackup("20261222T000000Z-6f3a9c1e"), [Finding("ok", "backups", "it is recent")])
    findings = member_health_findings(evidence.cluster, evidence.state.views, evidence.state.member_errors, {})
    findings += [Finding("ok", "restart", "it would start again"), *other_findings]
    return Verdict(HealthInspection(evidence), findings, BackupCheck(stores))


def list_broken_store_promises(cluster_file: Path) -> list[Promise]:
    """Read the stores of a cluster, and return the promises that they don't keep."""
    cluster = load_cluster(cluster_file).cluster
    stores = assess_stores(cluster, *read_backups(Evidence.from_client_ports(cluster, {}, {})))
    return [promise for promise in judge_stores(stores) if not promise.holds]
