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
def test_what_to_do_next(conditions: str, backup: NewestBackup | None, action: str, command: str) -> None:
    given = advise_next_step(make_cluster_state(*conditions.split()), backup)  # type: ignore[arg-type]
    assert (given.action, given.command) == (action, f"etcd-flows {command}" if command else ""), given.headline


def test_a_login_that_all_hosts_refuse_is_explained_once() -> None:
    said = advise_next_step(make_cluster_state("denied", "denied", "denied")).headline
    assert said == "etcd-01: login as ops was refused (also etcd-02, etcd-03). What to do: check ssh.user."


def test_members_that_the_cluster_file_lacks_are_added_to_it_first() -> None:
    given = advise_next_step(make_cluster_state("runs", "runs", "runs", listed=4))
    assert (given.action, "etcd-09" in given.headline) == ("fix", True), given


def test_only_if_the_missing_hosts_are_lost_their_data_is_given_up() -> None:
    said = advise_next_step(make_cluster_state("runs", "off", "off")).headline
    assert said.startswith("QUORUM LOST: 2 of 3 hosts unreachable. Bring etcd-02, etcd-03 back")
    assert "Only if that is impossible, run: etcd-flows disaster-restore prod-a --dead etcd-02 --dead etcd-03" in said


@pytest.mark.parametrize(
    ("last", "alarm", "command"),
    [
        ("runs", "NOSPACE", "etcd-flows bootstrap-cluster prod-a"),  # a larger quota needs all members
        ("off", "NOSPACE", "etcd-flows maintain-cluster prod-a"),
        ("corrupt", "NOSPACE", f"etcd-flows {REPLACE}"),
    ],
)
def test_a_full_database(last: Condition, alarm: str, command: str) -> None:
    assert (
        advise_next_step(make_cluster_state("runs", "runs", last, alarms=[f"memberID:{0xA0} alarm:{alarm}"])).command
        == command
    )


def refuses(around: ClusterState, given: advice.Advice, monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the error of the flow that the advice names, if it refuses this."""
    monkeypatch.setattr(checks, "blocked_peer_errors", lambda *_: ())
    monkeypatch.setattr(checks, "advise_from_live_state", advise_next_step)
    if given.action == "start":
        assert not plan_start_stopped_members(around).empty
    elif given.action == "replace":
        flow, _, name, *_ = given.command.split()[1:]
        assert not plan_join_of(around, name, flow).empty
    elif "disaster-restore" in given.text:
        dead = tuple(re.findall(r"--dead (\S+)", given.text))
        accept = ("old-members-off",)  # it asks whether these are off
        source = "/data" if "--from-data-dir" in given.text else ""
        checks.check_restore_allowed(around, RestoreRequest(SnapshotChoice(data_dir=source), accept, dead))


def test_no_command_refuses_what_is_advised(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor is a restore advised while a majority of the hosts serves."""
    for conditions in itertools.combinations_with_replacement(get_args(Condition), len(HOSTS)):
        around = make_cluster_state(*conditions)
        given = advise_next_step(around, BACKUP)
        try:
            refuses(around, given, monkeypatch)
        except Exception as error:
            raise AssertionError(f"{' '.join(conditions)}: {given.text}") from error
        if rules.majority_timeline(around.observed):
            assert "disaster-restore" not in given.text, (conditions, given.text)
        assert given.command or given.action in ("none", "fix", "respond"), (conditions, given)
