"""Planning a restore, and applying the plan: hooks, verification, the way back before the commit, and times."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from flows.restoring.source import Prepared, start_once
from flows.steps.approval import Approval
from flows.steps.members import look_around
from flows.steps.observe import gather, observe_all, observe_reachable, on_all
from flows.steps.prepare import known_authority
from flows.steps.runner import Draft, one_for_all, run_phase
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, LockLost, Refused, SnapshotError, refuse
from tasks.etcd import bootstrap
from tasks.etcd.actions import PassGate, StartMember, gate_seconds
from tasks.etcd.data import Hold, WriteState
from tasks.etcd.foreign import serves_v2
from tasks.etcd.install import plan_install
from tasks.etcd.members import MAX_HASHED_BYTES
from tasks.hosts.facts import HostFacts
from tasks.members.bootstrap import plan_starts
from tasks.members.refusals import refuse_full_disk, whose
from tasks.members.situation import Situation
from tasks.pki.plan import plan_pki
from tasks.plan import Materials, Phase, Step
from tasks.reporting.human import age, size
from tasks.reporting.progress import emit
from tasks.restore.estimates import LastKnownState, data_loss
from tasks.restore.hooks import RunHook, after_verification, pending_text
from tasks.restore.plan import FLOW, plan_restore
from tasks.restore.restoration import Restoration
from tasks.restore.tasks import note_hooks, prove_member, run_one_hook
from tasks.restore.verification import MemberReport, VerifyMember, comparable, require_valid
from tasks.timelines.hosts import state_of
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
    restoration: Restoration
    file: Prepared
    named: bool
    answers: bool
    notes: tuple[str, ...] = ()
    last: LastKnownState | None = None
    flow: str = FLOW


@dataclass(frozen=True)
class RestoreDraft(Draft):
    """The plan of a restore, and its inputs."""

    inputs: RestoreInputs = field(kw_only=True)
    found: Situation = field(kw_only=True)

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


def make_draft(inputs: RestoreInputs, found: Situation) -> RestoreDraft:
    """Plan a restore.

    Raises:
        Refused: A host belongs to another cluster, does not have enough disk space, or has data of another version.
    """
    restoration, facts = inputs.restoration, found.facts
    here = found.cluster.only(facts)
    installs = {host.name: plan_install(here, host, facts[host.name], replaces_data=True) for host in here.hosts}
    what = "for the snapshot, the restored data and etcd's log"
    refuse(
        [
            *(one for one in installs.values() if isinstance(one, Refused)),
            *(one for host in here.hosts for one in whose(here, host, facts[host.name])),
            *(o for h in here.hosts for o in refuse_full_disk(h, facts[h.name], restoration.needed, what)),
        ]
    )
    pki = plan_pki(here, facts, known_authority(here), now=datetime.now(UTC))
    issue = {step.host: step for step in pki.steps}
    prepare: list[Step] = []
    for host in here.hosts:
        seen = facts[host.name]
        steps = (bootstrap.plan_account(here, host, seen), installs[host.name], issue.get(host.name))
        prepare += [step for step in (*steps, bootstrap.plan_config(here, host, seen)) if isinstance(step, Step)]
    notes = [*unknown_loss(restoration, inputs.last), *_notes(inputs), *_consequences(inputs, here, facts)]
    plan = plan_restore(
        found, restoration, inputs.file.path, named=inputs.named, prepare=prepare, notes=notes, flow=inputs.flow
    )
    return RestoreDraft(plan, pki, inputs=inputs, found=found)


def _notes(inputs: RestoreInputs) -> list[str]:
    restoration, source = inputs.restoration, inputs.restoration.source
    taken = datetime.fromtimestamp(source.taken, UTC)
    whose = f" of the cluster {source.cluster}" if source.cluster not in ("", restoration.timeline.cluster) else ""
    data = f"{source.name}{whose} ({size(restoration.bytes)})"
    if restoration.timeline.clone:
        return [
            f"{data}, taken {taken:%Y-%m-%d %H:%M:%S} UTC, at revision {restoration.revision}, becomes a separate "
            "cluster; its revisions are not raised, so clients of the original must not use it",
            *inputs.notes,
        ]
    old = age(max(0.0, time.time() - source.taken))
    dated = "dated" if source.name.startswith("file:") else "as of"
    loss = data_loss(source, inputs.last)
    raised = "revisions are NOT raised: clients that cache them, such as Kubernetes, will silently work with wrong data"
    if restoration.bump:
        raised = (
            f"revisions are raised by {restoration.bump}, and older ones are marked as compacted: open watches are "
        )
        raised += "restarted by their clients"
    return [
        f"{data}, {dated} {taken:%Y-%m-%d %H:%M:%S} UTC, {old} ago, at revision {restoration.revision}: {loss}",
        raised,
        *inputs.notes,
        *(["the members' current data is stored as a snapshot first"] if inputs.answers else []),
    ]


def unknown_loss(restoration: Restoration, last: LastKnownState | None) -> list[str]:
    """Hosts whose data was not compared; nobody can know what only they have."""
    names = ", ".join(dict.fromkeys([*restoration.dead, *(last.unread if last else ())]))
    said = f"UNKNOWN: {names} could not be compared, and may have writes that no other host has; they are not restored"
    return [f"{said}, but stay on the host"] if names else []


def _consequences(inputs: RestoreInputs, here: Cluster, facts: Mapping[str, HostFacts]) -> list[str]:
    """Notes on the members after the restore, and what is lost besides the data."""
    restoration, notes = inputs.restoration, list[str]()
    if v2 := ", ".join(host.name for host in here.hosts if serves_v2(host, facts[host.name])):
        notes.append(f"{v2} served the v2 API: its keys are in no snapshot, and will be lost")
    notes.append(f"members afterwards: {', '.join(restoration.names)}, running etcd {here.release.version}")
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


def apply_restore(draft: RestoreDraft, materials: Materials, course: RestoreProgress) -> None:
    """Apply the plan of a restore. If it fails before its commit, the members run on their previous data again.

    Raises:
        GateFailed: A member does not become healthy, or verification fails.
    """
    held = [host.name for host in draft.found.now.hosts if host.held]
    try:
        with ThreadPoolExecutor(1) as beside:  # while the hosts get the data
            trial = beside.submit(start_once, materials.cluster, draft.inputs.file)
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
            error.state = _back(materials, course, gated=draft.found.seen is not None)
        raise


def _finish(draft: RestoreDraft, materials: Materials, course: RestoreProgress, error: EtcdFlowsError) -> None:
    """Finish a committed restore without the hosts that have stopped responding, if they are a minority.

    Raises:
        EtcdFlowsError: The given error, if that is not its reason; or another one.
    """
    cluster, restoration = materials.cluster, draft.inputs.restoration
    try:
        facts, errors = observe_reachable(cluster)
        if not errors or len(facts) < restoration.quorum:
            raise error
        emit("warning", f"continuing without {', '.join(errors)}: {error.message}")
        course.missing, here, phases = tuple(errors), materials.only(facts), draft.plan.phases
        # It may be unknown whether the first host was switched. All are held, so it is safe to switch another one.
        switches = (step for phase in phases for step in phase.steps if step.name == "switch" and step.host in facts)
        run_phase(Phase("switch the other hosts to the restored data", tuple(switches)), here)
        found = look_around(draft.inputs.cluster, observe_all(here.cluster), errors, dead=restoration.dead)
        verify = next(phase for phase in phases if isinstance(phase.steps[0].action, VerifyMember))
        rest = phases[phases.index(verify) + 1 :]
        verify = replace(verify, steps=tuple(step for step in verify.steps if step.host in facts))
        _run((*plan_starts(found).phases, verify, *rest), restoration.timeline, here, course)
    except EtcdFlowsError as failed:
        failed.state = "the restored data may be in use; some members may not have been started"
        failed.command = cluster.command("bootstrap-cluster")
        raise


def _back(materials: Materials, course: RestoreProgress, *, gated: bool) -> str:
    """Lift the holds of this run, and start the members and their clients again; returns the state.

    Args:
        gated: Whether the members had a quorum, and so have to get one again.
    """
    emit("phase", "nothing was replaced: start the members on their previous data")
    try:
        facts, errors = observe_reachable(materials.cluster)
        materials, steps = materials.only(facts), list[Step]()
        cluster = materials.cluster
        for host in cluster.hosts:
            state = state_of(facts[host.name])
            if state and state.held:
                free = WriteState(replace(state, held=False), facts[host.name].state)
                steps += [Step(host.name, "state", "lift its hold", free)]
                steps += [Step(host.name, "start", "start etcd", StartMember(restart=False))]
        run_phase(Phase("start the members", tuple(steps)), materials)
        gated = gated and len(facts) > len(errors)
        gates = tuple(bootstrap.plan_gate(cluster, host) for host in cluster.hosts if steps and gated)
        run_phase(Phase("wait until the member is ready", gates), materials)
    except EtcdFlowsError as error:
        check = cluster.command("check-cluster")
        return f"the members could not all be started on their previous data ({error.message}); run: {check}"
    if course.hooks_run:
        run_hooks(after_verification(cluster), materials, course)
    failed = f"; clients may still be stopped: {', '.join(course.hooks_failed)} failed" if course.hooks_failed else ""
    but = f", except {', '.join(errors)}, which may still be held" if errors else ""
    return f"the members run on their previous data{but}{failed}"


def _run(
    phases: Iterable[Phase],
    timeline: Timeline,
    materials: Materials,
    course: RestoreProgress,
    trial: Future[SnapshotError | None] | None = None,
) -> None:
    for phase in phases:
        actions = [step.action for step in phase.steps]
        if trial and any(isinstance(action, Hold | WriteState | RunHook) for action in actions):
            error, trial = trial.result(), None
            if error:
                emit("warning", f"etcd could not be started on the data here before the restore: {error.message}")
        began = time.monotonic()
        if any(isinstance(action, Hold) for action in actions) and course.stopped_at is None:
            course.stopped_at = began
        elif {WriteState, StartMember} <= {type(action) for action in actions}:
            course.committed = True
        if any(isinstance(action, RunHook) for action in actions):
            run_hooks(phase, materials, course)
        elif wanted := next((action for action in actions if isinstance(action, VerifyMember)), None):
            verify_members(phase, timeline, wanted, materials)
            course.verified_at = time.monotonic()
        else:
            run_phase(phase, materials)
        ended = time.monotonic()
        if any(isinstance(action, PassGate) for action in actions) and course.writable_at is None:
            course.writable_at = ended
        course.phases.append((phase.name, ended - began))


def verify_members(phase: Phase, timeline: Timeline, wanted: VerifyMember, materials: Materials) -> None:
    """Read and write through each member, and compare their data.

    Raises:
        GateFailed: The members are not one cluster with the restored data.
    """
    hosts = materials.cluster.only(phase.hosts).hosts
    seconds, revision = gate_seconds(materials.cluster), wanted.base_revision

    def ask(hosts: Sequence[Host], revision: int) -> Collection[MemberReport]:
        return on_all(hosts, lambda h: prove_member.submit(h, seconds, revision), "verifying the members").values()

    with one_for_all(phase, materials):
        proofs = tuple(ask(hosts, revision))
        # With a large database one after the other, so that the others keep serving clients.
        apart = max(proof.status.db_bytes for proof in proofs) > MAX_HASHED_BYTES
        for _ in range(3):
            if comparable(proofs):
                break
            # Clients have already compacted this revision. A later one also shows whether the data is the same.
            revision = min(proof.status.revision for proof in proofs)
            emit("info", f"clients have compacted revision {wanted.base_revision}: comparing the data at {revision}")
            groups = [[host] for host in hosts] if apart else [list(hosts)]
            proofs = tuple(report for group in groups for report in ask(group, revision))
        require_valid(timeline, wanted, proofs)


def run_hooks(phase: Phase, materials: Materials, course: RestoreProgress) -> None:
    """Run the hooks of one phase.

    Before clients are stopped, the members' hosts get a note about the hooks that start them again.

    Raises:
        EtcdFlowsError: A hook before the stop failed; the following ones were not run.
    """
    hosts, guard = materials.cluster.hosts, materials.lock.guard
    emit("phase", phase.name)
    names = [hook.name for hook in materials.cluster.restore.after_verification]

    def note(names: Sequence[str]) -> None:
        on_all(hosts, lambda host: note_hooks.submit(host, guard(host), pending_text(names)), "noting the hooks")

    actions = [step.action for step in phase.steps if isinstance(step.action, RunHook)]
    if names and any(action.when == "before" for action in actions):
        note(names)
    for step, action in zip(phase.steps, actions, strict=True):
        materials.lock.check()
        if action.when == "before":
            course.hooks_run.append(action.hook.name)
        began = time.monotonic()
        emit("start", step.summary, host=step.host, step=step.name)
        _, errors = gather({step.host: run_one_hook.submit(action.hook)})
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
    return make_draft(inputs, look_around(inputs.cluster, facts, dead=inputs.restoration.dead))
