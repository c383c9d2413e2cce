"""Changes of a cluster's keys: new ones as they happen, and earlier ones since the last compaction.

:class:`AllKeysStream` gets every revision, so it can notice gaps, and resume after a pause. :class:`KeyRangeStream`
gets only some revisions, so it has to ask the member how far it is.
"""

import contextvars
import queue
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, Self

from tasks.base.messages import Command, Message
from tasks.base.untrusted_input import defuse_foreign_text
from tasks.errors import AccessDenied, EtcdFlowsError, HostError, TransientHostError
from tasks.machines.etcd.errors import HistoryCompacted, error_from_refusal
from tasks.machines.etcd.rpc import import_etcd3, translate_grpc_errors

_rpc = import_etcd3().etcdrpc

#: Bytes of changes that are buffered at most. Above that, a watch on all keys is interrupted until they are taken,
#: instead of falling behind: a slow watcher can block writers (etcd-io/etcd#22264).
MAX_WATCH_BUFFER_BYTES = 16 << 20
#: Seconds to which the times of revisions are rounded down.
REVISION_TIME_STEP_SECONDS = 0.1
#: Changes per second that are too many to receive one by one: each message costs 0.3 ms of CPU time here, whatever it
#: contains. The watch is then interrupted briefly; etcd sends what it missed in messages of up to 1000 revisions.
BATCH_ABOVE_CHANGES_PER_SECOND = 50
WATCH_PAUSE_SECONDS = 0.5
#: Seconds between two progress requests; a member responds only when it has sent everything.
_PROGRESS_INTERVAL_SECONDS = 0.2
_CHANGES_PER_PART = 100
#: The range of all keys: every key is at least b"\0", and b"\0" as the end means no end.
_ALL_KEYS = (b"\0", b"\0")
_DELETE = 1  # mvccpb.Event.EventType


class RevisionCompacted(HistoryCompacted):
    """The requested changes no longer exist: the cluster was compacted.

    Args:
        revision: The first one that still exists.
    """

    def __init__(self, revision: int, host: str | None) -> None:
        super().__init__(f"changes before revision {revision} were compacted", host=host)
        self.revision = revision


class KeyChange(NamedTuple):
    """One change of one key."""

    revision: int  # changes of one revision come in the order in which etcd numbers them
    key: bytes
    record: bytes  # ``mvccpb.KeyValue``, as etcd stores it
    deleted: bool
    lease: int  # id of the key's lease, 0 for none


class WatchedMember(NamedTuple):
    """The member that a stream reads from.

    Args:
        start_call: Starts the gRPC call with an iterator of requests.
        endpoint: The member's endpoint, for messages.
        host: The name of its host, for messages.
        renew_token: See :meth:`tasks.machines.etcd.session.LoginSession.renew_token`. etcd checks the token whenever
            the watch is started again after a pause.
    """

    start_call: Callable[[Iterator[Any]], Any]
    endpoint: str
    host: str | None
    renew_token: Callable[[], bool] = lambda: False


class ArrivedChanges(NamedTuple):
    """The changes that were taken from a stream."""

    changes: list[KeyChange]
    revision_times: list[tuple[float, int]]  # pairs of a Unix time and the last revision that had arrived by then


class ChangeStream(ABC):
    """Changes from a revision on; a thread reads them into a buffer immediately. Use it as a context manager.

    Args:
        start: The first revision.
        keys: The first key, and the first key after the range.
    """

    def __init__(self, member: WatchedMember, start: int, keys: tuple[bytes, bytes]) -> None:
        self._member, self._keys = member, keys
        self._clock_offset = time.time() - time.monotonic()  # clock changes don't affect the times of revisions
        self._arrived = threading.Condition()
        self._changes: list[KeyChange] = []
        self._revision_times: list[tuple[float, int]] = []
        self._buffered_bytes, self._last_revision = 0, start - 1
        self._closed = False
        self._error: EtcdFlowsError | None = None
        self._open_call()
        threading.Thread(target=contextvars.copy_context().run, args=(self._read,), name="watch", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        with self._arrived:
            self._closed = True
            self._arrived.notify_all()
            self._cancel_call()

    def now(self) -> float:
        """Return the Unix time, by the same clock as the times of revisions."""
        return time.monotonic() + self._clock_offset

    def measure_clock_jump(self) -> float:
        """Return the seconds by which the system's clock has moved ahead of :meth:`now`; negative if it was set back.

        The clock of :meth:`now` stands still while this machine is suspended.
        """
        return time.time() - self.now()

    def take(self, until: int, timeout: float) -> ArrivedChanges:
        """Remove and return all changes that have arrived, with the times of their arrival.

        They reach at least up to a revision, or end before it if they are larger than :data:`MAX_WATCH_BUFFER_BYTES`.

        Args:
            until: A revision that exists.

        Raises:
            RevisionCompacted: Some of the changes no longer exist.
            TransientHostError: They did not arrive in time: the member is behind or down, or the stream was too slow.
        """

        def can_take() -> bool:
            return self._last_revision >= until or self._error is not None or self._is_buffer_full

        with self._arrived:
            has_arrived = self._wait_for_arrival(can_take, timeout)
            if self._last_revision < until and self._error is not None and not self._is_buffer_full:
                raise self._error
            if not has_arrived:
                raise TransientHostError(
                    f"{self._member.endpoint} has sent the changes up to revision {self._last_revision}, but not up "
                    f"to {until}",
                    host=self._member.host,
                    remedy=Message(
                        Command("check-cluster").in_backticks,
                        " shows how far the member is behind; with etcd's authentication enabled, the user needs the "
                        "role root",
                    ),
                )
            arrived_changes = ArrivedChanges(self._changes, self._revision_times)
            self._changes, self._revision_times, self._buffered_bytes = [], [], 0
            self._arrived.notify_all()
            return arrived_changes

    @abstractmethod
    def _wait_for_arrival(self, can_take: Callable[[], bool], timeout: float) -> bool:
        """Wait until the changes can be taken, and return whether they can. The caller holds the buffer's lock."""

    @abstractmethod
    def _read_until_end(self) -> None:
        """Fill the buffer until the member ends the watch, or the stream is closed. It runs in the reading thread."""

    @property
    def _is_buffer_full(self) -> bool:
        return self._buffered_bytes > MAX_WATCH_BUFFER_BYTES

    def _open_call(self) -> None:
        first, end = self._keys
        create = _rpc.WatchCreateRequest(key=first, range_end=end, start_revision=self._last_revision + 1)
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._requests.put(_rpc.WatchRequest(create_request=create))
        self._call = self._member.start_call(iter(self._requests.get, None))

    def _cancel_call(self) -> None:
        self._requests.put(None)
        self._call.cancel()

    def _read(self) -> None:
        try:
            with translate_grpc_errors("watch", self._member.endpoint, self._member.host, 0.0):
                self._read_until_end()
            raise self._build_member_error(f"{self._member.endpoint} ended the watch")
        except EtcdFlowsError as error:  # take() raises it
            with self._arrived:
                self._error = error
                self._arrived.notify_all()

    def _receive_responses(self) -> Iterator[Any]:
        """Yield the responses of the current call; if etcd denies access, log in and start the watch once more."""
        try:
            yield from self._receive_from_call()
            return
        except AccessDenied:
            if not self._member.renew_token():
                raise
        with self._arrived:
            if self._closed:
                return
            self._cancel_call()
            self._open_call()
        yield from self._receive_from_call()

    def _receive_from_call(self) -> Iterator[Any]:
        for response in self._call:
            if response.canceled:
                raise self._build_cancel_error(response)
            yield response
            del response  # see KeyRangeStream

    def _build_cancel_error(self, response: Any) -> EtcdFlowsError:
        if response.compact_revision:
            return RevisionCompacted(response.compact_revision, self._member.host)
        message = f"{self._member.endpoint} refuses the watch: {defuse_foreign_text(response.cancel_reason)}"
        if refusal := error_from_refusal(message, response.cancel_reason, self._member.host):
            return refusal
        return self._build_member_error(message)

    def _build_member_error(self, message: str) -> TransientHostError:
        return TransientHostError(message, host=self._member.host, remedy=Message("run: ", Command("check-cluster")))

    def _buffer_response(self, response: Any) -> None:
        if response.events:
            self._buffer_events(response.events)
        elif not response.created:  # it reports progress: everything up to this revision was sent
            with self._arrived:
                self._last_revision = max(self._last_revision, response.header.revision)
                self._arrived.notify_all()

    def _buffer_events(self, events: Sequence[Any]) -> None:
        self._buffer_changes([_parse_change(event) for event in events])

    def _buffer_changes(self, changes: list[KeyChange]) -> None:
        arrival_time = self.now()
        with self._arrived:
            self._changes += changes
            self._last_revision = changes[-1].revision
            time_step = int(arrival_time / REVISION_TIME_STEP_SECONDS)
            if self._revision_times and int(self._revision_times[-1][0] / REVISION_TIME_STEP_SECONDS) == time_step:
                self._revision_times.pop()
            self._revision_times.append((arrival_time, self._last_revision))
            self._buffered_bytes += sum(len(change.record) for change in changes)
            self._arrived.notify_all()


class KeyRangeStream(ChangeStream):
    """The changes of a range of keys. Only the member's report of its progress shows that none is missing.

    One response has up to 1000 revisions, however large they are. So it is passed on in parts, and is freed before the
    next one arrives. etcd could split it, but the time for that grows with the square of the changes (source:
    sendFragments).
    """

    def _wait_for_arrival(self, can_take: Callable[[], bool], timeout: float) -> bool:
        deadline = time.monotonic() + timeout
        while (remaining_seconds := deadline - time.monotonic()) > 0:
            self._requests.put(_rpc.WatchRequest(progress_request=_rpc.WatchProgressRequest()))
            if self._arrived.wait_for(can_take, min(_PROGRESS_INTERVAL_SECONDS, remaining_seconds)):
                return True
        return False

    def _read_until_end(self) -> None:
        for response in self._receive_responses():
            self._buffer_response(response)
            del response

    def _buffer_events(self, events: Sequence[Any]) -> None:
        for start in range(0, len(events), _CHANGES_PER_PART):
            end = start + _CHANGES_PER_PART
            changes = [_parse_change(event) for event in events[start:end]]
            with self._arrived:
                self._arrived.wait_for(lambda: self._closed or not self._is_buffer_full)
                if self._closed:
                    return
                self._buffer_changes(changes)
                if end < len(events):  # the rest of the last revision may follow
                    self._last_revision = events[end].kv.mod_revision - 1


class AllKeysStream(ChangeStream):
    """The changes of all keys. Every revision has one, so the last change that has arrived shows the progress.

    The watch pauses while the buffer is full, and when changes are too many to receive one by one.
    """

    def __init__(self, member: WatchedMember, start: int) -> None:
        self._has_changes = False
        self._recent_changes, self._counting_since = 0, 0.0
        super().__init__(member, start, _ALL_KEYS)  # this comes last, since it starts the thread

    def wait(self, seconds: float) -> bool:
        """Wait for this time; return True as soon as the buffer is full or the watch has failed."""
        with self._arrived:
            return self._arrived.wait_for(lambda: self._is_buffer_full or self._error is not None, seconds)

    def leases(self) -> set[int]:
        """Return the leases of all changes that have arrived."""
        with self._arrived:
            return {change.lease for change in self._changes if change.lease}

    def _wait_for_arrival(self, can_take: Callable[[], bool], timeout: float) -> bool:
        return self._arrived.wait_for(can_take, timeout)

    def _read_until_end(self) -> None:
        while self._read_until_pause():
            with self._arrived:
                # This ends the whole call: etcd keeps the queue of a cancelled watch as long as the call exists.
                self._cancel_call()
                self._recent_changes = 0
                self._arrived.wait_for(lambda: self._closed, 0 if self._is_buffer_full else WATCH_PAUSE_SECONDS)
                self._arrived.wait_for(lambda: self._closed or not self._is_buffer_full)
                if self._closed:
                    return
                self._open_call()

    def _read_until_pause(self) -> bool:
        """Read until the watch should be interrupted; return False if it has ended instead."""
        for response in self._receive_responses():
            self._buffer_response(response)
            has_caught_up = self._last_revision >= response.header.revision
            is_busy = self._recent_changes > BATCH_ABOVE_CHANGES_PER_SECOND
            if (is_busy and has_caught_up) or self._is_buffer_full:
                return True
        return False

    def _buffer_changes(self, changes: list[KeyChange]) -> None:
        # A member that has received a snapshot from the leader may repeat some changes (etcd-io/etcd#15515).
        new_changes = [change for change in changes if change.revision > self._last_revision]
        if not new_changes:
            return
        if self._has_changes and new_changes[0].revision > self._last_revision + 1:  # etcd-io/etcd#17529
            message = f"{self._member.endpoint} skipped the changes after revision {self._last_revision}"
            raise self._build_member_error(message)
        self._has_changes = True
        super()._buffer_changes(new_changes)
        now = self.now()
        if now - self._counting_since > 1:
            self._recent_changes, self._counting_since = 0, now
        self._recent_changes += len(new_changes)


def _parse_change(event: Any) -> KeyChange:
    key_value = event.kv
    if event.type == _DELETE:
        return KeyChange(
            key_value.mod_revision, key_value.key, type(key_value)(key=key_value.key).SerializeToString(), True, 0
        )
    return KeyChange(key_value.mod_revision, key_value.key, key_value.SerializeToString(), False, key_value.lease)


class HistoryReplaced(HostError):
    """The cluster's history differs from the stored one."""


class RestoredExternally(HistoryReplaced):
    """The members no longer have the stored data: they were restored by hand, or their virtual machines rolled back."""
