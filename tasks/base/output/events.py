"""Events that flows send to Prefect, for automations."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Literal

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording
from tasks.base.run import current_run
from tasks.errors import EtcdFlowsError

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


#: Payload of all events in :data:`RECOVERY_BY_FAULT`.
_FAULT = "why, next (what to do)"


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
}


#: Events about faults that can last, each with the event that shows its end, if there is one.
RECOVERY_BY_FAULT: Mapping[EventName, EventName | None] = {
    "snapshot.failed": "snapshot.completed",
    "changes.late": "cluster.healthy",
    "changes.replaced": None,
    "keys.lost": None,
    "drill.failed": "drill.completed",
    "verification.failed": "verification.completed",
    "run.failed": None,
    "cluster.unhealthy": "cluster.healthy",
}
#: Label of their resource. It stays the same while a fault lasts, so that automations don't repeat their message.
INCIDENT_LABEL = "etcd-flows.incident"


def publish_event(event: EventName, cluster_name: str, payload: Mapping[str, Any]) -> None:
    """Send one of :data:`EVENT_DESCRIPTIONS` to Prefect. It must not contain a secret."""
    current_run().send(f"{EVENT_NAME_PREFIX}{event}", _describe_resource(cluster_name), _format_messages(payload))


def publish_fault(
    event: EventName,
    cluster_name: str,
    why: Wording,
    next_step: Wording,
    *,
    cause: str,
    details: Mapping[str, Any] | None = None,
) -> None:
    """Send one of :data:`RECOVERY_BY_FAULT`.

    Args:
        cause: Tells this fault from others with the same event; so it must have no age, and no id of a run.
        details: The rest of the payload.
    """
    run, resource, recovery = current_run(), _describe_resource(cluster_name), RECOVERY_BY_FAULT[event]
    last_recovery = run.find_last_event(f"{EVENT_NAME_PREFIX}{recovery}", resource) if recovery else ""
    resource[INCIDENT_LABEL] = hashlib.sha256(f"{last_recovery} {cause}".encode()).hexdigest()[:16]
    payload = {"why": why, "next": next_step, **(details or {})}
    run.send(f"{EVENT_NAME_PREFIX}{event}", resource, _format_messages(payload))
    run.has_told_fault = True


def publish_error(
    event: EventName, cluster: Cluster, error: EtcdFlowsError, details: Mapping[str, Any] | None = None
) -> None:
    """As :func:`publish_fault`, for the error that ends a run."""
    next_step = error.remedy or Command("check-cluster", cluster=cluster)
    cause = f"{type(error).__name__} {error.host}"
    publish_fault(event, cluster.name, error.summary, next_step, cause=cause, details=details)


def _describe_resource(cluster_name: str) -> dict[str, str]:
    return {"prefect.resource.id": f"{EVENT_NAME_PREFIX}cluster.{cluster_name}", "prefect.resource.name": cluster_name}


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
