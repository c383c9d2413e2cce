"""The one rule by which requests to a store's server are repeated. The libraries that send them retry nothing.

:class:`~tasks.data.snapshots.stores.base.SnapshotStore` applies it to each call of a backend. A call that takes many
requests, as a listing or an upload does, applies it to each of them, so that it need not start again.
"""

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass

lazy import tenacity

from tasks.errors import StoreCorrupt, StoreUnavailable
lazy from tasks.base.backoff import make_backoff

_ATTEMPTS = 6
_FIRST_WAIT_SECONDS = 0.5  # so all waits take about 16 s
_UPLOAD_RETRY_SECONDS = 180.0  # an upload that is given up costs a whole backup


def retry_request[T](request: Callable[[], T]) -> T:
    """Send a request until the server responds, and does not ask for fewer requests.

    Raises:
        StoreUnavailable: All attempts have failed; no caller of this function repeats them.
    """
    try:
        return _make_backoff()(request)
    except StoreUnavailable as error:
        error.was_retried = True
        raise


def retry_upload_request[T](request: Callable[[], T], aborted: threading.Event) -> T:
    """Like :func:`retry_request`, but for minutes, and also after a checksum mismatch, which the network may cause."""
    backoff = _make_backoff()
    stop = tenacity.stop_after_attempt(_ATTEMPTS) & tenacity.stop_after_delay(_UPLOAD_RETRY_SECONDS)
    return backoff.copy(
        retry=tenacity.retry_if_exception_type((StoreUnavailable, StoreCorrupt)),
        stop=stop | tenacity.stop_when_event_set(aborted),
        wait=lambda state: min(backoff.wait(state), 40 * _FIRST_WAIT_SECONDS),
        sleep=tenacity.sleep_using_event(aborted),
    )(request)


def _make_backoff() -> tenacity.Retrying:
    backoff = make_backoff(StoreUnavailable, _ATTEMPTS, _FIRST_WAIT_SECONDS)
    backoff.retry = tenacity.retry_if_exception(
        lambda error: isinstance(error, StoreUnavailable) and not error.was_retried
    )
    return backoff


@dataclass
class ReadPosition:
    """Where the reading of an object continues."""

    offset: int = 0  # bytes
    etag: str = ""  # a backend sets it from its first response, and then reads only the object that has it


def resume_reading(read: Callable[[ReadPosition], Iterator[bytes]], start: int = 0) -> Iterator[bytes]:
    """Yield an object's content from a byte offset on; after an interruption, ask for the rest.

    Raises:
        StoreUnavailable: Several attempts in a row received no data.
    """
    position = ReadPosition(start)
    chunks = read(position)

    def read_chunk() -> bytes | None:
        nonlocal chunks
        try:
            return next(chunks, None)
        except StoreUnavailable:
            chunks = read(position)
            raise

    while (chunk := retry_request(read_chunk)) is not None:
        position.offset += len(chunk)
        yield chunk
