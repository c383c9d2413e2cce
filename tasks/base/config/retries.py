"""The cluster file's section for retries, and the rule that follows from it."""

import time
from typing import Annotated

from pydantic import Field

from tasks.base.config.values import ConfigSection, Seconds, config_field
from tasks.errors import EtcdFlowsError, MultipleErrors


class RetrySettings(ConfigSection):
    """How tasks are repeated after temporary errors. They end after `attempts` or a timeout, whichever comes first."""

    attempts: int = config_field(
        10, "Maximum number of attempts of a task; 1 never repeats it. Default: 10.", 20, ge=1, le=1000
    )
    delays: tuple[Annotated[Seconds, Field(ge=0, le=3600)], ...] = config_field(
        (1.0, 2.0, 4.0, 8.0, 15.0),
        "Seconds before the second, third, ... attempt; the last value is repeated. Default: 1, 2, 4, 8, 15.",
        [2, 5, 10],
        min_length=1,
        max_length=50,
    )
    outage_timeout: Seconds = config_field(
        100.0,
        "Seconds to wait for a host, an endpoint or a bucket that has responded in this run, and then stops. Default: "
        "100, enough for a restart of sshd or a network switch. A run that reaches no host for 120 seconds loses "
        "its lock.",
        300,
        ge=0,
    )
    timeout: Seconds = config_field(
        8.0,
        "Seconds for all other temporary errors, such as a host that is down when the run starts. Default: 8, so that "
        "this is reported quickly.",
        30,
        ge=0,
    )

    def next_delay(self, error: BaseException, failed_attempts: int) -> float | None:
        """Return the seconds to wait before the next attempt; None to give up.

        Args:
            error: The temporary error of the last attempt.
            failed_attempts: How many attempts have failed, including that one.
        """
        if failed_attempts >= self.attempts:
            return None
        delays = [self.delays[min(index, len(self.delays) - 1)] for index in range(failed_attempts)]
        deadline = _find_retry_deadline(error)
        if deadline is None:
            return delays[-1] if sum(delays) <= self.timeout else None
        return delays[-1] if time.monotonic() + delays[-1] <= deadline else None


def _find_retry_deadline(error: BaseException) -> float | None:
    """The error's deadline; of several errors the earliest, since a task needs all of its hosts."""
    if isinstance(error, MultipleErrors):
        deadlines = [deadline for cause in error.errors if (deadline := _find_retry_deadline(cause)) is not None]
        return min(deadlines, default=None)
    return error.retry_deadline if isinstance(error, EtcdFlowsError) else None
