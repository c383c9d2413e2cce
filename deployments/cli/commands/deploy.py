"""``etcd-flows deploy``: register the deployments and automations of all cluster files with a Prefect server."""

import os
import shlex
from collections.abc import Collection, Iterator

import click
lazy from prefect.client.orchestration import get_client

from deployments.cli.cluster_files import (
    cluster_file_directories,
    duplicate_cluster_errors,
    list_cluster_files,
    load_all_clusters,
)
from deployments.cli.command_builder import (
    CommandWithProgress,
    json_option,
)
from deployments.cli.options import notify_option
from deployments.cli.output import print_blocks, print_report, print_warning
from deployments.server.api import REGISTRATION_INCOMPLETE, configure_prefect_client, translate_api_errors
from deployments.server.specs import RegistrationChange, build_git_pull_steps
from tasks.base.output.blocks import Block, CommandLine, Headline, Notes
from tasks.base.output.report import Report, ReportPart
from tasks.errors import InputError, raise_if_errors
lazy from deployments.server.automations import build_automation_specs
lazy from deployments.server.notifications import register_automations
lazy from deployments.server.recorders import start_missing_recorders
lazy from deployments.server.register import plan_registration, register_deployments


class DeploymentChange(ReportPart):
    """What happens to a deployment."""

    name: str
    change: RegistrationChange


class DeployReport(Report):
    """Output of ``deploy``."""

    applied: bool
    """Whether the plan was applied."""
    pool: str
    deployments: list[DeploymentChange]
    automations: dict[str, RegistrationChange]
    left: dict[str, str]
    """The schedules that registering a skipped cluster would remove, for each such cluster."""

    def render(self) -> Iterator[Block]:
        """Yield the changes to automations, and what comes next. The plan for the deployments was shown before."""
        yield Notes([f"  {change:<7} {name}" for name, change in self.automations.items() if change != "keep"])
        if not self.applied:
            yield Headline("plan only: nothing was changed")
            return
        result = "done" if any(deployment.change != "keep" for deployment in self.deployments) else "nothing to do"
        yield CommandLine(
            f"prefect worker start --pool {shlex.quote(self.pool)}",
            f"{result}; the deployments need serve, or a running worker",
        )


@click.command("deploy", cls=CommandWithProgress, examples=("--plan", "prod-a", "--notify slack-webhook/on-call"))
@click.argument("named", nargs=-1, metavar="[CLUSTER]...")
@click.option("--pool", default="", help="Work pool that runs the flows; default: the current one, or etcd-flows.")
@notify_option
@click.option(
    "--remove", multiple=True, metavar="CLUSTER", help="Unregister a cluster that has no cluster file here. Repeatable."
)
@click.option("--plan", "plan_only", is_flag=True, help="Show the plan and change nothing.")
@click.option(
    "--git",
    default="",
    metavar="URL[#BRANCH]",
    help="Git repository from which each run gets the cluster files; `none` for files on the workers. Default: as "
    "before.",
)
@click.option(
    "--git-token", "token", default="", metavar="BLOCK", help="Prefect Secret block with a token for that repository."
)
@json_option
def run_deploy(
    named: Collection[str],
    *,
    pool: str,
    notify: str,
    remove: Collection[str],
    plan_only: bool,
    git: str,
    token: str,
    as_json: bool,
) -> int:
    """Register deployments with a Prefect server.

    Each cluster gets up to four deployments; all clusters share the others. To register only some clusters, name them.
    Clusters without a file stay registered, as their files may be on another machine. If registering a cluster would
    remove one of its schedules, that cluster is changed only if you name it.
    """
    if token and not git:
        raise InputError("--git-token is only used together with --git", remedy="add --git URL")
    pull_steps = build_git_pull_steps(git, token) if git else None
    files = {file.stem: file for file in list_cluster_files(cluster_file_directories(os.environ))}
    if with_files := sorted(files.keys() & {*remove}):
        raise InputError(
            f"{with_files[0]} can't be unregistered: it has a cluster file, {files[with_files[0]]}",
            state="nothing was changed",
            remedy="delete that file first",
        )
    # Problems in the files of others must not prevent changes to the named clusters.
    on_warning = print_warning if named or remove else None
    clusters = load_all_clusters(os.environ, on_warning, named) if files or not remove else {}
    raise_if_errors(
        duplicate_cluster_errors(clusters.values(), named),
        "clusters share a name or state directory, nothing was registered",
    )
    if unknown := sorted(set(named) - clusters.keys()):
        raise InputError(f"there is no cluster file {unknown[0]}.yaml", remedy=f"use one of {', '.join(clusters)}")
    clusters = {name: cluster for name, cluster in clusters.items() if not named or name in named}
    url = configure_prefect_client()
    state = "nothing was changed" if plan_only else REGISTRATION_INCOMPLETE
    with translate_api_errors(url, state), get_client(sync_client=True) as client:
        plan = plan_registration(
            client,
            clusters,
            pool,
            remove,
            named,
            pull_steps,
            files,
        )
        clusters = {name: cluster for name, cluster in clusters.items() if name not in plan.left}
        if not as_json:
            print_blocks([Headline(f"deployments at {url}:"), *plan.render()])
        # The automations come first: they have to see all events of the first run of continuous-backup.
        automation_changes = register_automations(
            client,
            build_automation_specs(clusters, plan.pool),
            notify,
            clusters=clusters,
            remove=remove,
            pool=plan.pool,
            plan_only=plan_only,
        )
        if not plan_only:
            register_deployments(client, plan)
            start_missing_recorders(client, plan.pool)
    report = DeployReport(
        applied=not plan_only,
        pool=plan.pool,
        deployments=[DeploymentChange(name=name, change=change) for name, change in plan.changes.items()],
        automations=automation_changes,
        left=dict(plan.left),
    )
    return print_report(report, as_json=as_json)
