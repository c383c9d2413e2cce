"""Events that flows send to Prefect, for automations."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from tasks.messages import Message
from tasks.run import current_run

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


#: Payload of events that contain nothing else if the run ended with an error.
_OR_WHY = "; or `why`, the error that ended the run"


#: Events for automations, by their names without :data:`EVENT_NAME_PREFIX`: when they are sent, and their payload.
#: docs/events.md is generated from this. Their resource is ``etcd-flows.cluster.NAME``, so that an automation can wait
#: for the event of each cluster.
EVENT_DESCRIPTIONS: Mapping[EventName, tuple[str, str]] = {
    "snapshot.completed": ("every store has the snapshot, and nothing failed afterwards", _BACKUP),
    "snapshot.failed": ("no snapshot was taken, a store lacks it, or a later step failed", _BACKUP + _OR_WHY),
    "snapshot.skipped": ("another run is working on the cluster", "why"),
    "changes.late": (
        "changes to the cluster's data are not being stored",
        "until (ISO 8601; changes up to this time are stored; empty if this run stored none), why",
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
    "drill.failed": ("the snapshot is damaged, or the drill could not run", _DRILL + _OR_WHY),
    "verification.completed": ("stored snapshots passed verification, or there was none to verify", _OPENED),
    "verification.failed": ("a backup is damaged, or a store could not be read", _OPENED + _OR_WHY),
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
    "schedule.paused": ("a scheduled run was skipped, as the cluster's schedules are paused", "until (ISO 8601)"),
    "cluster.healthy": (
        "a check found no error, and all five promises hold",
        "errors (none), diagnosis, advice (state of the cluster), promises",
    ),
    "cluster.unhealthy": (
        "a check found an error, or a promise that is broken or unknown; or it could not run",
        f"errors, diagnosis, advice (state of the cluster, and the next steps), promises{_OR_WHY}",
    ),
}


def publish_event(event: EventName, cluster: str, payload: Mapping[str, Any]) -> None:
    """Send one of :data:`EVENT_DESCRIPTIONS` to Prefect. It must not contain a secret."""
    resource = {"prefect.resource.id": f"{EVENT_NAME_PREFIX}cluster.{cluster}", "prefect.resource.name": cluster}
    current_run().send(f"{EVENT_NAME_PREFIX}{event}", resource, _format_messages(payload))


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
