"""``etcd-flows snapshots undelete``: recover deleted snapshots from the old versions that a store keeps."""

from collections.abc import Collection, Iterator

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option, make_completer
from deployments.cli.options import store_option
from deployments.cli.output import print_message, print_report
from tasks.base.messages import Command, Wording
from tasks.base.output.blocks import Block, CommandLine
from tasks.base.output.plain import format_plain
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.data.retention import review_deleted_snapshots
from tasks.data.snapshots import open_repository
from tasks.machines.plans.render import render_plan


class PlannedRecovery(ReportPart):
    """Something to recover in a store."""

    snapshot: str
    """An id, or `changes` for the changes after the newest snapshot."""
    store: str


class UndeleteReport(Report):
    """Output of ``snapshots undelete``."""

    planned: list[PlannedRecovery]
    recovered: dict[str, list[str]]
    """Ids by store; none with --plan."""
    notes: list[Wording]
    failed: dict[str, Wording]
    """The error of each store that failed."""
    cluster_name: RenderOnly[str]

    @property
    def exit_code(self) -> int:
        """1 if a store could not be read or written."""
        return 1 if self.failed else 0

    def render(self) -> Iterator[Block]:
        """Yield what to do next. The plan was shown before it was applied."""
        if self.recovered:
            yield CommandLine(Command("verify-snapshots"), f"{self.cluster_name}: backups recovered; to verify them")


@click.command("undelete", cls=CommandWithProgress)
@cluster_argument
@click.argument("snapshots", nargs=-1, metavar="[SNAPSHOT]...", shell_complete=make_completer("SNAPSHOT"))
@click.option("--plan", "plan_only", is_flag=True, help="Show the plan and change nothing.")
@store_option
@json_option
def run_snapshots_undelete(
    cluster_name: str, snapshots: Collection[str], *, store: str, plan_only: bool, as_json: bool
) -> int:
    """Recover snapshots that were deleted or overwritten in a versioned bucket.

    By default those that retention would keep. Nothing is deleted, and no object lock is shortened. Credentials need
    s3:ListBucketVersions, s3:GetObjectVersion and s3:PutObject.
    """
    recovered: dict[str, list[str]] = {}
    with open_repository(load_cluster_with_secrets(cluster_name), store) as repository:
        repository.check_any_store_readable()
        plan, errors = review_deleted_snapshots(repository, snapshots)
        if not as_json:
            print_message(format_plain(render_plan(plan)))
        if not plan_only:
            results = repository.apply(plan)
            recovered = results.changed
            errors.update(results.errors)
    report = UndeleteReport(
        planned=[PlannedRecovery(snapshot=step.name, store=step.host) for step in plan.steps],
        recovered=recovered,
        notes=list(plan.notes),
        failed={name: error.message for name, error in errors.items()},
        cluster_name=plan.cluster,
    )
    return print_report(report, as_json=as_json, errors=errors.values())
