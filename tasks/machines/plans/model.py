"""Plans: what a flow will do, in which order, and what happens if something fails.

A plan is computed by pure functions from the cluster file and the observed facts. It is the one description of a run:
``--plan`` prints it, :mod:`tasks.machines.plans.executor` applies it, and its phases are the tasks in Prefect's graph.

* A *step* is one action on one host. It is idempotent: it can be interrupted at any point and run again.
* A *phase* has steps, and runs them. Each phase starts after the previous one has succeeded.
* A *stage* is a sequence of phases, and what to do if one of them fails.
"""

import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from typing import Literal, NamedTuple, Protocol, runtime_checkable

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Wording
from tasks.base.output.blocks import LabelledLines
from tasks.errors import EtcdFlowsError
from tasks.machines.hosts.lock import ClusterLock, new_lock_owner
from tasks.machines.releases.fetch import CachedRelease
from tasks.machines.ssh.shell import Shell

#: What a phase does, for the decisions that depend on it. The name of its task is only shown.
PhaseRole = Literal[
    "start-members",
    "await-members",
    "start-clients",
    "rolling-restart",
    "defragment",
    "clear-alarm",
    "store-history",
    "store-safety-snapshot",
    "remove-old-data",
    "switch-version",
    "copy-data",
]

#: ``keys``: those that encrypt and sign a snapshot. ``store``: these, and a store for it. ``upload``: these, and a
#: choice of encryption, which restores and repairs do without. ``age-key``: to decrypt it.
PhaseNeed = Literal["keys", "store", "upload", "age-key"]


class Action(Protocol):
    """What a step does. Actions are frozen dataclasses and contain no secrets, so that a plan can be shown."""

    def fingerprint(self) -> str:
        """A text without secrets that is equal for two actions if and only if they do the same."""


@runtime_checkable
class HostAction(Action, Protocol):
    """An action on one host, which can be interrupted at any point and applied again."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Change the host.

        Args:
            shell: A shell on that host; it refuses to work once the cluster's lock is lost.
        """


def fingerprint(*parts: object) -> str:
    """SHA-256 over the text forms of the parts, for :meth:`Action.fingerprint`."""
    return hashlib.sha256(json.dumps([str(part) for part in parts]).encode()).hexdigest()


@dataclass(frozen=True)
class PlainAction:
    """An action whose effect depends only on its fields."""

    def fingerprint(self) -> str:
        """See :class:`Action`."""
        return fingerprint(type(self).__name__, *(getattr(self, column.name) for column in fields(self)))


@dataclass(frozen=True)
class Step:
    """One line of a plan: an idempotent action on one host.

    Args:
        host: Name of the host or store; empty for a step that concerns the whole cluster.
        name: Short name, unique for the host within its phase: ``release``, ``config``, ``start``.
        summary: What will be done, in one line.
        action: In a :class:`~tasks.machines.plans.phases.HostPhase`, a :class:`HostAction`. In other phases, whatever
            distinguishes this step from one that does something else.
        why: The observed reason: ``etcd 3.5.16 is installed, 3.6.16 is wanted``.
        changes: Lines in diff style, without secrets: ``+ ETCD_NAME=etcd-01``.
        destructive: Whether it stops a running member, or deletes its data or its installation.
    """

    host: str
    name: str
    summary: str
    action: Action = field(default_factory=PlainAction)
    why: Wording = ""
    changes: tuple[str, ...] = ()
    destructive: bool = False

    @property
    def key(self) -> str:
        """Stable identity within a phase, used by kill-point tests and reports."""
        return f"{self.host}/{self.name}"


@dataclass(frozen=True)
class Phase(ABC):
    """Steps, and how to run them; see :mod:`tasks.machines.plans.phases`.

    Args:
        task: Name of its task in Prefect, after what it does: ``stop-member``.
        name: Its heading in the plan and in the log: ``stop all members``.
        undo: For a phase on hosts, the steps that restore a healthy member's previous settings if it fails.
        meanwhile: Another phase that this one runs at the same time. The next phase starts when both have ended.
        milestone: A name under which reports find the times of this phase in the :class:`Outcome`.
        role: What it does, if recoveries, checks or reports have to find it; else None.
        needs: What this machine has to have, or the run would fail here; see :mod:`tasks.data.cluster.needs`.
    """

    task: str
    name: str
    steps: tuple[Step, ...]
    _: KW_ONLY
    undo: tuple[Step, ...] = ()
    meanwhile: Phase | None = None
    milestone: str = ""
    role: PhaseRole | None = None
    needs: PhaseNeed | None = None

    @abstractmethod
    def run(self, context: RunContext) -> None:
        """Apply the steps, as the tasks in :attr:`labels`. Returns or raises only after all of them have ended."""

    @property
    @abstractmethod
    def labels(self) -> tuple[str, ...]:
        """Names of its task runs in the graph, which run in parallel: ``stop etcd-01``."""

    @property
    def hosts(self) -> tuple[str, ...]:
        """Names of the hosts that have steps in this phase, in the order of their first steps."""
        return tuple(dict.fromkeys(step.host for step in self.steps if step.host))

    def steps_on(self, host: str) -> tuple[Step, ...]:
        """The steps of one host, in order."""
        return tuple(step for step in self.steps if step.host == host)


class PhaseFailure(NamedTuple):
    """A phase that has failed, and its error."""

    phase: Phase
    error: EtcdFlowsError


class Recovery(NamedTuple):
    """What to do if a phase of a stage fails.

    Args:
        summary: Its text in the plan, which follows the words "if this fails:".
        run: If it returns, the rest of the stage is skipped, and the next stage starts. Otherwise it raises the error
            that ends the run, which says in which state the cluster is.
        changes_nothing: Whether it only warns, or adds to the error. Only such a recovery is used after the lock was
            lost.
    """

    summary: str
    run: Callable[[RunContext, PhaseFailure], None]
    changes_nothing: bool = False


class Stage:
    """Phases in order, and what to do if one of them fails. Phases without steps are left out.

    Args:
        title: What is true while these phases run, for the plan and its diagram.
        on_failure: None to end the run with the error. Once the cluster's lock is lost, it is used only if it
            changes nothing.
        on_success: Called after the last phase, or after ``on_failure`` has recovered.
        plan_remaining: Called after that. The stages that it returns replace all later ones, which were only a
            forecast.
    """

    def __init__(
        self,
        *phases: Phase,
        title: str = "",
        on_failure: Recovery | None = None,
        on_success: Callable[[RunContext], None] | None = None,
        plan_remaining: Callable[[RunContext], Iterable[Stage]] | None = None,
    ) -> None:
        self.phases = tuple(phase for phase in phases if phase.steps)
        self.title = title
        self.on_failure = on_failure
        self.on_success = on_success
        self.plan_remaining = plan_remaining


class AuthorityChange(NamedTuple):
    """What has to happen to the operator's CA before a plan's certificates can be issued.

    Args:
        create: Whether there is none yet, neither on this machine nor on the hosts.
        adopt: Content of the hosts' ``ca.crt``, if it has to be copied to the state directory.
    """

    create: bool = False
    adopt: bytes | None = None


#: This is for plans that issue no certificates, or only with the CA that is there.
NO_AUTHORITY_CHANGE = AuthorityChange()


class PlanSummary(NamedTuple):
    """What a plan costs. It ends the plan, and opens the run, the form that approves it, and its notification.

    Args:
        details: The same in etcd's terms; only the whole plan has them.
    """

    headline: str
    lines: LabelledLines
    details: tuple[str, ...] = ()


@dataclass(frozen=True)
class Plan:
    """Everything that one run will do; create it with :func:`make_plan`.

    Args:
        flow: Name of the flow.
        cluster: Name of the cluster.
        notes: Warnings and consequences, shown before the approval.
        summary: None unless the plan replaces a cluster's data.
    """

    flow: str
    cluster: str
    stages: tuple[Stage, ...]
    notes: tuple[Wording, ...] = ()
    authority: AuthorityChange = NO_AUTHORITY_CHANGE
    summary: PlanSummary | None = None

    @property
    def empty(self) -> bool:
        """Whether there is nothing to do: the hosts already match the cluster file."""
        return not self.stages

    @property
    def all_notes(self) -> tuple[Wording, ...]:
        """The notes, and then the details of the summary."""
        return (*self.notes, *(self.summary.details if self.summary else ()))

    @property
    def phases(self) -> tuple[Phase, ...]:
        """All phases in order. One that runs at the same time as another follows that one."""
        phases = list[Phase]()
        for stage in self.stages:
            for phase in stage.phases:
                phases.append(phase)
                if phase.meanwhile:
                    phases.append(phase.meanwhile)
        return tuple(phases)

    @property
    def steps(self) -> tuple[Step, ...]:
        """All steps in order."""
        return tuple(step for phase in self.phases for step in phase.steps)

    @property
    def hosts(self) -> tuple[str, ...]:
        """Names of the hosts or stores that have steps."""
        return tuple(dict.fromkeys(step.host for step in self.steps if step.host))

    @property
    def digest(self) -> str:
        """SHA-256 over everything that would be done; equal digests mean equal plans."""
        digest = hashlib.sha256()
        for phase in self.phases:
            for step in phase.steps:
                digest.update(f"{phase.name}\0{step.key}\0{step.action.fingerprint()}\0".encode())
        return digest.hexdigest()

    def has_role(self, role: PhaseRole) -> bool:
        """Whether a phase has this role."""
        return any(phase.role == role for phase in self.phases)

    def with_notes(self, *notes: Wording) -> Plan:
        """The same plan with further notes; its digest stays the same."""
        return replace(self, notes=(*self.notes, *notes))


def make_plan(
    flow: str,
    cluster: str,
    parts: Iterable[Phase | Stage],
    notes: Iterable[Wording] = (),
    authority: AuthorityChange = NO_AUTHORITY_CHANGE,
    summary: PlanSummary | None = None,
) -> Plan:
    """Build a plan, without the phases that have no steps.

    Args:
        parts: The phases and stages, in order. If a phase outside of a stage fails, the run ends with its error.
    """
    stages = (part if isinstance(part, Stage) else Stage(part) for part in parts)
    return Plan(flow, cluster, tuple(stage for stage in stages if stage.phases), tuple(notes), authority, summary)


def concatenate_plans(first: Plan, second: Plan) -> Plan:
    """Combine two plans that are applied one after the other, each under its own lock, to show them as one."""
    return replace(first, stages=(*first.stages, *second.stages), notes=(*first.notes, *second.notes))


class PhaseRecord(NamedTuple):
    """When a phase has started and ended, in seconds of the monotonic clock."""

    phase: Phase
    started: float
    ended: float
    succeeded: bool

    @property
    def seconds(self) -> float:
        """How long it took."""
        return self.ended - self.started


#: Whether the other members have all writes of a member's previous data. What was not compared is never equal.
PreviousDataVerdict = Literal["equal", "different", "not-compared"]


@dataclass(frozen=True)
class StoredDataDir:
    """A member's data directory that was to be stored.

    Args:
        snapshot: Id of its snapshot; empty if it was not stored.
        verdict: The verdict of the comparison with the cluster's data at the same revision.
        is_outvoted: Whether it differs from that of a majority of the members.
        revision: The revision of the snapshot, if its member went on accepting writes; otherwise 0.
    """

    snapshot: str = ""
    verdict: PreviousDataVerdict = "not-compared"
    is_outvoted: bool = False
    revision: int = 0


@dataclass
class Outcome:
    """What has happened while a plan was applied; filled in by the executor and the phases.

    Args:
        plan: The plan as it was computed under the lock.
        records: The records of all phases that have run, those of recoveries included, in order.
        safety_snapshot: Id of the verified snapshot of the members' previous data; empty if this run has stored none.
        stored_data_dirs: What has become of single members' data directories, by the member's name.
        data_dir_snapshots: Ids of the snapshots of all data directories that were stored; a host may have several.
        source_snapshot: Id of the snapshot in which a restore has stored the member's data that it restores.
        loss: That of a restore (:class:`tasks.data.copies.loss.Loss`); None until the previous directories were read.
        storage_error: Why these directories are not all stored; empty if they are.
        failed_hooks: Why hooks failed that did not end the run, by name.
        failed_api_servers: Why API servers do not work after a restore, by the name of their host.
        unverified_api_servers: Hosts whose API server could not be asked.
        failed_copies: Hosts whose copy of restored data has failed, so that others were started first.
        lost_hosts: Hosts that have stopped responding; the run has continued without them.
        missing_members: These hosts, and those that respond, but could not get the restored data.
    """

    plan: Plan
    records: list[PhaseRecord] = field(default_factory=list)
    safety_snapshot: str = ""
    stored_data_dirs: dict[str, StoredDataDir] = field(default_factory=dict)
    data_dir_snapshots: list[str] = field(default_factory=list)
    source_snapshot: str = ""
    loss: object | None = None
    storage_error: Wording = ""
    failed_hooks: dict[str, Wording] = field(default_factory=dict)
    failed_api_servers: dict[str, Wording] = field(default_factory=dict)
    unverified_api_servers: tuple[str, ...] = ()
    failed_copies: tuple[str, ...] = ()
    lost_hosts: tuple[str, ...] = ()
    missing_members: tuple[str, ...] = ()

    @property
    def timings(self) -> tuple[tuple[str, float], ...]:
        """Name and seconds of each phase that has succeeded."""
        return tuple((record.phase.name, record.seconds) for record in self.records if record.succeeded)

    def has_started(self, milestone: str) -> bool:
        """Whether a phase with this milestone has run, successfully or not."""
        return any(record.phase.milestone == milestone for record in self.records)

    def find_success(self, milestone: str) -> float | None:
        """When the first phase with this milestone has succeeded, on the monotonic clock; None if none has."""
        successes = (record for record in self.records if record.succeeded)
        return next((record.ended for record in successes if record.phase.milestone == milestone), None)

    def seconds_between(self, first: str, last: str) -> float | None:
        """Seconds from the start of the phase with one milestone to the first success of a phase with another one.

        Returns:
            None if one of the two was not in this run.
        """
        starts = [record.started for record in self.records if record.phase.milestone == first]
        end = self.find_success(last)
        if not starts or end is None:
            return None
        return end - starts[0]


class NoLock(ClusterLock):
    """The lock of plans that change only stores.

    It has no hosts, and is never lost; the caller may hold its own lock.
    """

    def __init__(self, plan: Plan) -> None:
        super().__init__((), new_lock_owner("", plan.flow, plan.cluster))

    def check_held(self) -> None:
        """Do nothing, since this lock can't be lost."""


@dataclass(frozen=True, repr=False)
class RunContext:
    """What phases and actions need in addition to their own fields. It has no ``repr``, since it has the CA's key.

    Args:
        releases: Verified releases by version and architecture; on a monitoring host, by the product's name.
        authority: The CA (:class:`tasks.machines.pki.authority.CertificateAuthority`); None if no certificate has to be
            issued.
    """

    cluster: Cluster
    lock: ClusterLock
    outcome: Outcome
    releases: Mapping[str, CachedRelease] = field(default_factory=dict)
    authority: object | None = None

    def with_only_hosts(self, names: Container[str]) -> RunContext:
        """The same context, with the same outcome, for only these of the cluster's hosts."""
        return replace(self, cluster=self.cluster.with_only_hosts(names))
