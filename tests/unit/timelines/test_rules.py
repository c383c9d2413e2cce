"""The rules for timelines in every order of events, and what goes wrong without each of them."""

import inspect
import textwrap
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

import pytest

from tasks.machines.timelines import rules
from tests.support.timelines import model

pytestmark = pytest.mark.slow

EVERYTHING = ",".join([*model.FAULTS, "old-disk", "clone", "store", "late"])


@pytest.mark.parametrize(
    ("hosts", "faults", "budget"),
    [
        (3, EVERYTHING, (1, 1, 1, 1, 0)),
        (3, "off,cut,emptied,new,reinstalled", (2, 0, 1, 0, 0)),
        (5, "off,cut", (2, 0, 1, 0, 0)),
        # A majority is lost, so that it gets the data first; and more goes wrong while the other hosts wait for it.
        (3, "off,emptied,late", (3, 1, 0, 1, 0)),
        (3, "new", (4, 0, 0, 1, 0)),
        pytest.param(3, EVERYTHING, (1, 2, 1, 1, 0), marks=pytest.mark.extended),
        pytest.param(3, "off,cut,emptied,new,reinstalled", (2, 1, 1, 1, 0), marks=pytest.mark.extended),
        pytest.param(5, "off,cut,reset", (3, 0, 1, 0, 0), marks=pytest.mark.extended),
    ],
)
def test_no_order_of_events_loses_data_or_gets_stuck(hosts: int, faults: str, budget: tuple[int, ...]) -> None:
    result = model.explore(model.initial_state(hosts, budget), frozenset(faults.split(",")), 600)
    assert result.startswith("all ")


class TimelineRule(NamedTuple):
    """A rule, where it is in the code, and events that go wrong without it."""

    description: str
    function: Callable[..., Any]
    code: str
    replacement: str
    faults: str
    budget: tuple[int, ...] = (1, 2, 1, 1, 0)
    hosts: int = 3
    second_change: tuple[Callable[..., Any], str, str] | None = None  # the same rule in another function
    slow: bool = False  # it takes more than ten seconds until something goes wrong


RULES = [
    TimelineRule(
        "all members are stopped before the first one is switched",
        rules.next_restore_step,
        'if not host.held:\n            return TimelineStep("hold", host, host._replace(held=True))\n'
        "        if host.etcd:",
        "if False:",
        "off",
    ),
    TimelineRule(
        "a failed restore lifts no hold of an earlier one",
        rules.next_restore_step,
        "if attempt.free else None",
        "",
        "off",
        (3, 0, 1, 1, 0),
    ),
    TimelineRule(
        "the data is compared again when all members are stopped",
        rules.next_restore_step,
        "if not attempt.named and newest_data_version(view) != attempt.source:",
        "if False:",
        "off",
    ),
    TimelineRule(
        "after the commit, only a host that is still held gets the restored data",
        rules.next_step_after_commit,
        " and host.held and",
        " and",
        "new",
        (4, 0, 0, 1, 0),
    ),
    TimelineRule(
        "a prepared directory counts as a copy of its source",
        rules.reachable_data_versions,
        "if host.ready:",
        "if False:",
        "emptied,new",
        (2, 1, 1, 1, 0),
    ),
    TimelineRule(
        "what a majority runs is current", rules.find_current_timeline, "majority_timeline(view) or ", "", "old-disk"
    ),
    TimelineRule(
        "the operator names the source if most state files name another timeline",
        rules.needs_explicit_source,
        "return ",
        "return False and ",
        "off,old-disk",
    ),
    TimelineRule(
        "a reinstalled host with prepared data is held",
        rules.next_start_step,
        "held=bool(host.ready)",
        "held=False",
        "off,reinstalled",
        (3, 1, 1, 1, 0),
        slow=True,
    ),
    TimelineRule(
        "if half of the voters or fewer respond, the others have to be off",
        model.start_restore,
        "state = confirm_lost_hosts(state)",
        "pass",
        "cut",
        (2, 0, 1, 0, 0),
    ),
    TimelineRule(
        "removed members don't count, and are rebuilt before another one is removed",
        rules.has_split_brain_risk,
        " if find_current_timeline(view) in host.votes",
        "",
        "emptied,cut",
        (3, 1, 1, 0, 0),
        second_change=(rules.next_replace_step, "(current in host.votes,", "(current not in host.votes,"),
    ),
    TimelineRule(
        "lost hosts stay members",
        rules.state_at_restore_start,
        "if all_members or",
        "if",
        "off,reset",
        (3, 0, 1, 0, 0),
        5,
    ),
    TimelineRule(
        "no step of an interrupted run is run later",
        model.start_command,
        "state = state._replace(late=())",
        "",
        "off,late",
        (1, 2, 2, 1, 0),
        slow=True,
    ),
]


@pytest.mark.parametrize(
    "rule",
    [pytest.param(rule, id=rule.description, marks=[pytest.mark.extended] * rule.slow) for rule in RULES],
)
def test_the_model_finds_a_violation_without_each_rule(rule: TimelineRule, monkeypatch: pytest.MonkeyPatch) -> None:
    for function, code, without in filter(None, ((rule.function, rule.code, rule.replacement), rule.second_change)):
        source, module, namespace = (
            textwrap.dedent(inspect.getsource(function)),
            inspect.getmodule(function),
            dict[str, Any](),
        )
        assert source.count(code) == 1
        assert module
        exec(source.replace(code, without), module.__dict__, namespace)  # noqa: S102
        monkeypatch.setattr(module, function.__name__, namespace[function.__name__])
    with pytest.raises(model.InvariantViolation):
        model.explore(model.initial_state(rule.hosts, rule.budget), frozenset(rule.faults.split(",")), 600)


@pytest.mark.parametrize("starts_alone", [False, True], ids=["all hosts are members", "the survivor starts alone"])
def test_a_survivor_that_starts_alone_serves_next_to_hosts_that_are_reset(*, starts_alone: bool) -> None:
    """Why a restore waits for a majority. No hold or record helps: the reset takes those from the other hosts, too."""
    survivor, *_ = model.initial_state(3, (0,) * 5).hosts
    emptied = survivor._replace(etcd=0, data=())
    state = model.start_restore(model.State((survivor, emptied, emptied), (0,) * 5), (1, 1), named=False)
    if starts_alone:
        state = state._replace(hosts=tuple(host if host.etcd else host._replace(votes=(1,)) for host in state.hosts))
    while state.run:
        _, state = model.apply_next_step(state)
    assert rules.has_timeline_quorum(state, 2)

    hosts = (host if 1 in dict(host.data) else model.FAULTS["reset"](host, ()) for host in state.hosts)
    with pytest.raises(model.InvariantViolation, match="two timelines serve") if starts_alone else nullcontext():
        model.settle(state._replace(hosts=tuple(hosts), forked=True))
