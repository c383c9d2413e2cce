"""Which failures are noted for the advice, and for how long."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.advice.model import Advice
from tasks.checks.inspection import HealthInspection, note_final_advice
from tasks.cluster.failed_runs import note_advised_flow, noting_damage, noting_outcome, noting_refusal, read_failed_runs
from tasks.config.cluster import Cluster
from tasks.errors import (
    CommandFailed,
    EtcdFlowsError,
    HealthCheckFailed,
    LockHeld,
    MultipleErrors,
    Refused,
    SnapshotDamaged,
)
from tasks.messages import Command
from tasks.next_steps import run_step
from tests.support.members.member_facts import CLUSTER


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return replace(CLUSTER, pki=CLUSTER.pki.replace(state_dir=tmp_path / "not created yet"))


def fail(
    record_outcome: Callable[[Cluster, str], AbstractContextManager[None]],
    cluster: Cluster,
    flow: str,
    error: EtcdFlowsError,
) -> None:
    with suppress(EtcdFlowsError), record_outcome(cluster, flow):
        raise error


def test_a_failed_repair_is_noted_until_another_one_succeeds(cluster: Cluster) -> None:
    errors = [HealthCheckFailed("it exits", host="etcd-02"), CommandFailed("no sudo", host="etcd-03")]
    fail(noting_outcome, cluster, "bootstrap-cluster", MultipleErrors("two hosts", errors))
    with noting_outcome(cluster, "enable-monitoring"):
        pass
    (run,) = read_failed_runs(cluster)
    assert (run.flow, run.summary, run.unready_members) == ("bootstrap-cluster", "etcd-02: it exits", ("etcd-02",))
    with noting_outcome(cluster, "replace-member"):
        pass
    assert read_failed_runs(cluster) == ()


@pytest.mark.parametrize(
    ("advised", "error", "is_noted"),
    [
        ("disaster-restore", Refused("the disk is full"), True),
        ("disaster-restore", LockHeld("another run"), False),
        ("replace-member", Refused("no restore is needed"), False),
    ],
)
def test_only_the_refusal_of_an_advised_command_is_noted(
    cluster: Cluster, advised: str, error: EtcdFlowsError, is_noted: bool
) -> None:
    note_advised_flow(cluster, advised)
    fail(noting_refusal, cluster, "disaster-restore", error)
    assert bool(read_failed_runs(cluster)) == is_noted


def inspect_with_advice(cluster: Cluster, advice: Advice) -> HealthInspection:
    return HealthInspection(cluster, None, {}, {}, {}, advice)


@pytest.mark.parametrize(
    ("advice", "noted_flows"),
    [
        (Advice("none", "healthy"), []),
        (Advice("choose", "DATA MISSING"), ["bootstrap-cluster"]),
        (
            Advice(
                "replace",
                "DATA DIFFERS",
                (run_step("Rebuild it", CLUSTER.member_change_command("replace-member", "etcd-03")),),
            ),
            ["replace-member", "bootstrap-cluster"],
        ),
    ],
    ids=["healthy", "no command", "a command"],
)
def test_the_final_advice_decides_which_failures_stay_noted_and_which_refusal_will_be(
    cluster: Cluster, advice: Advice, noted_flows: list[str]
) -> None:
    fail(noting_outcome, cluster, "bootstrap-cluster", CommandFailed("no sudo"))
    note_advised_flow(cluster, "disaster-restore")
    note_final_advice(inspect_with_advice(cluster, advice))
    for flow in ("disaster-restore", "replace-member"):
        fail(noting_refusal, cluster, flow, Refused("the disk is full"))
    assert [run.flow for run in read_failed_runs(cluster)] == noted_flows


def test_nothing_is_noted_for_a_cluster_without_hosts(cluster: Cluster) -> None:
    advice = Advice("respond", "QUORUM LOST", (run_step("Store it", Command("snapshot-backup")),))
    note_final_advice(inspect_with_advice(replace(cluster, hosts=()), advice))
    assert not cluster.pki.state_dir.exists()


def test_each_damaged_source_stays_noted(cluster: Cluster) -> None:
    for source in ("etcd-02:/data", "20260101", "etcd-02:/data"):
        fail(noting_damage, cluster, source, SnapshotDamaged("it is no database"))
    fail(noting_outcome, cluster, "disaster-restore", CommandFailed("no sudo"))
    assert [run.damaged_source for run in read_failed_runs(cluster)] == ["", "etcd-02:/data", "20260101"]
