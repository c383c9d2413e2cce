"""Helpers for tests: sample writes."""

from __future__ import annotations

import random

from tasks.etcd.client import EtcdClient
from tests.support.etcd.members import raw


def write(client: EtcdClient, chance: random.Random, changes: int) -> None:
    """Puts, overwrites and deletes of keys with values of all sizes; some fill pages of their own."""
    for _ in range(changes):
        key = b"/registry/%d/%d" % (chance.randrange(9), chance.randrange(changes // 2))
        if chance.random() < 0.2:
            raw(client).delete(key)
        elif chance.random() < 0.05:
            raw(client).delete_prefix(key[:-1])
        else:
            client.put(key, chance.randbytes(chance.choice((0, 3, 100, 130, 3000, 20_000))))
