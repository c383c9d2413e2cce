"""Checks of the command line's output: JSON must match its published schema, and text must fit the terminal."""

import json
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import Any
from unittest import mock

from click.testing import CliRunner, Result
from jsonschema import Draft202012Validator

from deployments.cli.commands.schema import build_output_schema, output_schema_names
from flows.runtime.cluster_flow import DirectFlow, get_direct_flow


@cache
def _validator(name: str) -> Draft202012Validator:
    return Draft202012Validator(build_output_schema(name))


def assert_matches_schema(name: str, output: str) -> Any:
    """Assert that the output matches the JSON schema of a command, and return the parsed document.

    Args:
        name: The command's words with ``-`` between them.
    """
    document = json.loads(output)
    errors = [f"{error.json_path}: {error.message[:300]}" for error in _leaf_errors(_validator(name), document)]
    assert not errors, f"{name} --json is not as published: {errors}"
    return document


def schema_name(*words: str) -> str:
    """Return the name of the schema for a command line that starts with these words."""
    return "-".join(words[:2]) if "-".join(words[:2]) in output_schema_names() else words[0]


def _leaf_errors(validator: Draft202012Validator, document: Any) -> list[Any]:
    """Return the underlying validation errors, instead of "no alternative matches"."""
    errors = []
    for error in validator.iter_errors(document):
        errors += list(error.context or ()) or [error]
    return errors


def invoke(words: Sequence[str], answers: str | None = None) -> Result:
    """Run the command line in this process, with its output in a pipe."""
    from deployments.cli.main import main

    # The command line's own import would leave later tests of this process without that module's Prefect flow.
    with mock.patch("deployments.cli.flow_runner.import_flow", _import_with_prefect):
        return CliRunner().invoke(main, words, input=answers, prog_name="etcd-flows")


def _import_with_prefect(module_name: str) -> DirectFlow[Any, Any]:
    return get_direct_flow(getattr(import_module(f"flows.{module_name}"), module_name))
