"""Each rule for timelines at its limits, also with two and four hosts, which the model in test_rules.py lacks."""

from collections.abc import Callable
from functools import partial

import pytest

from tasks.machines.timelines import rules
from tasks.machines.timelines.rules import (
    DataVersion,
    HostTimelineState,
    ObservedTimelines,
    RestoreAttempt,
    TimelineStep,
)

#: Timeline 2 is at revision 5; a restore would create timeline 3.
SERVING = HostTimelineState(runs=2, etcd=2, data=((2, 5),), votes=(2,))
STOPPED = SERVING._replace(etcd=0)
HOSTS = {
    "serving": SERVING,
    "stopped": STOPPED,
    "held": STOPPED._replace(held=True),
    "held-running": SERVING._replace(held=True),
    "emptied": STOPPED._replace(data=()),
    "deleted": SERVING._replace(data=(), unsaved=9),
    "reinstalled": STOPPED._replace(runs=0),
    "reinstalled-prepared": STOPPED._replace(runs=0, ready=(3, 5, 2)),
    "removed": STOPPED._replace(votes=()),
    "old": HostTimelineState(runs=1, data=((1, 7),), votes=(1, 2)),
    "old-prepared": HostTimelineState(runs=1, held=True, data=((1, 7),), ready=(2, 4, 1), votes=(1, 2)),
    "old-process": SERVING._replace(etcd=1),
    "test-restore": HostTimelineState(runs=3, data=((3, 1),), votes=(2, 3)),
    "new": HostTimelineState(),
    "off": HostTimelineState(reach="off", votes=(2,)),
    "cut": HostTimelineState(reach="cut", etcd=2, votes=(2,)),
}


def observe(conditions: str) -> ObservedTimelines:
    """The hosts a, b, c, ... in these conditions, without backups."""
    hosts = (HOSTS[condition]._replace(name=name) for name, condition in zip("abcde", conditions.split(), strict=False))
    return ObservedTimelines(tuple(hosts))


def describe_steps(view: ObservedTimelines, next_step: Callable[[ObservedTimelines], TimelineStep | None]) -> str:
    steps, _ = rules.sequence(view, next_step)
    return ", ".join(f"{step.what} {step.host.name}" for step in steps)


@pytest.mark.parametrize(
    ("conditions", "has_risk"),
    [
        ("stopped", False),
        ("stopped stopped", False),
        ("stopped off", True),
        ("stopped stopped off", False),
        ("stopped off off", True),
        ("stopped stopped stopped off", False),
        ("stopped stopped off off", True),
        ("stopped stopped stopped off off", False),
        ("stopped stopped off off off", True),
        ("stopped cut cut", True),
        ("stopped reinstalled off", True),
        ("stopped removed off", True),
    ],
)
def test_a_split_brain_is_possible_unless_most_voters_respond_with_a_state_file(
    conditions: str, has_risk: bool
) -> None:
    assert rules.has_split_brain_risk(observe(conditions)) is has_risk


@pytest.mark.parametrize(
    ("conditions", "has_quorum"),
    [
        ("serving stopped", False),
        ("serving cut off", True),
        ("serving serving stopped off", False),
        ("serving serving removed off", True),
        ("serving serving stopped stopped stopped", False),
    ],
)
def test_half_of_the_voters_are_no_quorum(conditions: str, has_quorum: bool) -> None:
    assert rules.has_timeline_quorum(observe(conditions), 2) is has_quorum


@pytest.mark.parametrize(
    ("conditions", "timeline"),
    [
        ("serving serving test-restore", 2),
        ("serving stopped test-restore", 3),
        ("serving held-running test-restore", 3),
        ("serving cut test-restore", 3),
        ("serving serving stopped test-restore", 3),
        ("old old reinstalled", 2),
        ("new new new", 0),
    ],
)
def test_the_highest_timeline_is_current_unless_a_majority_runs_another(conditions: str, timeline: int) -> None:
    assert rules.find_current_timeline(observe(conditions)) == timeline


@pytest.mark.parametrize(
    ("conditions", "is_store_up", "version"),
    [
        ("stopped old", True, (2, 6)),
        ("stopped old", False, (2, 5)),
        ("stopped deleted", True, (2, 9)),
        ("emptied off", False, (0, 0)),
    ],
)
def test_the_newest_data_may_be_in_a_store_on_a_disk_or_only_in_a_process(
    conditions: str, is_store_up: bool, version: DataVersion
) -> None:
    assert rules.newest_data_version(observe(conditions)._replace(store=((2, 6),), store_up=is_store_up)) == version


@pytest.mark.parametrize(
    ("conditions", "needs_source"),
    [
        ("stopped stopped old", False),
        ("stopped new off", False),
        ("stopped old", True),
        ("stopped stopped test-restore", True),
        ("stopped stopped old old old", True),
        ("reinstalled reinstalled reinstalled", True),
    ],
)
def test_the_source_must_be_named_unless_most_state_files_agree_with_it(conditions: str, needs_source: bool) -> None:
    assert rules.needs_explicit_source(observe(conditions)) is needs_source


@pytest.mark.parametrize(
    ("conditions", "advice", "can_skip_unreachable_hosts"),
    [
        ("serving serving serving", "healthy", False),
        ("serving serving stopped", "start", False),
        ("serving serving emptied", "replace", False),
        ("serving serving deleted", "replace", False),
        ("serving serving off", "bring hosts back", False),
        ("serving emptied off", "bring hosts back", True),
        ("emptied emptied off", "bring hosts back", False),
        ("off off off", "bring hosts back", False),
        ("serving emptied emptied", "restore", True),
        ("deleted", "restore", False),
        ("emptied emptied emptied", "bring the store back", False),
    ],
)
def test_a_restore_is_advised_only_if_nothing_less_helps_and_all_hosts_respond(
    conditions: str, advice: str, can_skip_unreachable_hosts: bool
) -> None:
    assert rules.advise_recovery(observe(conditions)) == advice
    assert rules.can_skip_unreachable_hosts(observe(conditions)) is can_skip_unreachable_hosts


@pytest.mark.parametrize(
    ("conditions", "steps"),
    [
        ("serving emptied old", ""),
        ("serving serving reinstalled", "write the state file c, start c"),
        ("stopped off reinstalled-prepared", "start a, write the state file c"),
        ("stopped off off", "start a"),
        ("serving held held", ""),
        ("serving serving held", "lift the hold c"),
        ("serving serving old-prepared", "switch c, start c"),
        ("serving serving old-process", "stop c, start c"),
    ],
)
def test_members_are_started_only_on_the_current_data_and_stay_held_without_a_quorum(
    conditions: str, steps: str
) -> None:
    assert describe_steps(observe(conditions), rules.next_start_step) == steps


@pytest.mark.parametrize(
    ("conditions", "steps"),
    [
        ("serving serving emptied", "remove c, join c"),
        ("serving serving emptied removed", "join d, remove c, join c"),
        ("deleted serving serving emptied serving", "remove d, join d, remove a, join a"),
        ("deleted serving off", ""),
        ("serving emptied emptied", ""),
    ],
)
def test_members_are_replaced_one_at_a_time_and_only_while_the_others_have_a_quorum(
    conditions: str, steps: str
) -> None:
    assert describe_steps(observe(conditions), rules.next_replace_step) == steps


RESTORE = RestoreAttempt(3, (2, 4), named=True, free=True)
UNTIL_STOPPED = "prepare a, prepare b, hold a, stop a, hold b, stop b"
COMMITTED = f"{UNTIL_STOPPED}, commit a, start a, switch b, start b"


@pytest.mark.parametrize(
    ("attempt", "steps"),
    [
        (RESTORE, COMMITTED),
        (RESTORE._replace(named=False), UNTIL_STOPPED),
        (RESTORE._replace(named=False, source=(2, 5)), COMMITTED),
    ],
)
def test_older_data_is_committed_only_if_the_operator_has_named_it(attempt: RestoreAttempt, steps: str) -> None:
    view = rules.state_at_restore_start(observe("serving serving"), attempt, all_members=True)
    assert describe_steps(view, partial(rules.next_restore_step, attempt=attempt)) == steps


@pytest.mark.parametrize(("were_hosts_free", "steps"), [(True, "lift the hold a, lift the hold b"), (False, "")])
def test_a_restore_that_loses_a_host_before_its_commit_lifts_only_its_own_holds(
    were_hosts_free: bool, steps: str
) -> None:
    attempt = RESTORE._replace(free=were_hosts_free)
    view = ObservedTimelines(tuple(host._replace(restore=attempt.number) for host in observe("held held off").hosts))
    assert describe_steps(view, partial(rules.next_restore_step, attempt=attempt)) == steps


@pytest.mark.parametrize(("all_members", "votes"), [(True, (2, 3)), (False, (2,))])
def test_an_unreachable_host_has_a_vote_after_a_restore_only_if_it_stays_a_member(
    all_members: bool, votes: tuple[int, ...]
) -> None:
    view = rules.state_at_restore_start(observe("stopped off"), RESTORE, all_members=all_members)
    assert [host.votes for host in view.hosts] == [(2, 3), votes]
