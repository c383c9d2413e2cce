"""Key spaces and objects for tests."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from tasks.data.cluster.keyspace import Keyspace
from tasks.machines.etcd.rpc import KeyPage, KeyValue
from tests.support.snapshots.protobuf import encode_varint


def make_key_value(key: bytes, value: bytes = b"", created: int = 1, changed: int = 1, lease: int = 0) -> KeyValue:
    """Return a key-value pair with these revisions."""
    return KeyValue(key, value, created, changed, 1, lease)


@dataclass
class InMemoryKeySpace:
    """Serves pages from a dictionary like a member, and records their size and cost.

    Args:
        largest_page_bytes: The size of the values in the largest page.
        counted_keys: The number of keys that a member would count for all pages.
    """

    data: Mapping[bytes, bytes]
    largest_page_bytes: int = 0
    counted_keys: int = 0
    requests: int = 0

    def page(self, start: bytes, end: bytes | None, limit: int, revision: int, keys_only: bool) -> KeyPage:
        keys = [key for key in sorted(self.data) if start <= key and (end is None or key < end)]
        page = tuple(make_key_value(key, b"" if keys_only else self.data[key]) for key in keys[:limit])
        self.largest_page_bytes = max(self.largest_page_bytes, sum(len(item.value) for item in page))
        self.counted_keys += len(keys)
        self.requests += 1
        return KeyPage(page, len(keys) > limit, revision)

    def read(self, keys: Sequence[bytes], *, revision: int) -> tuple[KeyValue | None, ...]:
        self.largest_page_bytes = max(self.largest_page_bytes, sum(len(self.data.get(key, b"")) for key in keys))
        self.requests += 1
        return tuple(make_key_value(key, self.data[key]) if key in self.data else None for key in keys)


def make_keyspace(data: Mapping[bytes, bytes]) -> Keyspace:
    """Return a keyspace with these values, by key."""
    return Keyspace("test", 1, InMemoryKeySpace(data))


def protobuf_field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    return encode_varint(number << 3 | 2) + encode_varint(len(content)) + content


def protobuf_object(
    name: str, uid: str, *owners: tuple[str, str, str], deleted: int = 0, account: tuple[str, str] | None = None
) -> bytes:
    """Return a built-in object as kube-apiserver stores it. Each owner is a controller's kind, name and UID.

    Args:
        deleted: Unix time at which its deletion was requested, with a grace period of 30 s.
        account: Name and UID of the ServiceAccount whose token it is.
    """
    metadata = protobuf_field(1, name.encode()) + protobuf_field(5, uid.encode()) + b"\x38\x07"  # generation: 7
    for key, value in _annotations(account).items():
        metadata += protobuf_field(12, protobuf_field(1, key.encode()) + protobuf_field(2, value.encode()))
    if deleted:
        metadata += protobuf_field(9, b"\x08" + encode_varint(deleted + 30) + b"\x10\x00") + b"\x50\x1e"
    for kind, owner, owner_uid in owners:
        reference = (
            protobuf_field(1, kind.encode())
            + protobuf_field(3, owner.encode())
            + protobuf_field(4, owner_uid.encode())
            + b"\x30\x01"
        )
        metadata += protobuf_field(13, reference)
    raw = protobuf_field(1, metadata) + protobuf_field(2, b"spec of " + name.encode())
    unknown = protobuf_field(1, protobuf_field(1, b"v1") + protobuf_field(2, b"Pod")) + protobuf_field(2, raw)
    return b"k8s\0" + unknown


_FIELDS: dict[str, Any] = {"f:spec": {"f:containers": {'k:{"name":"main"}': {"f:image": {}}}}}
#: The decoded form of :func:`protobuf_pod`.
POD: dict[str, Any] = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {
        "name": "web",
        "creationTimestamp": "2026-01-01T00:00:00Z",
        "labels": {"app": "web"},
        "managedFields": [{"manager": "helm", "fieldsV1": _FIELDS}],
    },
    "spec": {"containers": [{"name": "main", "image": "shop:1"}], "priority": -1},
}


def protobuf_pod(extra_spec: bytes = b"", kind: bytes = b"Pod") -> bytes:
    """Return :data:`POD` as kube-apiserver stores it; ``extra_spec`` has additional fields of its spec."""
    metadata = (
        protobuf_field(1, b"web") + protobuf_field(2, b"") + protobuf_field(8, b"\x08" + encode_varint(1767225600))
    )
    metadata += protobuf_field(11, protobuf_field(1, b"app") + protobuf_field(2, b"web"))
    metadata += protobuf_field(
        17, protobuf_field(1, b"helm") + protobuf_field(7, protobuf_field(1, json.dumps(_FIELDS).encode()))
    )
    pod_spec = (
        protobuf_field(2, protobuf_field(1, b"main") + protobuf_field(2, b"shop:1"))
        + b"\xc8\x01"
        + encode_varint((1 << 64) - 1)
        + extra_spec
    )
    return (
        b"k8s\0"
        + protobuf_field(1, protobuf_field(1, b"v1") + protobuf_field(2, kind))
        + protobuf_field(2, protobuf_field(1, metadata) + protobuf_field(2, pod_spec))
    )


def protobuf_volume(name: str, claim: str, uid: str, policy: str = "Delete", phase: str = "Bound") -> bytes:
    """Return a PersistentVolume in protobuf.

    Args:
        claim: ``NAMESPACE/NAME``.
        uid: The claim's UID; empty if the volume is only reserved for it.
    """
    namespace, _, claimed = claim.partition("/")
    reference = (
        protobuf_field(1, b"PersistentVolumeClaim")
        + protobuf_field(2, namespace.encode())
        + protobuf_field(3, claimed.encode())
    )
    reference += protobuf_field(4, uid.encode()) if uid else b""
    volume_spec = (
        protobuf_field(2, b"disk of " + name.encode())
        + protobuf_field(4, reference)
        + protobuf_field(5, policy.encode())
    )
    metadata = protobuf_field(1, name.encode()) + protobuf_field(5, b"uid-of-" + name.encode())
    return b"k8s\0" + protobuf_field(
        2,
        protobuf_field(1, metadata)
        + protobuf_field(2, volume_spec)
        + protobuf_field(3, protobuf_field(1, phase.encode())),
    )


def json_claim(name: str, uid: str, bound_to: str, *owners: tuple[str, str, str], deleted: int = 0) -> bytes:
    """Return a PersistentVolumeClaim in JSON, which an API server can also use for built-in resources."""
    document = json.loads(json_object(name, uid, *owners, deleted=deleted))
    return json.dumps({**document, "kind": "PersistentVolumeClaim", "spec": {"volumeName": bound_to}}).encode()


def _annotations(account: tuple[str, str] | None) -> dict[str, str]:
    return {f"kubernetes.io/service-account.{n}": v for n, v in zip(("name", "uid"), account or (), strict=False)}


def json_object(
    name: str, uid: str, *owners: tuple[str, str, str], deleted: int = 0, account: tuple[str, str] | None = None
) -> bytes:
    """Return a custom resource; see :func:`protobuf_object`."""
    references = [{"kind": kind, "name": name, "uid": uid, "controller": True} for kind, name, uid in owners]
    metadata: dict[str, object] = {"name": name, "uid": uid, "ownerReferences": references}
    metadata["annotations"] = _annotations(account)
    if deleted:
        end = datetime.fromtimestamp(deleted + 30, UTC)
        metadata |= {"deletionTimestamp": f"{end:%Y-%m-%dT%H:%M:%SZ}", "deletionGracePeriodSeconds": 30}
    return json.dumps({"kind": "Widget", "metadata": metadata}).encode()
