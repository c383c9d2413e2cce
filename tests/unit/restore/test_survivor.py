"""A restore of a member's data: where the hosts get it, when it is stored, and who is not asked."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from flows.disaster_restore import plan_restore
from tasks.base.copy_id import CopyId
from tasks.data.cluster.member_status import find_unready_members, predict_unready_members
from tasks.errors import CommandFailed, EtcdFlowsError, HostUnreachable
from tasks.machines.etcd.errors import QuorumMissing
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.install.data_dir_listing import DataDirFile, DataDirListing
from tasks.machines.install.data_dirs import IDLE_MEMBER_KILL_SECONDS, StopAndHoldMember
from tasks.operations.restore.model import Restore
from tasks.operations.restore.nearby_data import find_nearby_data
from tasks.operations.restore.phases import stop_and_hold_all_members
from tests.support.members.member_facts import Condition
from tests.support.restore.restores import make_restore, make_state
from tests.support.restore.sources import make_database

SURVIVOR = "etcd-03"
OWN_DISK, FROM_SURVIVOR = "from its own disk", f"directly from {SURVIVOR} if that is faster"


def make_survivor_restore(survivor: str) -> Restore:
    """Return the restore from the last member, which is ``running``, ``stopped``, or runs on ``deleted`` files."""
    restore = make_restore(
        make_state("emptied", "emptied", "stopped" if survivor == "stopped" else "runs"), named=False
    )
    facts = restore.state.facts[SURVIVOR]
    name, path = f"{SURVIVOR}:{facts.data_dir.path}", facts.data_dir.path
    if survivor == "deleted":
        facts = replace(facts, data_dir=replace(facts.data_dir, users=()))
    listing = DataDirListing(CopyId(name), SURVIVOR, f"{path}/member", (DataDirFile("snap/db", 1, "1"),))
    database = make_database(name, listing=listing if survivor == "stopped" else None)
    return replace(
        restore,
        state=replace(restore.state, facts={**restore.state.facts, SURVIVOR: facts}),
        data=replace(restore.data, source=replace(restore.data.source, original=database)),
    )


@pytest.mark.parametrize(
    ("survivor", "origins"),
    [
        ("running", [FROM_SURVIVOR, None, OWN_DISK]),
        ("stopped", [None, None, OWN_DISK]),
        ("deleted", [FROM_SURVIVOR, None, FROM_SURVIVOR]),
    ],
)
def test_hosts_get_the_data_from_the_survivor_where_they_can(survivor: str, origins: list[str | None]) -> None:
    restore = make_survivor_restore(survivor)
    found = [find_nearby_data(restore, host) for host in restore.cluster.hosts]
    assert [nearby and nearby.origin for nearby in found] == origins


@pytest.mark.parametrize(("survivor", "is_kept"), [("running", True), ("stopped", True), ("deleted", False)])
def test_the_data_is_stored_after_the_outage_only_if_its_directory_keeps_it(survivor: str, *, is_kept: bool) -> None:
    steps = [(step.host, step.name) for step in plan_restore(make_survivor_restore(survivor)).steps]
    stored_at, stopped_at = steps.index(("", "store-source")), steps.index((SURVIVOR, "hold"))
    assert steps.count(("", "store-source")) == 1
    assert stored_at > steps.index((SURVIVOR, "verify")) if is_kept else stored_at < stopped_at
    assert ((SURVIVOR, "note") in steps[:stopped_at]) == is_kept, "another run stores it after an interruption"


@pytest.mark.parametrize(
    ("conditions", "may_kill"),
    [
        (("emptied", "emptied", "runs"), True),
        (("emptied", "new", "runs"), True),
        (("emptied", "off", "runs"), False),  # it may come back
        (("emptied", "damaged", "runs"), False),
        (("emptied", "emptied", "alone"), False),
    ],
)
def test_the_survivor_is_killed_only_if_it_can_not_accept_a_write(
    conditions: tuple[Condition, ...], *, may_kill: bool
) -> None:
    steps = stop_and_hold_all_members(make_restore(make_state(*conditions), named=False)).steps
    delays = {step.action.kill_after for step in steps if isinstance(step.action, StopAndHoldMember)}
    assert delays == {IDLE_MEMBER_KILL_SECONDS if may_kill else None}


@pytest.mark.parametrize(
    ("first", "active", "voters", "is_unready"),
    [
        ("emptied", "activating", (1, 2, 3), True),
        ("emptied", "activating", (2, 3), True),
        ("emptied", "active", (1, 2, 3), False),
        ("emptied", "activating", (3,), False),  # it needs nobody else
        ("emptied", "activating", (3, 8, 9), False),  # the cluster file lacks the others
        ("emptied", "activating", (), False),
        ("runs", "activating", (1, 2, 3), False),
    ],
)
def test_a_starting_member_is_asked_unless_its_member_list_rules_out_a_quorum(
    first: Condition, active: str, voters: tuple[int, ...], *, is_unready: bool
) -> None:
    state = make_state(first, "emptied", "runs")
    facts = state.facts[SURVIVOR]
    all_facts = {**state.facts, SURVIVOR: replace(facts, service=replace(facts.service, active=active))}
    members = [Mock(MemberListEntry, peer_urls=(f"https://10.0.0.1{n}:2380",), learner=False) for n in voters]
    assert list(predict_unready_members(state.cluster, all_facts, (), members)) == [SURVIVOR] * is_unready


@pytest.mark.parametrize(
    ("survivor", "error_class", "is_unready"),
    [
        ("running", CommandFailed, True),
        ("running", QuorumMissing, False),  # it has reported its status
        ("running", HostUnreachable, False),
        ("deleted", CommandFailed, False),
    ],
)
def test_a_member_that_has_not_answered_is_asked_again_only_if_that_may_help(
    survivor: str, error_class: type[EtcdFlowsError], *, is_unready: bool
) -> None:
    state = replace(make_survivor_restore(survivor).state, member_errors={SURVIVOR: error_class("no answer")})
    assert list(find_unready_members(state)) == [SURVIVOR] * is_unready
