"""Parallel requests: all are made, unless one fails; then no further one starts."""

import threading
import time

import pytest

from deployments.server.register import MAX_PARALLEL_API_REQUESTS, run_requests_in_parallel
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress


def test_all_requests_are_made_and_counted() -> None:
    requests: list[int] = []
    events: list[ProgressEvent] = []

    def request(number: int) -> None:
        time.sleep(0.1)
        requests.append(number)

    with subscribe_to_progress(events.append):
        run_requests_in_parallel(range(50), request)
        run_requests_in_parallel([], request)
    assert sorted(requests) == [*range(50)]
    assert {(event.text, event.transfer and event.transfer.total) for event in events} == {("registering", 50)}


def test_a_failed_request_is_raised_and_no_further_request_starts() -> None:
    started_items: list[int] = []
    go_on = threading.Event()

    def work(item: int) -> None:
        started_items.append(item)
        if item == 0:
            raise ValueError("the server says no")
        go_on.wait(60)

    def run_requests() -> None:
        with pytest.raises(ValueError, match="says no"):
            run_requests_in_parallel(range(10 * MAX_PARALLEL_API_REQUESTS), work)

    asking = threading.Thread(target=run_requests)
    asking.start()
    while asking.is_alive():
        # Release the running requests only after the failure has been noticed.
        asking.join(0.5)
        go_on.set()
    assert len(started_items) < 10 * MAX_PARALLEL_API_REQUESTS
