"""The report of disaster-restore, and of bootstrap-cluster with ``--from-snapshot``."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from pydantic import Field

from flows.declarations.backups import DisasterRestore
from flows.declarations.clusters import BootstrapCluster
from flows.reports.common import MemberModel, PhaseTiming, PlanModel, PlannedReport, render_members, render_timings
from tasks.base.config.cluster import Cluster
from tasks.base.messages import NO_COMMAND, Command, Message, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, LabelledLines, Notes, Text
from tasks.base.output.progress import emit
from tasks.base.output.report import RenderOnly, ReportPart, Seconds
from tasks.base.output.units import format_time, plural
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.data.cluster.facts import gather_certificate_facts
from tasks.data.cluster.member_status import require_healthy_members
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import Loss, LossModel
from tasks.data.kubernetes.api_server import API_SERVER_LOG, find_api_servers, find_failing_api_servers
from tasks.errors import EtcdFlowsError
from tasks.machines.plans.model import Outcome, Plan, make_plan
from tasks.machines.timelines.record import Timeline, timeline_start_time
from tasks.operations.restore.model import Milestone, Restore
from tasks.operations.restore.previous_data import compute_final_loss, compute_planned_loss
from tasks.operations.restore.repetition import find_timeline_restored_from
from tasks.operations.restore.summary import describe_restored_data

_FLOW = DisasterRestore.flow.name


class RestoredTimeline(ReportPart):
    """What was restored."""

    number: int
    """The number of the new timeline: the time of the restore, UTC."""
    source: str
    """Id of the snapshot, name of the file, or HOST:PATH."""
    snapshot: str = ""
    """Id of the snapshot that has the source; empty for a file, and for a member's data that could not be stored."""
    revision: int
    """The revision of the source, without the last writes from a member's log."""
    first_revision: int
    """The first revision that clients see; 0 if revisions were not raised."""
    uuid: str
    """The identity that etcd-flows has given the cluster; it is not etcd's id."""
    clone: bool
    requested_by: str
    reason: str

    @classmethod
    def from_timeline(cls, timeline: Timeline, snapshot_id: str = "") -> RestoredTimeline:
        """Describe the timeline that a restore has created; it has stored a member's data as ``snapshot_id``."""
        return cls(
            number=timeline.number,
            source=timeline.source.name,
            snapshot=timeline.source.name if timeline.source.kind == "snapshot" else snapshot_id,
            revision=timeline.source.revision,
            first_revision=timeline.first_revision,
            uuid=timeline.uuid,
            clone=timeline.clone,
            requested_by=timeline.requested_by,
            reason=timeline.reason,
        )


class RestoreReport(PlannedReport):
    """Output of disaster-restore, and of bootstrap-cluster with --from-snapshot."""

    restored: RestoredTimeline | None = None
    """What was restored, also if an earlier run has done that; null for a plan."""
    members: list[MemberModel] = Field(default_factory=list)
    phases: list[PhaseTiming] = Field(default_factory=list)
    """The phases of this run that have succeeded."""
    seconds_until_writable: Seconds | None = None
    """The time since the members were stopped; if the cluster was down before, since the start of this run."""
    seconds_until_verified: Seconds | None = None
    seconds_without_api: Seconds | None = None
    """With kubeadm, the time from the start of the outage until all API servers were verified; null unless
    they were.
    """
    safety_snapshot: str = ""
    """Id of the snapshot that undoes the restore; empty if there is none."""
    storage_error: Wording = ""
    """Why the previous data could not be stored; it then is only on the hosts."""
    loss: LossModel | None = None
    """What the restore loses, also in a plan; null for a clone, and if nothing was restored."""
    undo: Wording = ""
    """The command that restores the previous data; empty if there is none."""
    restore_leased_keys: Wording = ""
    """The command that restores the keys which were dropped with their leases; empty if there is none."""
    hooks_failed: dict[str, Wording] = Field(default_factory=dict)
    """Why hooks that start the clients have failed, by name."""
    api_servers_failed: dict[str, Wording] = Field(default_factory=dict)
    """With kubeadm, the reasons why API servers do not work with the restored data, by the name of their host."""
    api_endpoint: str = ""
    """Where nodes and clients reach Kubernetes, if a lost control plane was restored."""
    missing: list[str] = Field(default_factory=list)
    """Hosts that lack the data, since they stopped responding, or their copy failed."""
    cluster_argument: RenderOnly[str]
    left_out: RenderOnly[tuple[str, ...]] = ()  # hosts that were declared dead
    apply_command: RenderOnly[Wording] = ""
    data_description: RenderOnly[str] = ""
    has_api_servers: RenderOnly[bool] = False
    was_down: RenderOnly[bool] = False
    has_new_ca: RenderOnly[bool] = False

    @property
    def exit_code(self) -> int:
        """1 if a hook, an API server, a host or a store has failed, though etcd was verified; other failures raise."""
        return 1 if self.hooks_failed or self.api_servers_failed or self.missing or self.storage_error else 0

    @property
    def artifact_name(self) -> str:
        """See :class:`~tasks.base.output.report.Report`."""
        return "restore" if self.applied else ""

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        if self.restored is None:
            yield from self.plan.render()
            yield CommandLine(self.apply_command, "to apply this plan")
        elif self.applied:
            yield from self._render_result(self.restored)
        else:
            restore_time = format_time(timeline_start_time(self.restored.number))
            yield Headline(
                f"{self.plan.cluster}: already restored from {self.restored.source} at {restore_time}, and no key, "
                "user or role was changed since; nothing to do"
            )
            yield CommandLine(self.apply_command, "to restore it again nevertheless")
            yield render_members(self.members)
            yield from self._render_failed_api_servers()

    def render_details(self) -> Iterator[Block]:
        """Yield the members, the phases, the revisions, and who has requested the restore."""
        restored = self.restored
        if restored is None:
            return
        if self.applied:
            yield render_members(self.members)
            yield render_timings(self.phases)
            yield Notes([*_describe_revisions(restored), *(self.loss.statements if self.loss else ())])
        yield Text(f"requested by {restored.requested_by or 'an unnamed user'}: {restored.reason or 'no reason given'}")

    def _render_result(self, restored: RestoredTimeline) -> Iterator[Block]:
        verb = "restored" if self.plan.flow == _FLOW else "created"
        headline = f"{self.plan.cluster}: {verb} from {restored.source}"
        if restored.clone:
            headline += f" as a separate cluster ({restored.uuid})"
        if self.api_servers_failed:
            headline += f"; but Kubernetes does not work on {', '.join(self.api_servers_failed)}"
        elif self.members:
            leader = next((member.name for member in self.members if member.leader), "none")
            headline += f"; {plural(len(self.members), 'member')}, leader {leader}"
        yield Headline(headline, "warning" if self.exit_code else "ok")
        lines = [("restored", self.data_description), *(self.loss.lines if self.loss else ())]
        if outage := self._describe_outage():
            lines.append(("outage", outage))
        yield LabelledLines(tuple(lines))
        yield CommandLine(self.undo, "to undo this")
        purpose = "for dropped keys that clients can't create again (never locks: they would not expire)"
        yield CommandLine(self.restore_leased_keys, purpose)
        if self.storage_error:
            yield Notes([Message("the previous data is NOT STORED: ", self.storage_error)], tone="error")
            command = Command("bootstrap-cluster", cluster=self.cluster_argument)
            yield CommandLine(command, "it stays on the hosts; once that is corrected, store it with")
        if self.has_new_ca:
            command = Command("client-certificate", "my-app", cluster=self.cluster_argument)
            yield Text("")
            yield Text("NEW CA: no client can connect until it has a new certificate", "warning")
            yield CommandLine(command, "for each client, run")
        yield from render_api_endpoint(self.api_endpoint)
        yield from render_failed_hooks(self.hooks_failed, self.cluster_argument)
        yield from self._render_failed_api_servers()
        yield from self._render_hosts_without_data()

    def _render_hosts_without_data(self) -> Iterator[Block]:
        if self.missing:
            yield Text(f"{', '.join(self.missing)} has failed, and lacks the restored data", "error")
        if self.left_out:
            yield Text(f"without {', '.join(self.left_out)}, the cluster survives fewer failures", "warning")
        if self.missing or self.left_out:
            check = Command("check-cluster", cluster=self.cluster_argument)
            yield CommandLine(check, "when a host is back or replaced, this says how to add it")

    def _describe_outage(self) -> str:
        if self.seconds_until_writable is None:
            return ""
        start = "the start of this run" if self.was_down else "the members were stopped"
        if self.has_api_servers:
            api_outage = "it is unknown for how long the Kubernetes API is or was unavailable"
            if self.seconds_without_api is not None:
                api_outage = f"the Kubernetes API was unavailable for up to {self.seconds_without_api:.1f} s"
                api_outage += " during this restore"
            return f"{api_outage}; etcd accepted writes {self.seconds_until_writable:.1f} s after {start}"
        if self.has_new_ca:
            return f"etcd was up {self.seconds_until_writable:.1f} s after {start}, but clients are still locked out"
        return f"clients could write {self.seconds_until_writable:.1f} s after {start}"

    def _render_failed_api_servers(self) -> Iterator[Block]:
        if self.api_servers_failed:
            yield Notes(
                [Message(f"{name}: ", reason) for name, reason in self.api_servers_failed.items()], tone="error"
            )
            purpose = f"correct what the API server's log reports ({API_SERVER_LOG}), then restart it with"
            yield CommandLine(Command("bootstrap-cluster", cluster=self.cluster_argument), purpose)


def _describe_revisions(restored: RestoredTimeline) -> Iterator[str]:
    yield f"the source has the revision {restored.revision}"
    if restored.first_revision:
        yield f"the first revision that clients see is {restored.first_revision}"


def render_api_endpoint(endpoint: str) -> Iterator[Block]:
    """Yield where a restored control plane is reached; nothing if the endpoint is empty."""
    if endpoint:
        yield Text(
            f"Kubernetes works at https://{endpoint}. If it had another endpoint, set this one as the server in your "
            "kubeconfigs, and in /etc/kubernetes/kubelet.conf on each worker; then restart their kubelets"
        )


def render_failed_hooks(failed_hooks: Mapping[str, Wording], cluster_argument: str) -> Iterator[Block]:
    """Yield why hooks that start the clients have failed, and how to run them again; nothing if none has failed."""
    if failed_hooks:
        yield Notes([Message(f"hook {name} FAILED ", reason) for name, reason in failed_hooks.items()], tone="error")
        yield Text("state: the cluster works, but clients may still be stopped")
        yield CommandLine(
            Command("bootstrap-cluster", cluster=cluster_argument), "run these hooks by hand, or run them again with"
        )


def report_restore_plan(restore: Restore, plan: Plan, options: DisasterRestore) -> RestoreReport:
    """The report of a run with ``--plan``, with the command that applies the plan.

    That names the snapshot by its id: ``latest`` may soon be a backup of the very mistake that is to be undone.
    """
    cluster, source = restore.cluster, restore.data.source
    if options.snapshot:
        options = DisasterRestore(**vars(options) | {"snapshot": source.name})
    if find_timeline_restored_from(restore.state, source):
        options = DisasterRestore(**vars(options) | {"again": True})
    command = Command(_FLOW, *options.to_cli_args("plan_only", "confirm"), "--confirm", cluster.name, cluster=cluster)
    return _report_plan(restore, plan, command)


def report_creation_plan(restore: Restore, plan: Plan, options: BootstrapCluster) -> RestoreReport:
    """The report of ``bootstrap-cluster --from-snapshot --plan``, with the command that applies the plan."""
    command = Command(options.flow.name, *options.to_cli_args("plan_only"), cluster=restore.cluster)
    return _report_plan(restore, plan, command)


def _report_plan(restore: Restore, plan: Plan, command: Command) -> RestoreReport:
    return RestoreReport(
        plan=PlanModel.from_plan(plan),
        applied=False,
        loss=None if restore.request.clone else LossModel.from_loss(compute_planned_loss(restore)),
        cluster_argument=restore.cluster.cli_argument,
        apply_command=command,
    )


def build_repeat_command(cluster: Cluster, options: DisasterRestore) -> Command:
    """The command that restores what these options name, although the cluster was already restored from it."""
    return Command(_FLOW, *options.to_cli_args(), "--again", cluster=cluster)


def report_completed_restore(state: ClusterState, timeline: Timeline, repeat_command: Command) -> RestoreReport:
    """The report if the cluster already has the requested data."""
    reasons = find_failing_api_servers(state.cluster, state.facts, state.serving_members)
    failures: dict[str, Wording] = {
        name: Message("the API server does not work: ", reason) for name, reason in reasons.items()
    }
    return RestoreReport(
        plan=PlanModel.from_plan(make_plan(_FLOW, state.cluster.name, ())),
        applied=False,
        restored=RestoredTimeline.from_timeline(timeline),
        members=MemberModel.from_statuses(state.cluster, state.statuses.values(), state.facts),
        api_servers_failed=failures,
        cluster_argument=state.cluster.cli_argument,
        apply_command=repeat_command,
    )


def report_restore(restore: Restore, outcome: Outcome | None, api_endpoint: str = "") -> RestoreReport:
    """The report of a restore whose plan was applied, with the members' current status."""
    assert outcome is not None, "the plan of a restore is never empty"  # noqa: S101
    loss = compute_final_loss(restore, outcome)
    restored_hosts = {host.name for host in restore.cluster.hosts} - {*outcome.missing_members}
    return RestoreReport(
        plan=PlanModel.from_plan(outcome.plan),
        applied=True,
        restored=RestoredTimeline.from_timeline(restore.data.timeline, outcome.source_snapshot),
        members=_read_members(restore.cluster.with_only_hosts(restored_hosts)),
        phases=PhaseTiming.from_outcome(outcome),
        seconds_until_writable=restore.measure_outage(outcome, Milestone.WRITABLE),
        seconds_until_verified=restore.measure_outage(outcome, Milestone.VERIFIED),
        seconds_without_api=_measure_api_outage(restore, outcome),
        was_down=restore.was_down,
        has_new_ca=restore.replaces_ca,
        safety_snapshot=loss.previous_data.snapshot if loss.previous_data else "",
        storage_error=outcome.storage_error,
        loss=None if restore.request.clone else LossModel.from_loss(loss),
        undo=_build_undo_command(restore, loss),
        restore_leased_keys=_build_leased_keys_command(restore, loss),
        hooks_failed=outcome.failed_hooks,
        api_servers_failed=outcome.failed_api_servers,
        api_endpoint=api_endpoint,
        has_api_servers=bool(find_api_servers(restore.cluster, restore.state.facts)),
        missing=list(outcome.missing_members),
        left_out=restore.request.lost_hosts,
        cluster_argument=restore.cluster.cli_argument,
        data_description=describe_restored_data(restore),
    )


def _measure_api_outage(restore: Restore, outcome: Outcome) -> float | None:
    """Seconds from the hooks, which stop the API servers before the members, until all of them worked again."""
    if outcome.unverified_api_servers:
        return None
    start = Milestone.CLIENTS_STOPPED if outcome.has_started(Milestone.CLIENTS_STOPPED) else Milestone.STOPPED
    return restore.measure_outage(outcome, Milestone.API_CHECKED, since=start)


@task("read-members")
def _read_members(cluster: Cluster) -> list[MemberModel]:
    """The members' status; none if one does not respond, since the restore is complete nevertheless."""
    try:
        return MemberModel.from_statuses(cluster, require_healthy_members(cluster), gather_certificate_facts(cluster))
    except EtcdFlowsError as error:
        check = Command("check-cluster", cluster=cluster)
        emit(
            "warning",
            Message("all steps are complete, but the members' status is unknown: ", error.summary, "; run ", check),
        )
        return []


def _build_undo_command(restore: Restore, loss: Loss) -> Command:
    """The command that restores the previous data: its snapshot, or else its directory.

    There is none if that data is what was restored, or if it is unknown which directory has it.
    """
    previous_data, request = loss.previous_data, restore.request
    unread_dirs = [copy.name for copy in loss.unknown if copy.reason == "not-read"]
    has_member_data = loss.kept_hosts or any(history.hosts for history in (*loss.undone, *loss.not_compared))
    if previous_data and previous_data.snapshot:
        is_file = Path(previous_data.snapshot).is_absolute()  # see store_or_save_snapshot
        source = ("--file" if is_file else "--snapshot", previous_data.snapshot)
    elif previous_data and request.choice.is_explicit:
        source = ("--from-data-dir", previous_data.name)
    elif len(unread_dirs) == 1 and not has_member_data and not request.creates_cluster:
        source = ("--from-data-dir", unread_dirs[0])
    else:
        return NO_COMMAND
    # An undo needs this override too, as long as etcd has this version.
    overrides = ("--accept", Override.NO_BUMP) if Override.NO_BUMP in request.accept else ()
    return Command(_FLOW, *source, *overrides, "--plan", cluster=restore.cluster)


def _build_leased_keys_command(restore: Restore, loss: Loss) -> Command:
    """The command that selects the dropped keys in the source's snapshot; there is none without either."""
    if not loss.dropped_key_count or not loss.origin.snapshot or restore.request.clone:
        return NO_COMMAND
    longest_ttl = max(lease.ttl for lease in loss.origin.dropped_leases if lease.keys)
    options = ("--from", loss.origin.snapshot, "--leased-up-to", str(longest_ttl))
    return Command("restore-keys", *options, cluster=restore.cluster)
