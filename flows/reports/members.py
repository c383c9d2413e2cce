"""Reports of add-member, replace-member, remove-member, destroy-cluster and prune-data-dirs."""

from collections.abc import Iterator

from pydantic import Field

from flows.reports.common import MemberModel, PhaseTiming, PlanModel, PlannedReport, render_members, render_timings
from tasks.base.config.cluster import Cluster, Host
from tasks.base.copy_id import CopyId
from tasks.base.messages import NO_CLUSTER, Command, Message, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, Notes, Text
from tasks.base.output.report import RenderOnly, ReportPart
from tasks.data.cluster.commands import build_key_comparison_command
from tasks.machines.plans.model import Outcome, Plan, PreviousDataVerdict, StoredDataDir
from tasks.operations.maintenance.old_data_dirs import DataDirPruning, OldDataDir, describe_old_data_dir
from tasks.operations.membership.join import MemberJoin
from tasks.operations.monitoring.targets import PublishedMembers


class JoinReport(PlannedReport):
    """Output of add-member and replace-member."""

    member: str
    new_members: list[str] = Field(default_factory=list)
    """If add-member has got no name, all hosts that it adds, in order. The other fields are about the last one; in a
    plan, about the first."""
    members: list[MemberModel]
    """The members that respond afterwards; empty if the plan was not applied."""
    phases: list[PhaseTiming]
    previous_data: str = ""
    """Id of the snapshot of the member's previous data; empty if it had none that can be read."""
    previous_data_dir: str = ""
    """The directory on the member's host that still has its previous data; empty if it had none."""
    previous_data_verdict: PreviousDataVerdict = "not-compared"
    """`equal`: the other members have all its writes. `different`: it has writes that they lack. `not-compared`: that
    is unknown."""
    previous_data_outvoted: bool = False
    """Whether a majority of the members had other data: then it was damaged, unless those were reset."""
    seconds: RenderOnly[float] = 0.0
    cluster_argument: RenderOnly[str] = NO_CLUSTER  # a plan needs none

    @classmethod
    def not_applied(cls, plan: Plan, host: Host) -> JoinReport:
        """Report a plan that was only shown, or that has nothing to do."""
        return cls(plan=PlanModel.from_plan(plan), applied=False, member=host.name, members=[], phases=[])

    @classmethod
    def from_outcome(
        cls, plan: Plan, join: MemberJoin, outcome: Outcome | None, members: PublishedMembers, seconds: float
    ) -> JoinReport:
        """Report a plan that was applied; ``seconds`` includes the time to acquire the lock."""
        name = join.host.name
        stored = outcome.stored_data_dirs.get(name, StoredDataDir()) if outcome else StoredDataDir()
        verdict = stored.verdict
        if verdict == "not-compared" and name in join.diverged_members:  # there is no store, or it could not be read
            verdict = "different"
        return cls(
            plan=PlanModel.from_plan(plan),
            applied=True,
            member=name,
            members=MemberModel.from_statuses(members.cluster, members.statuses, members.facts),
            phases=PhaseTiming.from_outcome(outcome) if outcome else [],
            previous_data=stored.snapshot,
            previous_data_dir=join.previous_data_dir,
            previous_data_verdict=verdict,
            previous_data_outvoted=stored.is_outvoted or (verdict == "different" and name in join.diverged_members),
            seconds=seconds,
            cluster_argument=members.cluster.cli_argument,
        )

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        if not self.applied:
            yield from super().render()
            return
        result = f"{self.member} is a full member now, after {self.seconds:.1f} s"
        if len(self.new_members) > 1:
            result = f"{', '.join(self.new_members)} are full members now"
        yield Headline(f"{self.plan.cluster}: {result}", "ok")
        yield render_members(self.members)
        if self.previous_data_dir:
            yield from self._render_previous_data()

    def render_details(self) -> Iterator[Block]:
        """Yield how long each phase took."""
        yield render_timings(self.phases)

    def _render_previous_data(self) -> Iterator[Block]:
        place: str = CopyId.of_directory(self.member, self.previous_data_dir)
        if self.previous_data:
            place = f"snapshot {self.previous_data}, and in {place}"
        if self.previous_data_verdict == "equal":
            yield Text(f"the other members have all writes of its previous data, which is in {place}")
            return
        if self.previous_data_outvoted:
            warning = (
                f"the majority has outvoted the previous data of {self.member}: it is damaged, unless the others were "
                f"reset and lack its writes; it is in {place}"
            )
        elif self.previous_data_verdict == "different":
            warning = f"{self.member} had writes that the other members lack; they are in {place}"
        else:
            warning = f"UNKNOWN whether {self.member} had writes that the other members lack; its data is in {place}"
        yield Notes([warning], label="warning", tone="warning")
        if self.previous_data:
            comparison = build_key_comparison_command(self.cluster_argument, self.previous_data)
            yield CommandLine(comparison, "to see which keys differ, without changing any")


class RemovalReport(PlannedReport):
    """Output of remove-member."""

    member: str
    next: Wording
    """What to change in the cluster file afterwards."""

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield from self.render_summary(f"{self.member} was removed")
        if self.applied or self.plan.empty:
            yield Text(Message("now ", self.next))


class DestroyReport(PlannedReport):
    """Output of destroy-cluster."""

    safety_snapshot: str = ""
    """Id of the snapshot that was stored before the members were stopped; empty if none was."""
    restore_command: Wording = ""
    """If the data was deleted, the command that creates the cluster again from that snapshot."""

    @classmethod
    def from_outcome(cls, cluster: Cluster, plan: Plan, outcome: Outcome | None, *, delete_data: bool) -> DestroyReport:
        """Report a plan that was applied; ``outcome`` is that of the members' hosts, None if they needed nothing."""
        snapshot_id = outcome.safety_snapshot if outcome else ""
        restore_command: Wording = ""
        if snapshot_id and delete_data:  # "latest" is the newest regular backup, which is older
            restore_command = Command("bootstrap-cluster", "--from-snapshot", snapshot_id, cluster=cluster)
        return cls(
            plan=PlanModel.from_plan(plan),
            applied=not plan.empty,
            safety_snapshot=snapshot_id,
            restore_command=restore_command,
        )

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield from super().render()
        if self.safety_snapshot:
            yield Notes([f"stored first: {self.safety_snapshot}"], label="note")
            yield CommandLine(self.restore_command, "to restore it")
        elif self.applied and any(phase.role == "store-safety-snapshot" for phase in self.plan.phases):
            yield Notes(["NO snapshot could be stored first"], label="warning", tone="warning")


class OldDataDirModel(ReportPart):
    """An old data directory."""

    host: str
    path: str
    bytes: int
    last_written: float
    """Unix time."""
    timeline: int
    """Number of its timeline; 0 if unknown."""
    source: str
    """What it was made from."""
    description: RenderOnly[str]

    @classmethod
    def from_old_dir(cls, host_name: str, old_dir: OldDataDir) -> OldDataDirModel:
        """Describe a directory of this host."""
        return cls(
            host=host_name,
            path=old_dir.path,
            bytes=old_dir.bytes,
            last_written=old_dir.last_written,
            timeline=old_dir.timeline,
            source=old_dir.source,
            description=describe_old_data_dir(old_dir),
        )


class PruneDataDirsReport(PlannedReport):
    """Output of prune-data-dirs."""

    old_data_dirs: list[OldDataDirModel]
    """Old data directories before the run."""

    @classmethod
    def from_plan(cls, plan: Plan, pruning: DataDirPruning, *, applied: bool) -> PruneDataDirsReport:
        """Report a plan, and the directories that it was computed from."""
        old_data_dirs = [
            OldDataDirModel.from_old_dir(host_name, old_dir)
            for host_name, old_dirs in pruning.old_dirs.items()
            for old_dir in old_dirs
        ]
        return cls(plan=PlanModel.from_plan(plan), applied=applied, old_data_dirs=old_data_dirs)

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        if self.applied:
            yield Headline(f"{self.plan.cluster}: done", "ok")
            for phase in self.plan.phases:
                if phase.role == "remove-old-data":
                    yield from (Text(f"{step.host}: {step.summary}", indent=2) for step in phase.steps)
            yield self.plan.render_notes()
            return
        if self.old_data_dirs:
            lines = [f"{old_dir.host}: {old_dir.description}" for old_dir in self.old_data_dirs]
            yield Notes(lines, title="old data directories:")
        else:
            yield Text("there are no old data directories")
        yield Text("")
        yield from super().render()
