"""Prefect automations: notifications, and the end of runs whose worker was lost.

They are for faults during which no code of ours runs: a crash, a work pool without a worker, or no backup for too long.
:mod:`deployments.server.notifications` registers them, with their receivers, and
:mod:`flows.runtime.prefect.server_messages` queues their messages.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

from prefect.client.schemas.objects import StateType
from prefect.events.actions import ChangeFlowRunState, RunDeployment
from prefect.events.schemas.automations import EventTrigger, Posture
from prefect.events.schemas.events import ResourceSpecification

from flows.declarations import FLOWS
from flows.declarations.backups import ContinuousBackup, RestoreDrill, SnapshotBackup, VerifySnapshots
from flows.declarations.clusters import CheckCluster
from flows.declarations.deployments import NOT_APPROVED_PREFIX
from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.prefect.audiences import AUTOMATION_PREFIX
from flows.runtime.prefect.crashes import (
    CRASH_KIND,
    FREQUENT_FLOWS,
    LOST_WORKER_MESSAGE,
    REPEATED_CRASH_AUTOMATION,
    STOPPED_MESSAGE_PATTERN,
)
from flows.runtime.prefect.recorders import FIRST_RECORDER_TAG, RECORDER_SILENCE, SUPERSEDED_STATE
from flows.runtime.prefect.schedules import SKIPPED_STATE
from flows.runtime.prefect.suspend import REJECTED_STATE
from tasks.base.config.backup_age import max_backup_age_for_cron
from tasks.base.config.cluster import Cluster
from tasks.base.messages import NO_CLUSTER, Command
from tasks.base.output.incidents import REMINDER_INTERVAL, Notification
from tasks.base.output.units import format_duration

ResourceLabels = dict[str, str | list[str]]
_RUNS: ResourceLabels = {"prefect.resource.id": "prefect.flow-run.*"}
_UNAPPROVED_RUNS: ResourceLabels = {**_RUNS, "prefect.resource.name": f"{NOT_APPROVED_PREFIX}*"}


def select_tags(*tags: str) -> ResourceLabels:
    """Return the labels of a related resource of the runs that have one of these tags."""
    return {"prefect.resource.role": "tag", "prefect.resource.id": [f"prefect.tag.{tag}" for tag in tags]}


def _select_flows(names: list[str]) -> ResourceLabels:
    return {"prefect.resource.role": "flow", "prefect.resource.name": names}


#: Selects every run of ours.
_DEPLOYMENT_TAG_LABELS = select_tags(DEPLOYMENT_TAG)


@dataclass(frozen=True)
class AutomationSpec:
    """One automation. Its texts are Jinja templates for Prefect.

    Args:
        actions: Actions in addition to the notification.
        subject: Subject of the notification; empty for none.
        body: Body of the notification.
        about: What the notification is about. With the subject, it identifies an incident in PagerDuty or Opsgenie.
        ends: For a notification about the end of a fault, the subject of the one about its start. The server does not
            send it, since it could overtake that one.
        is_critical: Whether receivers with ``severity: critical`` get it, too.
        about_cluster: The cluster that it is about, for a webhook; empty if it is about no single one.
        cluster: Name of the cluster file that it is for; empty if it is for all.
        pool: Likewise, the work pool.
    """

    name: str
    trigger: EventTrigger
    actions: tuple[ChangeFlowRunState | RunDeployment, ...] = ()
    subject: str = ""
    body: str = ""
    about: str = ""
    ends: str = ""
    is_critical: bool = False
    about_cluster: str = ""
    cluster: str = ""
    pool: str = ""

    def to_notification(self) -> Notification:
        """Return its message for receivers; the texts are still templates."""
        about = f" ({self.about})" if self.about else ""
        return Notification(
            subject=self.subject + about,
            body=self.body,
            cluster=self.about_cluster,
            severity="critical" if self.is_critical else "warning",
            status="resolved" if self.ends else "open",
            id=(self.ends or self.subject) + about,
        )


def _build_trigger(
    events: set[str],
    resource: ResourceLabels,
    related: Sequence[ResourceLabels] = (),
    *,
    missing: timedelta | None = None,
    after: frozenset[str] = frozenset(),
    quiet: timedelta = timedelta(0),
    for_each: Collection[str] = ("prefect.resource.id",),
) -> EventTrigger:
    """A trigger for events. All fields are set explicitly, since Prefect's client omits defaults when it sends changes.

    Args:
        related: Labels of other resources that the event must refer to.
        missing: Trigger if none of the events has occurred for this time.
        after: Start to wait only after one of these events.
        quiet: Without ``missing``, the time for which the trigger ignores the events after it has fired; or, with
            ``after``, for which it waits.
        for_each: Labels by which events are counted separately. With any, Prefect ignores events that never occurred.
    """
    return EventTrigger(
        type="event",
        posture=Posture.Reactive if missing is None else Posture.Proactive,
        within=missing or quiet,
        after=set(after),
        expect=events,
        match=ResourceSpecification(resource),
        match_related=[ResourceSpecification(labels) for labels in related] or ResourceSpecification({}),
        for_each=set(for_each),
        threshold=1,
    )


def _build_state_change(state: StateType, name: str, message: str, *, force: bool = False) -> ChangeFlowRunState:
    return ChangeFlowRunState(type="change-flow-run-state", state=state, name=name, message=message, force=force)


def _build_start(parameters: dict[str, Any], delay: timedelta = timedelta(0)) -> RunDeployment:
    """Starts another run of the deployment that an event is about."""
    return RunDeployment(
        type="run-deployment",
        source="inferred",
        deployment_id=None,
        parameters=parameters,
        job_variables=None,
        schedule_after=delay,
    )


_RUN_CLUSTER = "{{ flow_run.parameters['cluster'] }}"
_CHECK_OF_RUN = Command("check-cluster", cluster="{{flow_run.parameters.cluster}}")
_CRASH_BODY = (
    "{{ flow_run.parameters['cluster'] }}: {{ flow.name }} has crashed on worker "
    "{{ flow_run.labels.get('prefect.worker.name', '(unknown)') }}: {{ flow_run.state.message }}\n"
    "What to do: read the log of run {{ flow_run.id }}; if it could not start, first check the free space in that "
    f"worker's temporary directory. Then run: {_CHECK_OF_RUN!s}"
)
#: These are for runs that wait for approval. One that fails under this name was ended by Prefect at its deadline.
APPROVAL_AUTOMATIONS = (
    AutomationSpec(
        f"{AUTOMATION_PREFIX}approval timed out",
        _build_trigger(
            {"prefect.flow-run.Failed"},
            _UNAPPROVED_RUNS,
            [_DEPLOYMENT_TAG_LABELS],
        ),
        (
            _build_state_change(
                StateType.FAILED,
                "Refused",
                "approval timed out: nobody approved the plan in time\n  | state: the plan was not applied\n"
                "  | what to do: start the flow again and approve its plan, or set `confirm` to the cluster's name",
                force=True,
            ),
        ),
        "An approval timed out",
        "{{ flow_run.name }} (run {{ flow_run.id }}): its plan was not approved in time, so it was not applied",
        _RUN_CLUSTER,
        about_cluster=_RUN_CLUSTER,
    ),
    AutomationSpec(
        f"{AUTOMATION_PREFIX}plan rejected",
        _build_trigger(
            {"prefect.flow-run.Cancelled"},
            _UNAPPROVED_RUNS,
            [_DEPLOYMENT_TAG_LABELS],
        ),
        (
            _build_state_change(
                StateType.CANCELLED,
                REJECTED_STATE,
                "the plan was rejected: it was not applied, and has changed nothing",
                force=True,
            ),
        ),
    ),
)


def build_automation_specs(clusters: Mapping[str, Cluster], pool: str = "") -> tuple[AutomationSpec, ...]:
    """All automations for these clusters, by the names of their files, and for their work pool."""
    automations = [*crash_automations(), *recorder_automations(), *APPROVAL_AUTOMATIONS]
    if pool:
        automations += missing_worker_automations(pool)
    for name, cluster in sorted(clusters.items()):
        schedule = cluster.snapshots.schedule
        if schedule and cluster.snapshots.stores:
            automations += missed_backup_automations(name, max_backup_age_for_cron(schedule), cluster.name)
    return tuple(automations)


#: For how long after its message the end of a fault is waited for.
_MAX_FAULT_DURATION = timedelta(days=365)


def _build_end(fault: AutomationSpec, event: str, resource_name: str, subject: str, body: str) -> AutomationSpec:
    """The message about the first event of a resource after the automation of a fault has fired."""
    resource: ResourceLabels = {"prefect.resource.name": [fault.name, resource_name]}
    fired = frozenset({"prefect.automation.triggered"})
    trigger = _build_trigger({event}, resource, after=fired, quiet=_MAX_FAULT_DURATION, for_each=())
    return replace(
        fault, name=f"{fault.name}: resolved", trigger=trigger, subject=subject, body=body, ends=fault.subject
    )


def missed_backup_automations(file: str, within: timedelta, cluster_name: str) -> tuple[AutomationSpec, ...]:
    """The messages if a cluster has had no complete backup for this time; named after its file, as deployments are."""
    events = {"etcd-flows.snapshot.completed", "etcd-flows.schedule.paused"}
    resource: ResourceLabels = {"prefect.resource.id": f"etcd-flows.cluster.{cluster_name}"}
    waited = format_duration(within.total_seconds())
    list_command = Command("snapshots list", cluster=file)
    remove_command = Command("deploy", "--remove", file, cluster=NO_CLUSTER)
    missed = AutomationSpec(
        f"{AUTOMATION_PREFIX}backup missed: {file}",
        # Each backup starts the time anew. Without `after`, Prefect has fixed windows, and needs two or three of them.
        _build_trigger(events, resource, missing=within, after=frozenset(events), for_each=()),
        subject=f"No etcd backup of {cluster_name}",
        body=f"{cluster_name} has had no complete backup for {waited}. Is a worker running? "
        f"`{list_command!s}` shows what there is. If the cluster no longer exists: `{remove_command!s}`",
        is_critical=True,
        about_cluster=cluster_name,
        cluster=file,
    )
    subject, body = f"{cluster_name} is backed up again", f"{cluster_name}: resolved. All stores have a new backup."
    return missed, _build_end(missed, "etcd-flows.snapshot.completed", cluster_name, subject, body)


#: A work pool may lack a worker for this time, as during a restart. Prefect needs up to 2 minutes to notice that.
WORKER_OUTAGE = timedelta(minutes=3)


def missing_worker_automations(pool: str, outage: timedelta = WORKER_OUTAGE) -> tuple[AutomationSpec, ...]:
    """The messages if a work pool has no worker."""
    ready, not_ready = "prefect.work-pool.ready", frozenset({"prefect.work-pool.not-ready"})
    missing = AutomationSpec(
        f"{AUTOMATION_PREFIX}no worker: {pool}",
        _build_trigger({ready}, {"prefect.resource.name": pool}, missing=outage, after=not_ready),
        subject="No worker of etcd-flows is running",
        body=f"The work pool {pool} has no worker, so its clusters are neither backed up nor checked.\n"
        "What to do: start the service or the worker; if it is running, its log shows why it can't reach Prefect",
        about=pool,
        is_critical=True,
        pool=pool,
    )
    subject, body = "A worker of etcd-flows is running again", f"The work pool {pool} has a worker again."
    return missing, _build_end(missing, ready, pool, subject, body)


#: A run without a heartbeat for this time counts as crashed. Prefect sends one every three minutes, and none arrives
#: while the server is unavailable: this is longer than most outages.
HEARTBEAT_TIMEOUT = timedelta(minutes=15)


#: States of a run that a worker has taken, until its process runs.
_STARTING_STATES = ("Pending", "Submitting", "InfrastructurePending")


#: Prefect fails such a run before it counts as started, so our code sends no event; as when `deploy` and a worker have
#: different versions. A run that can't start for another reason crashes.
_INVALID_PARAMETERS_AUTOMATION = AutomationSpec(
    f"{AUTOMATION_PREFIX}parameters refused",
    _build_trigger(
        {"prefect.flow-run.Failed"},
        {**_RUNS, "prefect.run-count": "0"},
        [_DEPLOYMENT_TAG_LABELS, select_tags("auto-scheduled")],
        quiet=REMINDER_INTERVAL,
        for_each=["related:deployment:prefect.resource.id"],
    ),
    (),
    "A worker refuses the parameters of a run of etcd-flows",
    "{{ flow_run.parameters['cluster'] }}: {{ flow.name }} could not start: {{ flow_run.state.message }}\n"
    "What to do: install the same version of etcd-flows on all workers, then run: "
    f"{Command('deploy', cluster='{{flow_run.parameters.cluster}}')!s}",
    _RUN_CLUSTER,
    about_cluster=_RUN_CLUSTER,
)


#: The flows that change no cluster and have a schedule. If a stop interrupts a run, it calls nobody, and is repeated.
_REPEATED_FLOWS = [options.flow.name for options in (CheckCluster, SnapshotBackup, VerifySnapshots, RestoreDrill)]
#: A worker that is being stopped must not take the repeat.
_REPEAT_DELAY = timedelta(minutes=1)
_STOPPED_RUN_AUTOMATION = AutomationSpec(
    f"{AUTOMATION_PREFIX}scheduled run stopped: repeat it",
    _build_trigger(
        {"prefect.flow-run.Crashed"},
        {**_RUNS, "prefect.state-message": STOPPED_MESSAGE_PATTERN},
        [_select_flows(_REPEATED_FLOWS), _DEPLOYMENT_TAG_LABELS, select_tags("auto-scheduled")],
    ),
    (
        _build_start(
            {
                "__prefect_kind": "json",
                "value": {"__prefect_kind": "jinja", "template": "{{ flow_run.parameters | tojson }}"},
            },
            _REPEAT_DELAY,
        ),
    ),
)


def crash_automations(silent: timedelta = HEARTBEAT_TIMEOUT) -> tuple[AutomationSpec, ...]:
    """Automations for runs that crash; the first three end those of a lost worker, as Prefect's documentation suggests.

    Prefect's server ignores these for a run that has ended: an event of that may be lost. A run that is still running
    after all is not affected, and sets its own state at its end.
    """
    lost = f"{LOST_WORKER_MESSAGE} {format_duration(silent.total_seconds())}: its worker was probably lost"
    lost += "; check-cluster shows the state of the cluster and what to do next"

    def silence(name: str, flows: list[str], state: StateType, state_name: str, *after: str) -> AutomationSpec:
        # Any event of the run counts as a heartbeat, also that it waits for approval.
        events = frozenset(f"prefect.flow-run.{event}" for event in after)
        related = [_select_flows(flows), _DEPLOYMENT_TAG_LABELS]
        trigger = _build_trigger({"prefect.flow-run.*"}, _RUNS, related, missing=silent, after=events)
        return AutomationSpec(f"{AUTOMATION_PREFIX}{name}", trigger, (_build_state_change(state, state_name, lost),))

    def notify(name: str, trigger: EventTrigger, *, is_critical: bool = False) -> AutomationSpec:
        about = f"{_RUN_CLUSTER}, {{{{ flow.name }}}}"
        return AutomationSpec(
            name, trigger, (), CRASH_KIND.title, _CRASH_BODY, about, is_critical=is_critical, about_cluster=_RUN_CLUSTER
        )

    def notify_each(name: str, runs: ResourceLabels, flows: list[str]) -> AutomationSpec:
        trigger = _build_trigger(crashed, runs, [_select_flows(flows), _DEPLOYMENT_TAG_LABELS])
        return notify(f"{AUTOMATION_PREFIX}{name}", trigger, is_critical=True)

    all_flows = [options.flow.name for options in FLOWS]
    other_flows = [name for name in all_flows if name not in FREQUENT_FLOWS]
    crashed, active = {"prefect.flow-run.Crashed"}, ("heartbeat", "Running", *_STARTING_STATES)
    unstopped_runs: ResourceLabels = {**_RUNS, "prefect.state-message": f"!{STOPPED_MESSAGE_PATTERN}"}
    first_crash = _build_trigger(
        crashed,
        # A recorder gets its name when it starts, and from then on a successor if it crashes.
        {**unstopped_runs, "prefect.resource.name": f"!{ContinuousBackup.flow.run_name.format(cluster='*')}"},
        [_select_flows(FREQUENT_FLOWS), _DEPLOYMENT_TAG_LABELS],
        quiet=REMINDER_INTERVAL,
        for_each=["related:deployment:prefect.resource.id"],
    )
    return (
        silence("no heartbeat", other_flows, StateType.CRASHED, "Crashed", *active),
        # This name causes no message: another worker has long taken over, or `no worker` has been reported.
        silence("no heartbeat of a check or backup", FREQUENT_FLOWS, StateType.CRASHED, "Lost", *active),
        silence("no heartbeat while being cancelled", all_flows, StateType.CANCELLED, "Cancelled", "Cancelling"),
        notify_each("run crashed", _RUNS, [name for name in other_flows if name not in _REPEATED_FLOWS]),
        notify_each(
            "drill or verification crashed", unstopped_runs, [name for name in other_flows if name in _REPEATED_FLOWS]
        ),
        notify(REPEATED_CRASH_AUTOMATION, first_crash),
        _STOPPED_RUN_AUTOMATION,
        _INVALID_PARAMETERS_AUTOMATION,
    )


def recorder_automations(silent: timedelta = RECORDER_SILENCE) -> tuple[AutomationSpec, ...]:
    """Start a successor for each run of continuous-backup that falls silent, unless it was superseded or skipped.

    A successor or a cluster's first run that does not reach our code gets one, too. A scheduled run does not, since its
    predecessor then gets one: while no run can start, the schedule would otherwise add another series each hour.
    """
    signs_of_life = frozenset(f"prefect.flow-run.{name}" for name in ("heartbeat", "Running"))
    endings = {f"prefect.flow-run.{name}" for name in (SUPERSEDED_STATE, SKIPPED_STATE)}
    recorders = [_select_flows([ContinuousBackup.flow.name]), _DEPLOYMENT_TAG_LABELS]
    unscheduled: list[ResourceLabels] = [
        *recorders,
        {"prefect.resource.id": ["prefect.automation.*", f"prefect.tag.{FIRST_RECORDER_TAG}"]},
    ]
    start = _build_start({"cluster": "{{ flow_run.parameters.cluster }}", **ContinuousBackup.flow.scheduled_parameters})
    stopped = _build_trigger({*signs_of_life, *endings}, _RUNS, recorders, missing=silent, after=signs_of_life)
    taken_by_worker = frozenset({"prefect.flow-run.Pending"})
    not_started = _build_trigger(
        {"prefect.flow-run.Running"}, _RUNS, unscheduled, missing=silent, after=taken_by_worker
    )
    return (
        AutomationSpec(f"{AUTOMATION_PREFIX}continuous backup stopped: start it again", stopped, (start,)),
        AutomationSpec(f"{AUTOMATION_PREFIX}continuous backup did not start: try again", not_started, (start,)),
    )
