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

#: Stands for the block of ``--notify``, as the name of a receiver and of its queue.
NOTIFY_RECEIVER = "--notify"

#: From the lowest to the highest.
Severity = Literal["info", "warning", "critical"]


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


class Notification(BaseModel, frozen=True):
    """A message as receivers get it. The fields are those of a webhook's JSON, except the last one.

    Attributes:
        id: The same in all messages about an incident.
        is_announcement: Whether it is for all receivers, and is news even if no message with its id came before.
    """

    subject: str
    body: str
    cluster: str
    severity: Severity
    status: Literal["open", "resolved"]
    id: str
    is_announcement: bool = False

    def to_json(self) -> dict[str, str]:
        """Return what a webhook gets."""
        return self.model_dump(exclude={"is_announcement"})


class QueuedMessage(BaseModel, frozen=True):
    """A message that one receiver has yet to accept.

    Attributes:
        key: Identifies it in its queue.
        refusal: Why the last attempt has failed; empty if there was none.
        paused_until: No attempt is made before this time.
        accepted: Only for an end that is remembered after it was sent: when.
    """

    key: str
    receiver: str
    queued: datetime
    notification: Notification
    refusal: str = ""
    paused_until: datetime | None = None
    accepted: datetime | None = None


class News(NamedTuple):
    """What there is to say about an incident, to receivers and in an event."""

    cluster: str
    key: IncidentKey
    kind: IncidentKind
    text: str
    is_end: bool = False
    is_announcement: bool = False

    def to_payload(self) -> dict[str, str]:
        """Return the payload of its event. ``fault`` and ``about`` together identify the incident."""
        subject = " ".join(filter(None, (self.key.check, self.key.subject)))
        return {
            "title": self.kind.end_title if self.is_end else self.kind.title,
            "text": self.text,
            "about": f"{self.cluster}, {subject}" if subject else self.cluster,
            "fault": self.kind.title,
        }

    def to_notification(self) -> Notification:
        """Return the message, with the subject and the id that its event has in parts."""
        payload = self.to_payload()
        return Notification(
            subject=f"{payload['title']} ({payload['about']})",
            body=self.text,
            cluster=self.cluster,
            severity=self.kind.severity,
            status="resolved" if self.is_end else "open",
            id=f"{payload['fault']} ({payload['about']})",
            is_announcement=self.is_announcement,
        )


@dataclass(frozen=True)
class Fault:
    """A check that has failed.

    Args:
        summary: What was found, in one line.
        advice: The further lines of the message, with the remedy.
        cause: A digest that tells this fault from another one that fails the same check.
        symptom_of: The starts of the keys of incidents that explain it. While one is open, this opens none.
        since: When it was first seen, if that was before the check.
        explained_for: It is only recorded, without a message, until it has lasted this long.
    """

    key: IncidentKey
    kind: IncidentKind
    summary: str
    advice: str
    cause: str = ""
    symptom_of: Collection[tuple[str, ...]] = ()
    since: datetime | None = None
    explained_for: timedelta = timedelta(0)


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
        opened: When the fault was first seen.
        causes: Those that have been reported; none while the fault is still explained.
    """

    cluster: str
    key: IncidentKey
    kind: IncidentKind
    summary: str
    opened: datetime
    reported: datetime
    causes: tuple[str, ...]


class IncidentChange(NamedTuple):
    """The incident afterwards, and the message to send; empty for none."""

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
        if earlier is None or not earlier.causes:
            opened = earlier.opened if earlier else min(fault.since or now, now)
            is_explained = now - opened < fault.explained_for
            incident = OpenIncident(
                cluster=results.cluster,
                key=key,
                kind=fault.kind,
                summary=summary,
                opened=opened,
                reported=now,
                causes=() if is_explained else (fault.cause,),
            )
            text += f"\nSince: {format_time(opened.timestamp())}" if opened < now else ""
            yield IncidentChange(incident, "" if is_explained else text)
        elif now - earlier.reported >= REMINDER_INTERVAL or (
            fault.cause not in earlier.causes and not fault.explained_for  # a run that deals with it is no new cause
        ):
            causes = tuple(dict.fromkeys((fault.cause, *earlier.causes)))[:_MAX_CAUSES]
            incident = earlier.model_copy(update={"summary": summary, "reported": now, "causes": causes})
            yield IncidentChange(incident, f"{text}\nSince: {format_time(earlier.opened.timestamp())}")
    for key, incident in open_incidents.items():
        has_passed = key not in faults and _starts_with(key, results.passed)
        if has_passed and now >= incident.reported:  # a slow run may have looked before the fault
            lasted = format_duration((now - incident.opened).total_seconds())
            text = f"{results.cluster}: resolved after {lasted}. The fault was: {incident.summary}"
            yield IncidentChange(incident, text if incident.causes else "", is_end=True)


def _starts_with(key: IncidentKey, starts: Iterable[tuple[str, ...]]) -> bool:
    return any(key[: len(start)] == start for start in starts)
