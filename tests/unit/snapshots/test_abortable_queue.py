"""The bounded queue between the threads of the pipeline."""

import threading
import time

import pytest

from tasks.data.snapshots.capture.pipeline import AbortableQueue


class Stop(Exception):
    pass


def test_items_arrive_in_order_and_the_size_is_never_exceeded() -> None:
    queue, max_length, all_added = AbortableQueue[int](3), 0, threading.Event()

    def produce() -> None:
        nonlocal max_length
        for number in range(2000):
            queue.put(number)
            max_length = max(max_length, len(queue._items))
        all_added.set()

    threading.Thread(target=produce, daemon=True).start()
    assert [queue.get() for _ in range(2000)] == list(range(2000))
    assert all_added.wait(60)
    assert max_length <= 3


def test_put_returns_false_after_its_timeout_if_the_queue_is_full() -> None:
    queue = AbortableQueue[int](1)
    assert queue.put(1, 0.0)
    started = time.monotonic()
    assert not queue.put(2, 0.05)
    assert 0.05 <= time.monotonic() - started < 30
    assert queue.get() == 1


def test_producer_and_consumer_both_get_the_first_error() -> None:
    queue, errors = AbortableQueue[int](1), list[BaseException]()

    def consume() -> None:
        try:
            queue.get()
        except Stop as error:
            errors.append(error)

    taker = threading.Thread(target=consume)
    taker.start()
    first = Stop()
    queue.fail(first)
    queue.fail(Stop())
    taker.join(60)
    for call in (lambda: queue.put(1), queue.get):
        with pytest.raises(Stop) as excinfo:
            call()
        errors.append(excinfo.value)
    assert all(error is first for error in errors)
    assert len(errors) == 3
