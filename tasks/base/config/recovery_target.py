"""The state to recover, as the operator names it. Pure."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime

from tasks.base.config.times import parse_past_time
from tasks.errors import InputError

#: Prefixes of a recovery target, in options that select a snapshot: ``at 2026-12-17 14:32Z``, ``at revision 123456``.
#: For a revision, ``at`` is optional.
RECOVERY_TARGET_PREFIXES = ("at ", "revision ")
#: TTL in seconds for a lease that ended after the target, so that its own TTL is unknown. Short, since its keys, such
#: as that of a leader, were deleted later.
FALLBACK_LEASE_TTL_SECONDS = 60
_REVISION_PATTERN = re.compile(r"revision[ :](\d{1,18})")


@dataclass(frozen=True)
class RecoveryTarget:
    """The state of the key space to recover, given by revision or by time."""

    revision: int = 0  # the newest revision of that state; 0 if it is given by its time
    # Unix time; the state is that of the last revision at or before it. With a revision: see is_latest.
    time: float = 0.0

    @property
    def is_latest(self) -> bool:
        """Whether this is the newest stored state: later revisions in the snapshot itself are kept."""
        return bool(self.revision and self.time)

    def __str__(self) -> str:
        if not self.time:
            return f"revision {self.revision}"
        return f"{datetime.fromtimestamp(self.time, UTC):%Y-%m-%d %H:%M:%S} UTC"


def parse_recovery_target(text: str) -> RecoveryTarget:
    """Parse a revision or a time, with or without ``at``.

    Raises:
        InputError: The text is neither; see also :func:`~tasks.base.config.times.parse_past_time`.
    """
    text = text.strip().removeprefix("at ")
    if match := _REVISION_PATTERN.fullmatch(text.strip()):
        if int(match[1]):
            return RecoveryTarget(int(match[1]))
        raise InputError("revisions start at 1", remedy="give 1 or a higher revision")
    return RecoveryTarget(time=parse_past_time(text).timestamp())
