"""What follows from the declaration of a check."""

import threading
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from flows.checks import replacement
from flows.declarations import FLOWS_BY_NAME
from tasks.base.findings import Finding
from tasks.base.output.promises import SURVIVES
from tasks.base.run import Run
from tasks.errors import StoreError
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.health.incidents import build_check_results
from tasks.health.model import AnyCheck, Check
from tasks.health.observe import Observation, each_host, everything, fact
from tasks.health.registry import find_blockers, load_checks, run_checks
from tests.support.members.member_facts import make_cluster_state
from tests.support.members.verdicts import make_result, make_verdict

NEW_CHECK = """
from tasks.base.findings import Finding
from tasks.health.model import Check
from tasks.health.observe import each_host

CHECKS = (
    Check("fan", each_host, lambda host, facts: Finding.error("it has stopped", "replace it"),
          error_breaks=("survives a failure",), predicts_refusal_of=("upgrade-cluster",)),
)
"""


def observe_healthy_cluster() -> Observation:
    return Observation(Evidence(make_cluster_state("runs", "runs", "runs")))


def test_each_check_has_its_own_id_and_names_only_flows_that_exist() -> None:
    checks = load_checks("flows.checks")
    assert len({check.id for check in checks}) == len(checks)
    assert {flow for check in checks for flow in check.predicts_refusal_of} <= FLOWS_BY_NAME.keys()


def test_a_new_file_is_enough_to_break_a_promise_and_predict_a_refusal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "further_checks").mkdir()
    (tmp_path / "further_checks/fans.py").write_text(NEW_CHECK)
    monkeypatch.syspath_prepend(tmp_path)
    observation = observe_healthy_cluster()
    results = run_checks([check for check in load_checks("further_checks") if check.id == "fan"], observation)
    healthy = make_verdict(observation.evidence)
    verdict = replace(healthy, results=[*healthy.results, *results])
    assert (healthy.health, verdict.health) == ("healthy", "degraded")
    (broken,) = (promise for promise in verdict.promises if not promise.holds)
    assert (broken.name, broken.evidence) == (SURVIVES, "etcd-01..03: it has stopped")
    assert [error.host for error in find_blockers(results, "upgrade-cluster")] == list(observation.facts)
    assert find_blockers(results, "disaster-restore") == []


def test_checks_of_different_modules_do_not_wait_for_each_other() -> None:
    both_run = threading.Barrier(2, timeout=10)

    def make_check(name: str) -> AnyCheck:
        def judge(_observation: Observation) -> Finding:
            both_run.wait()
            return Finding.ok("fine")

        judge.__module__ = name
        return Check(name, everything, judge)

    results = run_checks([make_check("b"), make_check("a")], observe_healthy_cluster())
    assert [result.check.id for result in results] == ["b", "a"]


def test_a_fact_is_read_once_and_only_checks_that_apply_have_a_result() -> None:
    readings = list[Observation]()
    read = fact(readings.append)

    def judge(observation: Observation) -> Finding:
        read(observation)
        return Finding.ok("fine")

    checks = [
        Check("a", everything, judge),
        Check("b", lambda _: list[tuple[Observation]](), judge),
        Check("c", everything, judge),
    ]
    results = run_checks(checks, observe_healthy_cluster())
    assert ([(result.check.id, result.has_passed) for result in results], len(readings)) == (
        [("a", True), ("c", True)],
        1,
    )


def test_an_error_in_a_check_becomes_its_finding_and_leaves_its_promise_unknown() -> None:
    def judge(_host: object, _facts: object) -> Finding:
        raise StoreError("it burns", remedy="put it out")

    (result,) = run_checks([Check("a/b", each_host, judge, error_breaks=(SURVIVES,))], observe_healthy_cluster())
    assert (result.findings[0], result.has_passed) == (
        Finding("warning", "a", "it burns", "etcd-01", "put it out"),
        False,
    )
    assert [(promise.name, promise.state) for promise in result.judge_promises("warning")] == [(SURVIVES, "unknown")]


def test_a_stopped_member_hides_neither_an_overdue_backup_nor_a_database_that_fills_up() -> None:
    verdict = make_verdict(Evidence(make_cluster_state("runs", "runs", "stopped")))
    results = [
        make_result("service", Finding.error("etcd is inactive", host="etcd-03")),
        make_result("backups/age", Finding.warning("it is overdue")),
        make_result("database", Finding.warning("90% of the quota", host="etcd-01")),
    ]
    verdict = replace(verdict, results=results)
    assert [check.id for check, _ in verdict.list_news(results)] == ["backups/age", "database"]
    with Run():
        faults = build_check_results(verdict, datetime.now(UTC)).faults
    assert "backups/age" in [fault.key.check for fault in faults]


def test_a_replacement_that_is_refused_with_a_diagnosis_does_not_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise diagnose(Evidence(make_cluster_state("runs", "stopped", "emptied"))).to_error()

    monkeypatch.setattr(replacement, "plan_member_join", refuse)
    (result,) = run_checks(replacement.CHECKS, observe_healthy_cluster())
    assert {finding.level for finding in result.findings} == {"error"}
