"""When a wait makes its attempts, and when it ends."""

import pytest

from tasks.base.polling import NO_TIMEOUT, poll_for


@pytest.mark.parametrize(
    ("seconds", "attempt_seconds", "expected_starts"),
    [
        pytest.param(0, 0, [0], id="one attempt without time"),
        pytest.param(4, 0, [0, 2, 4], id="last attempt at the deadline"),
        pytest.param(5, 0, [0, 2, 4, 6], id="last attempt after the deadline"),
        pytest.param(7, 3, [0, 5], id="attempts count towards the timeout"),
        pytest.param(NO_TIMEOUT, 1000, [0, 1002, 2004, 3006, 4008], id="no timeout"),
    ],
)
def test_attempts_are_one_interval_apart_and_no_pause_follows_the_last(
    monkeypatch: pytest.MonkeyPatch, seconds: float, attempt_seconds: float, expected_starts: list[float]
) -> None:
    elapsed: list[float] = []
    monkeypatch.setattr("time.monotonic", lambda: sum(elapsed))
    starts = []
    for attempt in poll_for(seconds, interval=2, sleep=elapsed.append):
        starts.append(sum(elapsed))
        elapsed.append(attempt_seconds)
        if attempt == 4:
            break
    assert starts == expected_starts
    assert sum(elapsed) == expected_starts[-1] + attempt_seconds
