"""Runs a command line for a history: ``observed_run SIZE MODULE ARGUMENT...``

If SIZE is ``large``, every database counts as too large for hashes that are not strictly needed. A flow that runs with
``--json`` also prints its report as text on stderr, so that the judge gets both forms of the same report.
"""

import runpy
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from unittest.mock import patch

from deployments.cli.output import print_report
from tasks.base.output.blocks import Notes
from tasks.base.output.report import Report
from tasks.machines.etcd import members


def main() -> None:
    """Run the module with the arguments that follow its name."""
    size = sys.argv.pop(1)
    module_name = sys.argv.pop(1)
    if size == "large":
        members.MAX_HASHED_BYTES = 0
    with patch("deployments.cli.flow_runner.print_report", _print_both_forms):
        runpy.run_module(module_name, run_name="__main__", alter_sys=True)


def _print_both_forms(report: Report, *, as_json: bool, verbose: bool, shown_notes: Sequence[Notes]) -> int:
    if as_json:
        with redirect_stdout(sys.stderr):
            print_report(report, as_json=False)
    return print_report(report, as_json=as_json, verbose=verbose, shown_notes=shown_notes)


if __name__ == "__main__":
    main()
