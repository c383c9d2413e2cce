"""What is printed: JSON is compared with its published schema, and text must fit the terminal."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import click
from click.testing import CliRunner, Result
from jsonschema import Draft202012Validator

from deployments.cli.commands.schema import build_output_schema, output_schema_names


@cache
def _validator(name: str) -> Draft202012Validator:
    return Draft202012Validator(build_output_schema(name))


def assert_as_published(name: str, printed: str) -> Any:
    """The document on stdout, which is what the schema of that command says.

    Args:
        name: The command's words with ``-`` between them.
    """
    document = json.loads(printed)
    wrong = [f"{error.json_path}: {error.message[:300]}" for error in _deepest(_validator(name), document)]
    assert not wrong, f"{name} --json is not as published: {wrong}"
    return document


def name_of(*words: str) -> str:
    """The schema's name for a command line that begins with these words."""
    return "-".join(words[:2]) if "-".join(words[:2]) in output_schema_names() else words[0]


def _deepest(validator: Draft202012Validator, document: Any) -> list[Any]:
    """The errors themselves, not that none of the alternatives fits."""
    errors = []
    for error in validator.iter_errors(document):
        errors += list(error.context or ()) or [error]
    return errors


#: A line that can't be shorter: one word, which may be quoted.
_ONE_WORD = re.compile(r""" *(?:'[^']*'|"[^"]*"|\$\([^)]*\)|\S)+(?: \\| )?""")


def unwrapped(printed: str) -> str:
    """Text with each message on one line again.

    A command that was too long for a line stays without its backticks and the punctuation mark after it.
    """
    return re.sub(r" \\?\n *", " ", printed)


def as_written(printed: str, width: int = 100) -> str:
    """The text :func:`unwrapped`, after checking that it fits."""
    wide = [line for line in click.unstyle(printed).splitlines() if len(line) > width and not _ONE_WORD.fullmatch(line)]
    assert not wide, f"wider than {width} columns: {wide[0]!r} in:\n{printed}"
    return unwrapped(printed)


def _is_data(words: Sequence[str]) -> bool:
    """Whether stdout is for other programs."""
    data = {"--json", "--show", "--diff", "schema", "completion", "etcdctl", "logs"}
    return "--help" not in words and not data.isdisjoint(words)


def read(words: Sequence[str], stdout: str, stderr: str, environ: Mapping[str, str | None]) -> tuple[str, str]:
    """Stdout and stderr of a command line with these words, :func:`as_written`; data is returned unchanged."""
    width = int(environ.get("COLUMNS") or 100)
    # Messages of etcdctl, Python's traceback, or Prefect's log in a forked run, which was set up before the wrapping.
    foreign = "etcdctl" in words or '  File "' in stderr or "--verbose" in words
    stderr = unwrapped(stderr) if foreign else as_written(stderr, width)
    return stdout if _is_data(words) else as_written(stdout, width), stderr


def invoke(words: Sequence[str], answers: str | None = None, columns: int = 100) -> Result:
    """Run the command line in this process; its output is :func:`read`."""
    from deployments.cli.main import main

    environ = {"COLUMNS": str(columns)}
    result = CliRunner(env=environ).invoke(main, words, input=answers, prog_name="etcd-flows")
    stdout, stderr = read(words, result.stdout, result.stderr, environ)
    result.stdout_bytes, result.stderr_bytes = stdout.encode(), stderr.encode()
    if not _is_data(words):
        result.output_bytes = as_written(result.output, columns).encode()
    return result
