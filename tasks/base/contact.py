"""Telling an outage from a host or a store that was down from the start: only an outage is worth a long wait."""

import threading
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager

from tasks.base.config.current_cluster import get_retry_settings
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.output.units import format_duration
from tasks.errors import EtcdFlowsError


class Contact:
    """Whether a host or a store has responded in this run, and since when it does not.

    All tasks share one deadline, so they do not wait one after the other for something that stays down.

    Args:
        name: The name of the host or the store, for messages.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._has_responded = False
        self._silent_since: float | None = None

    @property
    def is_responding(self) -> bool:
        """Whether it has responded to the last request of this run."""
        return self._has_responded and self._silent_since is None

    @contextmanager
    def watch(self, is_no_response: Callable[[EtcdFlowsError], bool]) -> Iterator[None]:
        """Record whether the request in the block gets a response. If not, set its error's ``retry_deadline``."""
        started = time.monotonic()
        try:
            yield
        except EtcdFlowsError as error:
            if is_no_response(error) and error.retry_deadline is None:
                error.retry_deadline = self._record_silence(error, started)
            raise
        self._record_response()

    def _record_silence(self, error: EtcdFlowsError, request_started: float) -> float:
        settings = get_retry_settings()
        with self._lock:
            if not self._has_responded:
                self._silent_since = self._silent_since or request_started
                return self._silent_since + settings.timeout
            if self._silent_since is None:
                self._silent_since = time.monotonic()
                limit = format_duration(settings.outage_timeout)
                emit(
                    "warning",
                    Message("contact lost: ", error.message, f"; tasks are retried for up to {limit}"),
                    host=self._name,
                )
            return self._silent_since + settings.outage_timeout

    def _record_response(self) -> None:
        with self._lock:
            if self._has_responded and self._silent_since is not None:
                outage = format_duration(time.monotonic() - self._silent_since)
                emit("info", f"responds again after {outage}", host=self._name)
            self._has_responded, self._silent_since = True, None


_contacts: dict[Hashable, Contact] = {}


def get_contact(address: Hashable, name: str) -> Contact:
    """Return the contact that all connections to an address share."""
    return _contacts.setdefault(address, Contact(name))


def forget_contacts() -> None:
    """Forget who has responded, at the end of a run."""
    _contacts.clear()
