"""Wait until a condition holds, by checking it repeatedly."""

import itertools
import math
import time
from collections.abc import Callable, Iterator

#: The ``seconds`` of a wait that ends only when its condition holds.
NO_TIMEOUT = math.inf


def poll_for(seconds: float, *, interval: float, sleep: Callable[[float], object] = time.sleep) -> Iterator[int]:
    """Pace a loop that checks a condition. Leave the loop when the condition holds; if it ends, the time is up.

    The first attempt starts immediately, even with 0 seconds. No attempt is interrupted, and the loop ends after the
    first one that ends at or after the deadline::

        for _ in poll_for(30, interval=1):
            if is_ready():
                return
        raise HealthCheckFailed("it is not ready after 30 s")

    Args:
        seconds: The timeout, counted from the start of the first attempt, or :data:`NO_TIMEOUT`.
        interval: Seconds from the end of one attempt to the start of the next.
        sleep: Pauses for some seconds. With the ``wait`` of an event, that event ends a pause early.

    Yields:
        The number of attempts so far: 0, 1, 2, ...
    """
    deadline = time.monotonic() + seconds
    for attempt in itertools.count():
        yield attempt
        if time.monotonic() >= deadline:
            return
        sleep(interval)
