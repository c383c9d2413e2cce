"""Values, and their changes, as text for the operator: Kubernetes objects as kubectl shows them, others as they are."""

import difflib
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import yaml

from tasks.base.output.units import replace_unprintable
from tasks.data.kubernetes.keys import (
    DEFAULT_KUBERNETES_PREFIX,
    KUBERNETES_PROTOBUF_MAGIC,
    parse_kubernetes_key,
    parse_kubernetes_metadata,
)
from tasks.data.kubernetes.object_changes import UNSET, FieldChange, find_field_changes
from tasks.data.kubernetes.objects import KubernetesObject, decode_kubernetes_object

_PUBLIC_SECRET_FIELDS = ("apiVersion", "kind", "metadata", "type", "immutable")
#: These could give commands to a terminal.
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0e-\x1f\x7f-\x9f]")
#: difflib takes up to cubic time: minutes for a value of 30 KB.
_MAX_UNIFIED_DIFF_LINES = 300


class ValueNotShown(ValueError):
    """A value can't be shown as text; the message says why."""


@dataclass(frozen=True)
class _HiddenValue:
    """A part of a Secret: it can be compared, but not printed."""

    value: Any = field(repr=False)

    def __str__(self) -> str:
        return "(hidden)"


class _ObjectDumper(yaml.SafeDumper):
    """Writes texts of several lines as blocks, as kubectl does."""

    def represent_text(self, value: object) -> yaml.ScalarNode:
        """Represent a string, or a hidden value."""
        text = str(value)
        return self.represent_scalar("tag:yaml.org,2002:str", text, style="|" if "\n" in text else None)


_ObjectDumper.add_representer(str, _ObjectDumper.represent_text)
_ObjectDumper.add_representer(_HiddenValue, _ObjectDumper.represent_text)


@dataclass(frozen=True)
class ValueFormatter:
    """Formats values. Each text ends with a line break, unless it is empty."""

    show_secrets: bool = False
    registry: str = DEFAULT_KUBERNETES_PREFIX  # kube-apiserver's --etcd-prefix

    def format_value(self, key: bytes, value: bytes, revision: int = 0) -> str:
        """Format an object as ``kubectl get -o yaml`` does, or else the value as text.

        Args:
            revision: The revision of the value's last change; 0 to leave out ``resourceVersion``.

        Raises:
            ValueNotShown: It is encrypted, is neither an object nor text, or is a Secret that can't be decoded.
        """
        if document := self._decode_object(value, revision):
            document["metadata"].pop("managedFields", None)
            return yaml.dump(document, Dumper=_ObjectDumper, allow_unicode=True, width=1 << 30)
        text = self._decode_text(key, value)
        return text if text.endswith("\n") else f"{text}\n"

    def format_change(self, key: bytes, old: bytes, new: bytes) -> str:
        """Format the changed fields of an object, or else a unified diff of the texts, or why neither can be shown.

        Args:
            old: Empty if the key did not exist.

        Returns:
            Indented lines.
        """
        try:
            lines = list(self._iter_change_lines(key, old, new))
        except ValueNotShown as reason:
            lines = [f"not shown: {reason}"]
        return "".join(f"  {replace_unprintable(line.expandtabs())}\n" for line in lines)

    def _iter_change_lines(self, key: bytes, old: bytes, new: bytes) -> Iterator[str]:
        old_object = self._decode_object(old) if old else {"metadata": {}}
        if old_object and (new_object := self._decode_object(new)):
            for change in find_field_changes(old_object, new_object):
                yield from _format_field(change)
        else:
            old_lines, new_lines = (self.format_value(key, value).splitlines() if value else [] for value in (old, new))
            yield from _diff_texts(old_lines, new_lines)

    def _decode_object(self, value: bytes, revision: int = 0) -> KubernetesObject | None:
        document = decode_kubernetes_object(value, revision)
        if document and document["kind"] == "Secret" and not self.show_secrets:
            return _hide_secret_values(document)
        return document

    def _decode_text(self, key: bytes, value: bytes) -> str:
        if encryption_key := parse_kubernetes_metadata(value).encrypted:
            raise ValueNotShown(f"the API server has encrypted the value ({encryption_key})")
        if value.startswith(KUBERNETES_PROTOBUF_MAGIC):
            raise ValueNotShown("the value is a Kubernetes object that is damaged or too large")
        object_name = parse_kubernetes_key(key, self.registry)
        if value and object_name and object_name.resource == "secrets" and not self.show_secrets:
            raise ValueNotShown("the value is a Secret that can't be decoded; --show-secrets prints it")
        try:
            text = value.decode()
        except UnicodeDecodeError:
            raise ValueNotShown("the value is not text") from None
        if _CONTROL_CHARACTER.search(text):
            raise ValueNotShown("the value has control characters")
        return text


def _hide_secret_values(secret: KubernetesObject) -> KubernetesObject:
    """Annotations are hidden too: ``kubectl apply`` and other tools store a copy of the data in one."""
    document = {name: value if name in _PUBLIC_SECRET_FIELDS else _hide(value) for name, value in secret.items()}
    if annotations := secret["metadata"].get("annotations"):
        document["metadata"] = {**secret["metadata"], "annotations": _hide(annotations)}
    return document


def _hide(value: Any) -> Any:
    """Hide a value; the names in a map stay visible."""
    return {name: _HiddenValue(item) for name, item in value.items()} if type(value) is dict else _HiddenValue(value)


def _format_field(change: FieldChange) -> Iterator[str]:
    """Yield ``spec.replicas: 3 -> 0 (argocd-controller)``; for a text of several lines, the lines that differ."""
    managers = f" ({', '.join(change.managers)})" if change.managers else ""
    old, new = change.old, change.new
    if isinstance(old, str) and isinstance(new, str) and "\n" in old and "\n" in new:
        yield f"{change.path}:{managers}"
        yield from (f"  {line}" for line in _compare_lines(old.split("\n"), new.split("\n")))
    else:
        yield f"{change.path}: {_format_field_value(old)} -> {_format_field_value(new)}{managers}"


def _format_field_value(value: Any) -> str:
    if value is UNSET:
        return "(not set)"
    return str(value) if isinstance(value, _HiddenValue) else json.dumps(value, ensure_ascii=False, default=str)


def _diff_texts(old: Sequence[str], new: Sequence[str]) -> list[str]:
    """A unified diff without file names; for long texts, only the lines that differ."""
    if old != new and max(len(old), len(new)) > _MAX_UNIFIED_DIFF_LINES:
        return _compare_lines(old, new)
    return list(islice(difflib.unified_diff(old, new, lineterm=""), 2, None))


def _compare_lines(old: Sequence[str], new: Sequence[str]) -> list[str]:
    """The removed lines, then the added ones; all lines if some have moved. Unlike difflib, it takes linear time."""
    kept_old, removed = _split_by_presence(old, new)
    kept_new, added = _split_by_presence(new, old)
    if kept_old != kept_new or not (removed or added):
        removed, added = list(old), list(new)
    return [*(f"- {line}" for line in removed), *(f"+ {line}" for line in added)]


def _split_by_presence(lines: Sequence[str], other_lines: Sequence[str]) -> tuple[list[str], list[str]]:
    """The lines that the other text has too, and those that it lacks.

    Lines that occur several times, such as a closing bracket, are not in the first list: they can't show a move.
    """
    counts, other_counts = Counter(lines), Counter(other_lines)
    common = [line for line in lines if counts[line] == other_counts[line] == 1]
    return common, list((counts - other_counts).elements())
