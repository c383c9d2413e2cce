"""enable-monitoring: set up Prometheus and Alertmanager on the monitoring host, and test the whole path of alerts.

Manual equivalent: install Prometheus and Alertmanager, write their units, add the cluster's targets and alert rules,
check that the rules load, configure the receivers, and send a test alert.
"""

from __future__ import annotations

from functools import partial

from flows.declarations.clusters import EnableMonitoring
from flows.reports.common import PlanModel
from flows.reports.monitoring import MonitoringReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from tasks.cluster.monitoring_lock import lock_for_monitoring_removal, lock_monitoring_host
from tasks.config.cluster import Cluster
from tasks.monitoring.checks import check_members_scrapable, check_monitoring_host
from tasks.monitoring.facts import MonitoringFacts
from tasks.monitoring.files import monitoring_host, read_monitoring_inputs
from tasks.monitoring.plan import MonitoringChanges, diff_monitoring_host
from tasks.monitoring.removal import inspect_and_plan_monitoring_removal, plan_monitoring_removal
from tasks.monitoring.tasks import fetch_monitoring_releases, inspect_monitoring_host, read_scrape_targets
from tasks.pki.authority import load_ca_without_key
from tasks.plans.model import Plan, make_plan
from tasks.plans.phases import host_phase
from tasks.plans.render import publish_plan

FLOW = EnableMonitoring.flow.name


@cluster_flow(EnableMonitoring)
def enable_monitoring(cluster: Cluster, options: EnableMonitoring) -> MonitoringReport:
    host = monitoring_host(cluster).host
    if options.remove:
        return disable_monitoring(cluster, plan_only=options.plan_only)
    inputs = read_monitoring_inputs(cluster)
    facts = inspect_monitoring_host(cluster)

    def find_changes(facts: MonitoringFacts) -> MonitoringChanges:
        authority = load_ca_without_key(cluster)
        check_monitoring_host(cluster, facts, authority)
        return diff_monitoring_host(cluster, facts, inputs, authority)

    changes = find_changes(facts)
    plan = plan_monitoring(changes)
    publish_plan(plan)
    if changes.scrape_verification:
        check_members_scrapable(cluster, facts)
    if options.plan_only:
        return MonitoringReport(plan=PlanModel.from_plan(plan), applied=False)

    def replan(facts: MonitoringFacts) -> Plan:
        nonlocal changes  # another cluster's run may have installed newer programs meanwhile
        changes = find_changes(facts)
        return plan_monitoring(changes)

    lock = lock_monitoring_host(cluster, FLOW)
    outcome = apply_plan(cluster, plan, lock, replan, fetch_releases=fetch_monitoring_releases)
    plan = outcome.plan if outcome else plan
    targets = read_scrape_targets(changes.cluster)
    return MonitoringReport(plan=PlanModel.from_plan(plan), applied=not plan.empty, host=host.name, targets=targets)


def plan_monitoring(changes: MonitoringChanges) -> Plan:
    """The phases of enable-monitoring, in order. Those with nothing to change are left out."""
    phases = [
        host_phase("install-programs", "prepare the monitoring host", [*changes.accounts, *changes.installs]),
        # Each program's own tool checks a configuration before it replaces the current one.
        host_phase("configure-programs", "configure", [changes.client_certificate, *changes.configurations]),
        host_phase("start-programs", "start or reload", changes.starts),
        host_phase("verify-targets", "verify", [changes.scrape_verification]),
        host_phase("test-receivers", "test the receivers", [changes.receiver_test]),
    ]
    return make_plan(FLOW, changes.cluster.name, phases, changes.notes)


def disable_monitoring(cluster: Cluster, *, plan_only: bool) -> MonitoringReport:
    """Remove the cluster from its monitoring host; with the last cluster, also the programs."""
    plan = inspect_and_plan_monitoring_removal(cluster, FLOW)
    publish_plan(plan)
    if plan_only:
        return MonitoringReport(plan=PlanModel.from_plan(plan), applied=False)
    lock = lock_for_monitoring_removal(cluster, FLOW)
    outcome = apply_plan(cluster, plan, lock, partial(plan_monitoring_removal, cluster, FLOW))
    plan = outcome.plan if outcome else plan
    return MonitoringReport(plan=PlanModel.from_plan(plan), applied=not plan.empty)
