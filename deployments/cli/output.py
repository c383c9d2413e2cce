"""Print results, errors and progress."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, TypedDict, TypeVar, cast

import click

from deployments.cli.wrapping import print_data
from tasks.errors import EtcdFlowsError, MultipleErrors
from tasks.output.outputs import picked
from tasks.output.units import format_duration, format_size, terminal_width

OutputT = TypeVar("OutputT")


class ErrorJson(TypedDict):
    """An error for ``--json``."""

    message: str
    host: str | None
    state: str | None
    remedy: str | None
    command: Annotated[str, "Continues the work once that is corrected; empty if it is the same command."]


class RefusedJson(TypedDict):
    """Output of any command that failed."""

    error: Annotated[str, "Kind of the error, a class of tasks/errors.py."]
    errors: list[ErrorJson]


def build_json_output(kind: type[OutputT], source: object, **given: Any) -> OutputT:
    """A part of an output, see :func:`tasks.output.outputs.picked`."""
    return cast(OutputT, picked(kind, source, **given))


def print_json(result: Mapping[str, Any], *, ok: bool = True) -> None:
    """Print a command's ``--json`` output.

    Its keys never change their meaning; newer versions may add keys. :mod:`deployments.cli.commands.schema` generates
    the JSON Schema from its type.
    """
    print_data(json.dumps({"ok": ok, **result}, indent=2) + "\n")


def print_result(
    result: Mapping[str, Any], text: str, *, as_json: bool, errors: Iterable[EtcdFlowsError] = (), ok: bool = True
) -> int:
    """Print a command's result as JSON, or as text followed by the errors; returns the exit code."""
    failed = tuple(errors)
    ok = ok and not failed
    if as_json:
        print_json(result, ok=ok)
    else:
        if text:
            click.echo(text)
        for error in failed:
            print_error(error, as_json=False)
    return 0 if ok else 1


#: Maximum rows of a table in the terminal; --json contains all.
_ROWS = 40


def truncate_rows(rows: Sequence[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    """The first rows, and a row with the number of the others."""
    if len(rows) <= _ROWS:
        return list(rows)
    more = (f"... and {len(rows) - _ROWS} more (--json shows all)", *("" for _ in rows[0][1:]))
    return [*rows[:_ROWS], more]


def error_to_json(error: EtcdFlowsError) -> ErrorJson:
    """One error for ``--json``."""
    return build_json_output(ErrorJson, error)


def print_warning(error: EtcdFlowsError) -> None:
    """Print a problem that does not stop the command, such as one of another cluster."""
    click.echo(f"{click.style('warning', fg='red', bold=True)}: {error}", err=True)


def print_error(error: EtcdFlowsError, *, as_json: bool) -> int:
    """Print an error as text (stderr) or JSON (stdout); returns its exit code."""
    if as_json:
        parts = error.errors if isinstance(error, MultipleErrors) else ()
        each = (*parts, error) if error.state or error.remedy or not parts else parts
        refused: RefusedJson = {"error": type(error).__name__, "errors": [error_to_json(one) for one in each]}
        print_json(refused, ok=False)
    else:
        click.echo(f"{click.style('failed', fg='red', bold=True)}: {error}", err=True)
    return error.exit_code


def print_command_failure(error: Exception, *, as_json: bool) -> int:
    """Print why a command failed; returns the exit code.

    For an unexpected error (a full disk, a broken installation, a bug of ours), the traceback is written to a file: in
    the terminal, it would hide the error message.
    """
    if isinstance(error, EtcdFlowsError):
        return print_error(error, as_json=as_json)
    said = f"unexpected error, {type(error).__name__}: {error}"
    hint = "fix the cause; if it is a bug, report it and attach the details"
    if str(error).startswith("Failed to reach API"):  # Prefect's client, a RuntimeError
        said = "the Prefect server became unavailable during this run"
        hint = "check that server (if it does not respond, the next run works without it)"
    told = EtcdFlowsError(
        said,
        state=f"the run was interrupted; {_save_traceback(error)}",
        remedy=f"{hint}; then run the same command again to resume",
    )
    try:
        return print_error(told, as_json=as_json)
    except OSError:  # stdout itself is broken
        return print_error(told, as_json=False)


def _save_traceback(error: Exception) -> str:
    """Write the traceback to a private file; returns a text that names the file, or why there is none."""
    text = "".join(traceback.format_exception(error))
    try:
        number, path = tempfile.mkstemp(prefix="etcd-flows-error-", suffix=".txt")
        with os.fdopen(number, "w", errors="backslashreplace") as file:
            file.write(text)
    except OSError as problem:
        return f"no details were saved: {problem.strerror} (set TMPDIR to a writable directory)"
    return f"details are in {path}"


_EVERY_TERMINAL, _EVERY_LOG = 0.2, 10.0


class ProgressMeter:
    """Show progress, rate and remaining time on stderr. ``amount`` formats a number."""

    def __init__(self, what: str, *, quiet: bool = False, amount: Callable[[float], str] = format_size) -> None:
        self._what = what
        self._amount = amount
        self._terminal = sys.stderr.isatty()
        self._quiet = quiet
        self._began = 0.0
        self._shown = 0.0
        self._width = 0

    def __enter__(self) -> ProgressMeter:
        return self

    def __exit__(self, *_error: object) -> None:
        self.clear()

    def __call__(self, done: int, total: int) -> None:
        """Update the progress."""
        now = time.monotonic()
        if not self._began:
            self._began = now
            self._shown = 0.0 if self._terminal else now
        if self._quiet or now - self._shown < (_EVERY_TERMINAL if self._terminal else _EVERY_LOG):
            return
        self._shown = now
        rate = done / max(now - self._began, 1e-6)
        left = f", {format_duration((total - done) / rate)} left" if rate and done < total else ""
        text = f"{self._what}: {self._amount(done)} of {self._amount(total)}, {self._amount(rate)}/s{left}"
        if self._terminal:
            text = text[: terminal_width() - 1]  # only one line can be overwritten
            click.echo("\r" + text.ljust(self._width), err=True, nl=False)
            self._width = len(text)
        else:
            click.echo(text, err=True)

    def clear(self) -> None:
        """Clear the line for later output, and reset the progress."""
        self._began = 0.0
        if self._width:
            click.echo("\r" + " " * self._width + "\r", err=True, nl=False)
            self._width = 0
