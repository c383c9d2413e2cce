"""The way from the versions that members run to another one."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tasks.cluster.state import ClusterState
from tasks.errors import Refused
from tasks.upgrades.plan import RunDowngradeCommand, VersionChange, plan_upgrade, version_change_path
from tests.support.members.member_facts import Condition, make_cluster_state


@pytest.mark.parametrize(
    ("running", "wanted", "path"),
    [
        (["3.6.17"], "3.6.17", []),
        (["3.5.9", "3.5.36"], "3.7.4", ["3.5.36", "3.6.17", "3.7.4"]),
        (["3.5.36", "3.6.17"], "3.7.4", ["3.6.17", "3.7.4"]),
        (["3.6.17"], "3.6.12", ["3.6.12"]),
        (["3.7.4"], "3.6.12", ["3.6.12"]),
        (["3.7.4"], "3.5.36", ["3.6.17", "3.5.36"]),
        (["3.6.17", "3.7.4"], "3.6.17", ["3.6.17"]),
        (["3.6.17", "3.7.4"], "3.6.12", ["3.6.12"]),
        (["3.6.12", "3.7.4"], "3.5.36", ["3.6.12", "3.5.36"]),
    ],
)
def test_versions_on_the_way(running: list[str], wanted: str, path: list[str]) -> None:
    assert version_change_path(running, wanted) == tuple(path)


def cluster(
    wanted: str, *running: str, installed: str = "", downgrade: str = "", last: Condition = "runs"
) -> ClusterState:
    """Three members with these versions; the first one leads.

    Args:
        installed: Version of the last host's programs, if it runs another one or none.
        last: Condition of the last host.
    """
    seen = make_cluster_state("runs", "runs", last)
    facts, views = dict(seen.facts), dict(seen.views)
    for name, version in zip(facts, running, strict=True):
        facts[name] = replace(facts[name], etcd_version=version, etcd_kept=(version,))
        if name in views:
            status = replace(views[name].status, version=version, downgrade=downgrade)
            views[name] = replace(views[name], status=status)
    facts[name] = replace(facts[name], etcd_version=installed or version, etcd_kept=(version, installed or version))
    release = replace(seen.cluster.release, version=wanted)
    return replace(seen, cluster=replace(seen.cluster, release=release), facts=facts, views=views)


def restarted(stage: VersionChange) -> list[str]:
    return [step.host for phase in stage.phases for step in phase.steps if step.name == "restart"]


def test_each_member_is_restarted_once_for_each_version_the_leader_last() -> None:
    stages = plan_upgrade(cluster("3.7.4", "3.5.36", "3.5.36", "3.5.36"))
    assert [(stage.previous_version, stage.version) for stage in stages] == [("3.5.36", "3.6.17"), ("3.6.17", "3.7.4")]
    assert [restarted(stage) for stage in stages] == [["etcd-02", "etcd-03", "etcd-01"]] * 2
    for stage in stages:
        undone = [phase.undo[0].summary for phase in stage.phases if phase.undo]
        assert undone == [f"use the programs of etcd {stage.previous_version}"] * 3
        names = [step.name for phase in stage.phases for step in phase.steps]
        assert names.index("backup") < names.index("release") < names.index("restart")


def test_an_interrupted_run_is_continued_with_the_members_that_are_left() -> None:
    (stage,) = plan_upgrade(cluster("3.6.17", "3.6.17", "3.5.36", "3.6.17"))
    assert (stage.previous_version, restarted(stage)) == ("3.5.36", ["etcd-02"])


@pytest.mark.parametrize(("wanted", "moved"), [("3.6.17", ["etcd-02", "etcd-03"]), ("3.5.36", ["etcd-01"])])
def test_what_was_prepared_for_a_restart_is_undone_first(wanted: str, moved: list[str]) -> None:
    """Otherwise its next restart, perhaps after a crash, would start the other version."""
    (stage,) = plan_upgrade(cluster(wanted, "3.6.17", "3.5.36", "3.5.36", installed="3.6.17"))
    phase = next(phase for phase in stage.phases if phase.name.startswith("undo"))
    assert next((step.key, step.summary) for step in phase.steps) == ("etcd-03/use", "use the programs of etcd 3.5.36")
    assert restarted(stage) == moved
    written = [step.host for phase in stage.phases[3:] for step in phase.steps if step.name == "config"]
    assert written == moved, "its settings are those of the version that it will run"


def test_a_prepared_restart_is_undone_even_if_all_members_have_the_version() -> None:
    (stage,) = plan_upgrade(cluster("3.5.36", "3.5.36", "3.5.36", "3.5.36", installed="3.6.17"))
    (phase,) = stage.phases
    assert [step.key for step in phase.steps] == ["etcd-03/use", "etcd-03/config"]


def test_a_member_that_an_interrupted_run_has_left_broken_goes_back_first() -> None:
    (stage,) = plan_upgrade(cluster("3.6.17", "3.6.17", "3.5.36", "3.5.36", installed="3.6.17", last="stopped"))
    assert (stage.version, restarted(stage)) == ("3.5.36", ["etcd-03"])
    with pytest.raises(Refused, match="Start etcd"):
        plan_upgrade(cluster("3.6.17", "3.5.36", "3.5.36", "3.5.36", last="stopped"))


@pytest.mark.parametrize(
    ("wanted", "running", "enabled", "commands"),
    [
        ("3.6.17", ["3.7.4", "3.7.4", "3.7.4"], "", ["enable 3.6"]),
        ("3.6.17", ["3.7.4", "3.7.4", "3.7.4"], "3.6.0", []),  # interrupted before the first restart
        ("3.6.17", ["3.6.17", "3.7.4", "3.7.4"], "3.6.0", []),
        ("3.6.17", ["3.6.17", "3.7.4", "3.7.4"], "", []),  # an upgrade that is given up
        ("3.7.4", ["3.6.17", "3.7.4", "3.7.4"], "3.6.0", ["cancel"]),  # a downgrade that is given up
        ("3.6.12", ["3.6.17", "3.6.17", "3.6.17"], "", []),
        ("3.5.36", ["3.7.4", "3.7.4", "3.7.4"], "", ["enable 3.6", "enable 3.5"]),
    ],
)
def test_etcd_is_told_about_a_downgrade(wanted: str, running: list[str], enabled: str, commands: list[str]) -> None:
    stages = plan_upgrade(cluster(wanted, *running, downgrade=enabled))
    steps = [step.action for stage in stages for phase in stage.phases for step in phase.steps]
    assert [action.command for action in steps if isinstance(action, RunDowngradeCommand)] == commands
