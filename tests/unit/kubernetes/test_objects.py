"""Values are shown as Kubernetes objects, and changes as fields. tests/component/keys compares with an API server."""

import json
from typing import Any

import pytest

from tasks.data.kubernetes.objects import MAX_OBJECT_DEPTH, MAX_OBJECT_VALUES, decode_kubernetes_object
from tasks.operations.undo.value_text import ValueFormatter, ValueNotShown
from tests.support.keys.key_spaces import POD, protobuf_field, protobuf_pod

KEY, SECRET_KEY = b"/registry/pods/shop/web", b"/registry/secrets/shop/db"


def encode(fields: dict[str, Any], kind: str = "Widget", **trees: Any) -> bytes:
    """An object as JSON; ``trees`` has the fields of each manager."""
    managed = [{"manager": manager, "fieldsV1": tree} for manager, tree in trees.items()]
    return json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"managedFields": managed}, **fields}).encode()


def test_unknown_fields_are_shown_by_number() -> None:
    assert decode_kubernetes_object(protobuf_pod()) == POD
    newer = decode_kubernetes_object(
        protobuf_pod(protobuf_field(900, b"text") + protobuf_field(900, b"\xff") + b"\x88\x38\x07")
    )
    assert newer == {**POD, "spec": {**POD["spec"], "#900": ["text", "/w=="], "#897": [7]}}
    unknown_kind = decode_kubernetes_object(protobuf_pod(kind=b"Future"))
    assert unknown_kind
    assert (unknown_kind["metadata"], sorted(unknown_kind)) == (
        POD["metadata"],
        ["#2", "apiVersion", "kind", "metadata"],
    )


@pytest.mark.parametrize(
    "value",
    [
        protobuf_pod()[:-3],
        protobuf_pod(protobuf_field(2, b"") * MAX_OBJECT_VALUES),
        encode({"spec": [0] * MAX_OBJECT_VALUES}),
        encode({"spec": json.loads("[" * 150 + "]" * 150)}),
        b'{"kind": "Pod"}',
    ],
    ids=["truncated", "many-messages", "many-numbers", "deep", "other-json"],
)
def test_a_value_that_is_damaged_or_exceeds_the_limits_is_no_object(value: bytes) -> None:
    assert decode_kubernetes_object(value) is None


def test_an_object_at_the_limit_of_depth_is_shown_and_compared() -> None:
    depth = MAX_OBJECT_DEPTH - 2
    old, new = (encode({"x": json.loads('{"a":' * depth + leaf + "}" * depth)}) for leaf in "12")
    assert ValueFormatter().format_value(KEY, new).endswith(" a: 2\n")
    assert ValueFormatter().format_change(KEY, old, new).endswith(".a: 1 -> 2\n")


A, B = {"name": "a", "image": "1"}, {"name": "b", "image": "1"}
ITEMS: dict[str, Any] = {"f:x": {".": {}, 'k:{"name":"b"}': {"f:image": {}}}}


@pytest.mark.parametrize(
    ("old", "new", "trees", "lines"),
    [
        (3, 0, {"argo": {"f:x": {}}, "other": {"f:y": {}}}, ["x: 3 -> 0 (argo)"]),
        (3, 0, {"other": {"f:y": {}}}, ["x: 3 -> 0"]),
        ({"a": 1}, {}, {"helm": {"f:x": {}}}, ["x.a: 1 -> (not set)"]),
        ({"a": 1}, {"a": 2}, {"helm": {"f:x": {}}}, ["x.a: 1 -> 2 (helm)"]),
        ({}, {"a": 2}, {"helm": {"f:x": {}}, "vpa": {"f:x": {"f:a": {}}}}, ["x.a: (not set) -> 2 (vpa)"]),
        ([A, B], [A, {**B, "image": "2"}], {"ci": ITEMS}, ['x[b].image: "1" -> "2" (ci)']),
        ([A, B], [B], {}, ['x[a].image: "1" -> (not set)', 'x[a].name: "a" -> (not set)']),
        ([A, B], [B, A], {}, ['x[0].name: "a" -> "b"', 'x[1].name: "b" -> "a"']),
        ("a\nb\nc\n", "a\nB\nc\n", {"edit": {"f:x": {}}}, ["x: (edit)", "  - b", "  + B"]),
        ("a\nb", "b\na", {}, ["x:", "  - a", "  - b", "  + b", "  + a"]),
        (1, 2, {"\x1b[2J\n": {"f:x": {}}}, ["x: 1 -> 2 (\ufffd[2J\ufffd)"]),
    ],
    ids=[
        *("owned", "not-recorded", "removed", "atomic", "most-specific", "item", "item-removed", "reordered"),
        *("lines", "moved-lines", "control-characters"),
    ],
)
def test_changed_fields_are_listed_with_their_managers(old: Any, new: Any, trees: Any, lines: list[str]) -> None:
    text = ValueFormatter().format_change(KEY, encode({"x": old}), encode({"x": new}, **trees))
    assert text == "".join(f"  {line}\n" for line in lines)


@pytest.mark.parametrize(
    "value",
    [
        encode({"data": {"password": "hunter2"}}, "Secret"),
        encode({"metadata": {"annotations": {"copy": "hunter2"}}, "data": "hunter2"}, "Secret"),
        encode({"data": {"password": "hunter2"}}, "Secret")[:-1],
    ],
    ids=["data", "annotation", "damaged"],
)
def test_a_secret_is_shown_only_on_request(value: bytes) -> None:
    def show(formatter: ValueFormatter) -> list[str]:
        pairs = ((b"", value), (value, b"text"), (value, value.replace(b"hunter2", b"hunter3")))
        texts = [formatter.format_change(SECRET_KEY, old, new) for old, new in pairs]
        try:
            return [*texts, formatter.format_value(SECRET_KEY, value)]
        except ValueNotShown:
            return texts

    assert ["hunter" in text for text in show(ValueFormatter(show_secrets=True))] == [True] * 4
    assert [text for text in show(ValueFormatter()) if "hunter" in text or not text] == []


def test_an_encrypted_value_names_its_key() -> None:
    with pytest.raises(ValueNotShown, match="aescbc key1"):
        ValueFormatter(show_secrets=True).format_value(SECRET_KEY, b"k8s:enc:aescbc:v1:key1:xx")


@pytest.mark.parametrize(("count", "lines"), [(1, ["@@ -1 +1,2 @@", " a", "+b"]), (1000, ["+ b"])])
def test_only_a_short_text_gets_a_unified_diff(count: int, lines: list[str]) -> None:
    text = ValueFormatter().format_change(b"/a", b"a\n" * count, b"a\n" * count + b"b\n")
    assert text == "".join(f"  {line}\n" for line in lines)


def test_a_text_that_could_give_commands_to_a_terminal_is_not_shown() -> None:
    assert ValueFormatter().format_value(b"/a", b"a\tb\r\n") == "a\tb\r\n"
    with pytest.raises(ValueNotShown, match="control characters"):
        ValueFormatter().format_value(b"/a", b"\x1b]52;c;eA==\x07")
