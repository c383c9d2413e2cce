"""An in-memory etcd for tests of planning and applying key restores."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

from grpc import StatusCode

from tasks.data.cluster.keyspace import Keyspace
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import ConditionalWrite, KeyPage, KeyValue, error_from_grpc_status
from tasks.operations.undo.apply import write_size_bytes
from tasks.operations.undo.plan import KeyPlanHeader, KeyRestorePolicy
from tasks.operations.undo.selection import build_key_selection


@dataclass
class InMemoryEtcd:
    """A model of etcd's reads and conditional writes; the component tests check the same against real etcd."""

    data: dict[bytes, KeyValue] = field(default_factory=dict)
    revision: int = 1
    largest: int = 1 << 30
    refusal: str = "etcdserver: request is too large"
    sent: list[bytes] = field(default_factory=list)  # keys whose newest values were read

    def page(self, start: bytes, end: bytes | None, limit: int, revision: int, keys_only: bool = False) -> KeyPage:
        items = [self.data[key] for key in sorted(self.data) if start <= key and (end is None or key < end)]
        return KeyPage(tuple(items[:limit]), len(items) > limit, self.revision)

    def get(self, key: bytes) -> KeyValue | None:
        return self.data.get(key)

    def status(self) -> Any:
        volume = sum(len(item.value) for item in self.data.values())
        return SimpleNamespace(quota_bytes=None, db_in_use_bytes=volume)

    def put(self, key: bytes, value: bytes, lease: int = 0) -> None:
        self.revision += 1
        old = self.data.get(key)
        created = old.create_revision if old else self.revision
        self.data[key] = KeyValue(key, value, created, self.revision, 1, lease)

    def delete(self, key: bytes) -> None:
        self.revision += 1
        self.data.pop(key, None)

    def write_if(self, writes: Sequence[ConditionalWrite]) -> bool:
        assert len({write.key for write in writes}) == len(writes) <= 128
        if sum(map(write_size_bytes, writes)) > self.largest:
            raise error_from_grpc_status("transaction", "model", None, 5, StatusCode.RESOURCE_EXHAUSTED, self.refusal)
        if any((self.data[w.key].mod_revision if w.key in self.data else 0) != w.expected_mod_revision for w in writes):
            return False
        for write in writes:
            if write.value is None:
                self.delete(write.key)
            else:
                self.put(write.key, write.value)
        return True

    def read(self, keys: Sequence[bytes], keys_only: bool = False, *, revision: int = 0) -> tuple[KeyValue | None, ...]:
        assert len(keys) <= 128
        self.sent += [] if keys_only or revision else keys
        items = map(self.data.get, keys)
        return tuple(replace(item, value=b"") if item and keys_only else item for item in items)

    @property
    def values(self) -> dict[bytes, bytes]:
        return {key: item.value for key, item in self.data.items()}

    def live(self) -> MemberClients:
        return MemberClients([self], "c1", retry_seconds=0)  # type: ignore[list-item]


def make_etcd(values: dict[bytes, bytes], leased: set[bytes] = frozenset()) -> InMemoryEtcd:  # type: ignore[assignment]
    """Return a model with these values; the keys in ``leased`` get a lease."""
    model = InMemoryEtcd()
    for key, value in values.items():
        model.put(key, value, lease=7 if key in leased else 0)
    return model


def as_snapshot(model: InMemoryEtcd) -> Keyspace:
    """Return the model as the keyspace of a snapshot."""
    return Keyspace("then", 1, model)


def with_namespaces(model: InMemoryEtcd) -> Callable[[bytes], bytes | None]:
    """Return a function that reads a key of the model, in which every namespace exists."""
    return lambda key: model.values.get(key, b"{}" if b"/namespaces/" in key else None)


HEADER = KeyPlanHeader("prod-a", "c1", "20261124T000000Z-00000000", ("--prefix", ""), ())


PLAIN, EVERYTHING = KeyRestorePolicy(), build_key_selection(prefixes=[""])
