"""Snapshots after changes of users, roles or the authentication setting, which no watch reports."""

import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future

from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.snapshots import Catalog
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.machines.parallel import start_in_daemon_thread

#: Seconds between two such snapshots. The pause doubles with each one of a run, since some programs create users all
#: day long.
FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 10.0, 600.0


def find_stored_auth(catalogs: Iterable[Catalog], cluster_id: str) -> AuthStatus:
    """Return the status in the newest snapshot of an etcd cluster; if that is unknown, one without users. Pure."""
    manifests = (
        entry.manifest
        for catalog in catalogs
        for entry in catalog.entries
        if entry.manifest.etcd_cluster_id == cluster_id and entry.is_regular_backup and entry.is_selectable
    )
    newest = max(manifests, key=lambda manifest: manifest.started, default=None)
    return (newest and newest.auth) or UNUSED_AUTH


class AuthSnapshots:
    """Takes these snapshots in a thread, so that changes of keys are stored meanwhile. A failure is a warning.

    Args:
        take_snapshot: Stores a snapshot; its argument is the reason.

    Attributes:
        stored: The status in the newest snapshot.
    """

    def __init__(self, take_snapshot: Callable[[str], object]) -> None:
        self.stored = UNUSED_AUTH
        self._take_snapshot = take_snapshot
        self._current: AuthStatus | None = None
        self._is_urgent = False  # whether authentication was just enabled or disabled; that waits for no pause
        self._running: Future[None] | None = None
        self._pause_seconds, self._not_before = FIRST_PAUSE_SECONDS, 0.0

    def observe(self, current: AuthStatus | None) -> None:
        """Start a snapshot if the cluster's status is not the stored one; None stands for an unknown status."""
        if current and self._current and current.is_enabled != self._current.is_enabled:
            self._is_urgent = True
        self._current = current or self._current
        if self._running is None or self._running.done():
            self._wait()
            if self._is_urgent or time.monotonic() >= self._not_before:
                self._start_if_changed()

    def finish(self) -> None:
        """Store a change that still waits for the end of a pause, and wait until no snapshot is running."""
        self._wait()
        self._start_if_changed()
        self._wait()

    def _wait(self) -> None:
        running, self._running = self._running, None
        if running:
            running.result()

    def _start_if_changed(self) -> None:
        current, self._is_urgent = self._current, False
        # A member that refuses to report the revision also refuses a snapshot.
        if current and current.revision and current != self.stored:
            self._running = start_in_daemon_thread(lambda: self._store(current), "auth-snapshot")

    def _store(self, current: AuthStatus) -> None:
        reason = "users or roles have changed"
        if current.is_enabled != self.stored.is_enabled:
            reason = f"authentication is now {'enabled' if current.is_enabled else 'disabled'}"
        try:
            self._take_snapshot(reason)
            self.stored = current
        except EtcdFlowsError as error:
            emit("warning", Message(f"{reason}, but no snapshot has that yet: ", error.message, "; trying again"))
        self._not_before = time.monotonic() + self._pause_seconds
        self._pause_seconds = min(2 * self._pause_seconds, MAX_PAUSE_SECONDS)
