"""A phase as one line of output: while it runs, and when it has ended."""

import time
from dataclasses import dataclass, field

from tasks.base.output.units import format_duration

#: Width of a phase's name and of its duration, so that the durations are below each other in 80 columns.
_NAME_WIDTH, _DURATION_WIDTH = 56, 11


@dataclass
class RunningPhase:
    """A phase that has started, or other slow work.

    Args:
        started: The time of its start, in seconds of the monotonic clock.
        activity: The step or the detail that it has reported last and that has not ended, on one line.
        has_failed_step: A phase may outlast a failure, such as that of one of its stores.
    """

    name: str
    started: float = field(default_factory=time.monotonic)
    activity: str = ""
    has_failed_step: bool = False

    def format_line(self, mark: str, seconds: float) -> str:
        """Return its line, with a mark of one character in front, and its duration at the end."""
        return f"  {mark} {self.name:{_NAME_WIDTH}} {format_duration(seconds):>{_DURATION_WIDTH}}"
