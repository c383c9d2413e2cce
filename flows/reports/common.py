"""The parts that the reports of several flows share: plans, members, and the times of phases."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options, Wording
from tasks.base.output.blocks import Block, Headline, Notes, Table, Text
from tasks.base.output.report import RenderOnly, Report, ReportPart, Seconds
from tasks.base.output.units import format_size
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.renewal import host_cert_expiries
from tasks.machines.plans.model import Outcome, PhaseRole, Plan
from tasks.machines.plans.render import render_plan


class StepModel(ReportPart):
    """One action on one host."""

    host: str
    """Name of the host or store; empty if the step concerns the whole cluster."""
    name: str
    summary: str
    why: Wording
    changes: list[str]


class PhaseModel(ReportPart):
    """Steps that start after the previous phase has succeeded."""

    name: str
    task: str
    """Name of its task in Prefect, such as stop-member."""
    steps: list[StepModel]
    role: RenderOnly[PhaseRole | None]


class PlanModel(ReportPart):
    """Everything that a run does, in order."""

    flow: str
    cluster: str
    digest: str
    """Plans with the same digest do the same."""
    empty: bool
    """Whether there is nothing to do."""
    notes: list[Wording]
    phases: list[PhaseModel]
    blocks: RenderOnly[tuple[Block, ...]]

    @classmethod
    def from_plan(cls, plan: Plan, place: str = "host") -> PlanModel:
        """Describe a plan; ``place`` is what its steps are applied to: ``host`` or ``store``."""
        phases = []
        for phase in plan.phases:
            steps = [StepModel.model_validate(step, from_attributes=True) for step in phase.steps]
            phases.append(PhaseModel(name=phase.name, task=phase.task, steps=steps, role=phase.role))
        return cls(
            flow=plan.flow,
            cluster=plan.cluster,
            digest=plan.digest,
            empty=plan.empty,
            notes=list(plan.all_notes),
            phases=phases,
            blocks=tuple(render_plan(plan, place)),
        )

    @property
    def steps(self) -> list[StepModel]:
        """All steps in order."""
        return [step for phase in self.phases for step in phase.steps]

    def render(self) -> Iterator[Block]:
        """Yield the whole plan, as ``--plan`` shows it."""
        yield from self.blocks

    def render_notes(self) -> Notes:
        """Return only the plan's notes, for the report of a run that has applied it."""
        return Notes(tuple(self.notes), label="note")


class PlannedReport(Report):
    """Output of flows that apply a plan."""

    plan: PlanModel
    applied: bool
    """Whether the plan was applied."""

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield from self.render_summary("done")

    def render_summary(self, result: str) -> Iterator[Block]:
        """Yield the plan if it was not applied; otherwise the result, such as ``member removed``, and the notes."""
        if self.applied:
            yield Headline(f"{self.plan.cluster}: {result}", "ok")
            yield self.plan.render_notes()
            return
        yield from self.plan.render()
        if not self.plan.empty:
            plan_option = Options("--plan")
            yield Text(Message("nothing was changed; to apply this plan, run the same command without ", plan_option))


class PhaseTiming(ReportPart):
    """How long a phase took."""

    phase: str
    seconds: Seconds

    @classmethod
    def from_outcome(cls, outcome: Outcome) -> list[PhaseTiming]:
        """List the phases of a run that have succeeded, in order."""
        return [cls(phase=name, seconds=seconds) for name, seconds in outcome.timings]


def render_timings(timings: Iterable[PhaseTiming]) -> Table:
    """Return a table with one row per phase."""
    return Table.of(("phase", "seconds"), [(timing.phase, f"{timing.seconds:.1f}") for timing in timings])


class MemberModel(ReportPart):
    """What a member reports about itself."""

    name: str
    id: str
    """The member's id in etcd, hexadecimal."""
    cluster_id: str
    endpoint: str
    version: str
    leader: bool
    learner: bool
    db_bytes: int
    db_in_use_bytes: int
    revision: int
    raft_index: int
    raft_term: int
    errors: list[str]
    """Alarms and other errors that the member reports."""
    certificates_until: RenderOnly[datetime | None] = None

    @classmethod
    def from_status(cls, status: MemberStatus, certificates_until: datetime | None = None) -> MemberModel:
        """Describe a member; ``certificates_until`` is when its first certificate expires, if that is known."""
        return cls(
            name=status.name,
            id=status.member_id,
            cluster_id=status.cluster_id,
            endpoint=status.endpoint,
            version=status.version,
            leader=status.is_leader,
            learner=status.learner,
            db_bytes=status.db_bytes,
            db_in_use_bytes=status.db_in_use_bytes,
            revision=status.revision,
            raft_index=status.raft_index,
            raft_term=status.raft_term,
            errors=list(status.errors),
            certificates_until=certificates_until,
        )

    @classmethod
    def from_statuses(
        cls, cluster: Cluster, statuses: Iterable[MemberStatus], facts: Mapping[str, HostFacts]
    ) -> list[MemberModel]:
        """Describe members, with the expiry of the certificates in the facts of their hosts (by host name)."""
        members = []
        for status in statuses:
            expiries = host_cert_expiries(cluster.host(status.name), facts[status.name])
            members.append(cls.from_status(status, min(filter(None, expiries.values()), default=None)))
        return members

    @property
    def role(self) -> str:
        """``leader``, ``learner`` or ``follower``."""
        if self.leader:
            return "leader"
        return "learner" if self.learner else "follower"


def render_members(members: Iterable[MemberModel]) -> Table:
    """Return a table with one row per member."""
    rows = []
    for member in members:
        expiry = f"{member.certificates_until:%Y-%m-%d}" if member.certificates_until else "unknown"
        size = format_size(member.db_bytes)
        rows.append((member.name, member.id, member.endpoint, member.version, member.role, size, expiry))
    headings = ("member", "id", "endpoint", "version", "role", "db size", "certificates until")
    return Table.of(headings, rows, narrow_columns=("member", "role", "version", "db size", "certificates until"))
