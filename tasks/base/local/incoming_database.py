"""Lets a run learn of a database as soon as its first bytes are written to this machine, wherever it is read from."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple


class IncomingDatabase(NamedTuple):
    """A file that is being written from its start to its end. It is not verified, and may be changed or removed later.

    Args:
        bytes: The size that it will have, approximately.
        host: Name of the host or member that it is read from; empty if it is from elsewhere.
        original: The file on that host that it is a copy of; empty for a snapshot.
    """

    path: Path
    bytes: int
    host: str = ""
    original: str = ""


_listener: ContextVar[Callable[[IncomingDatabase], None] | None] = ContextVar("database_listener", default=None)


@contextmanager
def listen_for_databases(listener: Callable[[IncomingDatabase], None]) -> Iterator[None]:
    """Call a function for each database that the block starts to write."""
    with _listener.set(listener):
        yield


def announce_database(database: IncomingDatabase) -> None:
    """Tell the listener, if there is one, about a file that has just been created."""
    if listener := _listener.get():
        listener(database)
