"""Events that flows send to Prefect, for automations, and the faults that open incidents."""

import hashlib
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Literal

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.incidents import CheckResults, Fault, IncidentKey, IncidentKind, Severity
from tasks.base.run import current_run
from tasks.errors import EtcdFlowsError, LockHeld, StoreError

#: Prefix of the names of our events and of their resources.
EVENT_NAME_PREFIX = "etcd-flows."

#: Names of our events, without that prefix.
EventName = Literal[
    "snapshot.completed",
    "snapshot.failed",
    "snapshot.skipped",
    "changes.late",
    "changes.replaced",
    "keys.lost",
    "drill.completed",
    "drill.failed",
    "verification.completed",
    "verification.failed",
    "restore.started",
    "restore.completed",
    "restore.failed",
    "restore.interrupted",
    "run.failed",
    "schedule.paused",
    "cluster.healthy",
    "cluster.unhealthy",
    "incident.opened",
    "incident.resolved",
    "notice",
    "announcement",
]


_BACKUP = (
    "snapshot, stores (that have it), failed (stores that do not), failed_afterwards (what failed after the snapshot "
    "was stored), revision, bytes, seconds"
)


_DRILL = "snapshot, seconds"


_OPENED = (
    "opened (snapshots), compared (with their checksums), failed_verification (snapshots, and why), failed (stores, "
    "and why), left (for later runs)"
)


_RESTORE = "restore (its id), snapshot, requested_by, reason (both as given, not verified)"


#: Payload of all events about a fault.
_FAULT = "why, next (what to do)"
_MESSAGE = "title, text, about (the cluster, and the subject if there is one), fault (the title at the start)"


#: Events for automations, by their names without :data:`EVENT_NAME_PREFIX`: when they are sent, and their payload.
#: docs/events.md is generated from this. Their resource is ``etcd-flows.cluster.NAME``, so that an automation can wait
#: for the event of each cluster.
EVENT_DESCRIPTIONS: Mapping[EventName, tuple[str, str]] = {
    "snapshot.completed": ("every store has the snapshot, and nothing failed afterwards", _BACKUP),
    "snapshot.failed": ("no snapshot was taken, a store lacks it, or a later step failed", f"{_FAULT}; {_BACKUP}"),
    "snapshot.skipped": ("another run is working on the cluster", "why"),
    "changes.late": (
        "changes to the cluster's data are not being stored",
        f"{_FAULT}, until (ISO 8601; changes up to this time are stored; empty if this run stored none)",
    ),
    "changes.replaced": (
        "the cluster lacks changes that the stores have: it was emptied, restored or rolled back without etcd-flows",
        "why, next (the command that shows what is missing)",
    ),
    "keys.lost": (
        "a backup has less than half of the keys of the one before it, which is pinned",
        "why, next (the command that shows what was deleted)",
    ),
    "drill.completed": ("a drill restored a stored snapshot successfully", _DRILL),
    "drill.failed": ("the snapshot is damaged, or the drill could not run", f"{_FAULT}; {_DRILL}"),
    "verification.completed": ("stored snapshots passed verification, or there was none to verify", _OPENED),
    "verification.failed": ("a backup is damaged, or a store could not be read", f"{_FAULT}; {_OPENED}"),
    "restore.started": ("a run starts or resumes a restore, before it stops any member", _RESTORE),
    "restore.completed": (
        "the restored cluster was verified",
        f"{_RESTORE}, seconds (until clients could write: from the stop, or from the start of the run if the cluster "
        "was down)",
    ),
    "restore.failed": (
        "a restore failed after it had started",
        f"{_RESTORE}, why, state, next (what to do)",
    ),
    "restore.interrupted": (
        "a restore was cancelled or paused, or has crashed; not if its worker was lost",
        "run (its id), why (and whether the cluster is down), state, next (the command to run)",
    ),
    "run.failed": ("a scheduled run has failed or was refused, and has sent no other event about that", _FAULT),
    "schedule.paused": ("a scheduled run was skipped, as the cluster's schedules are paused", "until (ISO 8601)"),
    "cluster.healthy": (
        "a check found no error, and all five promises hold",
        "errors (none), diagnosis, advice (state of the cluster), promises",
    ),
    "cluster.unhealthy": (
        "a check found an error, or a promise that is broken or unknown; or it could not run",
        f"{_FAULT}; errors, diagnosis, advice (state of the cluster, and the next steps), promises",
    ),
    "incident.opened": ("a check fails for the first time, for another cause, or still after a day", _MESSAGE),
    "incident.resolved": ("the check of an open incident has passed", _MESSAGE),
    "notice": ("a plan waits for approval", _MESSAGE),
    "announcement": ("a plan no longer waits for approval, or a restore or a repair has ended", _MESSAGE),
}


#: The events about faults, each with the messages about its incidents.
INCIDENT_KINDS: Mapping[EventName, IncidentKind] = {
    "snapshot.failed": IncidentKind("An etcd backup failed", "An etcd backup works again"),
    "changes.late": IncidentKind(
        "Changes to an etcd cluster's data are not being stored", "Changes to an etcd cluster's data are stored again"
    ),
    "changes.replaced": IncidentKind(
        "An etcd cluster lacks changes that its backups have", "An etcd cluster matches its backups again", "critical"
    ),
    "keys.lost": IncidentKind(
        "Many keys of an etcd cluster were deleted", "The deleted keys need no more attention", "critical"
    ),
    "drill.failed": IncidentKind("A restore drill failed", "A restore drill has passed again"),
    "verification.failed": IncidentKind(
        "A stored etcd backup failed verification", "The stored etcd backups have passed verification again"
    ),
    "restore.failed": IncidentKind("An etcd restore failed", "An etcd restore is complete", "critical"),
    "restore.interrupted": IncidentKind("An etcd restore was interrupted", "An etcd restore is complete", "critical"),
    "run.failed": IncidentKind("A scheduled run of etcd-flows failed", "A scheduled run of etcd-flows works again"),
    "cluster.unhealthy": IncidentKind("An etcd cluster is unhealthy", "A fault of an etcd cluster has ended"),
}
#: The incident of a cluster that serves nobody, or of which no member responds.
QUORUM_INCIDENT = IncidentKey("cluster.unhealthy", "quorum")
#: Label of the resource of an event about a fault. It stays the same while the fault lasts.
INCIDENT_LABEL = "etcd-flows.incident"
#: Label of the resource of an event with a message.
SEVERITY_LABEL = "etcd-flows.severity"


def publish_event(event: EventName, cluster_name: str, payload: Mapping[str, Any]) -> None:
    """Send one of :data:`EVENT_DESCRIPTIONS` to Prefect. It must not contain a secret."""
    current_run().send(f"{EVENT_NAME_PREFIX}{event}", describe_resource(cluster_name), _format_messages(payload))


def make_fault(
    event: EventName,
    why: Wording,
    next_step: Wording,
    *,
    check: str = "",
    subject: str = "",
    cause: str = "",
    state: Wording | None = None,
    severity: Severity | None = None,
    symptom_of: Collection[tuple[str, ...]] = (),
) -> Fault:
    """Return a fault of one of :data:`INCIDENT_KINDS`; see :class:`Fault` and :class:`IncidentKey`.

    Args:
        cause: Tells this fault from others of the same check and subject; so it must have no age, and no id of a run.
        state: What the fault has left behind.
        severity: None for that of its kind.
    """
    format_message, kind = current_run().format_command_lines, INCIDENT_KINDS[event]
    lines = [f"State: {format_message(state)}"] if state else []
    advice = "\n".join([*lines, f"What to do: {format_message(next_step)}"])
    kind = kind._replace(severity=severity or kind.severity)
    return Fault(IncidentKey(event, check, subject), kind, format_message(why), advice, _digest(cause), symptom_of)


def publish_fault(
    event: EventName,
    cluster_name: str,
    why: Wording,
    next_step: Wording,
    *,
    results: CheckResults | None = None,
    cause: str = "",
    details: Mapping[str, Any] | None = None,
) -> None:
    """Send the event about a fault, and open its incidents.

    Args:
        results: The checks that have failed and passed; None for one fault, with these texts and this ``cause``.
        details: The rest of the payload.
    """
    run, payload = current_run(), {"why": why, "next": next_step, **(details or {})}
    if results is None:
        results = CheckResults(
            cluster_name, [make_fault(event, why, next_step, cause=cause, state=payload.get("state"))]
        )
    label = _digest(repr(sorted((fault.key, fault.cause) for fault in results.faults)))
    resource = {**describe_resource(cluster_name), INCIDENT_LABEL: label}
    run.send(f"{EVENT_NAME_PREFIX}{event}", resource, _format_messages(payload))
    run.report_checks(results)
    run.has_told_fault = True


def publish_error(
    event: EventName, cluster: Cluster, error: EtcdFlowsError, details: Mapping[str, Any] | None = None
) -> None:
    """As :func:`publish_fault`, for the error that ends a run, unless it has only met another run of ours."""
    if isinstance(error, LockHeld):
        return
    next_step = error.remedy or Command("check-cluster", cluster=cluster)
    needs_members = event == "snapshot.failed" and not any(isinstance(cause, StoreError) for cause in _walk(error))
    symptom_of = [QUORUM_INCIDENT] if needs_members else []
    fault = make_fault(event, error.summary, next_step, check="run", cause=describe_cause(error), symptom_of=symptom_of)
    publish_fault(
        event, cluster.name, error.summary, next_step, results=CheckResults(cluster.name, [fault]), details=details
    )


def publish_passed(cluster_name: str, *passed: tuple[str, ...]) -> None:
    """Resolve the incidents of checks that have passed; see :class:`CheckResults`."""
    current_run().report_checks(CheckResults(cluster_name, passed=passed))


def awaits_first_backup(cluster: Cluster) -> bool:
    """Whether backups have a schedule, and Prefect knows of none yet. `backup missed` reports a late one."""
    event, snapshots = f"{EVENT_NAME_PREFIX}snapshot.completed", cluster.snapshots
    is_scheduled = bool(snapshots.schedule and snapshots.stores)
    return is_scheduled and not current_run().find_last_event(event, describe_resource(cluster.name))


def describe_cause(error: EtcdFlowsError) -> str:
    """Return what tells an error from another fault, and stays the same from run to run.

    Stores have few classes of errors, so their texts count, without the words that have a digit, such as ids.
    """
    texts = {re.sub(r"\S*\d\S*", "", str(cause.message)) for cause in _walk(error) if isinstance(cause, StoreError)}
    return " ".join([type(error).__name__, error.host or "", *sorted(texts)])


def _walk(error: EtcdFlowsError) -> Iterator[EtcdFlowsError]:
    yield error
    for cause in error.causes:
        yield from _walk(cause)


def describe_resource(cluster_name: str, severity: Severity | None = None) -> dict[str, str]:
    """Return the resource of an event about a cluster."""
    labels = {
        "prefect.resource.id": f"{EVENT_NAME_PREFIX}cluster.{cluster_name}",
        "prefect.resource.name": cluster_name,
    }
    return {**labels, SEVERITY_LABEL: severity} if severity else labels


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _format_messages(value: Any) -> Any:
    """Return a value of a payload with each message in it as text."""
    match value:
        case Message():
            return current_run().format_message(value)
        case Mapping():
            return {key: _format_messages(item) for key, item in value.items()}
        case list() | tuple():
            return [_format_messages(item) for item in value]
    return value
