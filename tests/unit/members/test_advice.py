"""What to do next in each situation, and that no command refuses it."""

from __future__ import annotations

import itertools
import re
from typing import get_args

import pytest

from tasks.cluster import advice
from tasks.cluster.advice import NewestBackup, advise_next_step
from tasks.cluster.state import ClusterState
from tasks.members.bootstrap_phases import plan_start_stopped_members
from tasks.restore import checks
from tasks.restore.model import RestoreRequest, SnapshotChoice
from tasks.timelines import rules
from tests.support.members.join_plans import plan_join_of
from tests.support.members.member_facts import HOSTS, Condition, make_cluster_state

BACKUP = NewestBackup("20261222T000000Z-6f3a9c1e", 120, verified=True, data_position=(1, 1))
UNREAD, NONE = (
    NewestBackup(problem="store s3 can't be reached"),
    NewestBackup(problem="no snapshot yet", stores_empty=True),
)
BOOTSTRAP, RESTORE = "bootstrap-cluster prod-a", "disaster-restore prod-a --plan"
REPLACE = "replace-member prod-a etcd-03 --confirm prod-a"


@pytest.mark.parametrize(
    ("conditions", "backup", "action", "command"),
    [
        ("runs runs runs", None, "none", ""),
        ("runs runs foreign", None, "fix", ""),
        ("runs off denied", None, "fix", ""),
        ("runs runs unmounted", None, "mount", BOOTSTRAP),
        ("runs runs reinstalled", None, "start", BOOTSTRAP),
        ("reinstalled reinstalled off", None, "start", BOOTSTRAP),
        ("runs prepared prepared", None, "start", BOOTSTRAP),
        ("runs runs held", None, "start", BOOTSTRAP),
        ("runs stopped emptied", None, "start", BOOTSTRAP),
        ("runs runs old", None, "replace", REPLACE),
        ("runs runs emptied", None, "replace", REPLACE),
        ("runs runs deleted", None, "replace", REPLACE),
        ("runs runs damaged", None, "replace", REPLACE),
        ("runs runs corrupt", None, "replace", REPLACE),
        ("runs runs new", None, "replace", REPLACE),
        ("runs runs removed", None, "replace", "add-member prod-a etcd-03 --confirm prod-a"),
        ("runs runs off", None, "respond", ""),
        ("runs emptied off", None, "respond", ""),
        ("off off off", BACKUP, "respond", ""),
        ("runs emptied new", BACKUP, "restore", RESTORE),
        ("held held held", BACKUP, "restore", RESTORE),
        ("damaged damaged damaged", BACKUP, "restore", RESTORE),
        ("emptied emptied emptied", BACKUP, "restore", RESTORE),
        ("emptied emptied emptied", UNREAD, "restore", "snapshots list prod-a"),
        ("new new new", UNREAD, "restore", "snapshots list prod-a"),
        ("new new new", BACKUP, "restore", "bootstrap-cluster prod-a --from-snapshot latest --plan"),
        ("new new new", NONE, "bootstrap", "bootstrap-cluster prod-a --plan"),
    ],
)
def test_each_cluster_state_gets_the_expected_action_and_command(
    conditions: str, backup: NewestBackup | None, action: str, command: str
) -> None:
    next_step = advise_next_step(make_cluster_state(*conditions.split()), backup)  # type: ignore[arg-type]
    assert (next_step.action, next_step.command) == (action, f"etcd-flows {command}" if command else ""), (
        next_step.headline
    )


def test_a_login_that_all_hosts_refuse_is_explained_once() -> None:
    headline = advise_next_step(make_cluster_state("denied", "denied", "denied")).headline
    assert headline == "etcd-01: login as ops was refused (also etcd-02, etcd-03). What to do: check ssh.user."


def test_members_that_the_cluster_file_lacks_are_added_to_it_first() -> None:
    next_step = advise_next_step(make_cluster_state("runs", "runs", "runs", listed=4))
    assert (next_step.action, "etcd-09" in next_step.headline) == ("fix", True), next_step


def test_a_restore_without_unreachable_hosts_is_advised_only_as_a_last_resort() -> None:
    headline = advise_next_step(make_cluster_state("runs", "off", "off")).headline
    assert headline.startswith("QUORUM LOST: 2 of 3 hosts unreachable. Bring etcd-02, etcd-03 back")
    assert (
        "Only if that is impossible, run: etcd-flows disaster-restore prod-a --dead etcd-02 --dead etcd-03" in headline
    )


@pytest.mark.parametrize(
    ("last", "alarm", "command"),
    [
        ("runs", "NOSPACE", "etcd-flows bootstrap-cluster prod-a"),  # a larger quota needs all members
        ("off", "NOSPACE", "etcd-flows maintain-cluster prod-a"),
        ("corrupt", "NOSPACE", f"etcd-flows {REPLACE}"),
    ],
)
def test_an_alarm_gets_the_command_that_clears_it(last: Condition, alarm: str, command: str) -> None:
    assert (
        advise_next_step(make_cluster_state("runs", "runs", last, alarms=[f"memberID:{0xA0} alarm:{alarm}"])).command
        == command
    )


def check_advised_flow_accepts(state: ClusterState, next_step: advice.Advice) -> None:
    """Raise the error of the flow that the advice names, if it refuses this."""
    if next_step.action == "start":
        assert not plan_start_stopped_members(state).empty
    elif next_step.action == "replace":
        flow, _, name, *_ = next_step.command.split()[1:]
        assert not plan_join_of(state, name, flow).empty
    elif "disaster-restore" in next_step.text:
        dead = tuple(re.findall(r"--dead (\S+)", next_step.text))
        accept = ("old-members-off", "blocked-peers")  # neither can be seen in the facts
        source = "/data" if "--from-data-dir" in next_step.text else ""
        checks.check_restore_allowed(state, RestoreRequest(SnapshotChoice(data_dir=source), accept, dead))


def test_no_command_refuses_what_is_advised() -> None:
    """Nor is a restore advised while a majority of the hosts serves."""
    for conditions in itertools.combinations_with_replacement(get_args(Condition), len(HOSTS)):
        state = make_cluster_state(*conditions)
        next_step = advise_next_step(state, BACKUP)
        try:
            check_advised_flow_accepts(state, next_step)
        except Exception as error:
            raise AssertionError(f"{' '.join(conditions)}: {next_step.text}") from error
        if rules.majority_timeline(state.observed):
            assert "disaster-restore" not in next_step.text, (conditions, next_step.text)
        assert next_step.command or next_step.action in ("none", "fix", "respond"), (conditions, next_step)
