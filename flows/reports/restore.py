"""The result of a restore: as text, as an artifact, as events and as metrics."""

from __future__ import annotations

import time
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, TypedDict

from flows.reports.common import MemberJson, PlannedJson, PlannedResult
from flows.restoring.plan import RestoreProgress
from tasks.cluster.facts import gather_certificate_facts
from tasks.cluster.member_status import MEMBER_SUMMARY_COLUMNS, publish_member_table, require_healthy_members
from tasks.cluster.metrics import publish_metrics
from tasks.config.cluster import Cluster
from tasks.config.commands import format_command
from tasks.config.load import load_cluster
from tasks.errors import CommandFailed, EtcdFlowsError
from tasks.etcd.members import MemberStatus
from tasks.monitoring.flow_metrics import restore_result_metrics
from tasks.output import tables
from tasks.output.artifacts import artifact_key, publish_markdown
from tasks.output.events import publish_event
from tasks.output.outputs import From
from tasks.output.progress import emit
from tasks.output.tables import Table, format_narrow_table, join_markdown, make_table, markdown_bullets
from tasks.output.units import format_age
from tasks.plans import render
from tasks.plans.render import TimelineJson
from tasks.restore.model import RestoredData
from tasks.timelines.record import Timeline

if TYPE_CHECKING:
    from prefect.client.schemas.objects import FlowRun, State


class RestoredJson(TypedDict):
    """What was restored."""

    number: Annotated[int, "Of the new timeline: the time of the restore, UTC."]
    source: Annotated[str, "Id of the snapshot, name of the file, or HOST:PATH.", From("source.name")]
    revision: Annotated[int, "Of the source.", From("source.revision")]
    first_revision: Annotated[int, "First revision that clients see."]
    uuid: Annotated[str, "Of the cluster; not etcd's id."]
    clone: bool


class RestoreJson(PlannedJson):
    """Output of disaster-restore, and of bootstrap-cluster with --from-snapshot."""

    restored: Annotated[RestoredJson | None, From("timeline")]
    members: list[MemberJson]
    timeline: Annotated[list[TimelineJson], "Phases of this run.", From("course.phases")]
    seconds_until_writable: Annotated[float | None, "Since the members were stopped.", From("course.until_writable")]
    seconds_until_verified: Annotated[float | None, From("course.until_verified")]
    safety_snapshot: Annotated[str, "Id; empty if none was taken.", From("safety")]
    lost: Annotated[str, "What clients have lost; empty if nothing was restored."]
    undo: Annotated[str, "The command that restores the previous data."]
    hooks_failed: Annotated[dict[str, str], From("course.hooks_failed")]
    missing: Annotated[list[str], "Hosts that stopped responding, and lack the data.", From("course.missing")]


@dataclass(frozen=True)
class RestoreResult(PlannedResult):
    """Result of disaster-restore.

    Args:
        timeline: The new one, or the current one if there was nothing to do; None for a plan.
        safety: Id of the snapshot of the members' previous data; empty if none was taken.
        undo: The command that restores the previous data; empty if there is none.
        apply: The command that applies the plan; empty if that was done.
    """

    shape = RestoreJson
    timeline: Timeline | None = None
    course: RestoreProgress = field(default_factory=RestoreProgress)
    members: tuple[MemberStatus, ...] = ()
    table: Table | None = None
    safety: str = ""
    lost: str = ""
    undo: str = ""
    apply: str = ""

    @property
    def exit_code(self) -> int:
        """1 if a hook failed or a host is missing, though the cluster was verified; other failures raise an error."""
        return 1 if self.course.hooks_failed or self.course.missing else 0

    def as_text(self) -> str:
        """Human-readable text."""
        if self.timeline is None or self.table is None:
            return "\n".join(
                [render.as_text(self.plan), *([f"to apply this plan: {self.apply}"] if self.apply else [])]
            )
        lines = [*self._head(), "", tables.format_text_table(self.table), ""]
        if self.course.phases:
            lines += [tables.format_text_table(self._phases()), ""]
        return "\n".join([*lines, *self._said()])

    def as_markdown(self) -> str:
        """The report of a restore."""
        title = f"# Restore of {self.plan.cluster}"
        if self.timeline is None or self.table is None:
            return f"{title}\n\n{self.as_text()}\n"
        who, why = self.timeline.requested_by or "an unnamed user", self.timeline.reason or "no reason given"
        said = [*self._head(), f"requested by {who}: {why}", *self._said()]
        parts = [
            markdown_bullets(said),
            "## Members",
            format_narrow_table(self.table, *MEMBER_SUMMARY_COLUMNS),
            "## Phases",
            format_narrow_table(self._phases()),
        ]
        return join_markdown(title, *parts)

    def _head(self) -> list[str]:
        assert self.timeline is not None  # noqa: S101 - see above
        one = self.timeline
        if not self.applied:
            ago = format_age(max(0.0, time.time() - one.started.timestamp()))
            head = f"{one.cluster}: already restored from {one.source.name}, {ago} ago; nothing to do"
            return [head, "to restore it again, losing what clients have written since, add --again"]
        what = "created" if self.plan.flow == "bootstrap-cluster" else "restored"
        raised = f"; the first revision that clients see is {one.first_revision}" if one.first_revision else ""
        copy = f"; a separate cluster ({one.uuid})" if one.clone else ""
        return [f"{one.cluster}: {what} from {one.source.name}, revision {one.source.revision}{raised}{copy}"]

    def _phases(self) -> Table:
        return make_table(("phase", "seconds"), [(name, f"{seconds:.1f}") for name, seconds in self.course.phases])

    def _said(self) -> list[str]:
        lines = [*([self.lost] if self.lost else []), *str(self.hook_error or "").splitlines()]
        if missing := ", ".join(self.course.missing):
            add = format_command("check-cluster")
            lines.append(f"{missing} stopped responding. Bring it back, then run `{add}`, which says how to add it")
        if (writable := self.course.until_writable) is not None:
            verified = self.course.until_verified
            then = f"; verified after {verified:.1f} s" if verified is not None else ""
            lines.append(f"clients could write {writable:.1f} s after the members were stopped{then}")
        lines += [f"the members' data from before is stored as snapshot {self.safety}"] if self.safety else []
        return [*lines, f"to undo this: {self.undo}"] if self.undo else lines

    @property
    def hook_error(self) -> CommandFailed | None:
        """Error of the hooks that start the clients; None if they succeeded."""
        failed = "; ".join(f"hook {name} FAILED {why}" for name, why in self.course.hooks_failed.items())
        remedy = f"`{format_command('bootstrap-cluster')}` runs these hooks again; or run them by hand"
        state = "the cluster works, but clients may still be stopped"
        return CommandFailed(failed, state=state, remedy=remedy) if failed else None


def add_member_statuses(result: RestoreResult, cluster: Cluster) -> RestoreResult:
    """Add the members' status to the result of a completed restore. If one does not respond, only warn."""
    cluster = cluster.with_only_hosts({host.name for host in cluster.hosts} - {*result.course.missing})
    try:
        facts = gather_certificate_facts(cluster)
        members = require_healthy_members(cluster)
        return replace(result, members=members, table=publish_member_table(cluster, members, facts))
    except EtcdFlowsError as error:
        check = cluster.command("check-cluster")
        emit("warning", f"all steps are complete, but the members' status is unknown: {error.summary}; run {check}")
        return replace(result, table=make_table(("member",), []))


def publish_restore_report(result: RestoreResult) -> None:
    """Publish the report as an artifact of the run."""
    publish_markdown(
        artifact_key("restore", result.plan.cluster), result.as_markdown(), f"Restore of {result.plan.cluster}"
    )


def publish_restore_metrics(spec: Cluster, course: RestoreProgress, *, good: bool) -> None:
    """Publish metrics about the end of a restore. The stores are not read, since that could take long."""
    if course.stopped_at is None:  # no member was stopped
        return
    update = restore_result_metrics(
        datetime.now(UTC), good=good, writable=course.until_writable, proven=course.until_verified
    )
    publish_metrics(spec, update, look=False)


def restore_event_payload(restoration: RestoredData) -> dict[str, str]:
    """Payload of all events about a restore."""
    timeline = restoration.timeline
    return {
        "restore": str(timeline.number),
        "snapshot": restoration.source.name,
        "requested_by": timeline.requested_by,
        "reason": timeline.reason,
    }


def publish_restore_failed(cluster: str, restoration: RestoredData, error: EtcdFlowsError) -> None:
    """Send the event that a restore has failed."""
    payload = {**restore_event_payload(restoration), "why": error.summary, "state": error.state, "next": error.remedy}
    publish_event("restore.failed", cluster, payload)


def publish_restore_interrupted(flow: object, flow_run: FlowRun, state: State[Any]) -> None:
    """Send the event that a restore was cancelled or has crashed; `check-cluster` shows how to continue.

    Prefect calls this hook by keyword, with exactly these names, but not for a run that was lost with its worker.
    """
    from flows.runtime.prefect.run import PrefectRun

    cluster = load_cluster(str(flow_run.parameters["cluster"])).cluster
    payload = {"run": str(flow_run.id), "state": state.name or "", "next": cluster.command("check-cluster")}
    with PrefectRun():  # Prefect calls this hook after the run
        publish_event("restore.interrupted", cluster.name, payload)
