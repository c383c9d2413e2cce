"""The incidents that a verdict opens, and those that it ends. Pure, except for the wording of commands."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import format_steps
from tasks.base.output.events import QUORUM_INCIDENT, EventName, make_fault
from tasks.base.output.incidents import CheckResults, Fault, IncidentKey
from tasks.base.output.promises import BACKUP_PROMISES
from tasks.health.model import AnyCheck
from tasks.health.verdict import Verdict

_EVENT: EventName = "cluster.unhealthy"
#: The checks of incidents from the diagnosis: a member does not serve, or any other fault with a quorum.
_LOST_MEMBER, _MEMBERS = "lost member", "members"
#: With these diagnoses, the members are not expected to serve.
_EXPECTED_DIAGNOSES = ("locked", "hosts-new")
#: For how long any run explains that there is no quorum, since it may cause elections.
_ELECTION_SECONDS = 50
#: A host reports the seconds of the run that has locked it, so they have a limit.
_MAX_OUTAGE_SECONDS = 8 * 3600
#: The checks that find later what a flow has reported already, each with the events of those flows.
_REPORTED_BY: dict[str, tuple[EventName, ...]] = {
    "backups/age": ("snapshot.failed",),
    "backups/each-store": ("snapshot.failed",),
    "backups/withheld": ("snapshot.failed",),
    "backups/changes": ("changes.late", "snapshot.failed"),
    "backups/comparison": ("changes.replaced",),
    "backups/lost-keys": ("keys.lost",),
    "restore/drill": ("drill.failed",),
    "restore/damage": ("verification.failed", "drill.failed"),
    "backups/last-run": ("snapshot.failed",),
}
#: The checks that end the incidents of flows: no later run of these would see that a person has dealt with them.
_ENDED_BY: dict[EventName, str] = {"changes.replaced": "backups/comparison", "keys.lost": "backups/lost-keys"}


def is_about_members(key: IncidentKey) -> bool:
    """Whether an incident comes from the diagnosis of the members."""
    return key.event == _EVENT and key.check in (_LOST_MEMBER, _MEMBERS, QUORUM_INCIDENT.check)


def build_check_results(
    verdict: Verdict,
    observed: datetime,
    *,
    repair_step: Wording = "",
    awaits_first_backup: bool = False,
    fault_since: datetime | None = None,
) -> CheckResults:
    """Return the faults of a verdict, without their symptoms, and the checks that have passed.

    Args:
        observed: When the check has started.
        repair_step: Replaces the steps of the advice, if the service has a part in them.
        awaits_first_backup: Whether the schedule has yet to take the first backup.
        fault_since: When the lost members were first seen, if that was before this check.
    """
    member_faults = [*_list_member_faults(verdict, repair_step), *_list_outage_under_lock(verdict)]
    faults = [
        *(replace(fault, since=fault_since) for fault in member_faults),
        *_list_other_faults(verdict, awaits_first_backup),
    ]
    passed = [(_EVENT, "run"), *_list_passed_member_checks(verdict), *_list_passed_checks(verdict)]
    return CheckResults(verdict.observation.cluster.name, faults, passed, observed)


def describe_heartbeat_obstacle(verdict: Verdict, results: CheckResults, *, are_faults_reported: bool) -> Wording:
    """Return why a heartbeat would be untrue; empty if the cluster is backed up, and its faults would be reported.

    Args:
        are_faults_reported: Whether the faults in these results become messages to a receiver.
    """
    for check, findings, _ in verdict.results:
        is_needed = check.id == "receivers" or "snapshot.failed" in _REPORTED_BY.get(check.id, ())
        if is_needed and (problems := [finding for finding in findings if finding.is_problem]):
            return problems[0].summary
    critical = [fault for fault in results.faults if fault.kind.severity == "critical" and not fault.explained_for]
    return critical[0].summary if critical and not are_faults_reported else ""


def list_passed_store_checks(verdict: Verdict) -> list[tuple[str, ...]]:
    """Return the checks of the stores that have passed. These are repeated after each run that has changed a store."""
    return [key for result in verdict.store_results if result.has_passed for key in _list_keys(result.check)]


def _list_keys(check: AnyCheck) -> list[tuple[str, ...]]:
    return [(_EVENT, check.id), *((event,) for event, check_id in _ENDED_BY.items() if check_id == check.id)]


def _is_down(verdict: Verdict) -> bool:
    return verdict.observation.evidence.is_quorum_lost or not verdict.observation.views


def _list_outage_under_lock(verdict: Verdict) -> Iterator[Fault]:
    evidence, cluster = verdict.observation.evidence, verdict.observation.cluster
    if verdict.advice.diagnosis != "locked" or not _is_down(verdict):
        return
    next_step = Message(
        "if that run hangs, cancel it or stop its process; then run: ", Command("check-cluster", cluster=cluster)
    )
    fault = make_fault(
        _EVENT,
        "The cluster has had no quorum for longer than the run that holds its lock explains.",
        next_step,
        check=QUORUM_INCIDENT.check,
        cause=verdict.advice.diagnosis,
        state=verdict.advice.summary,
        severity="critical",
    )
    seconds = min(max(evidence.planned_outage_seconds, _ELECTION_SECONDS), _MAX_OUTAGE_SECONDS)
    yield replace(fault, explained_for=timedelta(seconds=seconds))


def _list_member_faults(verdict: Verdict, repair_step: Wording) -> Iterator[Fault]:
    advice, observation = verdict.advice, verdict.observation
    if advice.is_healthy or advice.diagnosis in _EXPECTED_DIAGNOSES:
        return
    subjects = [(_LOST_MEMBER, name) for name in advice.members if name not in observation.views]
    if _is_down(verdict):
        subjects = [(QUORUM_INCIDENT.check, "")]
    for check, subject in subjects or [(_MEMBERS, "")]:
        yield make_fault(
            _EVENT,
            advice.summary,
            repair_step or format_steps(advice.steps, advice.alternatives),
            check=check,
            subject=subject,
            cause=" ".join((advice.diagnosis, *(advice.members if check == _MEMBERS else ()))),
            state=advice.stake,
            severity="critical",
            symptom_of=[("changes.replaced",)] if advice.diagnosis == "data-missing" else [],
        )


def _list_passed_member_checks(verdict: Verdict) -> Iterator[tuple[str, ...]]:
    advice = verdict.advice
    if advice.is_healthy:
        yield from ((_EVENT, check) for check in (QUORUM_INCIDENT.check, _LOST_MEMBER, _MEMBERS))
    elif not _is_down(verdict) and advice.diagnosis == "locked":
        yield QUORUM_INCIDENT
    elif not _is_down(verdict) and advice.diagnosis not in _EXPECTED_DIAGNOSES:
        yield QUORUM_INCIDENT
        yield from ((_EVENT, _LOST_MEMBER, name) for name in verdict.observation.views if name not in advice.members)


def _list_other_faults(verdict: Verdict, awaits_first_backup: bool) -> Iterator[Fault]:
    advice, cluster = verdict.advice, verdict.observation.cluster
    is_in_flux = advice.diagnosis in _EXPECTED_DIAGNOSES or _is_down(verdict)
    faults = dict[tuple[str, str], Fault]()
    for check, finding in verdict.list_news(verdict.store_results if is_in_flux else verdict.results):
        is_about_backups = not check.promises.isdisjoint(BACKUP_PROMISES) and finding.level == "warning"
        is_symptom = not advice.is_healthy and finding.host in advice.members
        if not _is_worth_a_message(check, finding) or is_symptom or (awaits_first_backup and is_about_backups):
            continue
        fault = make_fault(
            _EVENT,
            finding.summary,
            finding.remedy or Message("for the details, run: ", Command("check-cluster", cluster=cluster)),
            check=check.id,
            subject=finding.host or "",
            cause=finding.level,
            symptom_of=[(event,) for event in _REPORTED_BY.get(check.id, ())]
            + ([QUORUM_INCIDENT] if check.id in ("backups/age", "backups/changes") else []),
        )
        if finding.level == "error" or (check.id, finding.host or "") not in faults:
            faults[check.id, finding.host or ""] = fault
    yield from faults.values()


def _is_worth_a_message(check: AnyCheck, finding: Finding) -> bool:
    """A check that needs idle hosts also warns if it has only met another run of ours."""
    is_promise_at_risk = bool(check.warning_breaks or (check.warning_doubts and not check.needs_idle_hosts))
    return finding.level == "error" or is_promise_at_risk


def _list_passed_checks(verdict: Verdict) -> Iterator[tuple[str, ...]]:
    """While members are missing, a check of members has passed only for those that serve."""
    yield from list_passed_store_checks(verdict)
    for result in verdict.member_results:
        check, problem_hosts = result.check, {finding.host for finding in result.findings if finding.is_problem}
        if result.has_passed and verdict.advice.is_healthy:
            yield from _list_keys(check)
        elif None not in problem_hosts and (result.has_passed or problem_hosts):
            yield from ((_EVENT, check.id, name) for name in verdict.observation.views if name not in problem_hosts)
