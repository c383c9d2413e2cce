"""upgrade-cluster: move a cluster to the etcd version in its file, one minor version at a time.

Manual equivalent: read the release notes, take a snapshot, install the new programs next to the old ones, and restart
one member after the other, the leader last. Wait until each is healthy; otherwise, roll back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from flows.declarations.clusters import UpgradeCluster
from flows.reports.common import PlannedResult
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, one_for_all
from tasks.cluster.facts import add_lost_host_remedies, gather_all_facts, gather_facts
from tasks.cluster.inspect import inspect_members
from tasks.cluster.member_status import get_member_statuses, publish_member_table, require_healthy_members
from tasks.cluster.quorum import CompareMemberHashes
from tasks.cluster.safety_snapshot import check_safety_snapshot_store, take_safety_snapshot
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.config.release import DEFAULT_ETCD_VERSION
from tasks.errors import EtcdFlowsError, HealthCheckFailed, InputError, LockLost, Refused, TransientHostError
from tasks.etcd.versions import minor_version_of, parse_version
from tasks.hosts.facts import HostFacts
from tasks.output.progress import emit
from tasks.output.units import format_duration
from tasks.plans.executor import run_phase
from tasks.plans.model import Phase, RunContext, make_plan
from tasks.plans.render import publish_plan
from tasks.preflight.run import check_no_host_errors
from tasks.upgrades.plan import SnapshotBeforeUpgrade, VersionChange, plan_upgrade, upgrade_notes
from tasks.upgrades.rehearsal import rehearse_upgrade

FLOW = UpgradeCluster.flow.name
#: The safety check to override to upgrade without a rehearsal.
NO_REHEARSAL = "no-rehearsal"


@cluster_flow(UpgradeCluster)
def upgrade_cluster(cluster: Cluster, options: UpgradeCluster) -> UpgradeResult:
    spec = cluster
    if not spec.release.version_set:
        remedy = f'add `version: "{DEFAULT_ETCD_VERSION}"` below `etcd`'
        raise InputError("the cluster file does not say to which version of etcd to upgrade", remedy=remedy)
    emit("phase", "check hosts and members")
    spec, facts, unreachable = gather_facts(spec)
    check_no_host_errors((), add_lost_host_remedies(spec, facts, unreachable))
    shown = draft_upgrade(spec, facts)
    _refuse_downgrade(shown, options)
    publish_plan(shown.plan)
    if shown.stages:
        check_safety_snapshot_store(spec, options.accept)
    if options.plan_only:
        return UpgradeResult(shown.plan, applied=False)
    if shown.rehearsed and NO_REHEARSAL not in options.accept:
        _rehearse(spec, facts, shown.stages)
    apply = partial(_apply, accept=options.accept)
    done = apply_change(Change(spec, shown, partial(draft_upgrade, spec), apply))
    if done:
        publish_member_table(spec, require_healthy_members(spec), gather_all_facts(spec))
    return UpgradeResult(shown.plan, done is not None, spec.release.version)


@dataclass(frozen=True)
class UpgradeResult(PlannedResult):
    """Result of upgrade-cluster, with the version that all members have."""

    version: str = ""

    def as_text(self) -> str:
        """Human-readable text."""
        return f"{self.plan.cluster}: all members run etcd {self.version}" if self.applied else self.summary()


def _refuse_downgrade(draft: UpgradeDraft, options: UpgradeCluster) -> None:
    """Refuse a downgrade without ``--downgrade``: the cluster file may be an old copy."""
    newest = max((status.version for status in draft.found.statuses.values()), key=parse_version)
    wanted = draft.found.cluster.release.version
    if parse_version(newest) > parse_version(wanted) and not options.downgrade:
        raise Refused(
            f"this would be a downgrade: members run etcd {newest}, the cluster file has {wanted}",
            state="nothing was changed",
            remedy=draft.found.cluster.command(FLOW, "--downgrade", "--plan"),
        )


@dataclass(frozen=True)
class UpgradeDraft(Draft):
    """The plan of an upgrade."""

    found: ClusterState = field(kw_only=True)
    stages: tuple[VersionChange, ...] = field(kw_only=True)

    @property
    def rehearsed(self) -> bool:
        """Whether to rehearse it first: a new minor version, if no member has it yet."""
        running = {status.version for status in self.found.statuses.values()}
        lines = [minor_version_of(version) for version in (*running, *(stage.version for stage in self.stages))]
        return len(running) == 1 and lines[0] < lines[-1]


def _rehearse(cluster: Cluster, facts: Mapping[str, HostFacts], stages: tuple[VersionChange, ...]) -> None:
    """Upgrade copies of the members' data first.

    Raises:
        Refused: The upgrade would fail, or could not be rehearsed.
    """
    emit("phase", "rehearse the upgrade with copies of the members' data")
    without = f"to upgrade without a rehearsal: --accept {NO_REHEARSAL}"
    versions = [stages[0].previous_version, *(stage.version for stage in stages)]
    try:
        found = rehearse_upgrade(cluster, facts, versions, place=cluster.drill_host)
    except EtcdFlowsError as error:
        why = f"the upgrade could not be rehearsed: {error.message}"
        remedy = f"{error.remedy or 'run it again'}; {without}"
        raise Refused(why, host=error.host, state="no member was changed", remedy=remedy) from error
    if not found.ok:
        why = found.failure or next(one.differences for one in found.versions if one.differences)
        remedy = f"keep the current version, and correct the cause; {without}"
        raise Refused(
            f"the upgrade failed with copies of the data: {why}", state="no member was changed", remedy=remedy
        )
    if found.snapshot_only_reason:
        emit("warning", f"rehearsed only with a snapshot on one member: {found.snapshot_only_reason}")
    longest = max(seconds for one in found.versions for _, seconds in one.restart_seconds)
    emit("info", f"the upgrade works with copies of the data; the slowest restart took {format_duration(longest)}")


def draft_upgrade(cluster: Cluster, facts: Mapping[str, HostFacts]) -> UpgradeDraft:
    """Plan the way to the cluster's version."""
    found = inspect_members(cluster, facts)
    stages = plan_upgrade(found)
    phases = [replace(one, name=f"etcd {stage.version}: {one.name}") for stage in stages for one in stage.phases]
    draft = UpgradeDraft(make_plan(FLOW, cluster.name, phases), found=found, stages=stages)
    where = cluster.drill_host.host.name if cluster.drill_host else "this machine"
    first = (f"the upgrade is first rehearsed with copies of the members' data on {where}",) if draft.rehearsed else ()
    return replace(draft, plan=replace(draft.plan, notes=(*upgrade_notes(found, stages), *first)))


def _apply(draft: UpgradeDraft, materials: RunContext, accept: Collection[str]) -> UpgradeDraft:
    """Apply one stage after the other; each is planned again, since another member may lead by then."""
    cluster, members = materials.cluster, _members(draft)
    while draft.stages:
        stage = draft.stages[0]
        for phase in stage.phases:
            try:
                _run(phase, draft.found, materials, accept)
            except (LockLost, TransientHostError):  # the next run continues
                raise
            except EtcdFlowsError as error:
                if phase.undo:  # a member was restarted, and has the previous version again
                    _go_back(stage, cluster, materials, error)
                raise
        draft = draft_upgrade(cluster, gather_all_facts(cluster))
        if draft.stages and draft.stages[0].version == stage.version:
            remedy = "check how the unit starts etcd: `systemctl cat etcd`"
            raise HealthCheckFailed(f"all members were restarted, but not all run etcd {stage.version}", remedy=remedy)
    if _members(draft) != members:
        remedy = f"see the member list: {cluster.command('etcdctl', '--', 'member', 'list')}"
        raise HealthCheckFailed("the member list is not the same as before the upgrade", remedy=remedy)
    return draft


def _members(draft: UpgradeDraft) -> set[tuple[str, bool]]:
    return {(one.member_id, one.learner) for one in draft.found.quorum.members} if draft.found.quorum else set()


def _run(phase: Phase, found: ClusterState, materials: RunContext, accept: Collection[str]) -> None:
    if any(isinstance(step.action, SnapshotBeforeUpgrade) for step in phase.steps):
        with one_for_all(phase, materials):
            take_safety_snapshot(found, accept, "before an upgrade of etcd")
    elif phase.steps:
        run_phase(phase, materials)


def _go_back(stage: VersionChange, cluster: Cluster, materials: RunContext, error: EtcdFlowsError) -> None:
    """Return all members to the previous version, as long as one of them has it; the error then says so."""
    error.remedy = f"correct the cause, which is in etcd's log on {error.host}"
    error.command = cluster.command(FLOW)
    facts = gather_all_facts(cluster)
    running = {status.version for status in get_member_statuses(cluster, facts).values()}
    if running == {stage.previous_version} or stage.previous_version not in running:
        return
    emit("phase", f"roll back to etcd {stage.previous_version}")
    try:
        for back in draft_upgrade(cluster.with_version(stage.previous_version), facts).stages:
            for phase in back.phases:
                if not any(
                    isinstance(step.action, SnapshotBeforeUpgrade | CompareMemberHashes) for step in phase.steps
                ):
                    run_phase(phase, materials)
    except EtcdFlowsError as second:
        error.state = f"members run etcd {', '.join(sorted(running))}; going back failed as well: {second.message}"
        return
    error.state = f"all members run etcd {stage.previous_version} again, and are healthy"
