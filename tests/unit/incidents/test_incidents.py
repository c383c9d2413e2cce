"""Each fault is reported once, and so is its end."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import cast

import pytest

from tasks.base.findings import Finding
from tasks.base.output.events import QUORUM_INCIDENT, describe_cause, make_fault
from tasks.base.output.incidents import CheckResults, Fault, IncidentKey, OpenIncident, plan_incident_changes
from tasks.errors import SnapshotError, StoreError
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.incidents import build_check_results, describe_heartbeat_obstacle
from tasks.machines.plans.outage import compute_outage_seconds
from tests.support.members.member_facts import Condition, make_cluster_state
from tests.support.members.verdicts import make_result, make_verdict
from tests.support.plans.examples import EXAMPLE_PLANS, plan_example_restore
from tests.support.restore.restores import make_cluster

START = datetime(2027, 1, 5, tzinfo=UTC)


def play(steps: Sequence[CheckResults], hours: float = 1) -> list[str]:
    """Return the messages after each step: ``+`` for a fault and ``-`` for an end, with its check and subject."""
    incidents, messages = dict[IncidentKey, OpenIncident](), []
    for number, step in enumerate(steps):
        results = replace(step, observed=START + number * timedelta(hours=hours))
        changes = list(plan_incident_changes(incidents.values(), results))
        for incident, _, is_end in changes:
            incidents[incident.key] = incident
            if is_end:
                del incidents[incident.key]
        names = (
            " ".join(("-" if is_end else "+", *incident.key[1:])).strip() for incident, text, is_end in changes if text
        )
        messages.append(", ".join(names))
    return messages


def store_fault(name: str, cause: str = "full") -> Fault:
    return make_fault("snapshot.failed", cause, "correct it", check="store", subject=name, cause=cause)


def backup(*faults: Fault) -> CheckResults:
    return CheckResults("prod-a", faults, [("snapshot.failed",)])


FULL, DENIED = backup(store_fault("a")), backup(store_fault("a", "denied"))
NO_MEMBER = CheckResults("prod-a", [make_fault("snapshot.failed", "", "", check="run", symptom_of=[QUORUM_INCIDENT])])


def check(
    conditions: str, *findings: Finding, lock_owner: str = "", outage: int = 0, is_first: bool = False
) -> CheckResults:
    state = make_cluster_state(*cast(list[Condition], conditions.split(", ")))
    backup = NewestBackup(stores_empty=True) if is_first else None
    verdict = make_verdict(Evidence(state, lock_owner=lock_owner, planned_outage_seconds=outage, backup=backup))
    results = {result.check.id: result for result in verdict.results}
    results |= {finding.check: make_result(finding.check, finding) for finding in findings}
    return build_check_results(replace(verdict, results=[*results.values()]), START, awaits_first_backup=is_first)


ALL, ONE_OFF, TWO_OFF = "runs, runs, runs", "runs, runs, off", "runs, off, off"
DISK_FULL, DISK_OK = Finding("error", "disk", "full", "etcd-03", "free up space"), Finding("ok", "disk", "", "etcd-01")
NO_BACKUP = Finding("warning", "backups/age", "there is none", None, "take one")
LOST = "lost member etcd-03"

HISTORIES: dict[str, list[tuple[CheckResults, str]]] = {
    "once, and its end": [(FULL, "+ store a"), (FULL, ""), (backup(), "- store a"), (backup(), "")],
    "a second outage": [(FULL, "+ store a"), (backup(), "- store a"), (FULL, "+ store a")],
    "another fault of a store": [(FULL, "+ store a"), (DENIED, "+ store a"), (FULL, ""), (DENIED, "")],
    "another store": [(FULL, "+ store a"), (backup(store_fault("b")), "+ store b, - store a")],
    "a check that was not run": [(FULL, "+ store a"), (NO_MEMBER, "+ run"), (check(ALL), ""), (FULL, "- run")],
    "a member": [(check(ONE_OFF), f"+ {LOST}"), (check(ONE_OFF), ""), (check(ALL), f"- {LOST}")],
    "the quorum, twice": [
        (check(ONE_OFF), f"+ {LOST}"),
        (check(TWO_OFF), "+ quorum"),
        (check(ONE_OFF), "- quorum"),
        (check(TWO_OFF), "+ quorum"),
        (check(ALL), f"- {LOST}, - quorum"),
    ],
    "another member": [(check(ONE_OFF), f"+ {LOST}"), (check("off, runs, runs"), f"+ lost member etcd-01, - {LOST}")],
    "another remedy": [(check(ONE_OFF), f"+ {LOST}"), (check("runs, runs, emptied"), f"+ {LOST}")],
    "during a repair": [(check(ONE_OFF), f"+ {LOST}"), (check("runs, runs, stopped", lock_owner="a repair"), "")],
    "our own run stops a member": [(check("runs, runs, stopped", lock_owner="an upgrade"), "")],
    "a cluster yet to be built": [(check("new, new, new", is_first=True), "")],
    "a backup without a quorum": [(check(TWO_OFF), "+ quorum"), (NO_MEMBER, "")],
    "a host that was not asked": [
        (check(ALL, DISK_FULL), "+ disk etcd-03"),
        (check(ONE_OFF, DISK_OK), f"+ {LOST}"),
        (check(ALL, DISK_OK), f"- disk etcd-03, - {LOST}"),
    ],
    "the first backup": [(check(ALL, NO_BACKUP, is_first=True), ""), (check(ALL, NO_BACKUP), "+ backups/age")],
    "a check after a failed backup": [(FULL, "+ store a"), (check(ALL, NO_BACKUP), "")],
}


@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES)
def test_each_fault_and_its_end_are_reported_once(history: list[tuple[CheckResults, str]]) -> None:
    assert play([results for results, _ in history]) == [messages for _, messages in history]


UPGRADE, RESTORE = (check("runs, stopped, stopped", lock_owner="a run", outage=seconds) for seconds in (0, 600))
OUTAGES_UNDER_LOCK = {
    "no plan of an upgrade stops a majority": ([UPGRADE] * 3 + [check(ALL)], ["", "+ quorum", "", "- quorum"]),
    "a restore in time": ([RESTORE, RESTORE, check(ALL), RESTORE], ["", "", "", ""]),
    "a restore that hangs": ([RESTORE] * 5, ["", "", "", "+ quorum", ""]),
    "a restore that is killed": ([RESTORE, check(TWO_OFF)], ["", "+ quorum"]),
    "a restore of a reported outage": ([check(TWO_OFF), *[RESTORE] * 4], ["+ quorum", "", "", "", ""]),
}


@pytest.mark.parametrize(("steps", "messages"), OUTAGES_UNDER_LOCK.values(), ids=OUTAGES_UNDER_LOCK)
def test_an_outage_is_reported_when_the_run_with_the_lock_no_longer_explains_it(
    steps: list[CheckResults], messages: list[str]
) -> None:
    assert play(steps, hours=4 / 60) == messages


@pytest.mark.parametrize("flow", EXAMPLE_PLANS)
def test_only_a_plan_that_stops_or_starts_a_majority_explains_an_outage(flow: str) -> None:
    plan, cluster = EXAMPLE_PLANS[flow][0](), make_cluster()
    has_outage = flow in ("disaster-restore", "bootstrap-cluster", "destroy-cluster")
    assert bool(compute_outage_seconds(plan, cluster)) == has_outage


def test_the_outage_of_a_restore_grows_with_the_time_that_members_may_need() -> None:
    plan, cluster = plan_example_restore(), make_cluster()
    assert compute_outage_seconds(plan, cluster) == 4 * cluster.etcd.start_timeout
    assert compute_outage_seconds(plan, replace(cluster, etcd=cluster.etcd.replace(start_timeout=600))) == 2400


def test_a_fault_lasts_from_when_it_was_first_seen() -> None:
    verdict = make_verdict(Evidence(make_cluster_state("runs", "off", "off")))
    (start,) = plan_incident_changes([], build_check_results(verdict, START, fault_since=START - timedelta(minutes=5)))
    (end,) = plan_incident_changes([start.incident], replace(check(ALL), observed=START + timedelta(minutes=2)))
    assert "resolved after 7 min" in end.text


@pytest.mark.parametrize(
    ("conditions", "finding", "are_faults_reported", "is_called"),
    [
        (ALL, DISK_OK, False, True),
        (ALL, NO_BACKUP, True, False),
        (ALL, Finding("warning", "backups/last-run", "it has failed"), True, False),
        (ALL, Finding("error", "receivers", "it has no secret"), True, False),
        (ONE_OFF, DISK_OK, True, True),
        (ONE_OFF, DISK_OK, False, False),
    ],
)
def test_the_heartbeat_needs_backups_and_that_faults_are_reported(
    conditions: str, finding: Finding, *, are_faults_reported: bool, is_called: bool
) -> None:
    state = make_cluster_state(*cast(list[Condition], conditions.split(", ")))
    verdict = replace(make_verdict(Evidence(state)), results=[make_result(finding.check, finding)])
    results = build_check_results(verdict, START)
    assert bool(describe_heartbeat_obstacle(verdict, results, are_faults_reported=are_faults_reported)) != is_called


def test_a_fault_that_lasts_is_reported_again_each_day() -> None:
    assert [bool(message) for message in play([FULL] * 9, hours=6)] == [True, *(False, False, False, True) * 2]


def test_a_check_that_has_started_before_a_fault_does_not_end_it() -> None:
    assert play([FULL, backup()], hours=-1) == ["+ store a", ""]


def test_the_message_about_a_member_has_the_remedy() -> None:
    (change,) = plan_incident_changes([], check("runs, runs, emptied"))
    assert change.text.startswith("prod-a: etcd-03 has lost its data")
    assert "replace-member" in change.text.partition("What to do: ")[2]


def test_the_cause_of_a_store_error_has_its_reason_but_no_id() -> None:
    def describe(text: str) -> str:
        return describe_cause(SnapshotError("no store has it").caused_by(StoreError(text)))

    assert describe("20270105T01.db: Permission denied") == describe("20270105T07.db: Permission denied")
    assert describe("20270105T01.db: Permission denied") != describe("20270105T01.db: No space left on device")
