"""enable-monitoring: switch on the members' metrics, set up Prometheus, Alertmanager and Grafana, and test them.

Manual equivalent: add the metrics URL to each member and restart it, install the programs, write their units, add the
cluster's targets and alert rules, add Grafana's data source and dashboards, and send a test alert.

Prefect entrypoint: ``flows.enable_monitoring.enable_monitoring``
In a checkout, also: ``flows/enable_monitoring.py:enable_monitoring``
"""

from functools import partial

from flows.declarations.clusters import EnableMonitoring
from flows.reports.common import PlanModel
from flows.reports.monitoring import MonitoringReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from flows.runtime.outdated_file import record_before_changes, record_file_on_hosts
from tasks.base.config.cluster import Cluster
from tasks.data.clients.live_users import is_auth_enabled
from tasks.data.clients.metrics_access import check_prometheus_cannot_write
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState
from tasks.health.advice.live import diagnose_cluster
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.plans.model import Plan, concatenate_plans, make_plan
from tasks.machines.plans.phases import host_phase
from tasks.machines.plans.render import publish_plan
from tasks.operations.monitoring.access import describe_monitoring_access
from tasks.operations.monitoring.checks import check_members_scrapable, check_monitoring_host, is_monitored
from tasks.operations.monitoring.facts import MonitoringFacts
from tasks.operations.monitoring.files import monitoring_host, read_monitoring_inputs
from tasks.operations.monitoring.lock import lock_for_monitoring_removal, lock_monitoring_host
from tasks.operations.monitoring.member_metrics import plan_member_metrics, reporting_changed_members
from tasks.operations.monitoring.plan import MonitoringChanges, diff_monitoring_host
from tasks.operations.monitoring.removal import inspect_and_plan_monitoring_removal, plan_monitoring_removal
from tasks.operations.monitoring.tasks import fetch_monitoring_releases, inspect_monitoring_host, read_scrape_targets

FLOW = EnableMonitoring.flow.name


@cluster_flow(EnableMonitoring)
def enable_monitoring(cluster: Cluster, options: EnableMonitoring) -> MonitoringReport:
    host = monitoring_host(cluster).host
    if options.remove:
        return disable_monitoring(cluster, plan_only=options.plan_only)
    inputs = read_monitoring_inputs(cluster)
    state = inspect_cluster(cluster)
    recover_ca(cluster, state.facts)  # on a machine that lacks it
    facts = inspect_monitoring_host(cluster)
    if state.quorum is None and not is_monitored(cluster, facts):
        raise diagnose_cluster(state).to_error("nothing was changed; monitoring would send alerts at once")
    if state.quorum:
        check_prometheus_cannot_write(cluster, is_auth_enabled=is_auth_enabled(state))
    monitored_cluster = cluster

    def plan_host(facts: MonitoringFacts) -> Plan:
        nonlocal monitored_cluster  # another cluster's run may have installed newer programs
        authority = load_ca_without_key(cluster)
        check_monitoring_host(cluster, facts, authority)
        changes = diff_monitoring_host(cluster, facts, inputs, authority)
        monitored_cluster = changes.cluster
        return plan_monitoring(changes)

    member_plan = plan_member_metrics(state, FLOW, load_ca_without_key(cluster))
    host_plan = plan_host(facts)
    plan = concatenate_plans(member_plan, host_plan)
    publish_plan(plan)
    check_needs(cluster, member_plan, state.facts, plan_only=options.plan_only)
    check_needs(cluster, host_plan, {}, plan_only=options.plan_only, fetch_releases=fetch_monitoring_releases)
    if options.plan_only:
        if member_plan.empty and not host_plan.empty:
            check_members_scrapable(cluster, facts)
        return MonitoringReport(plan=PlanModel.from_plan(plan), applied=False)

    if not member_plan.empty:
        fetch_monitoring_releases(cluster, host_plan)  # first: if that fails, no member was restarted
        switch_on_metrics(state, member_plan)
    if not host_plan.empty:
        check_members_scrapable(cluster, facts)
        lock = lock_monitoring_host(cluster, FLOW)
        with reporting_changed_members(member_plan):
            apply_plan(cluster, host_plan, lock, plan_host, fetch_releases=fetch_monitoring_releases)
    record_file_on_hosts(state)
    return MonitoringReport(
        plan=PlanModel.from_plan(plan),
        applied=not plan.empty,
        host=host.name,
        targets=read_scrape_targets(monitored_cluster),
        access=describe_monitoring_access(cluster),
    )


def switch_on_metrics(state: ClusterState, plan: Plan) -> None:
    """Restart the members with their metrics, one at a time, under the cluster's lock."""
    cluster = state.cluster
    authority = load_ca_without_key(cluster)
    lock = cluster_lock(cluster, FLOW)
    apply_plan(
        cluster,
        plan,
        lock,
        lambda facts: plan_member_metrics(refresh_state(state, facts), FLOW, authority),
        while_applying=record_before_changes(state),
    )


def plan_monitoring(changes: MonitoringChanges) -> Plan:
    """The phases on the monitoring host, in order. Those with nothing to change are left out."""
    credentials = [changes.client_certificate, changes.grafana_password]
    phases = [
        host_phase("remove-grafana", "remove Grafana", [changes.grafana_removal]),
        host_phase("install-programs", "prepare the monitoring host", [*changes.accounts, *changes.installs]),
        # Each program's own tool checks a configuration before it replaces the current one.
        host_phase("configure-programs", "configure the monitoring", [*credentials, *changes.configurations]),
        host_phase("start-programs", "start or reload the monitoring", changes.starts),
        host_phase("verify-targets", "verify that Prometheus scrapes the members", [changes.scrape_verification]),
        host_phase("verify-grafana", "verify Grafana", [changes.grafana_verification]),
        host_phase("test-receivers", "test the receivers", [changes.receiver_test]),
    ]
    return make_plan(FLOW, changes.cluster.name, phases, changes.notes)


def disable_monitoring(cluster: Cluster, *, plan_only: bool) -> MonitoringReport:
    """Remove the cluster from its monitoring host; with the last cluster, also the programs."""
    inspect_cluster(cluster)  # the hosts know whether the cluster file is outdated
    plan = inspect_and_plan_monitoring_removal(cluster, FLOW)
    publish_plan(plan)
    if plan_only:
        return MonitoringReport(plan=PlanModel.from_plan(plan), applied=False)
    lock = lock_for_monitoring_removal(cluster, FLOW)
    outcome = apply_plan(cluster, plan, lock, partial(plan_monitoring_removal, cluster, FLOW))
    plan = outcome.plan if outcome else plan
    return MonitoringReport(plan=PlanModel.from_plan(plan), applied=not plan.empty)
