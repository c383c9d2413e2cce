"""Warnings and log lines of libraries stay out of the terminal."""

import subprocess
import sys

import pytest

from tests.support.cli.subprocess_runner import ROOT

_PROGRAM = """
import logging, warnings
from deployments.cli.main import main, run_cli

@main.command()
def noisy():
    {preparation}
    warnings.simplefilter("always")
    warnings.warn("a warning")
    for name in ("paramiko.transport", "botocore.credentials", "urllib3.connectionpool", "prefect.client"):
        logging.getLogger(name).error("a line of %s", name)
    logging.error("a line without a logger")
    print("result")

run_cli()
"""


def run_noisy_command(preparation: str) -> str:
    """Run a command in which libraries warn and log, and return its stderr."""
    argv = [sys.executable, "-c", _PROGRAM.format(preparation=preparation), "noisy"]
    result = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert result.stdout == "result\n", result.stderr
    return result.stderr


@pytest.mark.parametrize("preparation", ["pass", "import prefect.main"])
def test_a_command_prints_no_warning_or_log_line_of_a_library(preparation: str) -> None:
    assert run_noisy_command(preparation) == ""


def test_verbose_output_has_the_log_of_prefect_and_of_no_other_library() -> None:
    preparation = "from deployments.cli.library_output import show_prefect_log; show_prefect_log(); import prefect.main"
    (line,) = run_noisy_command(preparation).splitlines()
    assert line.endswith("prefect.client - a line of prefect.client")
