"""enable-monitoring: set up Prometheus and Alertmanager on the monitoring host, and test the whole path of alerts.

Manual equivalent: install Prometheus and Alertmanager, write their units, add the cluster's targets and alert rules,
check that the rules load, configure the receivers, and send a test alert.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

from flows.declarations.clusters import EnableMonitoring
from flows.reports.common import PlannedJson, PlannedResult
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, run_draft
from tasks.cluster.monitoring_lock import lock_for_monitoring_removal, lock_monitoring_host
from tasks.config.cluster import Cluster
from tasks.errors import Refused, raise_if_errors
from tasks.monitoring.actions import InstallMonitoringProgram
from tasks.monitoring.alertmanager import alertmanager_fragment_path
from tasks.monitoring.facts import MonitoringFacts
from tasks.monitoring.files import monitoring_host, read_monitoring_inputs
from tasks.monitoring.plan import MONITORING_FLOW_NAME, monitoring_setup_errors, plan_monitoring_host
from tasks.monitoring.programs import get_monitoring_program, program_release
from tasks.monitoring.removal import inspect_and_plan_monitoring_removal, plan_monitoring_removal
from tasks.monitoring.shared_host import with_newest_program_versions
from tasks.monitoring.tasks import (
    fetch_monitoring_release,
    inspect_monitoring_host,
    probe_members_from_monitor,
    read_scrape_targets,
)
from tasks.monitoring.verification import HEALTH_NO_RESPONSE, ScrapeTarget, VerifyScrapeTargets
from tasks.output import tables
from tasks.output.artifacts import publish_table
from tasks.output.progress import emit
from tasks.output.tables import Table, format_narrow_table, make_table
from tasks.pki.authority import load_ca_without_key
from tasks.pki.client import client_cert_paths
from tasks.plans import render
from tasks.plans.model import Plan
from tasks.plans.render import publish_plan
from tasks.releases.fetch import CachedRelease, make_download_logger
from tasks.snapshots.backup.source_member import get_operator_client_files
from tasks.ssh.parallel import run_task_on_hosts


@cluster_flow(EnableMonitoring)
def enable_monitoring(cluster: Cluster, options: EnableMonitoring) -> MonitoringResult:
    spec = cluster
    if options.remove:
        return disable_monitoring(spec, plan_only=options.plan_only)
    host, inputs = monitoring_host(spec).host, read_monitoring_inputs(spec)
    facts = run_task_on_hosts([host], lambda _: inspect_monitoring_host.submit(spec), "checking the monitoring host")

    def draft(found: MonitoringFacts) -> MonitoringDraft:
        authority = load_ca_without_key(spec)
        settled = with_newest_program_versions(spec, monitoring_host(spec), found.parts, found.below)
        raise_if_errors(monitoring_setup_errors(spec, found, authority))
        return MonitoringDraft(plan_monitoring_host(spec, found, inputs, authority), settled=settled)

    shown = draft(facts[host.name])
    publish_plan(shown.plan)
    if any(isinstance(step.action, VerifyScrapeTargets) for step in shown.plan.steps):
        check_members_scrapable(spec, first=alertmanager_fragment_path(spec.name) not in facts[host.name].parts)
    if options.plan_only:
        return MonitoringResult(plan=shown.plan, applied=False)
    lock = lock_monitoring_host(spec, MONITORING_FLOW_NAME)
    done = apply_change(Change(spec, shown, draft, run_draft, lock, fetch_monitoring_releases)) or shown
    files = get_operator_client_files(spec)
    seen = run_task_on_hosts([host], lambda _: read_scrape_targets.submit(done.settled, files), "querying Prometheus")[
        host.name
    ]
    result = MonitoringResult(done.plan, not done.plan.empty, host.name, seen)
    publish_table("targets", spec.name, format_narrow_table(result.table), "members seen by Prometheus")
    return result


@dataclass(frozen=True)
class MonitoringDraft(Draft):
    """A plan for the monitoring host. ``settled`` is the cluster with the program versions that the host gets."""

    settled: Cluster = field(kw_only=True)


def disable_monitoring(spec: Cluster, *, plan_only: bool) -> MonitoringResult:
    """Remove a cluster from its monitoring host."""
    monitoring_host(spec)
    leaving = inspect_and_plan_monitoring_removal(spec, MONITORING_FLOW_NAME)
    publish_plan(leaving)
    if plan_only:
        return MonitoringResult(plan=leaving, applied=False)
    lock = lock_for_monitoring_removal(spec, MONITORING_FLOW_NAME)
    outcome = apply_plan(spec, leaving, lock, partial(plan_monitoring_removal, spec, MONITORING_FLOW_NAME))
    plan = outcome.plan if outcome else leaving
    return MonitoringResult(plan=plan, applied=not plan.empty)


def check_members_scrapable(spec: Cluster, *, first: bool) -> None:
    """Warn about members that do not respond to the monitoring host: the verification at the end would time out.

    Args:
        first: Whether the cluster is not monitored yet.

    Raises:
        Refused: The cluster is not monitored yet, and no member responds: on-call would be paged for a cluster that is
            not running yet.
    """
    host, files = monitoring_host(spec).host, client_cert_paths(spec.pki)
    doing = "querying the members from the monitoring host"
    told = run_task_on_hosts([host], lambda _: probe_members_from_monitor.submit(spec, files), doing)[host.name]
    silent = {
        name: health for name, health in told.items() if health is not None and health.startswith(HEALTH_NO_RESPONSE)
    }
    if first and len(silent) == len(spec.hosts):
        raise Refused(
            f"no member of {spec.name} responds to {host.name}, so alerts would fire as soon as monitoring runs",
            remedy=f"{spec.command('check-cluster')}; if the members are up, open their metrics port for {host.name}",
        )
    for name, health in silent.items():
        url = spec.host(name).scrape_url
        emit(
            "warning",
            f"{name}: {health} at {url}, queried from {host.name}: check that etcd is up and no firewall "
            f"blocks it. If the members serve metrics on loopback only, run `{spec.command('bootstrap-cluster')}`",
        )


def fetch_monitoring_releases(spec: Cluster, plan: Plan) -> dict[str, CachedRelease]:
    """Download the releases that the plan installs; by product.

    Raises:
        ReleaseError: A release is unavailable, or its checksum does not match; no host was changed.
    """
    watch, found = monitoring_host(spec), {}
    for step in plan.steps:
        if isinstance(step.action, InstallMonitoringProgram):
            one, arch = get_monitoring_program(step.action.name), step.action.arch
            release = program_release(watch, one)
            progress = make_download_logger(one.title, release.version, arch)
            found[one.product.name] = fetch_monitoring_release(one.product.name, release, arch, progress)
    return found


class MonitoringJson(PlannedJson):
    """Output of enable-monitoring."""

    host: Annotated[str, "The monitoring host; empty with --plan."]
    targets: list[Annotated[dict[str, Any], ScrapeTarget]]


@dataclass(frozen=True)
class MonitoringResult(PlannedResult):
    """Result of enable-monitoring; ``host`` is empty if only the plan was shown."""

    shape = MonitoringJson
    host: str = ""
    targets: tuple[ScrapeTarget, ...] = ()

    @property
    def exit_code(self) -> int:
        """1 if a member is not scraped or not healthy; all other failures raise an error."""
        return 0 if all(target.good for target in self.targets) else 1

    @property
    def table(self) -> Table:
        """One row per member."""
        rows = [(one.member, one.url, one.state, one.health or "not checked") for one in self.targets]
        return make_table(("member", "metrics", "state", "health"), rows)

    def as_text(self) -> str:
        """Human-readable text."""
        if not self.host:
            return self.summary("monitoring removed")
        head = "done" if self.applied else f"nothing to do: {self.host} already matches the cluster file"
        lines = [f"{self.plan.cluster}: {head}", "", tables.format_text_table(self.table), *render.notes(self.plan)]
        return "\n".join(lines)
