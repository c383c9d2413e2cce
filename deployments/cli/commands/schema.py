"""JSON Schemas (draft 2020-12) of the cluster file and of what ``--json`` prints.

An output contains every key in its schema, with ``null`` for unknown values. Newer
versions may add keys. stdout contains only the document; progress and warnings go to stderr.
"""

import ast
import inspect
import json
import pkgutil
from collections.abc import Iterator, Mapping
from itertools import pairwise
from textwrap import dedent
from typing import Any, get_args, get_type_hints

import click
from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, models_json_schema
from pydantic_core import core_schema

from deployments.cli.command_builder import (
    CommandWithExamples,
)
from flows.declarations import FLOWS
from tasks.base.output.errors import ErrorReport
from tasks.base.output.report import Report
lazy from flows.runtime.cluster_flow import get_direct_flow
lazy from tasks.base.config.cluster_file import ClusterFile

JsonSchema = dict[str, Any]

_DIALECT = "https://json-schema.org/draft/2020-12/schema"
_FROM_ENVIRONMENT = {"type": "string", "pattern": "\\$\\{"}
_OK = {"type": "boolean", "description": "Whether the exit code is 0."}

#: The report of each command, in this package. That of a flow is the return type of its function.
_REPORTS = {
    "approve": "approve:ApprovalReport",
    "client-certificate": "client_certificate:ClientCertificateReports",
    "deploy": "deploy:DeployReport",
    "doctor": "doctor:DoctorReport",
    "history": "history_report:HistoryReport",
    "locks": "locks:LocksReport",
    "test-receivers": "test_receivers:ReceiverTestReport",
    "logs": "logs:LogsReport",
    "monitoring": "monitoring:MonitoringExportReport",
    "pause": "pause:PauseReport",
    "restores-list": "restores:RestoreListReport",
    "salvage": "salvage:SalvageReport",
    "snapshots-acknowledge": "snapshots_pin:AcknowledgementReport",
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


def _complete_schema(_context: click.Context, _parameter: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in ("cluster-file", *output_schema_names()) if name.startswith(incomplete)]


@click.command("schema", cls=CommandWithExamples)
@click.argument("name", default="cluster-file", shell_complete=_complete_schema)
def run_schema(name: str) -> None:
    """Print the JSON Schema of the cluster file or of --json.

    NAME is `cluster-file` (the default), or a command with dashes instead of spaces, such as `snapshots-list`.
    """
    if name not in ("cluster-file", *output_schema_names()):
        raise click.UsageError(
            f"there is no schema {name!r}; available schemas: cluster-file, {', '.join(output_schema_names())}"
        )
    click.echo(
        json.dumps(build_cluster_file_schema() if name == "cluster-file" else build_output_schema(name), indent=2)
    )


def output_schema_names() -> tuple[str, ...]:
    """Return the commands that have ``--json``, with dashes instead of spaces."""
    return (*_REPORTS, *(options_class.flow.name for options_class in FLOWS))


def build_output_schema(name: str) -> JsonSchema:
    """Build the schema of a command's ``--json`` output: one of its reports, or an error.

    Args:
        name: One of :func:`output_schema_names`.
    """
    report_classes: list[type[Report]] = [*_find_report_classes(name), ErrorReport]
    references, schema = models_json_schema(
        [(report_class, "serialization") for report_class in report_classes], schema_generator=_DescribingGenerator
    )
    for report_class in report_classes:
        definition = schema["$defs"][references[report_class, "serialization"]["$ref"].rpartition("/")[2]]
        ok = {"const": False} if report_class is ErrorReport else _OK
        definition["properties"] = {"ok": ok, **definition["properties"]}
        definition["required"].insert(0, "ok")
    return {
        "$schema": _DIALECT,
        "$id": f"urn:etcd-flows:output:{name}",
        "title": f"etcd-flows {name} --json",
        "anyOf": list(references.values()),
        **schema,
    }


class _DescribingGenerator(GenerateJsonSchema):
    """Describes each field with the docstring below it.

    With pydantic's ``use_attribute_docstrings``, each command would parse the source of all reports that it imports.
    """

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchema:
        """Describe a report, or a part of one."""
        keys = {name: field.serialization_alias or name for name, field in schema["cls"].model_fields.items()}
        return _add_descriptions(super().model_schema(schema), schema["cls"], keys)

    def dataclass_schema(self, schema: core_schema.DataclassSchema) -> JsonSchema:
        """Describe a dataclass in a report."""
        return _add_descriptions(super().dataclass_schema(schema), schema["cls"], {})


def _add_descriptions(schema: JsonSchema, described: type, keys_by_field: Mapping[str, str]) -> JsonSchema:
    for owner in reversed(described.__mro__):
        for name, text in _read_field_docstrings(owner):
            if (key := keys_by_field.get(name, name)) in schema["properties"]:
                schema["properties"][key]["description"] = text
    return schema


def _read_field_docstrings(owner: type) -> Iterator[tuple[str, str]]:
    """Yield the name and the docstring of each field that has one in the body of this class."""
    if owner is BaseModel or not inspect.get_annotations(owner):
        return
    for statements in pairwise(ast.iter_child_nodes(ast.parse(dedent(inspect.getsource(owner))).body[0])):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                yield name, inspect.cleandoc(text)


def _find_report_classes(name: str) -> list[type[Report]]:
    if name in _REPORTS:
        report_type = pkgutil.resolve_name(f"{__package__}.{_REPORTS[name]}")
        return list(get_args(report_type)) or [report_type]
    (module,) = (options_class.flow.module_name for options_class in FLOWS if options_class.flow.name == name)
    return_type = get_type_hints(get_direct_flow(pkgutil.resolve_name(f"flows.{module}:{module}")).function)["return"]
    return list(get_args(return_type)) or [return_type]  # a union, or one class


def build_cluster_file_schema() -> JsonSchema:
    """The schema of a cluster file, for editors.

    Every property has a description, an example, and a default unless it is required. Numbers, booleans and choices
    also accept ``${NAME}``, which only the loader can resolve.
    """
    schema = ClusterFile.model_json_schema(mode="validation")
    for group in (schema, *schema["$defs"].values()):
        group["title"] = group["title"].removesuffix("Section").removesuffix("Settings")
        for name, value in group["properties"].items():
            group["properties"][name] = _adapt_for_editors(value)
    members = [{"required": [key], "properties": {key: {"minItems": 1}}} for key in ("hosts", "endpoints")]
    named = {**schema, "title": "etcd-flows cluster file", "oneOf": members}
    return {"$schema": _DIALECT, "$id": "urn:etcd-flows:cluster-file", **named}


def _adapt_for_editors(value: JsonSchema) -> JsonSchema:
    """A property without its title. It also accepts null (the default) and, unless it is a string, ``${NAME}``."""
    value = {name: part for name, part in value.items() if name != "title"}
    notes = {name: value.pop(name) for name in ("description", "default", "examples") if name in value}
    choices = value.pop("anyOf", [value] if value else [])
    if any("enum" in choice or choice.get("type") in ("integer", "number", "boolean") for choice in choices):
        choices = [*choices, _FROM_ENVIRONMENT]
    if "default" in notes and {"type": "null"} not in choices:
        choices = [*choices, {"type": "null"}]
    return {**(choices[0] if len(choices) == 1 else {"anyOf": choices}), **notes}
