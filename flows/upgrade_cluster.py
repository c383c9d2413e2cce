"""upgrade-cluster: move a cluster to the etcd version in its file, one minor version at a time.

Manual equivalent: read the release notes, take a snapshot, install the new programs next to the old ones, and restart
one member after the other, the leader last. Wait until each is healthy; otherwise, roll back. Take another snapshot.

Prefect entrypoint: ``flows.upgrade_cluster.upgrade_cluster``
In a checkout, also: ``flows/upgrade_cluster.py:upgrade_cluster``
"""

from collections.abc import Collection
from functools import partial

from flows.declarations.clusters import UpgradeCluster
from flows.reports.common import PlanModel
from flows.reports.upgrade import UpgradeReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from flows.runtime.outdated_file import record_before_changes
from tasks.base.config.cluster import Cluster
from tasks.base.overrides import Override
from tasks.data.cluster.facts import add_lost_host_remedies, raise_host_errors
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.safety_snapshot import plan_final_backup
from tasks.data.cluster.state import ClusterState
from tasks.machines.plans.model import Phase, Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.shared_steps.phases import plan_hash_comparison
from tasks.operations.upgrades import phases
from tasks.operations.upgrades.recovery import plan_upgrade_repair, roll_back_all_members
from tasks.operations.upgrades.verification import (
    verify_and_publish_members,
    verify_members_unchanged,
    verify_upgrade_repair,
    verify_version_change,
)
from tasks.operations.upgrades.versions import (
    VersionChange,
    check_no_downgrade,
    check_target_version_set,
    find_version_changes,
    upgrade_notes,
)

FLOW = UpgradeCluster.flow.name


@cluster_flow(UpgradeCluster)
def upgrade_cluster(cluster: Cluster, options: UpgradeCluster) -> UpgradeReport:
    check_target_version_set(cluster)
    state = inspect_cluster(cluster)
    cluster = state.cluster
    raise_host_errors(add_lost_host_remedies(cluster, state.facts, dict(state.host_errors)))
    plan = plan_upgrade(state, options.accept)
    if not options.downgrade:
        check_no_downgrade(state)
    publish_plan(plan)
    fetch_releases = partial(phases.fetch_upgrade_releases, state)
    check_needs(cluster, plan, state.facts, plan_only=options.plan_only, fetch_releases=fetch_releases)
    if options.plan_only or plan.empty:
        return UpgradeReport(plan=PlanModel.from_plan(plan), applied=False, version=cluster.release.version)

    apply_plan(
        cluster,
        plan,
        cluster_lock(cluster, FLOW),
        lambda facts: plan_upgrade(refresh_state(state, facts), options.accept),
        fetch_releases=fetch_releases,
        while_applying=record_before_changes(state),
    )
    verify_and_publish_members(cluster)
    return UpgradeReport(plan=PlanModel.from_plan(plan), applied=True, version=cluster.release.version)


def plan_upgrade(state: ClusterState, accept: Collection[str] = ()) -> Plan:
    """The rehearsal, then one stage for each version. After each stage the rest is planned again: the leader changes.

    Raises:
        Refused: The members are not healthy, or the version must not be used.
    """
    cluster = state.cluster
    if changes := find_version_changes(state):
        rehearsal = Stage(
            phases.plan_rehearsal(state, changes, accept),
            plan_remaining=lambda _: _plan_rest(verify_members_unchanged(state), accept),
        )
        stages = [plan_version_stage(state, change, accept, is_last=change is changes[-1]) for change in changes]
        return make_plan(
            FLOW,
            cluster.name,
            [rehearsal, *stages, plan_final_backup(state, "the upgrade")],
            upgrade_notes(changes),
        )

    repair = Stage(
        *plan_upgrade_repair(state), plan_remaining=lambda _: _plan_rest(verify_upgrade_repair(state), accept)
    )
    notes = [f"afterwards, the upgrade to etcd {cluster.release.version} is planned again"] if repair.phases else []
    return make_plan(FLOW, cluster.name, [repair], notes)


def plan_version_stage(state: ClusterState, change: VersionChange, accept: Collection[str], *, is_last: bool) -> Stage:
    """The stage for one version. If it fails, all members are rolled back to the previous one."""
    members = [host.name for host in state.cluster.hosts]
    final_comparison = [plan_hash_comparison("compare the data of the members again", members)] if is_last else []
    final_backup = [plan_final_backup(state, "the upgrade")] if is_last else []
    return Stage(
        plan_hash_comparison("compare the data of the members", members),
        phases.plan_snapshot_before_upgrade(state, accept),
        *plan_version_change(change),
        *final_comparison,
        title=f"from etcd {change.previous_version} to {change.version}",
        on_failure=roll_back_all_members(state, change, plan_version_change),
        plan_remaining=lambda _: (*_plan_rest(verify_version_change(state, change.version), accept), *final_backup),
    )


def _plan_rest(state: ClusterState, accept: Collection[str]) -> tuple[Stage, ...]:
    return plan_upgrade(state, [*accept, Override.NO_REHEARSAL]).stages


def plan_version_change(change: VersionChange) -> list[Phase]:
    """Move all members to one version; a rollback takes the same phases."""
    return [
        phases.plan_prepared_restart_cleanup(change.cluster, change.running_versions, change.facts),
        phases.plan_installation(change),
        *phases.plan_preparation_for_etcd_3_6(change),
        *phases.plan_downgrade_switch(change),
        *phases.plan_restarts_with_new_version(change),  # one member at a time, the leader last
        *phases.plan_wait_for_new_format(change),
    ]
