"""A member whose changes and clock a test controls, for tests of continuous backups."""

import time
from collections.abc import Sequence

from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.machines.etcd.watch import KeyChange


class ScriptedMember:
    """The client and the watch of a member that has one change per revision.

    Args:
        newest: The cluster's newest revision.
        ahead: Seconds by which this machine's clock is ahead.
    """

    host = "etcd-01"

    def __init__(self, newest: int, ahead: float = 0.0) -> None:
        self.newest, self.ahead, self.sent, self.waited_for = newest, ahead, 0, 0
        self.auth, self.clock_jump = UNUSED_AUTH, 0.0

    def newest_revision(self) -> int:
        return self.newest

    def read_auth_status(self) -> AuthStatus:
        return self.auth

    def measure_clock_jump(self) -> float:
        return self.clock_jump

    def changes(self, start: int) -> ScriptedMember:
        self.sent = start - 1
        return self

    def now(self) -> float:
        return time.time() + self.ahead

    def take(self, until: int, _timeout: float) -> tuple[list[KeyChange], Sequence[tuple[float, int]]]:
        changes = [
            KeyChange(revision, b"k", b"%d" % revision, False, 0) for revision in range(self.sent + 1, self.newest + 1)
        ]
        self.sent, self.waited_for = self.newest, until
        return changes, [(self.now(), self.newest)] if changes else []

    def __exit__(self, *error: object) -> None:
        pass
