"""The schemas of ``--json`` are valid, reject invalid documents, and accept every kind of result."""

import json
from collections.abc import Iterator
from typing import Any

import click
import pytest
from jsonschema import Draft202012Validator

from deployments.cli.commands.schema import build_output_schema, output_schema_names
from deployments.cli.main import main
from flows.reports.checks import CheckReport, PreflightReport
from flows.reports.common import PlanModel
from flows.reports.monitoring import MonitoringReport
from tasks.base.findings import Finding
from tasks.base.output.promises import Promise
from tasks.base.output.report import Report
from tasks.health.advice.model import Advice
from tasks.machines.plans.model import Plan
from tasks.operations.monitoring.verification import ScrapeTarget
from tests.support.cli.outputs import assert_matches_schema
from tests.support.cli.subprocess_runner import VALID_CLUSTER_FILE, run_cli

pytestmark = pytest.mark.slow

PLAN = Plan("replace-member", "prod-a", ())
PROMISES = (Promise("serves", "kept", "3 of 3 members"),)
FINDINGS = (Finding("ok", "clock", "right"), Finding("error", "disk", "full", "a", "make room"))


def test_every_command_with_json_output_has_a_schema() -> None:
    def with_json(group: click.Group, *words: str) -> Iterator[str]:
        for name, command in group.commands.items():
            if isinstance(command, click.Group):
                yield from with_json(command, *words, name)
            elif not command.hidden and any("--json" in parameter.opts for parameter in command.params):
                yield "-".join((*words, name))

    assert sorted(with_json(main)) == sorted(output_schema_names())


def test_docstrings_describe_the_fields_of_reports_and_of_their_dataclasses() -> None:
    definitions = build_output_schema("status")["$defs"]
    assert definitions["ClusterStatus"]["properties"]["backup_seconds"]["description"] == "Age of the newest backup."
    assert definitions["Promise"]["properties"]["evidence"]["description"].startswith("What shows it")


@pytest.mark.parametrize("name", output_schema_names())
def test_each_schema_accepts_errors_but_not_any_document(name: str) -> None:
    schema = build_output_schema(name)
    Draft202012Validator.check_schema(schema)
    for model, definition in schema["$defs"].items():
        assert definition.get("properties") or definition.get("enum"), f"{model} describes nothing"
    error_document = {
        "ok": False,
        "error": "Refused",
        "diagnosis": "",
        "errors": [{"message": "x", "host": None, "state": None, "remedy": "y", "command": ""}],
    }
    assert_matches_schema(name, json.dumps(error_document))
    invalid_documents: list[Any] = [{}, {"ok": True}, {**error_document, "ok": True}, []]
    for invalid_document in invalid_documents:
        assert not Draft202012Validator(schema).is_valid(invalid_document)


@pytest.mark.parametrize(
    ("name", "report"),
    [
        (
            "check-cluster",
            CheckReport.from_findings("prod-a", FINDINGS, Advice("healthy", diagnosis="healthy"), PROMISES),
        ),
        ("preflight-cluster", PreflightReport(cluster="prod-a", findings=())),
        ("enable-monitoring", MonitoringReport(plan=PlanModel.from_plan(PLAN), applied=False)),
        (
            "enable-monitoring",
            MonitoringReport(
                plan=PlanModel.from_plan(PLAN),
                applied=True,
                host="10.0.0.21",
                targets=(ScrapeTarget("a", "http://a", "up", "healthy"), ScrapeTarget("b", "", "up")),
            ),
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_reports_match_their_schema(name: str, report: Report) -> None:
    assert_matches_schema(name, json.dumps(report.to_json()))


def test_json_output_matches_the_published_schema(tmp_path: Any) -> None:
    valid_file, invalid_file = tmp_path / "good.yaml", tmp_path / "bad.yaml"
    valid_file.write_text(VALID_CLUSTER_FILE)
    invalid_file.write_text("name: prod-a\n")
    for file in (valid_file, invalid_file):
        assert_matches_schema("validate", run_cli("validate", str(file), "--json").stdout)
    source = f"etcd: {{release: {{source: {tmp_path}}}}}\nssh: {{jump: {{address: 127.0.0.1, port: 1}}}}\n"
    valid_file.write_text(VALID_CLUSTER_FILE + source)
    assert_matches_schema("doctor", run_cli("doctor", str(valid_file), "--json", HOME=str(tmp_path)).stdout)


def test_the_schema_command_prints_the_output_schemas() -> None:
    assert json.loads(run_cli("schema", "check-cluster").stdout) == build_output_schema("check-cluster")
    unknown = run_cli("schema", "nonsense")
    assert unknown.returncode == 2
    assert "snapshots-list" in unknown.stderr
