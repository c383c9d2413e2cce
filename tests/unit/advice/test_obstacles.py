"""No command is advised as if it would work while a check blocks it, or right after it has failed."""

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from flows.runtime.approval import check_confirmation
from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import build_member_command
from tasks.base.findings import Finding
from tasks.base.messages import Command
from tasks.base.run import Run
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import EtcdFlowsError, HealthCheckFailed, InputError, LockHeld, Refused, StoreError
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.advice.failed_runs import read_failed_runs, record_failure
from tasks.health.advice.model import Advice
from tasks.machines.hosts.facts import EtcdIds
from tests.support.members.advice import advise_with_blockers
from tests.support.members.member_facts import CLUSTER, Condition, make_cluster_state
from tests.support.restore.restores import make_cluster

BACKUP = NewestBackup("20261222T000000Z-6f3a9c1e", 120, data_position=(1, 1))
START = Command("bootstrap-cluster", cluster=CLUSTER)
PLAN = Command("bootstrap-cluster", "--plan", cluster=CLUSTER)
NOT_READY = HealthCheckFailed("etcd is not ready", host="etcd-03", remedy="read its log")


def change_data_dir(state: ClusterState, name: str, **changes: object) -> ClusterState:
    facts = state.facts[name]
    facts = replace(facts, data_dir=replace(facts.data_dir, **changes))  # type: ignore[arg-type]
    return replace(state, facts={**state.facts, name: facts})


@pytest.mark.parametrize(("first", "flow"), [("runs", "replace-member"), ("emptied", "disaster-restore")])
def test_what_would_refuse_the_command_is_dealt_with_before_it(first: Condition, flow: str) -> None:
    state = make_cluster_state(first, "runs", "emptied")
    advice = advise_with_blockers(
        Evidence(change_data_dir(state, "etcd-03", separate_log_dir="/srv/wal"), backup=BACKUP)
    )
    assert advice.steps[-1].command.name == flow
    assert any("remove wal-dir" in step.text and step.members == ("etcd-03",) for step in advice.steps[:-1])
    assert f"{flow} would be refused: etcd-03: etcd keeps its write-ahead log in /srv/wal" in advice.summary


def test_a_step_on_the_same_host_does_not_hide_another_refusal() -> None:
    state = make_cluster_state("emptied", "runs", "emptied")
    blockers = {"disaster-restore": [Finding.error("it has a wal-dir", "move its log", "etcd-03")]}
    advice = diagnose(Evidence(state, backup=replace(BACKUP, db_bytes=1 << 50), blockers=blockers))
    assert "space" in advice.step_kinds
    assert "disaster-restore would be refused: etcd-03: it has a wal-dir" in advice.summary


@pytest.mark.parametrize(("remedy", "steps"), [("mount /backups", 1), ("mount", 2)], ids=["the same", "a part of it"])
def test_a_refusal_gets_a_step_unless_one_has_exactly_its_remedy(remedy: str, steps: int) -> None:
    backup = NewestBackup(problems=(StoreError("it is gone", remedy="mount /backups"),), stores_missing=True)
    blockers = {"disaster-restore": [Finding.error("no store accepts the previous data", remedy)]}
    advice = diagnose(Evidence(make_cluster_state("emptied", "runs", "emptied"), backup=backup, blockers=blockers))
    assert "disaster-restore" in advice.flows
    assert sum("mount" in step.text for step in advice.steps) == steps, advice.text


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return replace(CLUSTER, pki=CLUSTER.pki.replace(state_dir=tmp_path))


def run_command(cluster: Cluster, command: Command, error: EtcdFlowsError | None = None) -> None:
    with Run() as run, suppress(EtcdFlowsError), record_failure(cluster, command):
        run.is_plan_only = "--plan" in command.words
        if error:
            raise error


def advise_on_stopped_member(cluster: Cluster) -> Advice:
    return diagnose(Evidence(make_cluster_state("runs", "runs", "stopped"), failed_runs=read_failed_runs(cluster)))


def test_a_missing_confirmation_is_no_failed_repair(cluster: Cluster) -> None:
    with Run(), pytest.raises(Refused), record_failure(cluster, START):
        check_confirmation(cluster, "")
    assert not read_failed_runs(cluster)


def test_a_command_that_has_just_failed_follows_its_remedy(cluster: Cluster) -> None:
    run_command(cluster, START, NOT_READY)
    advice = advise_on_stopped_member(cluster)
    assert [step.kind for step in advice.steps] == ["fix", "run"]
    assert "read its log" in advice.steps[0].text
    assert "etcd-03: etcd is not ready" in advice.summary


@pytest.mark.parametrize(
    ("runs", "is_mentioned"),
    [
        ([(START, Refused("no"))], True),
        ([(START, NOT_READY), (PLAN, None)], True),
        ([(START, NOT_READY), (build_member_command(CLUSTER, "replace-member", "etcd-03"), None)], False),
        (
            [(PLAN, Refused("no")), (PLAN, None)],
            False,
        ),
        ([(Command("bootstrap-cluster", "--from-snapshot", "latest", cluster=CLUSTER), Refused("no"))], False),
        ([(START, InputError("a typo"))], False),
        ([(START, LockHeld("another run"))], False),
    ],
)
def test_a_failure_counts_for_the_same_command_until_a_repair_succeeds(
    cluster: Cluster, runs: list[tuple[Command, EtcdFlowsError | None]], *, is_mentioned: bool
) -> None:
    for command, error in runs:
        run_command(cluster, command, error)
    assert ("failed at" in advise_on_stopped_member(cluster).summary) == is_mentioned


def test_an_old_or_damaged_record_is_ignored(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    run_command(cluster, START, NOT_READY)
    (record,) = cluster.pki.state_dir.rglob("failed-*.json")
    record.with_name("failed-rotate-ca.json").write_bytes(b"\xff{")
    assert len(read_failed_runs(cluster)) == 1
    later = time.time() + 3601
    monkeypatch.setattr(time, "time", lambda: later)
    assert read_failed_runs(cluster) == ()


@pytest.mark.parametrize(("was_in_use", "diagnosis"), [(False, "majority-without-data"), (True, "member-stopped")])
def test_a_member_that_has_started_empty_with_a_former_id_is_not_started_again(
    *, was_in_use: bool, diagnosis: str
) -> None:
    """Data that was in use may be the right one: the member that runs may be the one that was emptied."""
    entries = make_cluster_state("runs", "runs", "runs").views["etcd-01"].members
    state = make_cluster_state("runs", "stopped", "emptied")
    timeline = state.find_timeline(state.current_timeline_number)
    assert timeline is not None
    state = change_data_dir(state, "etcd-02", ids=EtcdIds("dead", timeline.etcd_id), has_seen_election=was_in_use)
    state = build_cluster_state(CLUSTER, state.facts, listed=entries)
    assert diagnose(Evidence(state, backup=BACKUP)).diagnosis == diagnosis


@pytest.mark.parametrize(
    ("backup_revision", "flows"), [(0, ["snapshot-backup", "replace-member"]), (10**9, ["replace-member"])]
)
def test_data_that_is_only_in_the_processes_is_backed_up_first(backup_revision: int, flows: list[str]) -> None:
    cluster = make_cluster(3)
    state = make_cluster_state("deleted", "deleted", "deleted", cluster=cluster)
    advice = diagnose(Evidence(state, backup=replace(BACKUP, data_position=(1, backup_revision))))
    assert [step.command.name for step in advice.steps] == flows


def test_that_backup_precedes_a_correction_that_stops_a_member() -> None:
    state = make_cluster_state("deleted", "deleted", "deleted", cluster=make_cluster(3))
    blockers = {"replace-member": [Finding.error("it has a wal-dir", "stop etcd, and move its log", "etcd-01")]}
    advice = diagnose(Evidence(state, backup=replace(BACKUP, data_position=(1, 0)), blockers=blockers))
    assert [step.command.name for step in advice.steps] == ["snapshot-backup", "", "replace-member"]


@pytest.mark.parametrize(
    ("failure", "is_offered"), [("invalid page type", True), ("failed to recover v3 backend from snapshot", False)]
)
def test_a_salvage_is_not_offered_for_a_database_that_etcd_has_just_created(failure: str, *, is_offered: bool) -> None:
    state = make_cluster_state("damaged", "damaged", "damaged")
    state = change_data_dir(state, "etcd-01", database_bytes=16384, database_written=200)
    facts = {
        name: replace(facts, service=replace(facts.service, failure=failure)) for name, facts in state.facts.items()
    }
    assert ("salvage" in diagnose(Evidence(replace(state, facts=facts), backup=BACKUP)).flows) == is_offered
