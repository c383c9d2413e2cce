"""bootstrap-cluster: set up a healthy TLS cluster on bare hosts, or update a cluster to match its file.

Manual equivalent: download the release, create the CA and the certificates, write env file and unit on every host,
start the members, wait until they are healthy, and check that etcdctl works.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated

from flows.declarations.clusters import BootstrapCluster
from flows.reports.common import MemberJson, PlannedJson, PlannedResult
from flows.reports.restore import RestoreResult, add_member_statuses, publish_restore_report
from flows.restoring.inputs import RestoreRequest, build_restore_inputs
from flows.restoring.plan import RestoreDraft, RestoreProgress, again, apply_restore, make_draft, run_hooks
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, run_draft
from tasks.cluster.advice import ACCEPT_EMPTY_CLUSTER, advise_next_step
from tasks.cluster.authority import ensure_operator_certificate
from tasks.cluster.data_dir_reader import restore_scratch_dir
from tasks.cluster.facts import add_lost_host_remedies, gather_all_facts, gather_certificate_facts, gather_facts
from tasks.cluster.inspect import (
    advise_from_live_state,
    advise_if_locked,
    check_not_running_elsewhere,
    find_newest_backup,
    inspect_members,
)
from tasks.cluster.locking import cluster_lock
from tasks.cluster.member_status import publish_member_table, require_healthy_members
from tasks.cluster.metrics import update_prometheus_targets
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.config.commands import set_current_cluster
from tasks.config.load import load_cluster
from tasks.errors import EtcdFlowsError, InputError, Refused, ReleaseError
from tasks.etcd.install import with_installed_version
from tasks.etcd.members import MemberStatus
from tasks.etcd.releases import fetch_etcd_releases
from tasks.findings import Finding, worst_finding_level
from tasks.hosts.facts import HostFacts
from tasks.members.bootstrap import ClusterIdentity, plan_bootstrap, plan_start_stopped_members
from tasks.members.defragment import NO_SAFETY_SNAPSHOT
from tasks.output import tables
from tasks.output.outputs import From
from tasks.output.progress import emit
from tasks.output.tables import Table
from tasks.output.units import plural
from tasks.pki.authority import load_ca_without_key
from tasks.plans import render
from tasks.plans.executor import run_stages
from tasks.plans.model import Plan, RunContext, make_plan
from tasks.plans.render import publish_plan
from tasks.preflight.checks import validate_waiver_names
from tasks.preflight.run import add_waiver_notes, check_no_host_errors, log_preflight_findings, run_preflight_checks
from tasks.restore.fetch_source import SnapshotChoice, check_store_configured, fetch_source, upload_pending_changes
from tasks.restore.hooks import RunHook, pending_hook_names, plan_post_verification_hooks
from tasks.ssh.parallel import ErrorsByHost
from tasks.timelines import rules

FLOW = BootstrapCluster.flow.name


@cluster_flow(BootstrapCluster)
def bootstrap_cluster(cluster: Cluster, options: BootstrapCluster) -> BootstrapResult | RestoreResult:
    waived = validate_waiver_names(options.waive)
    _check_words(options)
    spec = cluster
    owner, wanted = load_cluster(options.from_cluster).cluster if options.from_cluster else spec, _wanted(options)
    check_store_configured(owner, wanted)
    set_current_cluster(spec)
    spec, facts, unreachable = gather_facts(spec)
    wanted_version, spec = spec.release.version, with_installed_version(spec, facts)
    found = _around(spec, facts, unreachable)
    if not options.from_snapshot and (started := _start_with_data(found, unreachable, plan_only=options.plan_only)):
        return started
    if unreachable:
        findings = run_preflight_checks(spec, facts, unreachable, waived)
        log_preflight_findings(spec, findings)
        check_no_host_errors(findings, add_lost_host_remedies(spec, facts, unreachable))
    if options.from_snapshot:
        if (created := bootstrap_from_snapshot(found, options, waived, owner, wanted)) is not None:
            return created
    elif ACCEPT_EMPTY_CLUSTER not in options.accept:
        _refuse_lost(found)
    fresh = ClusterIdentity.generate()
    # Members that have just lost a leader elect another one meanwhile, and restart in another order.
    shown = draft_bootstrap(found if options.plan_only else inspect_members(spec, facts), fresh, options.accept)
    findings = () if shown.plan.empty else run_preflight_checks(spec, facts, {}, waived)
    findings += _missing_release(spec, shown.plan) if options.plan_only else ()
    plan = _name_upgrade(add_waiver_notes(shown.plan, findings), spec, wanted_version, plan_only=options.plan_only)
    publish_plan(plan)
    if findings:
        log_preflight_findings(spec, findings)
    if options.plan_only:
        return BootstrapResult(plan=plan, applied=False, findings=findings)
    check_no_host_errors(findings, {})
    first = () if spec.is_externally_managed or any(seen.state for seen in facts.values()) else _first_steps(spec)
    if done := apply_change(
        Change(spec, shown, lambda now: draft_bootstrap(inspect_members(spec, now), fresh, options.accept), _apply)
    ):
        plan = add_waiver_notes(done.plan, findings)
        facts = gather_certificate_facts(spec)
    if spec.monitoring_host or done:
        update_prometheus_targets(spec)
    members = require_healthy_members(spec)
    table = publish_member_table(spec, members, facts)
    return BootstrapResult(
        plan=plan, applied=not plan.empty, members=members, table=table, findings=findings, first_steps=first
    )


def _name_upgrade(plan: Plan, cluster: Cluster, wanted: str, *, plan_only: bool) -> Plan:
    """Add that the members keep their version; refuse if another one is all that the cluster file changes."""
    if cluster.is_externally_managed or cluster.release.version == wanted:
        return plan
    said, upgrade = f"the members have etcd {cluster.release.version}, the cluster file {wanted}", "upgrade-cluster"
    if plan.empty and not plan_only:
        raise Refused(said, state="nothing was changed", remedy=cluster.command(upgrade))
    return replace(plan, notes=(*plan.notes, f"{said}; to change that: {cluster.command(upgrade)}"))


def _around(cluster: Cluster, facts: Mapping[str, HostFacts], unreachable: ErrorsByHost) -> ClusterState:
    """What hosts and members report.

    Raises:
        Refused: There is no data, and only the tool that has set up etcd can create a new cluster.
    """
    found = inspect_members(cluster, facts, unreachable)
    if cluster.is_externally_managed and not found.current_timeline_number:
        raise advise_from_live_state(found).to_error()
    return found


def _missing_release(cluster: Cluster, plan: Plan) -> tuple[Finding, ...]:
    """Download what the hosts will need, which is the first step after the plan."""
    try:
        fetch_etcd_releases(cluster, plan)
    except ReleaseError as error:
        return (Finding("error", "release", error.message, None, error.remedy or ""),)
    return ()


def _first_steps(cluster: Cluster) -> tuple[str, ...]:
    """What to do with a new cluster."""
    connect = f"to connect an application: {cluster.command('client-certificate', 'my-app')}"
    backup = cluster.command("snapshot-backup")
    without = f"there are no backups: add snapshots.stores to the cluster file, then run: {backup}"
    return connect, f"to take the first backup: {backup}" if cluster.snapshots.stores else without


def _apply(draft: Draft, materials: RunContext) -> Draft:
    """Apply the plan. Hooks that start the clients after a restore, and did not run, are run last."""
    hooks = [phase for phase in draft.plan.phases if any(isinstance(step.action, RunHook) for step in phase.steps)]
    ensure_operator_certificate(materials.cluster, materials.authority)
    run_stages([stage for stage in draft.plan.stages if stage.phases[0] not in hooks], materials)
    for phase in hooks:
        run_hooks(phase, materials, RestoreProgress())
    return draft


def _refuse_lost(found: ClusterState) -> None:
    """Refuse to create an empty cluster if all hosts are new, but there are backups of this cluster.

    Clients would use the empty cluster immediately. If the stores can't be read, a CA on this machine shows that the
    cluster has existed.
    """
    if found.current_timeline_number:
        return
    backup = find_newest_backup(found.cluster)
    if backup and not backup.stores_empty and (not backup.problem or load_ca_without_key(found.cluster)):
        raise advise_next_step(found, backup).to_error()


def _check_words(options: BootstrapCluster) -> None:
    accepted = {*options.accept} - {NO_SAFETY_SNAPSHOT, ACCEPT_EMPTY_CLUSTER}  # the first is for a full database
    if any((options.from_cluster, options.store, options.clone, accepted)) and not options.from_snapshot:
        raise InputError(
            f"--from-cluster, --store, --clone and --accept (except {NO_SAFETY_SNAPSHOT} and "
            f"{ACCEPT_EMPTY_CLUSTER}) require --from-snapshot",
            remedy="add --from-snapshot latest, or omit these options",
        )


def _start_with_data(found: ClusterState, unreachable: ErrorsByHost, *, plan_only: bool) -> BootstrapResult | None:
    """Start members that have data although other hosts are lost or need more: this may restore the quorum.

    Returns:
        The plan, if only that is wanted; None if there is no such member, or no such host.

    Raises:
        Refused: The members were started; the error says what the other hosts need.
    """
    spec = found.cluster
    steps, then = rules.sequence(found.observed, rules.next_start_step)
    if not steps or rules.advise_recovery(then) == "healthy" or found.blocking_errors or found.unmounted:
        return None
    check_not_running_elsewhere(found, [step.host.name for step in steps])
    shown = Draft(plan_start_stopped_members(found))
    publish_plan(shown.plan)
    if plan_only:
        return BootstrapResult(plan=shown.plan, applied=False)

    def draft(facts: Mapping[str, HostFacts]) -> Draft:
        now = inspect_members(spec, facts, unreachable)
        return Draft(
            plan_start_stopped_members(now) if rules.next_start_step(now.observed) else make_plan(FLOW, spec.name, ())
        )

    reachable = spec.with_only_hosts(found.facts)
    apply_change(Change(reachable, shown, draft, run_draft, cluster_lock(reachable, FLOW)))
    started = ", ".join(dict.fromkeys(step.host.name for step in steps))
    raise advise_from_live_state(inspect_members(spec, gather_all_facts(reachable), unreachable)).to_error(
        f"started: {started}"
    )


def draft_bootstrap(found: ClusterState, fresh: ClusterIdentity, accept: Collection[str] = ()) -> Draft:
    """Plan the bootstrap from what hosts and members report."""
    spec, facts = found.cluster, found.facts
    check_not_running_elsewhere(found, facts)
    try:
        pki, plan = plan_bootstrap(found, load_ca_without_key(spec), fresh, accept)
    except EtcdFlowsError as error:
        if wait := advise_if_locked(found):
            raise wait.to_error() from error
        raise
    left = pending_hook_names(facts, spec)
    phases = [*plan.stages, *([plan_post_verification_hooks(spec, left)] if left else [])]
    return Draft(make_plan(plan.flow, plan.cluster, phases, plan.notes), pki)


class BootstrapJson(PlannedJson):
    """Output of bootstrap-cluster."""

    members: list[MemberJson]
    preflight: Annotated[list[Finding], From("findings")]


@dataclass(frozen=True)
class BootstrapResult(PlannedResult):
    """Result of bootstrap-cluster."""

    shape = BootstrapJson
    members: tuple[MemberStatus, ...] = ()
    table: Table | None = None
    findings: tuple[Finding, ...] = ()
    first_steps: tuple[str, ...] = ()

    @property
    def exit_code(self) -> int:
        """3 for a plan that the preflight checks would refuse; otherwise 0, since all other failures raise an error."""
        return 3 if worst_finding_level(self.findings) == "error" else 0

    def as_text(self) -> str:
        """Human-readable text."""
        if self.table is None:
            advice = tables.format_remedies(self.plan.cluster, [one for one in self.findings if one.level == "error"])
            refused = [render.as_text(self.plan), "this plan would be refused; what to do first:", *advice]
            return "\n".join(refused) if self.exit_code else self.summary()
        leader = next((member.name for member in self.members if member.is_leader), "none")
        done = f"cluster is healthy ({plural(len(self.members), 'member')}, leader {leader})"
        head = done if self.applied else "nothing to do: the cluster matches its file"
        lines = [f"{self.plan.cluster}: {head}", "", tables.format_text_table(self.table), *render.notes(self.plan)]
        return "\n".join([*lines, *(["", *self.first_steps] if self.first_steps else [])])


def _wanted(options: BootstrapCluster) -> SnapshotChoice:
    """The snapshot, or the file if it is one."""
    name = options.from_snapshot
    if "/" in name or (name and Path(name).is_file()):
        return SnapshotChoice(file=name, store=options.store, option="--from-snapshot")
    return SnapshotChoice(name, store=options.store, option="--from-snapshot")


def bootstrap_from_snapshot(
    found: ClusterState,
    options: BootstrapCluster,
    waived: Iterable[str],
    owner: Cluster,
    wanted: SnapshotChoice,
) -> RestoreResult | None:
    """Create the cluster from a snapshot: the same as a restore, on hosts without data.

    A *clone* is a separate cluster with the data of a snapshot. It gets its own identity, and its revisions are not
    raised, since no client knows them.

    Args:
        owner: The cluster that the snapshot is from.

    Returns:
        None if the cluster was created from a snapshot earlier; the ordinary bootstrap then does the rest.

    Raises:
        Refused: The hosts already have other data, or a check of the snapshot or a host failed.
    """
    cluster, facts = found.cluster, found.facts
    if found.current_timeline_number:
        made = found.find_timeline(found.current_timeline_number)
        if made and made.source.kind in ("snapshot", "file") and made.clone == options.clone:
            emit("info", f"this cluster was already created from {made.source.name}")
            return None
        data = ("--file", wanted.file) if wanted.file else ("--snapshot", wanted.snapshot)
        raise Refused(
            "these hosts already have the data of a cluster",
            remedy=f"to keep it: {cluster.command('bootstrap-cluster')}; to replace it with a snapshot's: "
            f"{cluster.command('disaster-restore', *data, '--plan')}",
        )
    accept = (*options.accept, "other-cluster", "no-bump") if options.clone else options.accept
    course = RestoreProgress()
    with restore_scratch_dir(cluster) as scratch:
        upload_pending_changes(owner, wanted)
        set_current_cluster(owner)
        obtained = fetch_source(owner, wanted, accept, scratch)
        set_current_cluster(cluster)
        request = RestoreRequest(accept, clone=options.clone, creates_cluster=True)
        inputs, found = build_restore_inputs(found, obtained, request, scratch, named=True, flow=FLOW)
        shown = make_draft(inputs, found)
        findings = run_preflight_checks(cluster, facts, {}, waived)
        log_preflight_findings(cluster, findings)
        plan = add_waiver_notes(shown.plan, findings)
        publish_plan(plan)
        if options.plan_only:
            return RestoreResult(plan, applied=False)
        check_no_host_errors(findings, {})
        change = Change(found.cluster, shown, partial(again, inputs), partial(_create, course=course), exact=True)
        return apply_change(change) or RestoreResult(plan, applied=False)


def _create(draft: RestoreDraft, materials: RunContext, course: RestoreProgress) -> RestoreResult:
    ensure_operator_certificate(materials.cluster, materials.authority)
    apply_restore(draft, materials, course)
    timeline = draft.inputs.restoration.timeline
    result = add_member_statuses(RestoreResult(draft.plan, True, timeline, course), materials.cluster)
    publish_restore_report(result)
    update_prometheus_targets(materials.cluster)
    return result
