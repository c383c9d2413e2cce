"""Changes of a cluster's keys: new ones as they happen, and earlier ones since the last compaction."""

from __future__ import annotations

import contextvars
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tasks.errors import AccessDenied, EtcdFlowsError, TransientHostError
from tasks.etcd.errors import HistoryCompacted, error_from_refusal
from tasks.etcd.rpc import import_etcd3, translate_grpc_errors
from tasks.messages import Command, Message
from tasks.untrusted_input import defuse_foreign_text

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


class ChangeStream:
    """Changes from a revision on; a thread reads them immediately. Use it as a context manager.

    Args:
        start_call: Starts the gRPC call with an iterator of requests.
        start: The first revision.
        endpoint: The member's endpoint, for messages.
        keys: First key, and the first key after the range; all keys if None.
        renew_token: See :meth:`tasks.etcd.session.LoginSession.renew_token`. etcd checks the token whenever the watch
            is started again after a pause.
    """

    def __init__(
        self,
        start_call: Callable[[Iterator[Any]], Any],
        start: int,
        endpoint: str,
        host: str | None,
        keys: tuple[bytes, bytes] | None = None,
        renew_token: Callable[[], bool] = lambda: False,
    ) -> None:
        self._renew_token = renew_token
        self._start_call, self._endpoint, self._host = start_call, endpoint, host
        self._clock_offset = time.time() - time.monotonic()  # clock changes don't affect the times of revisions
        self._arrived = threading.Condition()
        self._changes: list[KeyChange] = []
        self._revision_times: list[tuple[float, int]] = []
        self._buffered_bytes, self._last_revision = 0, start - 1
        self._recent_changes, self._counting_since = 0, 0.0
        self._has_changes = self._closed = False
        self._error: EtcdFlowsError | None = None
        self._is_filtered = keys is not None
        self._keys = keys or (b"\0", b"\0")  # every key is at least b"\0", and b"\0" as the end means no end
        self._open_call()
        threading.Thread(target=contextvars.copy_context().run, args=(self._read,), name="watch", daemon=True).start()

    def __enter__(self) -> ChangeStream:
        return self

    def __exit__(self, *error: object) -> None:
        with self._arrived:
            self._closed = True
            self._arrived.notify_all()
            self._cancel_call()

    def now(self) -> float:
        """Unix time, by the same clock as the times of revisions."""
        return time.monotonic() + self._clock_offset

    def wait(self, seconds: float) -> bool:
        """Wait for this time; returns True as soon as the buffer is full or the watch has failed."""
        with self._arrived:
            return self._arrived.wait_for(lambda: self._is_buffer_full or self._error is not None, seconds)

    def leases(self) -> set[int]:
        """The leases of all changes that have arrived."""
        with self._arrived:
            return {change.lease for change in self._changes if change.lease}

    def take(self, until: int, timeout: float) -> tuple[list[KeyChange], list[tuple[float, int]]]:
        """Remove and return all changes that have arrived, and (Unix time, revision) pairs of their arrival.

        They reach at least up to a revision, or end before it if they are larger than :data:`MAX_WATCH_BUFFER_BYTES`.

        Args:
            until: A revision that exists. With all keys, the changes up to it are complete when one of that revision
                has arrived, as every revision has one; with some keys, the member reports its progress.

        Raises:
            RevisionCompacted: Some of the changes no longer exist.
            TransientHostError: They did not arrive in time: the member is behind or down, or the stream was too slow.
        """
        deadline = time.monotonic() + timeout
        with self._arrived:
            has_arrived = False
            while not has_arrived and time.monotonic() < deadline:
                if self._is_filtered:
                    self._requests.put(_rpc.WatchRequest(progress_request=_rpc.WatchProgressRequest()))
                wait = min(_PROGRESS_INTERVAL_SECONDS, deadline - time.monotonic()) if self._is_filtered else timeout
                has_arrived = self._arrived.wait_for(
                    lambda: self._last_revision >= until or self._error is not None or self._is_buffer_full, wait
                )
            if self._last_revision < until and self._error is not None and not self._is_buffer_full:
                raise self._error
            if not has_arrived:
                raise TransientHostError(
                    f"{self._endpoint} has sent the changes up to revision {self._last_revision}, but not up "
                    f"to {until}",
                    host=self._host,
                    remedy=Message(
                        Command("check-cluster").in_backticks,
                        " shows how far the member is behind; with etcd's authentication enabled, the user needs the "
                        "role root",
                    ),
                )
            changes, revision_times = self._changes, self._revision_times
            self._changes, self._revision_times, self._buffered_bytes = [], [], 0
            self._arrived.notify_all()
            return changes, revision_times

    @property
    def _is_buffer_full(self) -> bool:
        return self._buffered_bytes > MAX_WATCH_BUFFER_BYTES

    def _open_call(self) -> None:
        first, end = self._keys
        create = _rpc.WatchCreateRequest(key=first, range_end=end, start_revision=self._last_revision + 1)
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._requests.put(_rpc.WatchRequest(create_request=create))
        self._call = self._start_call(iter(self._requests.get, None))

    def _cancel_call(self) -> None:
        self._requests.put(None)
        self._call.cancel()

    def _read(self) -> None:
        try:
            with translate_grpc_errors("watch", self._endpoint, self._host, 0.0):
                while self._read_with_valid_token():
                    with self._arrived:
                        # Ends the whole call: etcd keeps the queue of a cancelled watch as long as the call exists.
                        self._cancel_call()
                        self._recent_changes = 0
                        self._arrived.wait_for(lambda: self._closed, 0 if self._is_buffer_full else WATCH_PAUSE_SECONDS)
                        self._arrived.wait_for(lambda: self._closed or not self._is_buffer_full)
                        if self._closed:
                            return
                        self._open_call()
            raise TransientHostError(
                f"{self._endpoint} ended the watch", host=self._host, remedy=Message("run: ", Command("check-cluster"))
            )
        except EtcdFlowsError as error:  # raised by take()
            with self._arrived:
                self._error = error
                self._arrived.notify_all()

    def _read_with_valid_token(self) -> bool:
        """As :meth:`_read_until_pause`; if etcd denies access, log in and start the watch once more."""
        try:
            return self._read_until_pause()
        except AccessDenied:
            if not self._renew_token():
                raise
        with self._arrived:
            if self._closed:
                return False
            self._cancel_call()
            self._open_call()
        return self._read_until_pause()

    def _read_until_pause(self) -> bool:
        """Read until the watch should be interrupted; False if the member ended it."""
        for response in self._call:
            if response.canceled:
                raise self._cancel_error(response)
            self._buffer_response(response)
            is_busy = (
                self._recent_changes > BATCH_ABOVE_CHANGES_PER_SECOND
                and self._last_revision >= response.header.revision
            )
            if (is_busy or self._is_buffer_full) and not self._is_filtered:
                return True
        return False

    def _cancel_error(self, response: Any) -> EtcdFlowsError:
        if response.compact_revision:
            return RevisionCompacted(response.compact_revision, self._host)
        message = f"{self._endpoint} refuses the watch: {defuse_foreign_text(response.cancel_reason)}"
        if refusal := error_from_refusal(message, response.cancel_reason, self._host):
            return refusal
        return TransientHostError(message, host=self._host, remedy=Message("run: ", Command("check-cluster")))

    def _buffer_response(self, response: Any) -> None:
        if not response.events:
            if not response.created:  # progress: everything up to this revision was sent
                with self._arrived:
                    self._last_revision = max(self._last_revision, response.header.revision)
                    self._arrived.notify_all()
            return
        changes = [_parse_change(event) for event in response.events]
        if (
            not self._is_filtered
        ):  # a member that received a snapshot from the leader may repeat some (etcd-io/etcd#15515)
            changes = [change for change in changes if change.revision > self._last_revision]
        if not changes:
            return
        if (
            self._has_changes and changes[0].revision > self._last_revision + 1 and not self._is_filtered
        ):  # etcd-io/etcd#17529
            message = f"{self._endpoint} skipped the changes after revision {self._last_revision}"
            raise TransientHostError(message, host=self._host, remedy=Message("run: ", Command("check-cluster")))
        self._has_changes = True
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
        if arrival_time - self._counting_since > 1:
            self._recent_changes, self._counting_since = 0, arrival_time
        self._recent_changes += len(changes)


def _parse_change(event: Any) -> KeyChange:
    key_value = event.kv
    if event.type == _DELETE:
        return KeyChange(
            key_value.mod_revision, key_value.key, type(key_value)(key=key_value.key).SerializeToString(), True, 0
        )
    return KeyChange(key_value.mod_revision, key_value.key, key_value.SerializeToString(), False, key_value.lease)


_DELETE = 1  # mvccpb.Event.EventType
