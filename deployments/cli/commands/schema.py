"""JSON Schemas (draft 2020-12) of the cluster file and of what ``--json`` prints.

An output contains every key in its schema, with ``null`` for unknown values, unless the schema says otherwise. Newer
versions may add keys. stdout contains only the document; progress and warnings go to stderr.
"""

from __future__ import annotations

import importlib
import pkgutil
from dataclasses import fields, is_dataclass
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NotRequired, Union, get_args, get_origin, get_type_hints, is_typeddict

from pydantic.json_schema import models_json_schema

from flows.declarations import FLOWS
from tasks.output.errors import ErrorReport
from tasks.output.report import Report

JsonSchema = dict[str, Any]

_DIALECT = "https://json-schema.org/draft/2020-12/schema"
_FROM_ENVIRONMENT = {"type": "string", "pattern": "\\$\\{"}
_PLAIN = {str: "string", bool: "boolean", int: "integer", float: "number", NoneType: "null"}

#: The report of each command, in this package. That of a flow is the return type of its function.
_REPORTS = {
    "client-certificate": "client_certificate:ClientCertificateReport",
    "deploy": "deploy:DeployReport",
    "doctor": "doctor:DoctorReport",
    "history": "history:HistoryReport",
    "locks": "locks:LocksReport",
    "logs": "logs:LogsReport",
    "monitoring": "monitoring:MonitoringExportReport",
    "pause": "pause:PauseReport",
    "restores-list": "restores:RestoreListReport",
    "snapshots-browse": "snapshots_browse:BrowseReport",
    "snapshots-bundle": "snapshots_bundle:BundleReport",
    "snapshots-copy": "snapshots_copy:CopyReport",
    "snapshots-fetch": "snapshots_fetch:FetchReport",
    "snapshots-import": "snapshots_import:ImportReport",
    "snapshots-key": "snapshots_key:SigningKeyReport",
    "snapshots-list": "snapshots_list:SnapshotListReport",
    "snapshots-pin": "snapshots_pin:PinReport",
    "snapshots-show": "snapshots_show:SnapshotDetailsReport",
    "snapshots-undelete": "snapshots_undelete:UndeleteReport",
    "snapshots-unpin": "snapshots_pin:UnpinReport",
    "status": "status:StatusReport",
    "trigger": "trigger:TriggerReport",
    "validate": "validate:ValidationReport",
}


def output_schema_names() -> tuple[str, ...]:
    """Commands whose output has a schema."""
    return (*_REPORTS, *(each.flow.name for each in FLOWS))


def build_output_schema(name: str) -> JsonSchema:
    """The schema of a command's ``--json`` output: its result, or an error."""
    models = [(kind, "serialization") for kind in (*_types(name), ErrorReport) if issubclass(kind, Report)]
    definitions = models_json_schema(models)[1].get("$defs", {})  # type: ignore[arg-type]
    results = [
        definitions.pop(kind.__name__) if issubclass(kind, Report) else type_to_json_schema(kind)
        for kind in _types(name)
    ]
    for result in results:
        _add_ok(result, {"type": "boolean", "description": "Whether the exit code is 0."})
    refused = definitions.pop(ErrorReport.__name__)
    _add_ok(refused, {"const": False})
    return {
        "$schema": _DIALECT,
        "$id": f"urn:etcd-flows:output:{name}",
        "title": f"etcd-flows {name} --json",
        "anyOf": [*results, refused],
        "$defs": definitions,
    }


def _add_ok(result: JsonSchema, ok: JsonSchema) -> None:
    result["properties"] = {"ok": ok, **result["properties"]}
    result["required"].insert(0, "ok")


def _types(name: str) -> list[Any]:
    if name in _REPORTS:
        return [pkgutil.resolve_name(f"{__package__}.{_REPORTS[name]}")]
    (module,) = (each.flow.module_name for each in FLOWS if each.flow.name == name)
    returned = get_type_hints(getattr(importlib.import_module(f"flows.{module}"), module).function)["return"]
    return [getattr(result, "shape", result) for result in _alternatives(returned)]


def _alternatives(kind: Any) -> list[Any]:
    return list(get_args(kind)) if get_origin(kind) in (Union, UnionType) else [kind]


def type_to_json_schema(kind: Any) -> JsonSchema:
    """The schema of a type: a TypedDict, a dataclass, or the type of one of their fields.

    ``Annotated`` adds a description, or a dataclass that describes a plain dictionary.
    """
    origin, parts = get_origin(kind), get_args(kind)
    if origin is Annotated:
        texts = [each for each in parts[1:] if isinstance(each, str)]
        # Ignore the limits of numbers, which other packages add.
        shapes = [each for each in parts[1:] if isinstance(each, type | UnionType)]
        found = type_to_json_schema(shapes[0] if shapes else parts[0])
        return {**found, "description": texts[0]} if texts else found
    if origin in (Union, UnionType):
        return {"anyOf": [type_to_json_schema(each) for each in parts]}
    if origin is Literal:
        return {"enum": list(parts)}
    if origin in (list, tuple):
        return {"type": "array", "items": type_to_json_schema(parts[0])}
    if origin is dict:
        return {"type": "object", "additionalProperties": type_to_json_schema(parts[1])}
    if is_typeddict(kind) or is_dataclass(kind):
        return _object(kind)
    return {"type": _PLAIN[kind]} if kind in _PLAIN else {}


def _object(kind: Any) -> JsonSchema:
    types = get_type_hints(kind, include_extras=True)
    if is_dataclass(kind):
        types = {each.name: types[each.name] for each in fields(kind)}
    optional = {name for name, each in types.items() if get_origin(each) is NotRequired}
    properties = {
        name: type_to_json_schema(get_args(each)[0] if name in optional else each) for name, each in types.items()
    }
    return {"type": "object", "properties": properties, "required": [name for name in types if name not in optional]}


def build_cluster_file_schema() -> JsonSchema:
    """The schema of a cluster file, for editors.

    Every property has a description, an example, and a default unless it is required. Numbers, booleans and choices
    also accept ``${NAME}``, which only the loader can resolve.
    """
    from tasks.config.cluster_file import ClusterFile

    schema = ClusterFile.model_json_schema(mode="validation")
    for group in (schema, *schema["$defs"].values()):
        group["title"] = group["title"].removesuffix("Section").removesuffix("Settings")
        for name, value in group["properties"].items():
            group["properties"][name] = _for_editors(value)
    members = [{"required": [key], "properties": {key: {"minItems": 1}}} for key in ("hosts", "endpoints")]
    named = {**schema, "title": "etcd-flows cluster file", "oneOf": members}
    return {"$schema": _DIALECT, "$id": "urn:etcd-flows:cluster-file", **named}


def _for_editors(value: JsonSchema) -> JsonSchema:
    """A property without its title. It also accepts null (the default) and, unless it is a string, ``${NAME}``."""
    value = {name: part for name, part in value.items() if name != "title"}
    notes = {name: value.pop(name) for name in ("description", "default", "examples") if name in value}
    choices = value.pop("anyOf", [value] if value else [])
    if any("enum" in choice or choice.get("type") in ("integer", "number", "boolean") for choice in choices):
        choices = [*choices, _FROM_ENVIRONMENT]
    if "default" in notes and {"type": "null"} not in choices:
        choices = [*choices, {"type": "null"}]
    return {**(choices[0] if len(choices) == 1 else {"anyOf": choices}), **notes}
