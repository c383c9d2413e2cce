"""Helpers for tests: codec samples."""

from __future__ import annotations

import itertools
import json
import random
from functools import cache

from tasks.snapshots.format.codec import SnapshotCodec
from tests.support.snapshots.encryption import LOCKS

CODECS = [SnapshotCodec(), SnapshotCodec("zstd"), SnapshotCodec("none", LOCKS), SnapshotCodec("zstd", LOCKS)]


@cache
def objects(size: int) -> bytes:
    """Kubernetes-like JSON, as an etcd holds it."""
    rng, out, total = random.Random(4), list[bytes](), 0
    for number in itertools.count():
        uid = "".join(rng.choices("0123456789abcdef", k=32))
        labels = {"app": f"web-{number % 50}", "pod-template-hash": uid[:10]}
        meta = {"name": f"web-{uid[:8]}", "uid": uid, "resourceVersion": str(number), "labels": labels}
        spec = {"containers": [{"name": f"c{n}", "image": f"registry/web:{uid[:7]}", "env": labels} for n in range(6)]}
        out.append(json.dumps({"kind": "Pod", "metadata": meta, "spec": spec}).encode())
        total += len(out[-1])
        if total >= size:
            return b"".join(out)[:size]
    raise AssertionError
