"""Helpers for tests: streams."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Iterator

from tasks.snapshots.format.codec import MIB
from tasks.snapshots.stores.base import ObjectUpload
from tests.support.snapshots.codec_samples import objects


def snapshot(size: int = 5 * MIB) -> bytes:
    """As etcd streams it: pages and their hash."""
    half = size // 1024 * 512
    db = objects(half) + random.Random(7).randbytes(half)
    return db + hashlib.sha256(db).digest()


def stream(data: bytes, piece: int = 32_768) -> Iterator[bytes]:
    return (data[at : at + piece] for at in range(0, len(data), piece))


class Memory(ObjectUpload):
    """A store's upload for faults that no real store makes when asked: each write first does what it is told."""

    def __init__(self, before_write: Callable[[int], None] = lambda sent: None) -> None:
        self.data = bytearray()
        self.ended = ""
        self._before_write = before_write

    def write(self, data: bytes) -> None:
        assert not self.ended
        self._before_write(len(self.data))
        self.data += data
        self.sent += len(data)

    def commit(self, sha256: str) -> str:
        assert not self.ended
        assert sha256 == hashlib.sha256(self.data).hexdigest()
        self.ended = "committed"
        return "checksum"

    def abort(self) -> None:
        self.ended = self.ended or "aborted"
