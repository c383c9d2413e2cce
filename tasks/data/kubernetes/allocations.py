"""Values that Kubernetes gives to only one object, and the records in which its API server reserves them. Pure.

Node ports are reserved in a bitmap, ``/registry/ranges/servicenodeports``. Up to Kubernetes 1.32, cluster IPs have such
bitmaps too; from 1.34, each has an IPAddress object instead, and 1.33 writes both. The API server reserves a value
before it writes the Service, and never looks at other Services. It compares the records with the Services only every
three minutes (kubernetes/pkg/registry/core/service: allocator, ipallocator and portallocator).

The other values have no such record: controllers take them from the objects. These are the pod CIDRs of Nodes
(pkg/controller/nodeipam), the binding of a volume to a claim (pv_controller.go), and the names of CRDs, which are not
checked again once their status says that they are accepted (naming_controller.go in k8s.io/apiextensions-apiserver).
"""

import base64
import ipaddress
import json
import re
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Literal, NamedTuple

from tasks.base.output.units import replace_unprintable
from tasks.data.kubernetes.keys import parse_kubernetes_metadata
from tasks.data.kubernetes.objects import KubernetesObject, decode_kubernetes_object
from tasks.machines.etcd.rpc import KeyValue

ValueKind = Literal["node port", "cluster IP", "pod CIDR", "volume", "resource name", "kind"]
IpNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network

#: The directories of objects that compete for the same values, below the API server's prefix.
_DIRECTORY_GROUPS = (
    (b"services/specs/", b"ipaddresses/", b"servicecidrs/", b"ranges/"),
    (b"minions/",),
    (b"persistentvolumes/", b"persistentvolumeclaims/"),
    (b"apiextensions.k8s.io/customresourcedefinitions/",),
)
_GROUP_BY_DIRECTORY = {directory: group for group in _DIRECTORY_GROUPS for directory in group}
#: The API server's prefix, the directory, and a name with or without a namespace.
_KEY = re.compile(rb"(.*?/)(%b)(?:[^/]+/)?[^/]+" % b"|".join(map(re.escape, _GROUP_BY_DIRECTORY)), re.DOTALL)
_BITMAP_KEY = re.compile(rb".*/ranges/(?:servicenodeports|serviceips|secondaryserviceips)", re.DOTALL)

_MANAGER_LABEL, _MANAGER = "ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io"
_FAMILY_LABEL = "ipaddress.kubernetes.io/ip-family"
#: The API server refuses larger ranges (maxCIDRBits), and uses only the start of one for IPv6.
_MAX_BITMAP_BITS = 1 << 20
_MAX_IPV6_BITMAP_BITS = 1 << 16


class AllocatedValue(NamedTuple):
    """A value that only one object may have."""

    registry: bytes  # the API server's prefix, with a slash at its end: several clusters may share one etcd
    kind: ValueKind
    text: str

    def __str__(self) -> str:
        return replace_unprintable(f"{self.kind} {self.text}")

    @property
    def ip_address_key(self) -> bytes:
        """The key of the IPAddress that reserves it, if it is a cluster IP."""
        return self.registry + b"ipaddresses/" + self.text.encode()

    @property
    def volume_key(self) -> bytes:
        """The key of the PersistentVolume, if it is a volume."""
        return self.registry + b"persistentvolumes/" + self.text.encode()


class Holder(NamedTuple):
    """The object to which a value is allocated."""

    kind: str
    namespace: str
    name: str
    uid: str = ""  # only of claims: a volume is not bound to a new claim of the same name

    def __str__(self) -> str:
        path = f"{self.namespace}/{self.name}" if self.namespace else self.name
        return replace_unprintable(f"{self.kind} {path}")


@dataclass(frozen=True)
class Bitmap:
    """A RangeAllocation: bit 0 stands for the first port of the range, or the first address after the network's own."""

    range: str  # ``30000-32767`` or ``10.96.0.0/12``
    bits: int = field(repr=False)

    @property
    def kind(self) -> ValueKind:
        """The kind of its values."""
        return "cluster IP" if "/" in self.range else "node port"

    def find_offset(self, value: AllocatedValue) -> int | None:
        """The number of a value's bit; None if the value is not in this range, or if the range is not valid."""
        if value.kind != self.kind:
            return None
        try:
            offset, size = self._locate_port(value) if value.kind == "node port" else self._locate_address(value)
        except ValueError:
            return None
        return offset if 0 <= offset < min(size, _MAX_BITMAP_BITS) else None

    def _locate_port(self, value: AllocatedValue) -> tuple[int, int]:
        first, last = map(int, self.range.split("-"))
        return int(value.text) - first, last - first + 1

    def _locate_address(self, value: AllocatedValue) -> tuple[int, int]:
        network = ipaddress.ip_network(self.range)
        offset = int(ipaddress.ip_address(value.text)) - int(network.network_address) - 1
        if network.version == 4:
            return offset, network.num_addresses - 2
        return offset, min(network.num_addresses, _MAX_IPV6_BITMAP_BITS) - 1

    def with_value(self, value: AllocatedValue, *, is_reserved: bool) -> Bitmap:
        """The same bitmap with the bit of a value set or cleared; unchanged if the value is not in its range."""
        offset = self.find_offset(value)
        if offset is None:
            return self
        bit = 1 << offset
        return replace(self, bits=self.bits | bit if is_reserved else self.bits & ~bit)

    def encode(self) -> bytes:
        """The value of its key. The API server reads JSON too, and writes protobuf again with its next change."""
        data = base64.b64encode(self.bits.to_bytes((self.bits.bit_length() + 7) // 8)).decode()
        document = {"kind": "RangeAllocation", "apiVersion": "v1", "metadata": {}, "range": self.range, "data": data}
        return json.dumps(document).encode()


class IpReservation(NamedTuple):
    """An IPAddress object of the API server's own allocator."""

    api_version: str
    service: Holder


@dataclass(frozen=True)
class Allocations:
    """What one key says about allocated values; nothing if it is damaged, or of another kind than its key suggests."""

    mod_revision: int = 0
    holders: Mapping[AllocatedValue, Holder] = field(default_factory=dict)
    service_cidrs: tuple[IpNetwork, ...] = ()
    bitmap: Bitmap | None = None
    ip_reservation: IpReservation | None = None
    is_encrypted: bool = False


def list_competing_prefixes(key: bytes) -> tuple[bytes, ...]:
    """The prefixes of all objects that may have the same values as this one; none if its kind has no such values."""
    match = _KEY.fullmatch(key)
    return tuple(match[1] + directory for directory in _GROUP_BY_DIRECTORY[match[2]]) if match else ()


def parse_allocations(item: KeyValue) -> Allocations:
    """Read the allocated values, ranges and reservations in a key."""
    match = _KEY.fullmatch(item.key)
    document = decode_kubernetes_object(item.value) if match else None
    if match is None or document is None:
        is_encrypted = bool(match and parse_kubernetes_metadata(item.value).encrypted)
        return Allocations(item.mod_revision, is_encrypted=is_encrypted)
    kind, parse = _PARSERS[match[2]]
    try:
        allocations = parse(document, match[1]) if document["kind"] == kind else Allocations()
    except ValueError, TypeError, AttributeError, LookupError:
        allocations = Allocations()  # it only looked like such an object
    return replace(allocations, mod_revision=item.mod_revision)


def is_allocator_record(item: KeyValue, *, exists: bool) -> bool:
    """Whether a key must not get an earlier value, because it reserves the values of the Services that exist now.

    An old bitmap would free the values of newer Services, and the API server deletes an IPAddress without its Service.

    Args:
        exists: Whether the cluster has the key. Without a bitmap, no value can be allocated, so that is restored.
    """
    if _BITMAP_KEY.fullmatch(item.key):
        allocations = parse_allocations(item)
        return exists and (allocations.bitmap is not None or allocations.is_encrypted)
    return b"/ipaddresses/" in item.key and parse_allocations(item).ip_reservation is not None


def encode_ip_address(value: AllocatedValue, reservation: IpReservation) -> bytes:
    """Create the IPAddress that reserves a cluster IP, as the API server does.

    It has to be new. The API server deletes one whose Service does not have that IP yet, unless it is only seconds old,
    and younger than that Service (syncIPAddress in repairip.go). Times have whole seconds, so it is rounded up.
    """
    created = datetime.now(UTC) + timedelta(seconds=1)
    metadata = {
        "name": value.text,
        "uid": str(uuid.uuid4()),
        "creationTimestamp": f"{created:%Y-%m-%dT%H:%M:%SZ}",
        "labels": {_FAMILY_LABEL: f"IPv{ipaddress.ip_address(value.text).version}", _MANAGER_LABEL: _MANAGER},
    }
    parent = {"resource": "services", "namespace": reservation.service.namespace, "name": reservation.service.name}
    document = {"kind": "IPAddress", "apiVersion": reservation.api_version, "metadata": metadata}
    return json.dumps({**document, "spec": {"parentRef": parent}}).encode()


def _identify(kind: str, reference: Mapping[str, object], *, with_uid: bool = False) -> Holder:
    """The object that metadata or a reference names."""
    uid = str(reference.get("uid", "")) if with_uid else ""
    return Holder(kind, str(reference.get("namespace", "")), str(reference["name"]), uid)


def _parse_cluster_ip(registry: bytes, text: str) -> AllocatedValue:
    return AllocatedValue(registry, "cluster IP", str(ipaddress.ip_address(text)))


def _parse_service(document: KubernetesObject, registry: bytes) -> Allocations:
    spec = document["spec"]
    ports = [port.get("nodePort") for port in spec.get("ports") or ()] + [spec.get("healthCheckNodePort")]
    addresses = spec.get("clusterIPs") or [spec.get("clusterIP")]
    values = [AllocatedValue(registry, "node port", str(int(port))) for port in ports if port]
    values += [_parse_cluster_ip(registry, address) for address in addresses if address and address != "None"]
    return Allocations(holders=dict.fromkeys(values, _identify("Service", document["metadata"])))


def _parse_ip_address(document: KubernetesObject, registry: bytes) -> Allocations:
    metadata = document["metadata"]
    if (metadata.get("labels") or {}).get(_MANAGER_LABEL) != _MANAGER:  # another controller has taken this address
        return Allocations(holders={_parse_cluster_ip(registry, metadata["name"]): _identify("IPAddress", metadata)})
    service = _identify("Service", document["spec"]["parentRef"])
    return Allocations(ip_reservation=IpReservation(document["apiVersion"], service))


def _parse_service_cidr(document: KubernetesObject, registry: bytes) -> Allocations:
    return Allocations(service_cidrs=tuple(map(ipaddress.ip_network, document["spec"]["cidrs"])))


def _parse_bitmap(document: KubernetesObject, registry: bytes) -> Allocations:
    bits = int.from_bytes(base64.b64decode(document.get("data") or ""))
    return Allocations(bitmap=Bitmap(str(document["range"]), bits))


def _parse_node(document: KubernetesObject, registry: bytes) -> Allocations:
    spec = document["spec"]
    cidrs = spec.get("podCIDRs") or [spec.get("podCIDR")]
    values = [AllocatedValue(registry, "pod CIDR", str(cidr)) for cidr in cidrs if cidr]
    return Allocations(holders=dict.fromkeys(values, _identify("Node", document["metadata"])))


def _parse_volume(document: KubernetesObject, registry: bytes) -> Allocations:
    claim = document["spec"].get("claimRef")
    if not claim:
        return Allocations()
    volume = AllocatedValue(registry, "volume", str(document["metadata"]["name"]))
    return Allocations(holders={volume: _identify("PersistentVolumeClaim", claim, with_uid=True)})


def _parse_claim(document: KubernetesObject, registry: bytes) -> Allocations:
    if document["status"].get("phase") != "Bound":
        return Allocations()
    volume = AllocatedValue(registry, "volume", str(document["spec"]["volumeName"]))
    return Allocations(holders={volume: _identify("PersistentVolumeClaim", document["metadata"], with_uid=True)})


def _parse_crd(document: KubernetesObject, registry: bytes) -> Allocations:
    group, names = document["spec"]["group"], document["status"]["acceptedNames"]
    resources = [names.get("plural"), names.get("singular"), *(names.get("shortNames") or ())]
    kinds = [names.get("kind"), names.get("listKind")]
    values = [AllocatedValue(registry, "kind", f"{kind}.{group}") for kind in kinds if kind]
    values += [AllocatedValue(registry, "resource name", f"{name}.{group}") for name in resources if name]
    return Allocations(holders=dict.fromkeys(values, _identify("CustomResourceDefinition", document["metadata"])))


#: For each directory, the kind of its objects, and the function that reads one with the API server's prefix.
_PARSERS: Mapping[bytes, tuple[str, Callable[[KubernetesObject, bytes], Allocations]]] = {
    b"services/specs/": ("Service", _parse_service),
    b"ipaddresses/": ("IPAddress", _parse_ip_address),
    b"servicecidrs/": ("ServiceCIDR", _parse_service_cidr),
    b"ranges/": ("RangeAllocation", _parse_bitmap),
    b"minions/": ("Node", _parse_node),
    b"persistentvolumes/": ("PersistentVolume", _parse_volume),
    b"persistentvolumeclaims/": ("PersistentVolumeClaim", _parse_claim),
    b"apiextensions.k8s.io/customresourcedefinitions/": ("CustomResourceDefinition", _parse_crd),
}
