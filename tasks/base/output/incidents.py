"""Incidents: which results of checks are worth a message. Pure.

An incident is a check and its subject. It opens when the check fails, and ends only when that check has passed: a run
that has not got as far changes nothing. See design.md#notifications.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from textwrap import shorten
from typing import Literal, NamedTuple

from pydantic import BaseModel

from tasks.base.output.units import format_duration, format_time

#: An incident that lasts is reported again after this time. Less than a day, so that each daily run can do that.
REMINDER_INTERVAL = timedelta(hours=23)
#: An incident is stored in a variable of Prefect, which holds 5000 characters of JSON.
_MAX_SUMMARY_LENGTH, _MAX_CAUSES = 200, 20

Severity = Literal["warning", "critical"]


class IncidentKey(NamedTuple):
    """What identifies an incident within a cluster.

    Args:
        event: Name of the event about such faults, such as ``snapshot.failed``.
        check: Which of the checks behind that event has failed; empty if there is only one.
        subject: The member, store or flow that it has failed for; empty for the cluster.
    """

    event: str
    check: str = ""
    subject: str = ""


class IncidentKind(NamedTuple):
    """The subjects of the messages about the start and the end of an incident."""

    title: str
    end_title: str
    severity: Severity = "warning"


@dataclass(frozen=True)
class Fault:
    """A check that has failed.

    Args:
        summary: What was found, in one line.
        advice: The further lines of the message, with the remedy.
        cause: A digest that tells this fault from another one that fails the same check.
        symptom_of: The starts of the keys of incidents that explain it. While one is open, this opens none.
    """

    key: IncidentKey
    kind: IncidentKind
    summary: str
    advice: str
    cause: str = ""
    symptom_of: Collection[tuple[str, ...]] = ()


@dataclass(frozen=True)
class CheckResults:
    """What a run has found out about a cluster.

    Args:
        passed: The starts of the keys whose checks have run: ``("snapshot.failed",)`` stands for all checks of a
            backup. They have passed unless they are in ``faults``.
        observed: When the checks have started.
    """

    cluster: str
    faults: Collection[Fault] = ()
    passed: Collection[tuple[str, ...]] = ()
    observed: datetime = field(default_factory=lambda: datetime.now(UTC))


class OpenIncident(BaseModel, frozen=True):
    """An open incident, as it is stored.

    Attributes:
        causes: Those that have been reported.
    """

    cluster: str
    key: IncidentKey
    kind: IncidentKind
    summary: str
    opened: datetime
    reported: datetime
    causes: tuple[str, ...]


class IncidentChange(NamedTuple):
    """A message to send, and the incident afterwards."""

    incident: OpenIncident
    text: str
    is_end: bool = False


def plan_incident_changes(incidents: Iterable[OpenIncident], results: CheckResults) -> Iterator[IncidentChange]:
    """Yield what the results change about the open incidents of their cluster; faults come before ends."""
    open_incidents, now = {incident.key: incident for incident in incidents}, results.observed
    faults = {fault.key: fault for fault in results.faults}
    for key, fault in faults.items():
        text, summary = (
            f"{results.cluster}: {fault.summary}\n{fault.advice}",
            shorten(fault.summary, _MAX_SUMMARY_LENGTH),
        )
        earlier = open_incidents.get(key)
        if earlier is None and any(_starts_with(other, fault.symptom_of) for other in (*open_incidents, *faults)):
            continue
        if earlier is None:
            incident = OpenIncident(
                cluster=results.cluster,
                key=key,
                kind=fault.kind,
                summary=summary,
                opened=now,
                reported=now,
                causes=(fault.cause,),
            )
            yield IncidentChange(incident, text)
        elif fault.cause not in earlier.causes or now - earlier.reported >= REMINDER_INTERVAL:
            causes = tuple(dict.fromkeys((fault.cause, *earlier.causes)))[:_MAX_CAUSES]
            incident = earlier.model_copy(update={"summary": summary, "reported": now, "causes": causes})
            yield IncidentChange(incident, f"{text}\nSince: {format_time(earlier.opened.timestamp())}")
    for key, incident in open_incidents.items():
        has_passed = key not in faults and _starts_with(key, results.passed)
        if has_passed and now >= incident.reported:  # a slow run may have looked before the fault
            lasted = format_duration((now - incident.opened).total_seconds())
            text = f"{results.cluster}: resolved after {lasted}. The fault was: {incident.summary}"
            yield IncidentChange(incident, text, is_end=True)


def _starts_with(key: IncidentKey, starts: Iterable[tuple[str, ...]]) -> bool:
    return any(key[: len(start)] == start for start in starts)
