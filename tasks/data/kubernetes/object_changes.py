"""The fields that differ between two versions of a Kubernetes object, and which program has written each. Pure.

The API server records in ``metadata.managedFields`` which manager owns each field. A manager that changes a field
becomes its only owner (kubernetes.io/docs/reference/using-api/server-side-apply). The fields of a manager are a tree:
``f:NAME`` is a field, ``k:{"name":"web"}`` the item of a list with these values, and a leaf owns all that is below it.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, zip_longest
from typing import Any, NamedTuple

from pydantic_core import from_json

from tasks.data.kubernetes.objects import KubernetesObject

#: Fields of the metadata that change with every write, or with every change of the spec.
_BOOKKEEPING_FIELDS = ("managedFields", "resourceVersion", "generation")
#: Fields that identify the items of a list; the first one that is unique is used.
_IDENTITY_FIELDS = ("name", "type", "mountPath", "containerPort", "port", "ip", "key")
#: Limits that keep the time and the output proportional to the size of the objects.
_MAX_PATH_LENGTH, _MAX_MANAGER_LENGTH, _MAX_MANAGERS, _MAX_ITEM_KEY_LENGTH = 300, 128, 32, 1000

#: The value of a field that is not set.
UNSET = sentinel("UNSET")


@dataclass(frozen=True)
class FieldChange:
    """A field that was set, changed or removed."""

    path: str  # such as spec.template.spec.containers[web].image
    old: Any  # as in JSON, or UNSET
    new: Any
    managers: tuple[str, ...] = ()  # the programs that have written it; empty if that is not recorded


class _Owner(NamedTuple):
    manager: str
    fields: dict[str, Any]  # the part of its tree for the field that is being compared


def find_field_changes(old: KubernetesObject, new: KubernetesObject) -> Iterator[FieldChange]:
    """Yield the fields that differ, in the order of their names. No manager is recorded for a removed field."""
    return _compare(_drop_bookkeeping(old), _drop_bookkeeping(new), "", _read_owners(new))


def _drop_bookkeeping(document: KubernetesObject) -> KubernetesObject:
    metadata = {name: value for name, value in document["metadata"].items() if name not in _BOOKKEEPING_FIELDS}
    return {**document, "metadata": metadata}


def _read_owners(document: KubernetesObject) -> list[_Owner]:
    entries = document["metadata"].get("managedFields")
    return [
        _Owner(entry["manager"][:_MAX_MANAGER_LENGTH], entry["fieldsV1"])
        for entry in (entries[:_MAX_MANAGERS] if isinstance(entries, list) else ())
        if isinstance(entry, dict) and isinstance(entry.get("manager"), str)
        if isinstance(entry.get("fieldsV1"), dict) and entry["fieldsV1"]
    ]


def _compare(old: Any, new: Any, path: str, owners: Sequence[_Owner]) -> Iterator[FieldChange]:
    if old == new:
        return
    if len(path) > _MAX_PATH_LENGTH:
        path = f"...{path[-_MAX_PATH_LENGTH:]}"
    old_fields, old_items = ({}, []) if old is UNSET else (old, old)
    new_fields, new_items = ({}, []) if new is UNSET else (new, new)
    if isinstance(old_fields, dict) and isinstance(new_fields, dict) and (old_fields or new_fields):
        for name in sorted({*old_fields, *new_fields}):
            field_owners = _descend(owners, [f"f:{name}"] * len(owners))
            field_path = f"{path}.{name}" if path else name
            yield from _compare(old_fields.get(name, UNSET), new_fields.get(name, UNSET), field_path, field_owners)
    elif pairs := _pair_items(old_items, new_items):
        for label, old_item, new_item in pairs:
            item_owners = _descend(owners, [_format_item_key(new_item, owner) for owner in owners])
            yield from _compare(old_item, new_item, f"{path}[{label}]", item_owners)
    else:
        managers = () if new is UNSET else tuple(dict.fromkeys(owner.manager for owner in owners))
        yield FieldChange(path, old, new, managers)


def _pair_items(old: Any, new: Any) -> list[tuple[object, Any, Any]]:
    """Label, old and new item for two lists of maps: by their identity, else by position. Empty for other values."""
    if not (isinstance(old, list) and isinstance(new, list) and all(isinstance(item, dict) for item in (*old, *new))):
        return []
    for field in _IDENTITY_FIELDS:
        old_by_id, new_by_id = (
            {item[field]: item for item in items if isinstance(item.get(field), str | int)} for items in (old, new)
        )
        if (len(old_by_id), len(new_by_id)) != (len(old), len(new)):
            continue
        if [label for label in old_by_id if label in new_by_id] != [label for label in new_by_id if label in old_by_id]:
            break  # the order has changed, which matters for some lists, such as initContainers
        labels = old_by_id | new_by_id
        return [(label, old_by_id.get(label, UNSET), new_by_id.get(label, UNSET)) for label in labels]
    return [(index, *pair) for index, pair in enumerate(zip_longest(old, new, fillvalue=UNSET))]


def _format_item_key(item: Any, owner: _Owner) -> str:
    """The name of a list's item in a manager's tree. All items have the same fields in their names."""
    example = next((key for key in islice(owner.fields, 2) if key.startswith("k:")), "")  # the other one may be "."
    with suppress(ValueError, TypeError, LookupError):
        values = {field: item[field] for field in from_json(example[2:_MAX_ITEM_KEY_LENGTH])}
        return f"k:{json.dumps(values, separators=(',', ':'), ensure_ascii=False)}"
    return ""


def _descend(owners: Sequence[_Owner], keys: Sequence[str]) -> list[_Owner]:
    """The owners of a part of a value: those that name it by their key, or else those that own the whole value."""
    subtrees = (_Owner(owner.manager, owner.fields.get(key, UNSET)) for owner, key in zip(owners, keys, strict=True))
    part_owners = [owner for owner in subtrees if isinstance(owner.fields, dict)]
    return part_owners or [owner for owner in owners if not owner.fields]
