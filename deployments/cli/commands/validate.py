"""``etcd-flows validate``: check a cluster file, and list all its problems."""

from __future__ import annotations

from collections.abc import Iterator

import click

from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
)
from deployments.cli.output import print_blocks, print_report
from tasks.config.cluster import Cluster
from tasks.config.load import ClusterFileError, load_cluster
from tasks.config.problems import ConfigProblem
from tasks.errors import InputError
from tasks.output.blocks import Block, Headline, Text
from tasks.output.errors import render_error
from tasks.output.report import RenderOnly, Report
from tasks.output.units import plural
from tasks.snapshots.format.age_keys import load_encryption_keys


class ValidationReport(Report):
    """Output of ``validate``."""

    problems: list[ConfigProblem]
    cluster: RenderOnly[Cluster | None] = None  # None if the file is invalid
    error: RenderOnly[InputError | None] = None  # why it is invalid, if that is no problem in the file

    @property
    def exit_code(self) -> int:
        """2 if the file is invalid."""
        return 0 if self.cluster else InputError.exit_code

    def render(self) -> Iterator[Block]:
        """Yield the problems, then the verdict."""
        for problem in self.problems:
            yield Text(str(problem), problem.severity)
        if self.cluster:
            yield Headline(f"{self.cluster.name}: valid ({plural(len(self.cluster.members), 'member')})", "ok")
        elif self.error:
            yield from render_error(self.error)
        else:
            error_count = sum(problem.severity == "error" for problem in self.problems)
            yield Headline(f"{plural(error_count, 'problem')}; nothing was touched", "error")


@click.command("validate", cls=CommandWithProgress, examples=("prod-a.yaml",))
@cluster_argument
@json_option
def run_validate(cluster_name: str, *, as_json: bool) -> int:
    """Check a cluster file and list all problems."""
    try:
        loaded = load_cluster(cluster_name)
        load_encryption_keys(loaded.cluster.snapshots)  # refuses an identity that could not open the backups
        report = ValidationReport(problems=list(loaded.warnings), cluster=loaded.cluster)
    except ClusterFileError as error:
        report = ValidationReport(problems=list(error.problems))
    except InputError as error:
        report = ValidationReport(problems=[], error=error)
    if as_json:
        return print_report(report, as_json=True)
    print_blocks(report.render(), stderr=report.exit_code != 0)
    return report.exit_code
