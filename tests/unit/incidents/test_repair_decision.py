"""The service repairs one member whose data was seen to be lost, and nothing else."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, cast, get_args

import pytest

from tasks.base.findings import Finding
from tasks.base.messages import Command
from tasks.base.next_steps import run_step
from tasks.data.copies import MissingData
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import DataDifference, Evidence, Membership
from tasks.health.repair import OBSTACLE_TEXTS, Obstacle, PastReplacement, RepairSituation, find_repair_obstacle
from tasks.health.replacements import read_replacements, record_replacement
from tests.support.members.member_facts import CLUSTER, Condition, make_cluster_state
from tests.support.restore.restores import make_cluster

NOW = datetime(2027, 1, 5, tzinfo=UTC)
HOUR = timedelta(hours=1)


def observe(conditions: str = "runs, runs, emptied", **options: Any) -> RepairSituation:
    evidence = Evidence(make_cluster_state(*cast(list[Condition], conditions.split(", ")), **options))
    return RepairSituation(evidence, diagnose(evidence), True, False, False, (), NOW)


EMPTIED = observe()


def despite_advice(**changes: Any) -> RepairSituation:
    """Other evidence with the advice for an emptied member: no condition relies on the order of the diagnoses."""
    return replace(EMPTIED, evidence=replace(EMPTIED.evidence, **changes))


def after(*replacements: PastReplacement) -> RepairSituation:
    return replace(EMPTIED, replacements=replacements)


OF_ANOTHER_TOOL = replace(CLUSTER, etcd=CLUSTER.etcd.replace(existing="etcd.service"))
OVERRIDE = run_step("Rebuild it", Command("replace-member", "etcd-03", "--accept", "current-data", cluster=CLUSTER))
CASES: dict[str, tuple[RepairSituation, Obstacle | None]] = {
    "emptied": (EMPTIED, None),
    "damaged": (observe("runs, runs, damaged"), None),
    "deleted while it runs": (observe("runs, runs, deleted"), None),
    "one of five": (observe("runs, emptied, runs, runs, runs", cluster=make_cluster(5)), None),
    "the same member again": (after(PastReplacement("etcd-03", NOW - HOUR, True)), None),
    "another member two days ago": (after(PastReplacement("etcd-01", NOW - 48 * HOUR, True)), None),
    "rejected two days ago": (after(PastReplacement("etcd-03", NOW - 48 * HOUR, False)), None),
    "healthy": (observe("runs, runs, runs"), "healthy"),
    "another tool's": (despite_advice(state=replace(EMPTIED.evidence.state, cluster=OF_ANOTHER_TOOL)), "another-tool"),
    "paused": (replace(EMPTIED, is_paused=True), "paused"),
    "two of three emptied": (observe("runs, emptied, emptied"), "no-quorum"),
    "all stopped": (observe("stopped, stopped, emptied"), "no-quorum"),
    "its host is silent": (observe("runs, runs, off"), "silent-host"),
    "its host refuses the login": (observe("runs, runs, denied"), "silent-host"),
    "another host is silent": (observe("runs, runs, runs, off, emptied", cluster=make_cluster(5)), "silent-host"),
    "unmounted": (observe("runs, runs, unmounted"), "unmounted-disk"),
    "full database": (observe(alarms=["memberID:160 alarm:NOSPACE"]), "alarm"),
    "hashes differ": (despite_advice(data_difference=DataDifference(Finding.error("it differs", ""))), "other-data"),
    "a backup has more": (despite_advice(missing_data=MissingData(())), "other-data"),
    "outvoted": (despite_advice(state=replace(EMPTIED.evidence.state, damaged={"etcd-03": "outvoted"})), "other-data"),
    "stopped": (observe("runs, runs, stopped"), "other-advice"),
    "exits for an unknown reason": (observe("runs, runs, exits"), "other-advice"),
    "does not answer": (observe("runs, runs, stalled"), "other-advice"),
    "read-only disk": (observe("runs, runs, read-only"), "other-advice"),
    "removed": (observe("runs, runs, removed"), "other-advice"),
    "needs --accept": (replace(EMPTIED, advice=replace(EMPTIED.advice, steps=(OVERRIDE,))), "other-advice"),
    "missed a restore": (observe("runs, runs, old"), "data-not-seen-lost"),
    "a new machine": (observe("runs, runs, new"), "data-not-seen-lost"),
    "two of five emptied": (observe("runs, runs, runs, emptied, emptied", cluster=make_cluster(5)), "others-unhealthy"),
    "raft differs": (despite_advice(wrong_voters=Membership((), frozenset({"f"}))), "others-unhealthy"),
    "hashes unknown": (replace(EMPTIED, are_hashes_equal=False), "not-compared"),
    "the file has changed": (replace(EMPTIED, has_pending_changes=True), "pending-changes"),
    "another member today": (after(PastReplacement("etcd-01", NOW - 23 * HOUR, True)), "second-member"),
    "waits for approval": (after(PastReplacement("etcd-03", None, False)), "already-started"),
    "rejected or failed": (after(PastReplacement("etcd-03", NOW - HOUR, False)), "already-started"),
}


@pytest.mark.parametrize(("situation", "obstacle"), CASES.values(), ids=CASES)
def test_only_a_member_whose_data_was_seen_lost_is_repaired(
    situation: RepairSituation, obstacle: Obstacle | None
) -> None:
    assert find_repair_obstacle(situation) == obstacle


def test_each_obstacle_has_a_case_and_a_text() -> None:
    assert {obstacle for _, obstacle in CASES.values()} - {None} == set(get_args(Obstacle)) == OBSTACLE_TEXTS.keys()


@pytest.mark.parametrize(("member", "obstacle"), [("etcd-01", "second-member"), ("etcd-03", None)])
def test_a_replacement_from_the_command_line_counts(tmp_path: Path, member: str, obstacle: Obstacle | None) -> None:
    cluster = replace(CLUSTER, pki=CLUSTER.pki.replace(state_dir=tmp_path))
    record_replacement(cluster, member)
    assert find_repair_obstacle(replace(after(*read_replacements(cluster)), now=datetime.now(UTC))) == obstacle
