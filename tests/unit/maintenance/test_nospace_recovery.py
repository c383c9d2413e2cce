"""What the executor does with a full database if the history of all keys can't be stored."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tasks.base.config.snapshots import StoreSettings
from tasks.errors import CommandFailed, SnapshotError
from tasks.machines.hosts.lock import ClusterLock
from tasks.machines.plans.executor import run_stages
from tasks.machines.plans.model import Outcome, Phase, RunContext, Stage, make_plan
from tasks.machines.plans.phases import ClusterPhase
from tasks.operations.maintenance.nospace import NOSPACE_STATE, plan_nospace_recovery
from tasks.operations.maintenance.online import DatabaseSurvey
from tests.support.members.member_facts import CLUSTER, HOSTS, make_cluster_views, make_member_facts

QUOTA = 16 << 30
#: Database sizes with which clients can't write without a compaction, and with which they can for a while.
FULL, NEARLY_FULL = 15 << 30, 13 << 30
ALL_TASKS = ["compact-history", *["defragment-member"] * 3, "clear-alarm"]


def recover(db_bytes: int, accept: list[str], started_tasks: list[str], *, snapshot_works: bool = False) -> None:
    """Apply the plan for a database of this size. Phases on hosts only add their task to ``started_tasks``.

    The snapshot fails, since this machine has no certificate for the cluster. If ``snapshot_works``, the compaction
    fails instead.
    """
    store = StoreSettings(name="local", directory=Path("/srv"))
    cluster = replace(CLUSTER, snapshots=CLUSTER.snapshots.replace(stores=(store,)))
    views = make_cluster_views(("runs", "runs", "runs"), ())
    statuses = {name: replace(view.status, db_bytes=db_bytes) for name, view in views.items()}
    facts = {host.name: make_member_facts(host) for host in HOSTS}
    survey = DatabaseSurvey({}, statuses, is_full=True, quota_bytes=QUOTA)
    plan = make_plan("maintain-cluster", cluster.name, plan_nospace_recovery(survey, cluster, facts, accept))

    def without_hosts(phase: Phase) -> Phase:
        def record(context: RunContext) -> None:
            started_tasks.append(phase.task)
            if snapshot_works and phase.task == "compact-history":
                raise CommandFailed("the compaction failed")

        if phase.task == "store-history" and not snapshot_works:
            return phase
        return ClusterPhase(phase.task, phase.name, phase.steps, record)

    stages = [Stage(*map(without_hosts, stage.phases), on_failure=stage.on_failure) for stage in plan.stages]
    run_stages(stages, RunContext(cluster, Mock(spec=ClusterLock, hosts=()), Outcome(plan)))


def test_a_full_database_is_not_compacted_without_a_snapshot_or_consent() -> None:
    started_tasks = list[str]()
    with pytest.raises(SnapshotError, match="could not be stored") as excinfo:
        recover(FULL, [], started_tasks)
    assert "; or set etcd.quota to " in str(excinfo.value)
    assert "only if overwritten and deleted values are not needed: --accept no-safety-snapshot" in str(excinfo.value)
    assert started_tasks == []


def test_a_full_database_is_compacted_without_a_snapshot_if_that_is_accepted() -> None:
    started_tasks = list[str]()
    recover(FULL, ["no-safety-snapshot"], started_tasks)
    assert started_tasks == ALL_TASKS


@pytest.mark.parametrize("accept", [[], ["no-safety-snapshot"]])
def test_only_the_alarm_is_cleared_if_a_little_space_is_left(accept: list[str]) -> None:
    started_tasks = list[str]()
    recover(NEARLY_FULL, accept, started_tasks)
    assert started_tasks == ["clear-alarm"]


def test_the_alarm_stays_if_the_compaction_fails() -> None:
    started_tasks = list[str]()
    with pytest.raises(CommandFailed) as caught:
        recover(NEARLY_FULL, [], started_tasks, snapshot_works=True)
    assert (caught.value.state, caught.value.remedy) == (NOSPACE_STATE, "run the same command again to resume")
    assert started_tasks == ["store-history", "compact-history"]
