"""Prefect automations: notifications, and the end of runs whose worker was lost.

They are triggered by the events of :mod:`tasks.base.output.events`, and by Prefect's events about runs. "Backup missed"
waits for the event of a complete backup, so it also alerts if no worker is running, if the schedule was paused, or if
backups reach only some of the stores.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from uuid import UUID

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.objects import StateType
from prefect.events.actions import ChangeFlowRunState, DoNothing, RunDeployment, SendNotification
from prefect.events.schemas.automations import AutomationCore, EventTrigger, Posture
from prefect.events.schemas.events import ResourceSpecification
from prefect.exceptions import ObjectNotFound

from deployments.server.register import run_requests_in_parallel
from deployments.server.registered import iter_all_pages
from deployments.server.specs import RegistrationChange, diff_registrations
from flows.declarations import FLOWS
from flows.declarations.backups import ContinuousBackup, SnapshotBackup
from flows.declarations.clusters import CheckCluster
from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.prefect.recorders import FIRST_RECORDER_TAG, RECORDER_SILENCE, SUPERSEDED_STATE
from flows.runtime.prefect.schedules import SKIPPED_STATE
from flows.runtime.prefect.suspend import AWAITING_APPROVAL_STATE
from tasks.base.config.cluster import Cluster
from tasks.base.messages import NO_CLUSTER, Command
from tasks.base.output.events import EVENT_NAME_PREFIX, INCIDENT_LABEL, RECOVERY_BY_FAULT
from tasks.base.output.units import format_duration
from tasks.data.snapshots.backup_age import max_backup_age_for_cron
from tasks.errors import InputError

#: Prefix of the names of our automations; others are never changed.
AUTOMATION_PREFIX = "etcd-flows: "
_MISSED_BACKUP_PREFIX = f"{AUTOMATION_PREFIX}backup missed: "

ResourceLabels = dict[str, str | list[str]]
_RUNS: ResourceLabels = {"prefect.resource.id": "prefect.flow-run.*"}
_CLUSTERS: ResourceLabels = {"prefect.resource.id": "etcd-flows.cluster.*"}
#: Label of a related resource of every run of ours.
_DEPLOYMENT_TAG_LABELS: ResourceLabels = {
    "prefect.resource.role": "tag",
    "prefect.resource.id": f"prefect.tag.{DEPLOYMENT_TAG}",
}


@dataclass(frozen=True)
class AutomationSpec:
    """One automation.

    Args:
        actions: Actions in addition to the notification.
        subject: Subject of the notification; empty for none.
        body: Body of the notification, a Jinja template for Prefect.
    """

    name: str
    trigger: EventTrigger
    actions: tuple[ChangeFlowRunState | RunDeployment, ...] = ()
    subject: str = ""
    body: str = ""

    def version(self, block: UUID | None) -> str:
        """A version that changes whenever the automation changes."""
        parts = [self.trigger.model_dump(), [action.model_dump() for action in self.actions], self.subject, self.body]
        text = json.dumps(
            [*parts, block], default=lambda value: sorted(value) if isinstance(value, set) else str(value)
        )
        return hashlib.sha256(text.encode()).hexdigest()[:12]

    def to_prefect(self, block: UUID | None) -> AutomationCore:
        """The automation for Prefect's API. Without the id of a notification block, nobody is notified."""
        actions: list[ChangeFlowRunState | RunDeployment | SendNotification] = [*self.actions]
        if block and self.subject:
            actions.append(
                SendNotification(
                    type="send-notification", block_document_id=block, subject=self.subject, body=self.body
                )
            )
        return AutomationCore(
            name=self.name,
            enabled=True,
            description=f"made by etcd-flows; version {self.version(block)}",
            trigger=self.trigger,
            actions=[*actions] if actions else [DoNothing(type="do-nothing")],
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
        quiet: Without ``missing``, the time for which the trigger ignores the events after it has fired.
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


#: A fault that lasts is told again after this time. Less than a day, so that each daily run can send its message.
REMINDER_INTERVAL = timedelta(hours=23)
_FAULT_BODY = (
    "{{ event.resource['prefect.resource.name'] }}: {{ event.payload['why'] }}\nWhat to do: {{ event.payload['next'] }}"
)
_CHECK_OF_RUN = Command("check-cluster", cluster="{{flow_run.parameters.cluster}}")
_CRASH_BODY = (
    "{{ flow_run.parameters['cluster'] }}: {{ flow.name }} has crashed on worker "
    "{{ flow_run.labels.get('prefect.worker.name', '(unknown)') }}: {{ flow_run.state.message }}\n"
    "What to do: read the log of run {{ flow_run.id }}; if it could not start, first check the free space in that "
    f"worker's temporary directory. Then run: {_CHECK_OF_RUN!s}"
)
_RESTORE_STATE_BODY = (
    "{{ event.resource['prefect.resource.name'] }}: {{ event.payload['why'] }}\n"
    "State: {{ event.payload['state'] }}\n"
    "What to do: {{ event.payload['next'] }}"
)
#: These are for runs that wait for approval. Prefect's server ends them at their deadline, with its own messages.
APPROVAL_AUTOMATIONS = (
    AutomationSpec(
        f"{AUTOMATION_PREFIX}approval needed",
        _build_trigger({f"prefect.flow-run.{AWAITING_APPROVAL_STATE}"}, _RUNS),
        (),
        "An etcd-flows run is waiting for approval",
        "{{ flow_run.state.message }}\nRun: {{ flow_run.name }} ({{ flow_run.id }})",
    ),
    AutomationSpec(
        f"{AUTOMATION_PREFIX}approval timed out",
        _build_trigger(
            {"prefect.flow-run.Failed"},
            {
                **_RUNS,
                "prefect.state-message": [
                    "The flow was paused and never resumed.",
                    "The flow was resuming and never resumed.",
                ],
            },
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
    ),
)
#: Notifications that are the same for all clusters: name, event, subject and body.
EVENT_NOTIFICATIONS = (
    ("restore interrupted", "etcd-flows.restore.interrupted", "An etcd restore was interrupted", _RESTORE_STATE_BODY),
    ("restore failed", "etcd-flows.restore.failed", "An etcd restore failed", _RESTORE_STATE_BODY),
    ("backup failed", "etcd-flows.snapshot.failed", "An etcd backup failed", _FAULT_BODY),
    (
        "changes not stored",
        "etcd-flows.changes.late",
        "Changes to an etcd cluster's data are not being stored",
        _FAULT_BODY,
    ),
    (
        "data replaced",
        "etcd-flows.changes.replaced",
        "An etcd cluster lacks changes that its backups have",
        _FAULT_BODY,
    ),
    ("keys lost", "etcd-flows.keys.lost", "Many keys of an etcd cluster were deleted", _FAULT_BODY),
    ("drill failed", "etcd-flows.drill.failed", "A restore drill failed", _FAULT_BODY),
    (
        "verification failed",
        "etcd-flows.verification.failed",
        "A stored etcd backup failed verification",
        _FAULT_BODY,
    ),
    ("run failed", "etcd-flows.run.failed", "A scheduled run of etcd-flows failed", _FAULT_BODY),
    ("cluster unhealthy", "etcd-flows.cluster.unhealthy", "An etcd cluster is unhealthy", _FAULT_BODY),
)


def build_automation_specs(clusters: Mapping[str, Cluster]) -> tuple[AutomationSpec, ...]:
    """All automations for these clusters."""
    automations = [
        *crash_automations(),
        *recorder_automations(),
        *APPROVAL_AUTOMATIONS,
        *event_automations(),
    ]
    for name, cluster in sorted(clusters.items()):
        schedule = cluster.snapshots.schedule
        if schedule and cluster.snapshots.stores:
            automations.append(missed_backup_automation(name, max_backup_age_for_cron(schedule), cluster.name))
    return tuple(automations)


def event_automations(reminder: timedelta = REMINDER_INTERVAL) -> tuple[AutomationSpec, ...]:
    """The notifications about our events: at once, but about a fault that lasts, not for each run."""
    fault_events = {f"{EVENT_NAME_PREFIX}{name}" for name in RECOVERY_BY_FAULT}
    automations = []
    for name, event, subject, body in EVENT_NOTIFICATIONS:
        trigger = _build_trigger({event}, _CLUSTERS)
        if event in fault_events:
            trigger = _build_trigger(
                {event}, _CLUSTERS, quiet=reminder, for_each=("prefect.resource.id", INCIDENT_LABEL)
            )
        automations.append(AutomationSpec(f"{AUTOMATION_PREFIX}{name}", trigger, (), subject, body))
    return tuple(automations)


def missed_backup_automation(file: str, within: timedelta, cluster_name: str) -> AutomationSpec:
    """An alert if a cluster has had no complete backup for this time, named after its file, as its deployments are."""
    events = {"etcd-flows.snapshot.completed", "etcd-flows.schedule.paused"}
    resource: ResourceLabels = {"prefect.resource.id": f"etcd-flows.cluster.{cluster_name}"}
    waited = format_duration(within.total_seconds())
    list_command = Command("snapshots list", cluster=file)
    remove_command = Command("deploy", "--remove", file, cluster=NO_CLUSTER)
    return AutomationSpec(
        f"{_MISSED_BACKUP_PREFIX}{file}",
        # Each backup starts the time anew. Without `after`, Prefect has fixed windows, and needs two or three of them.
        _build_trigger(events, resource, missing=within, after=frozenset(events), for_each=()),
        (),
        f"No etcd backup of {cluster_name}",
        f"{cluster_name} has had no complete backup for {waited}. Is a worker running? "
        f"`{list_command!s}` shows what there is. If the cluster no longer exists: `{remove_command!s}`",
    )


#: A run without a heartbeat for this time counts as crashed. Prefect sends one every three minutes, and none arrives
#: while the server is unavailable: this is longer than most outages.
HEARTBEAT_TIMEOUT = timedelta(minutes=15)


#: States of a run that a worker has taken, until its process runs.
_STARTING_STATES = ("Pending", "Submitting", "InfrastructurePending")


#: Prefect ends such a run before our code could send an event, as when `deploy` and a worker have different versions.
_INVALID_PARAMETERS_AUTOMATION = AutomationSpec(
    f"{AUTOMATION_PREFIX}parameters refused",
    _build_trigger(
        {"prefect.flow-run.Failed"},
        {**_RUNS, "prefect.state-message": "Validation of flow parameters failed*"},
        [_DEPLOYMENT_TAG_LABELS],
        quiet=REMINDER_INTERVAL,
        for_each=["related:deployment:prefect.resource.id"],
    ),
    (),
    "A worker refuses the parameters of a run of etcd-flows",
    "{{ flow_run.parameters['cluster'] }}: {{ flow.name }} could not start: {{ flow_run.state.message }}\n"
    "What to do: install the same version of etcd-flows on all workers, then run: "
    f"{Command('deploy', cluster='{{flow_run.parameters.cluster}}')!s}",
)


def crash_automations(silent: timedelta = HEARTBEAT_TIMEOUT) -> tuple[AutomationSpec, ...]:
    """Automations for runs that crash; the first two end those of a lost worker, as Prefect's documentation suggests.

    Prefect's server ignores both for a run that has ended: an event of that may be lost. A run that is still running
    after all is not affected, and sets its own state at its end.
    """
    lost = f"no heartbeat for {format_duration(silent.total_seconds())}: its worker was probably lost"
    next_step = "check-cluster shows the state of the cluster and what to do next"

    def silence(name: str, state: StateType, *after: str) -> AutomationSpec:
        # Any event of the run counts as a heartbeat, also that it waits for approval.
        events = frozenset(f"prefect.flow-run.{state_name}" for state_name in after)
        trigger = _build_trigger({"prefect.flow-run.*"}, _RUNS, [_DEPLOYMENT_TAG_LABELS], missing=silent, after=events)
        return AutomationSpec(
            f"{AUTOMATION_PREFIX}{name}",
            trigger,
            (_build_state_change(state, state.value.title(), f"{lost}; {next_step}"),),
        )

    def notify(name: str, flow_names: list[str], run_name: str, quiet: timedelta, label: str) -> AutomationSpec:
        runs: ResourceLabels = {**_RUNS, "prefect.resource.name": run_name}
        related = [_select_flows(flow_names), _DEPLOYMENT_TAG_LABELS]
        trigger = _build_trigger({"prefect.flow-run.Crashed"}, runs, related, quiet=quiet, for_each=[label])
        return AutomationSpec(f"{AUTOMATION_PREFIX}{name}", trigger, (), "A run of etcd-flows crashed", _CRASH_BODY)

    frequent_flows = [options.flow.name for options in (CheckCluster, SnapshotBackup, ContinuousBackup)]
    other_flows = [options.flow.name for options in FLOWS if options.flow.name not in frequent_flows]
    # All clusters share the recorders' deployment, so only a run's name has its cluster. A run gets that name when it
    # starts; before that, the cause of a crash is the worker, not the cluster.
    recorder_name = ContinuousBackup.flow.run_name.format(cluster="*")
    deployment_id = "related:deployment:prefect.resource.id"
    return (
        silence("no heartbeat", StateType.CRASHED, "heartbeat", "Running", *_STARTING_STATES),
        silence("no heartbeat while being cancelled", StateType.CANCELLED, "Cancelling"),
        notify("run crashed", other_flows, "*", timedelta(0), "prefect.resource.id"),
        notify("check or backup crashed", frequent_flows, f"!{recorder_name}", REMINDER_INTERVAL, deployment_id),
        notify("continuous backup crashed", frequent_flows, recorder_name, REMINDER_INTERVAL, "prefect.resource.name"),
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
    start = RunDeployment(
        type="run-deployment",
        source="inferred",
        deployment_id=None,
        parameters={"cluster": "{{ flow_run.parameters.cluster }}", **ContinuousBackup.flow.scheduled_parameters},
        job_variables=None,
        schedule_after=timedelta(0),
    )
    stopped = _build_trigger({*signs_of_life, *endings}, _RUNS, recorders, missing=silent, after=signs_of_life)
    taken_by_worker = frozenset({"prefect.flow-run.Pending"})
    not_started = _build_trigger(
        {"prefect.flow-run.Running"}, _RUNS, unscheduled, missing=silent, after=taken_by_worker
    )
    return (
        AutomationSpec(f"{AUTOMATION_PREFIX}continuous backup stopped: start it again", stopped, (start,)),
        AutomationSpec(f"{AUTOMATION_PREFIX}continuous backup did not start: try again", not_started, (start,)),
    )


def _select_flows(names: list[str]) -> ResourceLabels:
    return {"prefect.resource.role": "flow", "prefect.resource.name": names}


def register_automations(
    client: SyncPrefectClient,
    desired: tuple[AutomationSpec, ...],
    notify: str,
    *,
    clusters: Collection[str] = (),
    plan_only: bool = False,
) -> dict[str, RegistrationChange]:
    """Update the server's automations to the declared ones; returns the (planned) changes by name.

    Args:
        notify: Notification block, ``type/name`` as in `prefect block ls`. Empty keeps the current one; with `none`,
            the automations notify nobody and only create an event.
        clusters: Names of clusters that have a file here or are to be removed, and of their files; alerts about others
            are kept.

    Raises:
        InputError: The notification block does not exist.
    """
    registered = {
        existing.name: existing
        for existing in iter_all_pages(client.read_automations)
        if existing.name.startswith(AUTOMATION_PREFIX)
    }
    block = _find_notification_block(client, notify) if notify else current_notification_block(registered.values())
    versions = {name: existing.description.rpartition(" ")[2] for name, existing in registered.items()}
    by_name = {automation.name: automation for automation in desired}
    plan = diff_registrations(
        {automation.name: automation.version(block) for automation in desired},
        versions,
        lambda name: (
            name.startswith(_MISSED_BACKUP_PREFIX) and name.removeprefix(_MISSED_BACKUP_PREFIX) not in clusters
        ),
    )

    def apply_change(name: str) -> None:
        if plan[name] == "remove":
            client.delete_automation(registered[name].id)
        elif plan[name] == "change":
            update = by_name[name].to_prefect(block)
            # An automation that was disabled in the UI stays disabled.
            client.update_automation(
                registered[name].id, update.model_copy(update={"enabled": registered[name].enabled})
            )
        else:
            client.create_automation(by_name[name].to_prefect(block))

    if not plan_only:
        run_requests_in_parallel([name for name, change in plan.items() if change != "keep"], apply_change)
    return plan


def current_notification_block(automations: Iterable[AutomationCore]) -> UUID | None:
    """Id of the notification block that these automations use; None if they notify nobody."""
    actions = (action for automation in automations for action in automation.actions)
    return next((action.block_document_id for action in actions if isinstance(action, SendNotification)), None)


def _find_notification_block(client: SyncPrefectClient, notify: str) -> UUID | None:
    if notify == "none":
        return None
    slug, slash, name = notify.partition("/")
    missing = InputError(
        f"there is no notification block {notify!r}",
        state="notifications are sent as before",
        remedy="create it in Prefect's UI, or use a name from `prefect block ls`, such as slack-webhook/on-call",
    )
    if not slash:
        raise missing
    try:
        return client.read_block_document_by_name(name, slug).id
    except ObjectNotFound as error:
        raise missing from error
