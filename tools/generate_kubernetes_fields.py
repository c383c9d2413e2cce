"""Generate the table with which Kubernetes objects are decoded: ``make kubernetes-fields``. Needs Go.

Numbers, JSON names and inlining come from the struct tags of the Go modules k8s.io/api and k8s.io/apimachinery. Types
come from their ``generated.proto``, since those in the tags are often wrong. :mod:`tasks.data.kubernetes.objects`
explains the format of the table.
"""

import json
import re
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

from pydantic_core import from_json

from tasks.data.kubernetes.objects import FIELD_TABLE_PATH, SCALAR_TYPES, decode_kubernetes_object

#: Oldest first; v0.34 belongs to Kubernetes 1.34. Old releases add the kinds and fields that were removed since.
RELEASES = ("v0.24.3", "v0.28.6", "v0.31.14", "v0.34.13", "v0.37.4")

#: Fields by number: JSON name, type, and rule.
Fields = dict[int, tuple[str, str, str]]

_GO_STRUCT = re.compile(r"^type (\w+) struct \{\n(.*?)^\}", re.MULTILINE | re.DOTALL)
_GO_OTHER_VERSION = re.compile(r"^type (\w+) (v\d\w*)\.(\w+)$", re.MULTILINE)
_GO_FIELD = re.compile(r"^\t(?:\w+ +)?([\w.*\[\]]+) +`(.*?)`", re.MULTILINE)
_PROTO_MESSAGE = re.compile(r"^message (\w+) \{\n(.*?)^\}", re.MULTILINE | re.DOTALL)
_PROTO_FIELD = re.compile(r"^  (optional |repeated |map<string, )([\w.]+)>? \w+ = (\d+);", re.MULTILINE)
_TYPE_PREFIXES = {"optional ": "", "repeated ": "[]", "map<string, ": "{}"}
_OBJECT_META = "meta.v1.ObjectMeta"


def download_module(module: str, release: str) -> Path:
    """Return the directory with the sources of a Go module; it is downloaded if it is not in Go's cache."""
    command = ["go", "mod", "download", "-json", f"{module}@{release}"]
    output = subprocess.run(command, cwd=tempfile.gettempdir(), check=True, stdout=subprocess.PIPE).stdout  # noqa: S603
    return Path(from_json(output)["Dir"])


def read_messages(package: Path) -> Iterator[tuple[str, Fields]]:
    """Yield the name and the fields of each message of a Go package, such as ``apps/v1``."""
    prefix = ".".join(package.parts[-2:])
    structs = _read_structs(package)
    for name, body in _PROTO_MESSAGE.findall((package / "generated.proto").read_text()):
        types = {
            int(number): _TYPE_PREFIXES[label] + _shorten_type(proto_type, prefix)
            for label, proto_type, number in _PROTO_FIELD.findall(body)
        }
        if name in structs or not types:
            yield f"{prefix}.{name}", dict(_read_fields(structs.get(name, ""), types))
        else:  # a list with a name of its own, such as ExtraValue: JSON has only its items
            yield f"{prefix}.{name}", {1: ("", types[1], "only")}


def _read_structs(package: Path) -> dict[str, str]:
    """Return the body of each struct by name, including those defined as the struct of another version."""
    source = "".join(path.read_text() for path in sorted(package.glob("*.go")))
    structs = dict(_GO_STRUCT.findall(source))
    for name, version, original_name in _GO_OTHER_VERSION.findall(source):
        structs[name] = _read_structs(package.with_name(version)).get(original_name, "")
    return structs


def _shorten_type(proto_type: str, prefix: str) -> str:
    if proto_type in SCALAR_TYPES:
        return proto_type
    name = ".".join(proto_type.split(".")[-3:]) if "." in proto_type else f"{prefix}.{proto_type}"
    short_name = name.rpartition(".")[2]
    is_from_api = proto_type.lstrip(".").startswith("k8s.io.api.") or ("." not in proto_type and prefix != "meta.v1")
    return short_name if short_name in SCALAR_TYPES and not is_from_api else name


def _read_fields(struct: str, types: dict[int, str]) -> Iterator[tuple[int, tuple[str, str, str]]]:
    for go_type, tags in _GO_FIELD.findall(struct):
        json_tag, protobuf_tag = re.search(r'json:"(.*?)"', tags), re.search(r'protobuf:"\w+,(\d+)', tags)
        if not json_tag or not protobuf_tag or int(protobuf_tag[1]) not in types:
            continue
        number, (name, *options) = int(protobuf_tag[1]), json_tag[1].split(",")
        yield number, (name, types[number], _choose_rule(name, go_type, types[number], options))


def _choose_rule(name: str, go_type: str, field_type: str, options: list[str]) -> str:
    """Return how Go's encoding/json treats a field that is empty or not set."""
    if not name:
        return "inline"
    if "omitzero" in options:
        return "omit"
    can_be_nil = go_type.startswith("*") or field_type.startswith(("[]", "{}")) or field_type == "bytes"
    if "omitempty" not in options:
        return "null" if can_be_nil else ""
    is_plain_value = field_type in ("string", "bytes", "bool", "int32", "int64") and not go_type.startswith("*")
    return "omit" if is_plain_value else ""


def read_kinds(package: Path, messages: dict[str, Fields]) -> Iterator[tuple[str, str]]:
    """Yield ``apiVersion kind`` and the message of each kind of object that a Go package registers."""
    registration = (package / "register.go").read_text()
    (group,) = re.findall(r'const GroupName = "(.*)"', registration)
    api_version = f"{group}/{package.name}".lstrip("/")
    for kind in re.findall(r"&(\w+)\{\}", registration):
        message = f"{package.parent.name}.{package.name}.{kind}"
        if any(field_type == _OBJECT_META for _, field_type, _ in messages.get(message, {}).values()):
            yield f"{api_version} {kind}", message


def merge_releases() -> tuple[dict[str, str], dict[str, Fields]]:
    """Return the kinds and the messages of all releases. If they disagree about a field, the newest is right."""
    kinds, messages = dict[str, str](), dict[str, Fields]()
    for release in RELEASES:
        packages = sorted(path.parent for path in download_module("k8s.io/api", release).glob("*/*/generated.proto"))
        for package in (download_module("k8s.io/apimachinery", release) / "pkg/apis/meta/v1", *packages):
            for name, fields in read_messages(package):
                messages[name] = _make_optional(messages.get(name, {})) | fields
        for package in packages:
            kinds.update(read_kinds(package, messages))
    return kinds, messages


def _make_optional(fields: Fields) -> Fields:
    """A field that a newer release has removed must not be shown as null in its objects."""
    return {number: (name, type_, "" if rule == "null" else rule) for number, (name, type_, rule) in fields.items()}


def find_used_messages(kinds: dict[str, str], messages: dict[str, Fields]) -> set[str]:
    """Return the names of the messages that objects of these kinds can contain."""
    used, pending = set[str](), set(kinds.values())
    while pending:
        used |= pending
        types = {field_type.lstrip("[]{}") for name in pending for _, field_type, _ in messages[name].values()}
        pending = types - used - SCALAR_TYPES
    return used


def format_table(kinds: dict[str, str], messages: dict[str, Fields]) -> str:
    """Format the table as JSON, with one line for each kind and each message."""
    kind_lines = [f"{json.dumps(kind)}: {json.dumps(message)}" for kind, message in sorted(kinds.items())]
    message_lines = []
    for name in sorted(find_used_messages(kinds, messages)):
        fields = {number: ",".join(field).rstrip(",") for number, field in sorted(messages[name].items())}
        message_lines.append(f"{json.dumps(name)}: {json.dumps(fields, separators=(',', ':'))}")
    header = json.dumps(f"by `make kubernetes-fields`, from k8s.io/api {', '.join(RELEASES)} (Apache License 2.0)")
    kinds_text, messages_text = ",\n".join(kind_lines), ",\n".join(message_lines)
    return f'{{"generated": {header},\n"kinds": {{\n{kinds_text}\n}},\n"messages": {{\n{messages_text}\n}}}}\n'


def verify_table(kinds: Collection[str]) -> None:
    """Decode the samples of the newest release, in which every field is set, and compare them with their JSON.

    Raises:
        SystemExit: One of them differs.
    """
    samples = download_module("k8s.io/api", RELEASES[-1]) / "testdata/HEAD"
    verified_count = 0
    for path in sorted(samples.glob("*.pb")):
        expected = from_json(path.with_suffix(".json").read_bytes())
        if f"{expected.get('apiVersion')} {expected.get('kind')}" not in kinds:
            continue
        if decode_kubernetes_object(path.read_bytes()) != expected:
            raise SystemExit(f"with the new table, {path} is not decoded to the JSON next to it")
        verified_count += 1
    print(f"{FIELD_TABLE_PATH}: {len(kinds)} kinds, verified with {verified_count} samples")  # noqa: T201


def main() -> None:
    """Write the table, and verify it."""
    kinds, messages = merge_releases()
    FIELD_TABLE_PATH.write_text(format_table(kinds, messages))
    verify_table(kinds)


if __name__ == "__main__":
    main()
