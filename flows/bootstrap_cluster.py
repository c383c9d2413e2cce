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
from flows.restoring.inputs import RestoreRequest, new_inputs
from flows.restoring.plan import RestoreDraft, RestoreProgress, again, apply_restore, make_draft, run_hooks
from flows.restoring.report import RestoreResult, publish_restore, with_members
from flows.restoring.source import SnapshotChoice, check_store, obtain, scratch_of, store_waiting_changes
from flows.steps.cluster_flow import cluster_flow
from flows.steps.members import (
    advise_now,
    advise_to_wait,
    look_around,
    newest_backup,
    publish_members,
    refuse_running_elsewhere,
    watch_members,
)
from flows.steps.metrics import update_targets
from flows.steps.observe import Errors, look, observe_all, observe_certificates, or_replace
from flows.steps.preflight import preflight, refuse_errors, show, with_waivers
from flows.steps.prepare import fetch_releases, keep_operator_client, known_authority, load
from flows.steps.reporting import publish_plan
from flows.steps.results import MemberJson, PlannedJson, PlannedResult
from flows.steps.runner import Change, Draft, apply_change, cluster_lock, run_draft
from flows.steps.snapshots import CONSENT, run_with_history
from tasks.config.cluster import Cluster
from tasks.config.commands import set_cluster
from tasks.config.load import load_cluster
from tasks.errors import EtcdFlowsError, InputError, Refused, ReleaseError
from tasks.etcd.install import keep_version
from tasks.etcd.members import MemberStatus
from tasks.findings import Finding, worst
from tasks.hosts.facts import HostFacts
from tasks.members.advice import EMPTY, advise
from tasks.members.bootstrap import Fresh, plan_bootstrap, plan_starts
from tasks.members.situation import Situation
from tasks.plan import Materials, Plan, make_plan
from tasks.preflight.checks import check_waivers
from tasks.reporting import plans, tables
from tasks.reporting.human import plural
from tasks.reporting.outputs import From
from tasks.reporting.progress import emit
from tasks.reporting.tables import Table
from tasks.restore.hooks import RunHook, after_verification, pending
from tasks.timelines import rules

FLOW = BootstrapCluster.flow.name


@cluster_flow(BootstrapCluster)
def bootstrap_cluster(cluster: str, options: BootstrapCluster) -> BootstrapResult | RestoreResult:
    waived = check_waivers(options.waive)
    _check_words(options)
    spec = load(cluster, options)
    owner, wanted = load_cluster(options.from_cluster).cluster if options.from_cluster else spec, _wanted(options)
    check_store(owner, wanted)
    set_cluster(spec)
    spec, facts, unreachable = look(spec)
    wanted_version, spec = spec.release.version, keep_version(spec, facts)
    found = _around(spec, facts, unreachable)
    if not options.from_snapshot and (started := _start_with_data(found, unreachable, plan_only=options.plan_only)):
        return started
    if unreachable:
        findings = preflight(spec, facts, unreachable, waived)
        show(spec, findings)
        refuse_errors(findings, or_replace(spec, facts, unreachable))
    if options.from_snapshot:
        if (created := bootstrap_from_snapshot(found, options, waived, owner, wanted)) is not None:
            return created
    elif EMPTY not in options.accept:
        _refuse_lost(found)
    fresh = Fresh.choose()
    # Members that have just lost a leader elect another one meanwhile, and restart in another order.
    shown = draft_bootstrap(found if options.plan_only else look_around(spec, facts), fresh)
    findings = () if shown.plan.empty else preflight(spec, facts, {}, waived)
    findings += _missing_release(spec, shown.plan) if options.plan_only else ()
    plan = _name_upgrade(with_waivers(shown.plan, findings), spec, wanted_version, plan_only=options.plan_only)
    publish_plan(plan)
    if findings:
        show(spec, findings)
    if options.plan_only:
        return BootstrapResult(plan=plan, applied=False, findings=findings)
    refuse_errors(findings, {})
    apply = partial(_apply, accept=options.accept)
    first = () if spec.keeps_setup or any(seen.state for seen in facts.values()) else _first_steps(spec)
    if done := apply_change(Change(spec, shown, lambda now: draft_bootstrap(look_around(spec, now), fresh), apply)):
        plan = with_waivers(done.plan, findings)
        facts = observe_certificates(spec)
    if spec.watch or done:
        update_targets(spec)
    members = watch_members(spec)
    table = publish_members(spec, members, facts)
    return BootstrapResult(
        plan=plan, applied=not plan.empty, members=members, table=table, findings=findings, first_steps=first
    )


def _name_upgrade(plan: Plan, cluster: Cluster, wanted: str, *, plan_only: bool) -> Plan:
    """Add that the members keep their version; refuse if another one is all that the cluster file changes."""
    if cluster.keeps_setup or cluster.release.version == wanted:
        return plan
    said, upgrade = f"the members have etcd {cluster.release.version}, the cluster file {wanted}", "upgrade-cluster"
    if plan.empty and not plan_only:
        raise Refused(said, state="nothing was changed", remedy=cluster.command(upgrade))
    return replace(plan, notes=(*plan.notes, f"{said}; to change that: {cluster.command(upgrade)}"))


def _around(cluster: Cluster, facts: Mapping[str, HostFacts], unreachable: Errors) -> Situation:
    """What hosts and members report.

    Raises:
        Refused: There is no data, and only the tool that has set up etcd can create a new cluster.
    """
    found = look_around(cluster, facts, unreachable)
    if cluster.keeps_setup and not found.current:
        raise advise_now(found).refusal()
    return found


def _missing_release(cluster: Cluster, plan: Plan) -> tuple[Finding, ...]:
    """Download what the hosts will need, which is the first step after the plan."""
    try:
        fetch_releases(cluster, plan)
    except ReleaseError as error:
        return (Finding("error", "release", error.message, None, error.remedy or ""),)
    return ()


def _first_steps(cluster: Cluster) -> tuple[str, ...]:
    """What to do with a new cluster."""
    connect = f"to connect an application: {cluster.command('client-certificate', 'my-app')}"
    backup = cluster.command("snapshot-backup")
    without = f"there are no backups: add snapshots.stores to the cluster file, then run: {backup}"
    return connect, f"to take the first backup: {backup}" if cluster.snapshots.stores else without


def _apply(draft: Draft, materials: Materials, accept: Collection[str]) -> Draft:
    """Apply the plan. Hooks that start the clients after a restore, and did not run, are run last."""
    hooks = [phase for phase in draft.plan.phases if any(isinstance(step.action, RunHook) for step in phase.steps)]
    rest = tuple(phase for phase in draft.plan.phases if phase not in hooks)
    run_with_history(replace(draft, plan=replace(draft.plan, phases=rest)), materials, accept=accept)
    for phase in hooks:
        run_hooks(phase, materials, RestoreProgress())
    return draft


def _refuse_lost(found: Situation) -> None:
    """Refuse to create an empty cluster if all hosts are new, but there are backups of this cluster.

    Clients would use the empty cluster immediately. If the stores can't be read, a CA on this machine shows that the
    cluster has existed.
    """
    if found.current:
        return
    backup = newest_backup(found.cluster)
    if backup and not backup.empty and (not backup.problem or known_authority(found.cluster)):
        raise advise(found, backup).refusal()


def _check_words(options: BootstrapCluster) -> None:
    accepted = {*options.accept} - {CONSENT, EMPTY}  # the first is for a full database
    if any((options.from_cluster, options.store, options.clone, accepted)) and not options.from_snapshot:
        raise InputError(
            f"--from-cluster, --store, --clone and --accept (except {CONSENT} and {EMPTY}) require --from-snapshot",
            remedy="add --from-snapshot latest, or omit these options",
        )


def _start_with_data(found: Situation, unreachable: Errors, *, plan_only: bool) -> BootstrapResult | None:
    """Start members that have data although other hosts are lost or need more: this may restore the quorum.

    Returns:
        The plan, if only that is wanted; None if there is no such member, or no such host.

    Raises:
        Refused: The members were started; the error says what the other hosts need.
    """
    spec = found.cluster
    steps, then = rules.sequence(found.now, rules.start)
    if not steps or rules.advise(then) == "healthy" or found.obstacles or found.unmounted:
        return None
    refuse_running_elsewhere(found, [step.host.name for step in steps])
    shown = Draft(plan_starts(found))
    publish_plan(shown.plan)
    if plan_only:
        return BootstrapResult(plan=shown.plan, applied=False)

    def draft(facts: Mapping[str, HostFacts]) -> Draft:
        now = look_around(spec, facts, unreachable)
        return Draft(plan_starts(now) if rules.start(now.now) else make_plan(FLOW, spec.name, ()))

    reachable = spec.only(found.facts)
    apply_change(Change(reachable, shown, draft, run_draft, cluster_lock(reachable, FLOW)))
    started = ", ".join(dict.fromkeys(step.host.name for step in steps))
    raise advise_now(look_around(spec, observe_all(reachable), unreachable)).refusal(f"started: {started}")


def draft_bootstrap(found: Situation, fresh: Fresh) -> Draft:
    """Plan the bootstrap from what hosts and members report."""
    spec, facts = found.cluster, found.facts
    refuse_running_elsewhere(found, facts)
    try:
        pki, plan = plan_bootstrap(found, known_authority(spec), fresh)
    except EtcdFlowsError as error:
        if wait := advise_to_wait(found):
            raise wait.refusal() from error
        raise
    left = pending(facts, spec)
    phases = [*plan.phases, after_verification(spec, left)] if left else plan.phases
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
        return 3 if worst(self.findings) == "error" else 0

    def as_text(self) -> str:
        """Human-readable text."""
        if self.table is None:
            advice = tables.remedies(self.plan.cluster, [one for one in self.findings if one.level == "error"])
            refused = [plans.as_text(self.plan), "this plan would be refused; what to do first:", *advice]
            return "\n".join(refused) if self.exit_code else self.summary()
        leader = next((member.name for member in self.members if member.is_leader), "none")
        done = f"cluster is healthy ({plural(len(self.members), 'member')}, leader {leader})"
        head = done if self.applied else "nothing to do: the cluster matches its file"
        lines = [f"{self.plan.cluster}: {head}", "", tables.as_text(self.table), *plans.notes(self.plan)]
        return "\n".join([*lines, *(["", *self.first_steps] if self.first_steps else [])])


def _wanted(options: BootstrapCluster) -> SnapshotChoice:
    """The snapshot, or the file if it is one."""
    name = options.from_snapshot
    if "/" in name or (name and Path(name).is_file()):
        return SnapshotChoice(file=name, store=options.store, option="--from-snapshot")
    return SnapshotChoice(name, store=options.store, option="--from-snapshot")


def bootstrap_from_snapshot(
    found: Situation,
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
    if found.current:
        made = found.record(found.current)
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
    with scratch_of(cluster) as scratch:
        store_waiting_changes(owner, wanted)
        set_cluster(owner)
        obtained = obtain(owner, wanted, accept, scratch)
        set_cluster(cluster)
        request = RestoreRequest(accept, clone=options.clone, new=True)
        inputs, found = new_inputs(found, obtained, request, scratch, named=True, flow=FLOW)
        shown = make_draft(inputs, found)
        findings = preflight(cluster, facts, {}, waived)
        show(cluster, findings)
        plan = with_waivers(shown.plan, findings)
        publish_plan(plan)
        if options.plan_only:
            return RestoreResult(plan, applied=False)
        refuse_errors(findings, {})
        change = Change(found.cluster, shown, partial(again, inputs), partial(_create, course=course), exact=True)
        return apply_change(change) or RestoreResult(plan, applied=False)


def _create(draft: RestoreDraft, materials: Materials, course: RestoreProgress) -> RestoreResult:
    keep_operator_client(materials.cluster, materials.authority)
    apply_restore(draft, materials, course)
    timeline = draft.inputs.restoration.timeline
    result = with_members(RestoreResult(draft.plan, True, timeline, course), materials.cluster)
    publish_restore(result)
    update_targets(materials.cluster)
    return result
