"""Repeats a request after temporary errors, with growing pauses. The retries of whole tasks are in :mod:`.run`."""

from collections.abc import Callable

import tenacity


def make_backoff(
    errors: type[BaseException] | tuple[type[BaseException], ...],
    attempts: int,
    first_wait: float,
    on_retry: Callable[[BaseException, int, float], None] | None = None,
) -> tenacity.Retrying:
    """Return what calls a function until it raises none of these errors; that of the last attempt is passed on.

    Args:
        first_wait: Seconds before the second attempt, doubled each time. Up to as much again is added at random, so
            that workers which were interrupted together do not retry together.
        on_retry: Gets the error, the number of the next attempt, and the seconds until then.
    """

    def announce(state: tenacity.RetryCallState) -> None:
        if on_retry and state.outcome and (error := state.outcome.exception()):
            on_retry(error, state.attempt_number + 1, state.upcoming_sleep)

    return tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(errors),
        stop=tenacity.stop_after_attempt(attempts),
        wait=tenacity.wait_exponential(multiplier=first_wait) + tenacity.wait_random(0, first_wait),
        before_sleep=announce,
        reraise=True,
    )
