"""What a run reports to Prefect: artifacts and events. Without Prefect, there is nobody to report to."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from tasks.findings import Finding
from tasks.plan import Plan
from tasks.reporting import plans, tables
from tasks.reporting.human import plural
from tasks.reporting.progress import emit
from tasks.reporting.tables import bullets, joined, narrow
from tasks.run import current_run


def publish_plan(plan: Plan, place: str = "host") -> None:
    """Publish the plan as an artifact of the run, and log a one-line summary."""
    text, key = plans.as_markdown(plan, place), artifact_key(f"{plan.flow}-plan", plan.cluster)
    publish(key, text, f"Plan of {plan.flow}")
    if not plan.empty:
        places = plural(len({step.host for step in plan.steps}), place)
        emit("info", f"plan {plan.digest[:12]}: {plural(len(plan.steps), 'step')} on {places}")


def publish_table(name: str, cluster: str, table: str, description: str, notes: Iterable[str] = ()) -> None:
    """Publish a table as an artifact of the run.

    In Markdown: Prefect's own tables hide what does not fit into the view, and all rows after the tenth.
    """
    publish(artifact_key(name, cluster), joined(table, bullets(notes)), description)


def publish_findings(name: str, cluster: str, found: Iterable[Finding], description: str, advice: str = "") -> None:
    """Publish findings, and how to fix them, as an artifact of the run; ``advice`` is what to do first."""
    seen = tuple(found)
    remedies = (line.strip() for line in (advice, *tables.remedies(cluster, seen)) if line)
    publish_table(name, cluster, narrow(tables.as_table(seen, every="all hosts")), description, remedies)


def artifact_key(name: str, cluster: str) -> str:
    """Key of an artifact. Prefect allows lowercase letters, digits and dashes."""
    return re.sub(r"[^a-z0-9-]+", "-", f"{cluster}-{name}".lower()).strip("-")


def publish(key: str, text: str, description: str) -> None:
    """Publish a Markdown text as an artifact of the run. Returns immediately."""
    current_run().publish(key, text, description)


#: Prefix of the names of our events and of their resources.
PREFIX = "etcd-flows."

_BACKUP = (
    "snapshot, stores (that have it), failed (stores that do not), failed_afterwards (what failed after the snapshot "
    "was stored), revision, bytes, seconds"
)
_DRILL = "snapshot, seconds"
_OPENED = (
    "opened (snapshots), failed_verification (snapshots, and why), failed (stores, and why), left (for later runs)"
)
_RESTORE = "restore (its id), snapshot, requested_by, reason (both as given, not verified)"
#: Payload of events that contain nothing else if the run ended with an error.
_OR_WHY = "; or `why`, the error that ended the run"

#: Events for automations, by their names without :data:`PREFIX`: when they are sent, and their payload. docs/events.md
#: is generated from this. Their resource is ``etcd-flows.cluster.NAME``, so that an automation can wait for the event
#: of each cluster.
EVENTS: Mapping[str, tuple[str, str]] = {
    "snapshot.completed": ("every store has the snapshot, and nothing failed afterwards", _BACKUP),
    "snapshot.failed": ("no snapshot was taken, a store lacks it, or a later step failed", _BACKUP + _OR_WHY),
    "snapshot.skipped": ("another run is working on the cluster", "why"),
    "changes.late": (
        "changes to the cluster's data are not being stored",
        "until (ISO 8601; changes up to this time are stored; empty if this run stored none), why",
    ),
    "changes.replaced": (
        "the cluster lacks changes that the stores have: it was restored or rolled back without etcd-flows, or the "
        "only members that respond have outdated data",
        "why, next (the command that shows what is missing)",
    ),
    "drill.completed": ("a drill restored a stored snapshot successfully", _DRILL),
    "drill.failed": ("the snapshot is damaged, or the drill could not run", _DRILL + _OR_WHY),
    "verification.completed": ("stored snapshots passed verification, or there was none to verify", _OPENED),
    "verification.failed": ("a snapshot failed verification, or a store could not be read", _OPENED + _OR_WHY),
    "restore.started": ("a run starts or resumes a restore, before it stops any member", _RESTORE),
    "restore.completed": (
        "the restored cluster was verified",
        f"{_RESTORE}, seconds (from the stop until clients could write; null if the restore took several runs)",
    ),
    "restore.failed": (
        "a restore failed after it had started",
        f"{_RESTORE}, why, state, next (what to do)",
    ),
    "restore.interrupted": (
        "a restore was cancelled or paused, or has crashed; not if its worker was lost",
        "run (its id), state, next (the command that shows how to continue)",
    ),
    "schedule.paused": ("a scheduled run was skipped, as the cluster's schedules are paused", "until (ISO 8601)"),
    "cluster.healthy": ("a check found no error", "errors (none), advice (state of the cluster)"),
    "cluster.unhealthy": (
        "a check found errors, or could not run",
        f"errors, advice (state of the cluster, and the next command){_OR_WHY}",
    ),
}


def publish_event(event: str, cluster: str, payload: Mapping[str, Any]) -> None:
    """Send one of :data:`EVENTS` to Prefect. It must not contain a secret."""
    resource = {"prefect.resource.id": f"{PREFIX}cluster.{cluster}", "prefect.resource.name": cluster}
    current_run().send(f"{PREFIX}{event}", resource, payload)
