"""Snapshot streams, the codecs to encode them with, and an in-memory upload."""

import hashlib
import itertools
import json
import random
from collections.abc import Callable, Iterator
from functools import cache

from tasks.data.snapshots.format.codec import MIB, SnapshotCodec
from tasks.data.snapshots.stores.base import ObjectUpload
from tests.support.snapshots.encryption import RECIPIENTS


def fake_snapshot(size: int = 5 * MIB) -> bytes:
    """Return about ``size`` bytes, half JSON and half random, followed by their SHA-256 as etcd sends it."""
    half = size // 1024 * 512
    db = kubernetes_like_json(half) + random.Random(7).randbytes(half)
    return db + hashlib.sha256(db).digest()


def split_stream(data: bytes, piece_size: int = 32_768) -> Iterator[bytes]:
    """Split data into pieces of ``piece_size`` bytes."""
    return (data[at : at + piece_size] for at in range(0, len(data), piece_size))


class InMemoryUpload(ObjectUpload):
    """An upload to memory that calls ``before_write`` with the bytes received so far, to inject delays and errors."""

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


CODECS = [SnapshotCodec(), SnapshotCodec("zstd"), SnapshotCodec("none", RECIPIENTS), SnapshotCodec("zstd", RECIPIENTS)]


@cache
def kubernetes_like_json(size: int) -> bytes:
    """Return ``size`` bytes of JSON like that of Kubernetes; the same for each call."""
    rng, out, total = random.Random(4), list[bytes](), 0
    for number in itertools.count():
        uid = "".join(rng.choices("0123456789abcdef", k=32))
        labels = {"app": f"web-{number % 50}", "pod-template-hash": uid[:10]}
        meta = {"name": f"web-{uid[:8]}", "uid": uid, "resourceVersion": str(number), "labels": labels}
        pod_spec = {
            "containers": [{"name": f"c{n}", "image": f"registry/web:{uid[:7]}", "env": labels} for n in range(6)]
        }
        out.append(json.dumps({"kind": "Pod", "metadata": meta, "spec": pod_spec}).encode())
        total += len(out[-1])
        if total >= size:
            return b"".join(out)[:size]
    raise AssertionError
