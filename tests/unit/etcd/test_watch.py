"""Buffering the changes that a member sends."""

import time
from collections.abc import Iterator
from threading import Event
from typing import Any

from tasks.machines.etcd.rpc import import_etcd3
from tasks.machines.etcd.watch import MAX_WATCH_BUFFER_BYTES, AllKeysStream, KeyRangeStream, WatchedMember

_rpc = import_etcd3().etcdrpc


class FakeWatchCall:
    """Sends changes of 1 MiB each, then a progress notification, and stays open."""

    def __init__(self, count: int) -> None:
        self._count, self._cancelled = count, Event()

    def __iter__(self) -> Iterator[Any]:
        for revision in range(1, self._count + 1):
            pair = {"key": b"k", "value": bytes(1 << 20), "mod_revision": revision}
            yield _rpc.WatchResponse(header={"revision": revision}, events=[{"kv": pair}])
        yield _rpc.WatchResponse(header={"revision": self._count + 5})
        self._cancelled.wait(10)

    def cancel(self) -> None:
        self._cancelled.set()


MEMBER = WatchedMember(lambda requests: FakeWatchCall(70), "model", None)


def test_any_number_of_changes_of_selected_keys_can_be_taken() -> None:
    """A deleted prefix may have had more changes than should be in memory at once."""
    change_count = 0
    with KeyRangeStream(MEMBER, 1, (b"k", b"l")) as stream:
        while changes := stream.take(75, 10.0).changes:
            change_count += len(changes)
    assert change_count == 70


def test_a_large_transaction_is_taken_in_parts_and_completely() -> None:
    class OneTransaction(FakeWatchCall):
        def __iter__(self) -> Iterator[Any]:
            pairs = ({"key": b"k%d" % n, "value": bytes(10_000), "mod_revision": 1} for n in range(self._count))
            yield _rpc.WatchResponse(header={"revision": 1}, events=[{"kv": pair} for pair in pairs])
            self._cancelled.wait(10)

    counts = []
    with KeyRangeStream(MEMBER._replace(start_call=lambda _: OneTransaction(5000)), 1, (b"k", b"l")) as stream:
        while changes := stream.take(1, 10.0).changes:
            counts.append(len(changes))
    assert sum(counts) == 5000
    assert max(counts) * 10_000 < 1.1 * MAX_WATCH_BUFFER_BYTES


def test_a_full_buffer_does_not_wait_for_the_interval() -> None:
    """Until it is taken, no more changes are received: they get wrong times, or are compacted."""
    with AllKeysStream(MEMBER, 1) as stream:
        started = time.monotonic()
        stream.wait(60.0)
        assert time.monotonic() - started < 30
        assert stream.take(75, 1.0).changes
