"""Planning a restore, and applying the plan: hooks, verification, the way back before the commit, and times."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from flows.runtime.approval import Approval
from flows.steps.runner import Draft, one_for_all
from tasks.cluster.facts import gather_all_facts, gather_reachable_facts
from tasks.cluster.inspect import inspect_members
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, LockLost, Refused, SnapshotError, raise_if_errors
from tasks.etcd import bootstrap
from tasks.etcd.actions import StartMember, WaitUntilReady, readiness_timeout
from tasks.etcd.data_dirs import StopAndHoldMember, WriteStateFile
from tasks.etcd.install import plan_install_etcd
from tasks.etcd.members import MAX_HASHED_BYTES
from tasks.etcd.unmanaged import has_v2_api_enabled
from tasks.hosts.facts import HostFacts
from tasks.members.bootstrap import plan_start_stopped_members
from tasks.members.checks import disk_space_errors, host_ownership_errors
from tasks.output.progress import emit
from tasks.output.units import format_age, format_size
from tasks.pki.authority import load_ca_without_key
from tasks.pki.plan import plan_certificates
from tasks.plans.executor import run_phase
from tasks.plans.model import Phase, RunContext, Step
from tasks.plans.phases import HostPhase
from tasks.restore.estimates import LastKnownState, describe_data_loss
from tasks.restore.fetch_source import PreparedSnapshot, trial_start
from tasks.restore.hooks import RunHook, encode_pending_hooks, plan_post_verification_hooks
from tasks.restore.model import RestoredData
from tasks.restore.plan import FLOW, plan_restore
from tasks.restore.tasks import query_restored_member_task, record_pending_hooks, run_hook_task
from tasks.restore.verification import (
    RestoredMemberStatus,
    VerifyRestoredMember,
    can_compare_restored_members,
    check_restored_cluster,
)
from tasks.ssh.parallel import collect_task_results, run_task_on_hosts
from tasks.timelines.host_timelines import get_state_file
from tasks.timelines.record import Timeline


@dataclass(frozen=True)
class RestoreInputs:
    """What a plan is made from, in addition to the facts of the hosts.

    Args:
        cluster: The cluster file's, with all hosts.
        named: Whether the operator has named the source.
        answers: Whether a member responds, so that a snapshot of the current data is taken first.
    """

    cluster: Cluster
    restoration: RestoredData
    file: PreparedSnapshot
    named: bool
    answers: bool
    notes: tuple[str, ...] = ()
    last: LastKnownState | None = None
    flow: str = FLOW


@dataclass(frozen=True)
class RestoreDraft(Draft):
    """The plan of a restore, and its inputs."""

    inputs: RestoreInputs = field(kw_only=True)
    found: ClusterState = field(kw_only=True)

    @property
    def question(self) -> str:
        """What a person approves: another attempt of the run has the same if nothing has changed."""
        return f"{self.digest} {self.inputs.answers}"

    @property
    def snapshot(self) -> str:
        """Name of the data that is restored."""
        return self.inputs.restoration.source.name

    def approved(self, by: Approval) -> RestoreDraft:
        """Add the name and the reason of the approval to the timeline."""
        restoration = self.inputs.restoration
        timeline = replace(
            restoration.timeline, requested_by=by.requested_by or restoration.timeline.requested_by, reason=by.reason
        )
        return make_draft(replace(self.inputs, restoration=replace(restoration, timeline=timeline)), self.found)


def make_draft(inputs: RestoreInputs, found: ClusterState) -> RestoreDraft:
    """Plan a restore.

    Raises:
        Refused: A host belongs to another cluster, does not have enough disk space, or has data of another version.
    """
    restoration, facts = inputs.restoration, found.facts
    here = found.cluster.with_only_hosts(facts)
    installs = {host.name: plan_install_etcd(here, host, facts[host.name], replaces_data=True) for host in here.hosts}
    what = "for the snapshot, the restored data and etcd's log"
    raise_if_errors(
        [
            *(one for one in installs.values() if isinstance(one, Refused)),
            *(one for host in here.hosts for one in host_ownership_errors(here, host, facts[host.name])),
            *(
                o
                for h in here.hosts
                for o in disk_space_errors(h, facts[h.name], restoration.required_disk_bytes, what)
            ),
        ]
    )
    pki = plan_certificates(here, facts, load_ca_without_key(here), now=datetime.now(UTC))
    issue = {step.host: step for step in pki.steps}
    prepare: list[Step] = []
    for host in here.hosts:
        seen = facts[host.name]
        steps = (bootstrap.plan_system_user(here, host, seen), installs[host.name], issue.get(host.name))
        prepare += [step for step in (*steps, bootstrap.plan_write_config(here, host, seen)) if isinstance(step, Step)]
    notes = [*unknown_loss(restoration, inputs.last), *_notes(inputs), *_consequences(inputs, here, facts)]
    plan = plan_restore(
        found, restoration, inputs.file.path, named=inputs.named, prepare=prepare, notes=notes, flow=inputs.flow
    )
    return RestoreDraft(plan, pki, inputs=inputs, found=found)


def _notes(inputs: RestoreInputs) -> list[str]:
    restoration, source = inputs.restoration, inputs.restoration.source
    taken = datetime.fromtimestamp(source.taken_at, UTC)
    whose = f" of the cluster {source.cluster}" if source.cluster not in ("", restoration.timeline.cluster) else ""
    data = f"{source.name}{whose} ({format_size(restoration.bytes)})"
    if restoration.timeline.clone:
        return [
            f"{data}, taken {taken:%Y-%m-%d %H:%M:%S} UTC, at revision {restoration.revision}, becomes a separate "
            "cluster; its revisions are not raised, so clients of the original must not use it",
            *inputs.notes,
        ]
    old = format_age(max(0.0, time.time() - source.taken_at))
    dated = "dated" if source.name.startswith("file:") else "as of"
    loss = describe_data_loss(source, inputs.last)
    raised = "revisions are NOT raised: clients that cache them, such as Kubernetes, will silently work with wrong data"
    if restoration.revision_bump:
        raised = (
            f"revisions are raised by {restoration.revision_bump}, and older ones are marked as compacted: open "
            "watches are "
        )
        raised += "restarted by their clients"
    return [
        f"{data}, {dated} {taken:%Y-%m-%d %H:%M:%S} UTC, {old} ago, at revision {restoration.revision}: {loss}",
        raised,
        *inputs.notes,
        *(["the members' current data is stored as a snapshot first"] if inputs.answers else []),
    ]


def unknown_loss(restoration: RestoredData, last: LastKnownState | None) -> list[str]:
    """Hosts whose data was not compared; nobody can know what only they have."""
    names = ", ".join(dict.fromkeys([*restoration.lost_hosts, *(last.unread_members if last else ())]))
    said = f"UNKNOWN: {names} could not be compared, and may have writes that no other host has; they are not restored"
    return [f"{said}, but stay on the host"] if names else []


def _consequences(inputs: RestoreInputs, here: Cluster, facts: Mapping[str, HostFacts]) -> list[str]:
    """Notes on the members after the restore, and what is lost besides the data."""
    restoration, notes = inputs.restoration, list[str]()
    if v2 := ", ".join(host.name for host in here.hosts if has_v2_api_enabled(host, facts[host.name])):
        notes.append(f"{v2} served the v2 API: its keys are in no snapshot, and will be lost")
    notes.append(f"members afterwards: {', '.join(restoration.member_names)}, running etcd {here.release.version}")
    return notes


@dataclass
class RestoreProgress:
    """Progress of a run, with times.

    Args:
        phases: Name and seconds of each completed phase.
        committed: Whether the first host may have been switched to the restored data.
        stopped_at: When the first member was about to be stopped (monotonic clock); None if none was.
        writable_at: When clients could write again (monotonic clock).
        hooks_run: Names of the hooks before the stop that were started.
        hooks_failed: Why hooks after the verification failed, by name.
        missing: Hosts that stopped responding after the commit; the others were restored without them.
    """

    phases: list[tuple[str, float]] = field(default_factory=list)
    committed: bool = False
    stopped_at: float | None = None
    writable_at: float | None = None
    verified_at: float | None = None
    hooks_run: list[str] = field(default_factory=list)
    hooks_failed: dict[str, str] = field(default_factory=dict)
    missing: tuple[str, ...] = ()

    @property
    def until_writable(self) -> float | None:
        """Seconds from the stop until clients could write; None if one of the two was not in this run."""
        return None if self.writable_at is None or self.stopped_at is None else self.writable_at - self.stopped_at

    @property
    def until_verified(self) -> float | None:
        """Seconds from the stop until the data was verified; None if one of the two was not in this run."""
        return None if self.verified_at is None or self.stopped_at is None else self.verified_at - self.stopped_at


def apply_restore(draft: RestoreDraft, materials: RunContext, course: RestoreProgress) -> None:
    """Apply the plan of a restore. If it fails before its commit, the members run on their previous data again.

    Raises:
        GateFailed: A member does not become healthy, or verification fails.
    """
    held = [host.name for host in draft.found.observed.hosts if host.held]
    try:
        with ThreadPoolExecutor(1) as beside:  # while the hosts get the data
            trial = beside.submit(trial_start, materials.cluster, draft.inputs.file)
            _run(draft.plan.phases, draft.inputs.restoration.timeline, materials, course, trial)
    except LockLost:
        raise
    except EtcdFlowsError as error:
        if course.committed:
            _finish(draft, materials, course, error)
            return
        if course.stopped_at is None and not course.hooks_run:
            error.state = "no member was stopped"
        elif held:
            error.state = f"the members stay stopped, since {', '.join(held)} was already held by an earlier restore"
            error.command = materials.cluster.command("check-cluster")
        else:
            error.state = _back(materials, course, gated=draft.found.quorum is not None)
        raise


def _finish(draft: RestoreDraft, materials: RunContext, course: RestoreProgress, error: EtcdFlowsError) -> None:
    """Finish a committed restore without the hosts that have stopped responding, if they are a minority.

    Raises:
        EtcdFlowsError: The given error, if that is not its reason; or another one.
    """
    cluster, restoration = materials.cluster, draft.inputs.restoration
    try:
        facts, errors = gather_reachable_facts(cluster)
        if not errors or len(facts) < restoration.majority:
            raise error
        emit("warning", f"continuing without {', '.join(errors)}: {error.message}")
        course.missing, here, phases = tuple(errors), materials.with_only_hosts(facts), draft.plan.phases
        # It may be unknown whether the first host was switched. All are held, so it is safe to switch another one.
        switches = (step for phase in phases for step in phase.steps if step.name == "switch" and step.host in facts)
        run_phase(HostPhase("switch-member", "switch the other hosts to the restored data", tuple(switches)), here)
        found = inspect_members(
            draft.inputs.cluster, gather_all_facts(here.cluster), errors, dead=restoration.lost_hosts
        )
        verify = next(phase for phase in phases if isinstance(phase.steps[0].action, VerifyRestoredMember))
        rest = phases[phases.index(verify) + 1 :]
        verify = replace(verify, steps=tuple(step for step in verify.steps if step.host in facts))
        _run((*plan_start_stopped_members(found).phases, verify, *rest), restoration.timeline, here, course)
    except EtcdFlowsError as failed:
        failed.state = "the restored data may be in use; some members may not have been started"
        failed.command = cluster.command("bootstrap-cluster")
        raise


def _back(materials: RunContext, course: RestoreProgress, *, gated: bool) -> str:
    """Lift the holds of this run, and start the members and their clients again; returns the state.

    Args:
        gated: Whether the members had a quorum, and so have to get one again.
    """
    emit("phase", "nothing was replaced: start the members on their previous data")
    try:
        facts, errors = gather_reachable_facts(materials.cluster)
        materials, steps = materials.with_only_hosts(facts), list[Step]()
        cluster = materials.cluster
        for host in cluster.hosts:
            state = get_state_file(facts[host.name])
            if state and state.held:
                free = WriteStateFile(replace(state, held=False), facts[host.name].state)
                steps += [Step(host.name, "state", "lift its hold", free)]
                steps += [Step(host.name, "start", "start etcd", StartMember(restart=False))]
        run_phase(HostPhase("start-member", "start the members", tuple(steps)), materials)
        gated = gated and len(facts) > len(errors)
        gates = tuple(bootstrap.plan_readiness_check(cluster, host) for host in cluster.hosts if steps and gated)
        run_phase(HostPhase("wait-for-member", "wait until the member is ready", gates), materials)
    except EtcdFlowsError as error:
        check = cluster.command("check-cluster")
        return f"the members could not all be started on their previous data ({error.message}); run: {check}"
    if course.hooks_run:
        run_hooks(plan_post_verification_hooks(cluster), materials, course)
    failed = f"; clients may still be stopped: {', '.join(course.hooks_failed)} failed" if course.hooks_failed else ""
    but = f", except {', '.join(errors)}, which may still be held" if errors else ""
    return f"the members run on their previous data{but}{failed}"


def _run(
    phases: Iterable[Phase],
    timeline: Timeline,
    materials: RunContext,
    course: RestoreProgress,
    trial: Future[SnapshotError | None] | None = None,
) -> None:
    for phase in phases:
        actions = [step.action for step in phase.steps]
        if trial and any(isinstance(action, StopAndHoldMember | WriteStateFile | RunHook) for action in actions):
            error, trial = trial.result(), None
            if error:
                emit("warning", f"etcd could not be started on the data here before the restore: {error.message}")
        began = time.monotonic()
        if any(isinstance(action, StopAndHoldMember) for action in actions) and course.stopped_at is None:
            course.stopped_at = began
        elif {WriteStateFile, StartMember} <= {type(action) for action in actions}:
            course.committed = True
        if any(isinstance(action, RunHook) for action in actions):
            run_hooks(phase, materials, course)
        elif wanted := next((action for action in actions if isinstance(action, VerifyRestoredMember)), None):
            verify_members(phase, timeline, wanted, materials)
            course.verified_at = time.monotonic()
        else:
            run_phase(phase, materials)
        ended = time.monotonic()
        if any(isinstance(action, WaitUntilReady) for action in actions) and course.writable_at is None:
            course.writable_at = ended
        course.phases.append((phase.name, ended - began))


def verify_members(phase: Phase, timeline: Timeline, wanted: VerifyRestoredMember, materials: RunContext) -> None:
    """Read and write through each member, and compare their data.

    Raises:
        GateFailed: The members are not one cluster with the restored data.
    """
    hosts = materials.cluster.with_only_hosts(phase.hosts).hosts
    seconds, revision = readiness_timeout(materials.cluster), wanted.base_revision

    def ask(hosts: Sequence[Host], revision: int) -> Collection[RestoredMemberStatus]:
        return run_task_on_hosts(
            hosts, lambda h: query_restored_member_task.submit(h, seconds, revision), "verifying the members"
        ).values()

    with one_for_all(phase, materials):
        proofs = tuple(ask(hosts, revision))
        # With a large database one after the other, so that the others keep serving clients.
        apart = max(proof.status.db_bytes for proof in proofs) > MAX_HASHED_BYTES
        for _ in range(3):
            if can_compare_restored_members(proofs):
                break
            # Clients have already compacted this revision. A later one also shows whether the data is the same.
            revision = min(proof.status.revision for proof in proofs)
            emit("info", f"clients have compacted revision {wanted.base_revision}: comparing the data at {revision}")
            groups = [[host] for host in hosts] if apart else [list(hosts)]
            proofs = tuple(report for group in groups for report in ask(group, revision))
        check_restored_cluster(timeline, wanted, proofs)


def run_hooks(phase: Phase, materials: RunContext, course: RestoreProgress) -> None:
    """Run the hooks of one phase.

    Before clients are stopped, the members' hosts get a note about the hooks that start them again.

    Raises:
        EtcdFlowsError: A hook before the stop failed; the following ones were not run.
    """
    hosts, guard = materials.cluster.hosts, materials.lock.guard
    emit("phase", phase.name)
    names = [hook.name for hook in materials.cluster.restore.after_verification]

    def note(names: Sequence[str]) -> None:
        run_task_on_hosts(
            hosts,
            lambda host: record_pending_hooks.submit(host, guard(host), encode_pending_hooks(names)),
            "noting the hooks",
        )

    actions = [step.action for step in phase.steps if isinstance(step.action, RunHook)]
    if names and any(action.when == "before" for action in actions):
        note(names)
    for step, action in zip(phase.steps, actions, strict=True):
        materials.lock.check_held()
        if action.when == "before":
            course.hooks_run.append(action.hook.name)
        began = time.monotonic()
        emit("start", step.summary, host=step.host, step=step.name)
        _, errors = collect_task_results({step.host: run_hook_task.submit(action.hook)})
        emit(
            "failed" if errors else "done",
            step.summary,
            host=step.host,
            step=step.name,
            seconds=time.monotonic() - began,
        )
        if (error := errors.get(step.host)) and action.when == "before":
            error.remedy = (
                "fix what it reports; if its machine is gone, remove the hook from the cluster file; or skip "
            )
            error.remedy += "all hooks before the stop: --accept no-hooks"
            raise error
        if error:
            course.hooks_failed[action.hook.name] = f"on {step.host}: {error.message}"
    if any(action.when == "after" for action in actions):
        note(list(course.hooks_failed))


def again(inputs: RestoreInputs, facts: Mapping[str, HostFacts]) -> RestoreDraft:
    """The plan for the hosts as they are now."""
    return make_draft(inputs, inspect_members(inputs.cluster, facts, dead=inputs.restoration.lost_hosts))
