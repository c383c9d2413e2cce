"""Decode the values of Kubernetes in etcd to the objects that its API returns.

Custom resources are JSON. Built-in ones are protobuf, which has numbers instead of names. ``kubernetes_fields.json``,
from ``make kubernetes-fields``, has the message of each kind, and for each field of a message ``NAME,TYPE[,RULE]``:

* The type is a message or one of :data:`SCALAR_TYPES`; with ``[]`` before it a list of them, with ``{}`` a map.
* Rule ``omit``: the field is left out if it is empty or 0. ``null``: it is null if it is not set. ``inline``: its
  fields belong to the outer message. ``only``: its value replaces the message.

Whoever can write to etcd chooses the input, so its size, depth and number of values are limited.
"""

import base64
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from pydantic_core import from_json

from tasks.base.protobuf_fields import iter_protobuf_fields, read_varint
from tasks.data.kubernetes.keys import KUBERNETES_PROTOBUF_MAGIC

#: An object as in JSON, with ``apiVersion``, ``kind`` and ``metadata``.
KubernetesObject = dict[str, Any]

FIELD_TABLE_PATH = Path(__file__).with_name("kubernetes_fields.json")

#: etcd accepts 1.5 MiB by default, and warns about a limit above 10 MiB.
MAX_OBJECT_BYTES = 10 << 20
#: Levels of an object. Comparing and printing it is recursive, and Python's stack has 1,000 frames.
MAX_OBJECT_DEPTH = 100
#: Values in an object: strings, numbers, lists and maps. Two bytes of input are enough for one.
MAX_OBJECT_VALUES = 200_000

_VARINT, _LENGTH_DELIMITED = 0, 2  # protobuf's wire types
_OBJECT_META = "meta.v1.ObjectMeta"


def decode_kubernetes_object(value: bytes, revision: int = 0) -> KubernetesObject | None:
    """Decode a value. Fields that are not in the table have their number as name, such as ``#42``.

    Unlike the API server, it neither converts the object to another version nor adds the defaults of newer releases.

    Args:
        revision: The revision of the value's last change, which the API shows as ``resourceVersion``; 0 to leave that
            out.

    Returns:
        None if the value is not an object, is encrypted or damaged, or exceeds the limits.
    """
    if len(value) > MAX_OBJECT_BYTES:
        return None
    document: Any
    try:
        if value.startswith(KUBERNETES_PROTOBUF_MAGIC):
            document = _ProtobufDecoder().decode_object(value.removeprefix(KUBERNETES_PROTOBUF_MAGIC))
        else:
            document = _decode_json(value) if value.startswith(b"{") else None
    except ValueError, OverflowError:
        return None
    if not _is_object(document) or not _is_within_limits(document):
        return None
    if revision:
        document["metadata"]["resourceVersion"] = str(revision)
    return dict(document)


def get_field(document: Any, *path: str) -> Any:
    """A nested field of a decoded object; None if it is not set, or if the object has another structure."""
    for name in path:
        document = document.get(name) if isinstance(document, dict) else None
    return document


def get_items(document: Any, *path: str) -> list[Any]:
    """As :func:`get_field`, for a list; empty if there is none."""
    items = get_field(document, *path)
    return items if isinstance(items, list) else []


def list_built_in_kinds() -> list[tuple[str, str]]:
    """Group and kind of all that Kubernetes itself defines; the core group is empty."""
    names = (name.partition(" ") for name in _load_table()["kinds"])
    return [(api.rpartition("/")[0], kind) for api, _, kind in names]


def is_built_in_kind(group: str, kind: str) -> bool:
    """Whether Kubernetes itself defines a kind. Only its own groups may have no dot."""
    groups = {known_group for known_group, known_kind in list_built_in_kinds() if known_kind == kind}
    return group in groups or (bool(groups) and "." not in group)


def _is_object(document: Any) -> bool:
    types = {"apiVersion": str, "kind": str, "metadata": dict}
    return isinstance(document, dict) and all(isinstance(document.get(name), type_) for name, type_ in types.items())


def _is_within_limits(document: Any) -> bool:
    level, value_count = [document], 0
    for _ in range(MAX_OBJECT_DEPTH):
        containers = [node.values() if isinstance(node, dict) else node for node in level if type(node) in (dict, list)]
        value_count += sum(map(len, containers))
        if value_count > MAX_OBJECT_VALUES:
            return False
        level = [child for container in containers for child in container]
    return not level


def _decode_json(data: bytes) -> Any:
    return from_json(data, allow_inf_nan=False) if data else None


def _read_fields(message: bytes, *numbers: int) -> list[bytes]:
    """The last content of each of these fields; empty for one that is not there."""
    contents = {number: content for number, _, content in iter_protobuf_fields(message) if number in numbers}
    return [contents.get(number, b"") for number in numbers]


def _decode_integer(data: bytes) -> int:
    """Negative numbers are stored in 64 bits, also those of 32 bits."""
    try:
        number = read_varint(data, 0)[0] if data else 0
    except IndexError:
        raise ValueError("not a number") from None
    return number - (1 << 64) if number >> 63 else number


def _decode_text(data: bytes) -> str:
    return data.decode(errors="replace")


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _decode_time(message: bytes, timespec: str) -> str | None:
    if not message:
        return None
    seconds, nanoseconds = map(_decode_integer, _read_fields(message, 1, 2))
    time = datetime.fromtimestamp(0, UTC) + timedelta(seconds=seconds, microseconds=nanoseconds // 1000)
    return time.isoformat(timespec=timespec).replace("+00:00", "Z")


def _decode_int_or_string(message: bytes) -> int | str:
    is_string, number, text = _read_fields(message, 1, 2, 3)
    return _decode_text(text) if _decode_integer(is_string) else _decode_integer(number)


def _decode_embedded_json(message: bytes) -> Any:
    (data,) = _read_fields(message, 1)
    try:
        return _decode_json(data)
    except ValueError:
        return _encode_base64(data)


#: Protobuf's own types, and the messages that have another form in JSON (MarshalJSON in k8s.io/apimachinery).
_SCALAR_DECODERS: Mapping[str, Callable[[bytes], Any]] = {
    "string": _decode_text,
    "bytes": _encode_base64,
    "bool": lambda data: bool(_decode_integer(data)),
    "int32": _decode_integer,
    "int64": _decode_integer,
    "Time": lambda message: _decode_time(message, "seconds"),
    "MicroTime": lambda message: _decode_time(message, "microseconds"),
    "Quantity": lambda message: _decode_text(*_read_fields(message, 1)),
    "IntOrString": _decode_int_or_string,
    "FieldsV1": _decode_embedded_json,
    "RawExtension": _decode_embedded_json,
}
SCALAR_TYPES = frozenset(_SCALAR_DECODERS)
_VARINT_TYPES = ("bool", "int32", "int64")


class _Field(NamedTuple):
    name: str
    type: str
    rule: str = ""

    @property
    def item_type(self) -> str:
        """The type without ``[]`` or ``{}``."""
        return self.type.lstrip("[]{}")

    @property
    def wire_type(self) -> int:
        """Kubernetes does not pack lists of numbers."""
        return _VARINT if self.type.removeprefix("[]") in _VARINT_TYPES else _LENGTH_DELIMITED


@cache
def _load_table() -> Any:
    return from_json(FIELD_TABLE_PATH.read_bytes())


@cache
def _get_message_fields(message_type: str) -> Mapping[int, _Field]:
    """Return the fields of a message; for a kind that is not in the table, only the metadata is known."""
    fields = _load_table()["messages"].get(message_type, {"1": f"metadata,{_OBJECT_META}"})
    return {int(number): _Field(*text.split(",")) for number, text in fields.items()}


@dataclass
class _ProtobufDecoder:
    """Decodes one object. Its methods raise ValueError if the data is damaged, or exceeds the limits."""

    value_count: int = 0

    def decode_object(self, envelope: bytes) -> KubernetesObject:
        """Decode a ``runtime.Unknown`` (k8s.io/apimachinery: pkg/runtime/generated.proto)."""
        type_meta, message = _read_fields(envelope, 1, 2)
        api_version, kind = map(_decode_text, _read_fields(type_meta, 1, 2))
        message_type = _load_table()["kinds"].get(f"{api_version} {kind}", "")
        return {"apiVersion": api_version, "kind": kind, **self._decode_value(message, message_type, 0)}

    def _decode_value(self, data: bytes, value_type: str, depth: int) -> Any:
        if value_type in _SCALAR_DECODERS:
            return _SCALAR_DECODERS[value_type](data)
        fields = _get_message_fields(value_type)
        document: dict[str, Any] = {field.name: None for field in fields.values() if field.rule == "null"}
        self._count_values(len(document), depth)
        contents_by_field: dict[_Field, list[bytes]] = {}
        for number, wire_type, content in iter_protobuf_fields(data):
            self._count_values(1, depth)
            field = fields.get(number)
            if field and field.wire_type == wire_type:
                contents_by_field.setdefault(field, []).append(content)
            else:
                document.setdefault(f"#{number}", []).append(_decode_unknown(wire_type, content))
        for field, contents in contents_by_field.items():
            value = self._decode_field(field, contents, depth + 1)
            if field.rule == "only":
                return value
            if field.rule == "inline":
                document.update(value)
            elif value or field.rule != "omit":
                document[field.name] = value
        return document

    def _decode_field(self, field: _Field, contents: list[bytes], depth: int) -> Any:
        if field.type.startswith("{}"):
            entries = (_read_fields(content, 1, 2) for content in contents)
            return {_decode_text(key): self._decode_value(item, field.item_type, depth) for key, item in entries}
        if field.type.startswith("[]"):
            return [self._decode_value(content, field.item_type, depth) for content in contents]
        return self._decode_value(contents[-1], field.item_type, depth)

    def _count_values(self, count: int, depth: int) -> None:
        self.value_count += count
        if self.value_count > MAX_OBJECT_VALUES or depth > MAX_OBJECT_DEPTH:
            raise ValueError("too many values or levels")


def _decode_unknown(wire_type: int, content: bytes) -> int | str:
    """Without its type, a field is a number, a printable text, or else bytes in base64."""
    if wire_type == _VARINT:
        return _decode_integer(content)
    text = _decode_text(content)
    return text if text.isprintable() and "\ufffd" not in text else _encode_base64(content)
