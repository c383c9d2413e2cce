"""Changes of a cluster's keys: new ones as they happen, and earlier ones since the last compaction."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tasks.config.commands import format_command
from tasks.errors import EtcdFlowsError, HostError, TransientHostError
from tasks.etcd.rpc import import_etcd3, translate_grpc_errors

_rpc = import_etcd3().etcdrpc

#: Bytes of changes that are buffered at most. Above that, a watch on all keys is interrupted until they are taken,
#: instead of falling behind: a slow watcher can block writers (etcd-io/etcd#22264).
MAX_WATCH_BUFFER_BYTES = 16 << 20
#: Seconds to which the times of revisions are rounded down.
REVISION_TIME_STEP_SECONDS = 0.1
#: Changes per second that are too many to receive one by one: each message costs 0.3 ms of CPU time here, whatever it
#: contains. The watch is then interrupted briefly; etcd sends what it missed in messages of up to 1000 revisions.
BATCH_ABOVE_CHANGES_PER_SECOND = 50
WATCH_PAUSE_SECONDS = 0.5  # seconds
#: Seconds between two progress requests; a member responds only when it has sent everything.
_ASK_EVERY = 0.2


class RevisionCompacted(HostError):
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
        begin: Starts the call with an iterator of requests.
        keys: First key, and the first key after the range; all keys if None.
    """

    def __init__(
        self,
        begin: Callable[[Iterator[Any]], Any],
        start: int,
        where: str,
        host: str | None,
        keys: tuple[bytes, bytes] | None = None,
    ) -> None:
        self._begin, self._where, self._host = begin, where, host
        self._clock = time.time() - time.monotonic()  # clock changes don't affect the times of revisions
        self._arrived = threading.Condition()
        self._changes: list[KeyChange] = []
        self._marks: list[tuple[float, int]] = []
        self._waiting, self._reached = 0, start - 1
        self._counted, self._since = 0, 0.0
        self._begun = self._closed = False
        self._error: EtcdFlowsError | None = None
        self._some = keys is not None
        self._keys = keys or (b"\0", b"\0")  # every key is at least b"\0", and b"\0" as the end means no end
        self._open()
        threading.Thread(target=self._read, name="watch", daemon=True).start()

    def __enter__(self) -> ChangeStream:
        return self

    def __exit__(self, *error: object) -> None:
        with self._arrived:
            self._closed = True
            self._arrived.notify_all()
            self._end()

    def now(self) -> float:
        """Unix time, by the same clock as the times of revisions."""
        return time.monotonic() + self._clock

    def wait(self, seconds: float) -> bool:
        """Wait for this time; returns True as soon as the buffer is full or the watch has failed."""
        with self._arrived:
            return self._arrived.wait_for(lambda: self._full or self._error is not None, seconds)

    def leases(self) -> set[int]:
        """The leases of all changes that have arrived."""
        with self._arrived:
            return {change.lease for change in self._changes if change.lease}

    def take(self, until: int, timeout: float) -> tuple[list[KeyChange], list[tuple[float, int]]]:
        """All changes that have arrived, and the times at which revisions were reached.

        They reach at least up to a revision, or end before it if they are larger than :data:`MAX_WATCH_BUFFER_BYTES`.

        Args:
            until: A revision that exists. With all keys, the changes up to it are complete when one of that revision
                has arrived, as every revision has one; with some keys, the member reports its progress.

        Raises:
            Compacted: Some of the changes no longer exist.
            TransientHostError: They did not arrive in time: the member is behind or down, or the stream was too slow.
        """
        end = time.monotonic() + timeout
        with self._arrived:
            came = False
            while not came and time.monotonic() < end:
                if self._some:
                    self._requests.put(_rpc.WatchRequest(progress_request=_rpc.WatchProgressRequest()))
                wait = min(_ASK_EVERY, end - time.monotonic()) if self._some else timeout
                came = self._arrived.wait_for(
                    lambda: self._reached >= until or self._error is not None or self._full, wait
                )
            if self._reached < until and self._error is not None and not self._full:
                raise self._error
            if not came:
                raise TransientHostError(
                    f"{self._where} has sent the changes up to revision {self._reached}, but not up to {until}",
                    host=self._host,
                    remedy=f"`{format_command('check-cluster')}` shows how far the member is behind; with etcd's "
                    "authentication enabled, the user needs the role root",
                )
            changes, marks = self._changes, self._marks
            self._changes, self._marks, self._waiting = [], [], 0
            self._arrived.notify_all()
            return changes, marks

    @property
    def _full(self) -> bool:
        return self._waiting > MAX_WATCH_BUFFER_BYTES

    def _open(self) -> None:
        first, end = self._keys
        create = _rpc.WatchCreateRequest(key=first, range_end=end, start_revision=self._reached + 1)
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._requests.put(_rpc.WatchRequest(create_request=create))
        self._call = self._begin(iter(self._requests.get, None))

    def _end(self) -> None:
        self._requests.put(None)
        self._call.cancel()

    def _read(self) -> None:
        try:
            with translate_grpc_errors("watch", self._where, self._host, 0.0):
                while self._read_until_many():
                    with self._arrived:
                        # Ends the whole call: etcd keeps the queue of a cancelled watch as long as the call exists.
                        self._end()
                        self._counted = 0
                        self._arrived.wait_for(lambda: self._closed, 0 if self._full else WATCH_PAUSE_SECONDS)
                        self._arrived.wait_for(lambda: self._closed or not self._full)
                        if self._closed:
                            return
                        self._open()
            raise TransientHostError(
                f"{self._where} ended the watch", host=self._host, remedy=f"run: {format_command('check-cluster')}"
            )
        except EtcdFlowsError as error:  # raised by take()
            with self._arrived:
                self._error = error
                self._arrived.notify_all()

    def _read_until_many(self) -> bool:
        """Read until the watch should be interrupted; False if the member ended it."""
        for response in self._call:
            if response.canceled:
                raise self._refused(response)
            self._add(response)
            many = self._counted > BATCH_ABOVE_CHANGES_PER_SECOND and self._reached >= response.header.revision
            if (many or self._full) and not self._some:
                return True
        return False

    def _refused(self, response: Any) -> EtcdFlowsError:
        if response.compact_revision:
            return RevisionCompacted(response.compact_revision, self._host)
        why = f"{self._where} refuses the watch: {response.cancel_reason}"
        return TransientHostError(why, host=self._host, remedy=f"run: {format_command('check-cluster')}")

    def _add(self, response: Any) -> None:
        if not response.events:
            if not response.created:  # progress: everything up to this revision was sent
                with self._arrived:
                    self._reached = max(self._reached, response.header.revision)
                    self._arrived.notify_all()
            return
        changes = [_change(event) for event in response.events]
        if not self._some:  # a member that received a snapshot from the leader may repeat some (etcd-io/etcd#15515)
            changes = [change for change in changes if change.revision > self._reached]
        if not changes:
            return
        if self._begun and changes[0].revision > self._reached + 1 and not self._some:  # etcd-io/etcd#17529
            said = f"{self._where} skipped the changes after revision {self._reached}"
            raise TransientHostError(said, host=self._host, remedy=f"run: {format_command('check-cluster')}")
        self._begun, at = True, self.now()
        with self._arrived:
            self._changes += changes
            self._reached = changes[-1].revision
            if self._marks and int(self._marks[-1][0] / REVISION_TIME_STEP_SECONDS) == int(
                at / REVISION_TIME_STEP_SECONDS
            ):
                self._marks.pop()
            self._marks.append((at, self._reached))
            self._waiting += sum(len(change.record) for change in changes)
            self._arrived.notify_all()
        if at - self._since > 1:
            self._counted, self._since = 0, at
        self._counted += len(changes)


def _change(event: Any) -> KeyChange:
    pair = event.kv
    if event.type == _DELETE:
        return KeyChange(pair.mod_revision, pair.key, type(pair)(key=pair.key).SerializeToString(), True, 0)
    return KeyChange(pair.mod_revision, pair.key, pair.SerializeToString(), False, pair.lease)


_DELETE = 1  # mvccpb.Event.EventType
