"""When the watcher starts a check."""

from collections.abc import Sequence

import pytest

from deployments.server.watcher import PROBE_SECONDS, WatchedState


def list_check_rounds(members: Sequence[str], incidents: str) -> list[int]:
    """Return the rounds with a check. Each round has a character: the lost member or ``.``; ``!`` for an incident."""
    state, rounds = WatchedState(), []
    for number, (member, incident) in enumerate(zip(members, incidents, strict=True)):
        now, has_incident = 10_000 + number * PROBE_SECONDS, incident == "!"
        state = state.observe(frozenset(member.strip(".")), now).settle(has_incident=has_incident)
        if state.is_check_due(now, has_incident=has_incident):
            state = state.after_check(now)
            rounds.append(number)
    return rounds


@pytest.mark.parametrize(
    ("members", "incidents", "rounds"),
    [
        pytest.param("........", "........", [], id="healthy"),
        pytest.param(".aa.bb.cc...", "............", [], id="a rolling restart"),
        pytest.param(".aaaaaa.....", "....!!!!!!..", [3, 9], id="lost, and back"),
        pytest.param(".aaaabbbbb", "....!!!!!!", [3, 7], id="another member"),
        pytest.param("......", "..!...", [2], id="the hourly check has seen a restart"),
        pytest.param("a" * 32, "." * 32, [2, 6, 14, 30], id="another run has the lock"),
    ],
)
def test_a_check_starts_when_a_change_has_lasted_and_until_the_incidents_agree(
    members: str, incidents: str, rounds: list[int]
) -> None:
    assert list_check_rounds(members, incidents) == rounds


def test_a_member_that_comes_and_goes_does_not_hide_one_that_stays_lost() -> None:
    assert list_check_rounds([".", "a", "ab", "a", "ab", "a"], "....!!") == [3]
