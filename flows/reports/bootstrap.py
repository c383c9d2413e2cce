"""The report of bootstrap-cluster."""

from collections.abc import Iterable, Iterator

from pydantic import Field

from flows.reports.common import MemberModel, PlanModel, PlannedReport, render_members
from flows.reports.restore import render_failed_hooks
from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding, worst_finding_level
from tasks.base.messages import NO_CLUSTER, Command, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, LabelledLines, Notes, Text
from tasks.base.output.findings import format_remedies
from tasks.base.output.report import RenderOnly
from tasks.base.output.units import plural
from tasks.base.run import task
from tasks.data.cluster.facts import gather_certificate_facts
from tasks.data.cluster.member_status import require_healthy_members
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import Loss, LossModel
from tasks.health.preflight import add_waiver_notes
from tasks.machines.plans.model import Outcome, Plan
from tasks.operations.monitoring.targets import update_prometheus_targets


class BootstrapReport(PlannedReport):
    """Output of bootstrap-cluster."""

    members: list[MemberModel] = Field(default_factory=list)
    """The cluster's members; empty with --plan."""
    preflight: list[Finding] = Field(default_factory=list)
    hooks_failed: dict[str, Wording] = Field(default_factory=dict)
    """Why hooks failed that an earlier restore has left to run, by name."""
    previous_data: list[str] = Field(default_factory=list)
    """Ids of the snapshots with the data from before an interrupted restore, which this run has finished."""
    loss: LossModel | None = None
    """What that restore has lost; null if this run has finished none."""
    cluster_argument: RenderOnly[str] = NO_CLUSTER  # a plan needs none
    first_steps: RenderOnly[tuple[CommandLine, ...]] = ()

    @property
    def exit_code(self) -> int:
        """3 for a plan that the preflight checks would refuse; 1 if a hook has failed. Other failures raise."""
        if worst_finding_level(self.preflight) == "error":
            return 3
        return 1 if self.hooks_failed else 0

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        if errors := [finding for finding in self.preflight if finding.level == "error"]:
            yield from self.plan.render()
            remedies = [line.lstrip(" ") for line in format_remedies(self.plan.cluster, errors)]
            yield Notes(remedies, title="this plan would be refused; what to do first:", tone="error")
        elif not self.members:
            yield from self.render_summary("done")
        else:
            yield Headline(f"{self.plan.cluster}: {self._result()}", "ok")
            yield render_members(self.members)
            yield self.plan.render_notes()
            yield from render_failed_hooks(self.hooks_failed, self.cluster_argument)
            if self.loss:
                yield LabelledLines(self.loss.lines)
            yield Text("")
            yield from self.first_steps

    def render_details(self) -> Iterator[Block]:
        """Yield the revisions that an interrupted restore has lost."""
        if self.loss:
            yield Notes(self.loss.statements)

    def _result(self) -> str:
        if not self.applied:
            return "nothing to do: the cluster matches its file"
        leader = next((member.name for member in self.members if member.leader), "none")
        return f"cluster is healthy ({plural(len(self.members), 'member')}, leader {leader})"


def report_bootstrap_plan(plan: Plan, findings: Iterable[Finding]) -> BootstrapReport:
    """The report of a run with ``--plan``."""
    return BootstrapReport(plan=PlanModel.from_plan(plan), applied=False, preflight=list(findings))


@task("verify-cluster")
def report_bootstrap(
    state: ClusterState, shown_plan: Plan, findings: tuple[Finding, ...], outcome: Outcome | None
) -> BootstrapReport:
    """Update Prometheus's targets, verify that the members are one healthy cluster, and report them.

    Args:
        state: The cluster's state from before the plan was applied.
        outcome: None if there was nothing to do.

    Raises:
        HealthCheckFailed: The members do not agree on one cluster and one leader.
    """
    cluster = state.cluster
    plan = add_waiver_notes(outcome.plan, findings) if outcome else shown_plan
    facts = gather_certificate_facts(cluster) if outcome else state.facts
    if cluster.monitoring_host or outcome:
        update_prometheus_targets(cluster)
    is_new = not cluster.is_externally_managed and not any(host_facts.state for host_facts in state.facts.values())
    loss = outcome.loss if outcome and isinstance(outcome.loss, Loss) else None
    return BootstrapReport(
        plan=PlanModel.from_plan(plan),
        applied=not plan.empty,
        members=MemberModel.from_statuses(cluster, require_healthy_members(cluster), facts),
        preflight=list(findings),
        hooks_failed=outcome.failed_hooks if outcome else {},
        previous_data=_list_previous_data(loss) if loss else [],
        loss=LossModel.from_loss(loss) if loss else None,
        cluster_argument=cluster.cli_argument,
        first_steps=tuple(list_first_steps(cluster)) if is_new else (),
    )


def _list_previous_data(loss: Loss) -> list[str]:
    return list(dict.fromkeys(copy.snapshot for copy in loss.compared if copy.host and copy.snapshot))


def list_first_steps(cluster: Cluster) -> Iterator[CommandLine]:
    """Yield what to do with a new cluster."""
    yield CommandLine(Command("client-certificate", "my-app", cluster=cluster), "to connect an application")
    purpose = "to take the first backup"
    if not cluster.snapshots.stores:
        purpose = "there are no backups: add snapshots.stores to the cluster file, then run"
    yield CommandLine(Command("snapshot-backup", cluster=cluster), purpose)
