"""The plans of maintain-cluster for members that another tool manages, and their failures."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from flows.declarations.clusters import MaintainCluster
from flows.maintain_cluster import plan_online_maintenance
from tasks.errors import CommandFailed, HealthCheckFailed, HostUnreachable, Refused, TransientHostError
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.plans.executor import run_stages
from tasks.machines.plans.model import NoLock, Outcome, RunContext, make_plan
from tasks.operations.maintenance.online import DatabaseSurvey, plan_member_defragmentation
from tests.support.config import etcd_specs as specs
from tests.support.config.cluster_files import load_cluster_text
from tests.support.hosts.simulation import bare_host_facts
from tests.support.ssh.sshd import local_host

MIB = 1 << 20
CLUSTER = load_cluster_text(
    "name: a\nendpoints: ['http://a:1', 'http://b:1']\nsnapshots: {stores: [{name: s, directory: /s}]}"
)
FRAGMENTED = MemberStatus("a", "http://a:1", "1", "2", "c", "3.5.36", 900 * MIB, 90 * MIB, None, 1, 1, 1, False, 1, ())
SURVEY = DatabaseSurvey({}, {"a": FRAGMENTED, "b": replace(FRAGMENTED, name="b", db_in_use_bytes=800 * MIB)})
FREEING = ["store history", "compact history a", "defragment a", "defragment b", "clear alarm a"]


@pytest.mark.parametrize(
    ("survey", "every", "labels"),
    [
        (SURVEY, False, ["defragment a"]),
        (SURVEY, True, ["defragment a", "defragment b"]),
        (replace(SURVEY, is_full=True, quota_bytes=900 * MIB), False, FREEING),
        (replace(SURVEY, is_full=True), False, FREEING),
        (replace(SURVEY, is_full=True, missing=("c",)), False, FREEING),
        (replace(SURVEY, is_full=True, quota_bytes=2000 * MIB), False, ["clear alarm a"]),
    ],
    ids=["fragmented", "all", "full", "quota-unknown", "full-and-one-down", "quota-was-raised"],
)
def test_only_the_needed_steps_are_planned(survey: DatabaseSurvey, every: bool, labels: list[str]) -> None:
    plan = plan_online_maintenance(survey, CLUSTER, {}, MaintainCluster(every=every, largest=False))
    assert [label for phase in plan.phases for label in phase.labels] == labels


def test_no_member_is_blocked_while_another_one_is_missing() -> None:
    with pytest.raises(Refused, match="are not in the cluster file: c"):
        plan_online_maintenance(
            replace(SURVEY, missing=("c",)), CLUSTER, {}, MaintainCluster(every=False, largest=False)
        )


@pytest.fixture
def connection(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    """The connection to all members, each of which is the leader. Real ones can't be made to fail at one request."""
    connection = MagicMock()
    connection.__enter__.return_value = connection
    connection.status.return_value = replace(FRAGMENTED, leader_id=FRAGMENTED.member_id)
    monkeypatch.setattr(DatabaseSurvey, "connect", lambda *_: connection)
    return connection


def maintain(survey: DatabaseSurvey) -> None:
    cluster = replace(CLUSTER, snapshots=CLUSTER.snapshots.replace(stores=()))
    plan = plan_online_maintenance(survey, cluster, {}, MaintainCluster(every=False, largest=False))
    run_stages(plan.stages, RunContext(cluster, NoLock(plan), Outcome(plan)))


@pytest.mark.parametrize("error", [TransientHostError("timed out"), HostUnreachable("socket closed")])
def test_an_interrupted_defragmentation_is_not_repeated(connection: MagicMock, error: TransientHostError) -> None:
    connection.defragment.side_effect = [error, None]
    with pytest.raises(CommandFailed, match="one that has started finishes on its own"):
        maintain(SURVEY)


def test_the_leadership_is_offered_to_members_that_respond_but_need_not_move(connection: MagicMock) -> None:
    connection.move_leader.side_effect = TransientHostError("timed out")
    maintain(replace(SURVEY, statuses={"a": FRAGMENTED, "b": replace(SURVEY.statuses["b"], member_id="b2")}))
    connection.move_leader.assert_called_once_with("b2")
    connection.defragment.assert_called_once()


def test_no_other_member_is_defragmented_once_one_stays_full(connection: MagicMock) -> None:
    with pytest.raises(HealthCheckFailed, match="still full") as excinfo:
        maintain(replace(SURVEY, is_full=True, quota_bytes=900 * MIB))
    assert (str(excinfo.value.remedy or "")).startswith("delete keys")
    connection.defragment.assert_called_once()


def test_a_member_is_defragmented_even_if_its_data_dir_is_not_there(connection: MagicMock, tmp_path: Path) -> None:
    host = local_host(str(tmp_path / "missing"), "a")
    cluster = specs.make_cluster(host)
    phase = plan_member_defragmentation(SURVEY, "a", {"a": bare_host_facts(cluster, host)})
    plan = make_plan("maintain-cluster", "a", [phase])
    run_stages(plan.stages, RunContext(cluster, NoLock(plan), Outcome(plan)))
    connection.defragment.assert_called_once()
