"""All deployments for ``serve`` and ``deploy``: one per flow and cluster, each with its own form."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, TypedDict

import click

from deployments.cli.cluster_files import (
    cluster_file_directories,
    duplicate_cluster_errors,
    list_cluster_files,
    load_all_clusters,
)
from deployments.cli.output import ProgressMeter, print_json, print_warning
from deployments.server.api import REGISTRATION_INCOMPLETE, configure_prefect_client, translate_api_errors
from flows.declarations import FLOWS
from flows.declarations.options import FlowInfo
from tasks.config.cluster import Cluster
from tasks.errors import InputError, raise_if_errors
from tasks.plans.model import fingerprint

#: Work queue of scheduled runs. It has a limit, and workers have none, so that a restore starts even while all clusters
#: are being backed up (seen: 61 s behind backups with one queue and all slots busy, 10 s with two queues).
SCHEDULED_QUEUE = "scheduled"
#: Work queue of flows that open whole snapshots, which takes up to an hour. Backups must not wait for them.
SNAPSHOTS_QUEUE = "snapshots"
#: Work queue of all other runs; every Prefect work pool has it.
DEFAULT_QUEUE = "default"
#: Default limits for parallel runs, by queue.
QUEUE_CONCURRENCY_LIMITS = {SCHEDULED_QUEUE: 10, SNAPSHOTS_QUEUE: 2}

#: Default work pool.
DEFAULT_WORK_POOL = "etcd-flows"

#: Slug of the schedule from the cluster file. Other schedules are the operator's own and are kept.
SCHEDULE_SLUG = "cluster-file"


def prefect_deployment_name(flow: str, cluster: str) -> str:
    """Name of a deployment in Prefect; see :attr:`DeploymentSpec.prefect_name`."""
    return f"{cluster}-{flow}"


@dataclass(frozen=True)
class DeploymentSpec:
    """The deployment of a flow.

    Args:
        cluster: Name of the cluster file; also the flow's parameter.
        spec: Content of that file.
    """

    flow: FlowInfo
    cluster: str
    spec: Cluster

    @property
    def cron(self) -> str | None:
        """Cron expression of its schedule; None if it runs only on demand."""
        return self.flow.schedule(self.spec)

    @property
    def parameters(self) -> dict[str, str]:
        """Default parameters of its runs."""
        return {"cluster": self.cluster}

    @property
    def name(self) -> str:
        """Name of the deployment in our output."""
        return f"{self.flow.name}/{self.cluster}"

    @property
    def prefect_name(self) -> str:
        """Name of the deployment in Prefect. Its UI shows the name of the flow in small letters only."""
        return prefect_deployment_name(self.flow.name, self.cluster)

    @property
    def queue(self) -> str:
        """Work queue of its runs."""
        if not self.cron or self.flow.always_running:
            return DEFAULT_QUEUE
        return SNAPSHOTS_QUEUE if self.flow.name in ("verify-snapshots", "restore-drill") else SCHEDULED_QUEUE

    def version(self, schema: Mapping[str, Any], summary: str) -> str:
        """A version that changes whenever the deployment changes, but not with each release of etcd-flows."""
        own = self.name, self.cron, self.flow.scheduled_parameters, self.queue, self.flow.entrypoint
        return fingerprint(*own, schema, summary)[:12]


def build_deployment_specs(clusters: Mapping[str, Cluster]) -> tuple[DeploymentSpec, ...]:
    """All deployments of these clusters (by the name of their file), in a stable order."""
    return tuple(
        DeploymentSpec(options.flow, name, clusters[name])
        for name in sorted(clusters)
        for options in FLOWS
        if options.flow.applies_to(clusters[name]) and clusters[name].supports(options.flow.needs)
    )


RegistrationChange = Literal["create", "change", "keep", "remove"]


def diff_registrations(
    wanted: Mapping[str, object], present: Mapping[str, object], of_others: Callable[[str], bool] = lambda name: False
) -> dict[str, RegistrationChange]:
    """The changes that turn the present objects into the wanted ones. Both are versions by name.

    Args:
        of_others: Whether a name belongs to a cluster without a file here; its file may be on another machine.
    """
    found: dict[str, RegistrationChange] = {}
    for name, version in wanted.items():
        found[name] = "create" if name not in present else "keep" if present[name] == version else "change"
    for name in present:
        if name not in wanted:
            found[name] = "keep" if of_others(name) else "remove"
    return dict(sorted(found.items()))


def build_git_pull_steps(git: str, token: str) -> list[dict[str, Any]]:
    """What a run does first, as in Prefect: clone the repository with the cluster files into its working directory.

    Args:
        git: Address of the repository, ``URL`` or ``URL#BRANCH``; ``none`` for files on the worker.
        token: Name of a Prefect Secret block with a token to log in; may be empty.
    """
    if git == "none":
        return []
    url, _, branch = git.partition("#")
    step = {"repository": url, "branch": branch, "access_token": token and f"{{{{ prefect.blocks.secret.{token} }}}}"}
    return [{"prefect.deployments.steps.git_clone": {name: value for name, value in step.items() if value}}]


#: Parameters that the form shows first, in this order.
FIRST_FORM_FIELDS = ("cluster", "plan_only")


def build_parameter_schema(
    schema: Mapping[str, Any], cluster: str, members: Sequence[str] = (), stores: Sequence[str] = ()
) -> dict[str, Any]:
    """The parameters' schema for one cluster's deployment, with the cluster's name, members and stores as choices."""
    properties = {name: _field(name, value) for name, value in schema["properties"].items()}
    properties["cluster"] |= {"enum": [cluster], "default": cluster, "description": "The cluster of this deployment."}
    if members and "member" in properties:
        properties["member"]["enum"] = list(members)
    if stores and "store" in properties and "from_cluster" not in properties:  # may be another cluster's store
        properties["store"]["enum"] = ["", *stores]
    if "snapshot" in properties:
        properties["snapshot"]["description"] += f" See the artifact {cluster}-snapshots."
    order = [name for name in FIRST_FORM_FIELDS if name in properties]
    order += [name for name in properties if name not in FIRST_FORM_FIELDS]
    for position, name in enumerate(order):
        properties[name]["position"] = position
    # Closed: a misspelled parameter is rejected immediately, instead of crashing the run in its worker.
    return {**schema, "properties": {name: properties[name] for name in order}, "additionalProperties": False}


def _field(name: str, value: Mapping[str, Any]) -> dict[str, Any]:
    """A parameter with a readable title, and without markup, which the UI would not render."""
    found = {**value, "title": name.replace("_", " ").capitalize()}
    if "description" in value:
        found["description"] = value["description"].replace("``", "'").replace("`", "'")
    return found


class DeploymentJson(TypedDict):
    """What happens to a deployment."""

    name: str
    change: RegistrationChange


class DeployedJson(TypedDict):
    """Output of ``deploy``."""

    applied: Annotated[bool, "Whether the plan was applied."]
    pool: str
    deployments: list[DeploymentJson]
    automations: dict[str, RegistrationChange]
    left: Annotated[dict[str, str], "For each skipped cluster, the schedules that registering it would remove."]


def run_deploy(
    pool: str,
    notify: str,
    remove: Collection[str] = (),
    named: Collection[str] = (),
    *,
    plan_only: bool,
    as_json: bool,
    git: str = "",
    token: str = "",
) -> int:
    """Plan, show the plan, register; returns the exit code.

    Args:
        pool: Work pool; empty for the current one.
        remove: Clusters without a file here whose deployments and alerts are removed.
        named: Clusters to register. If empty, all are registered, but no schedule is removed.
        git: Repository from which the workers get the cluster files; empty for no change, see
            :func:`build_git_pull_steps`.
        token: For this repository.
    """
    if token and not git:
        raise InputError("--git-token is only used together with --git", remedy="add --git URL")
    files = {file.stem: file for file in list_cluster_files(cluster_file_directories(os.environ))}
    if there := sorted(files.keys() & {*remove}):
        raise InputError(
            f"{there[0]} can't be unregistered: it has a cluster file, {files[there[0]]}",
            state="nothing was changed",
            remedy="delete that file first",
        )
    # Problems in the files of others must not prevent changes to the named clusters.
    warn = print_warning if named or remove else None
    clusters = load_all_clusters(os.environ, warn, named) if files or not remove else {}
    raise_if_errors(
        duplicate_cluster_errors(clusters.values(), named),
        "clusters share a name or state directory, nothing was registered",
    )
    if unknown := sorted(set(named) - clusters.keys()):
        raise InputError(f"there is no cluster file {unknown[0]}.yaml", remedy=f"use one of {', '.join(clusters)}")
    clusters = {name: cluster for name, cluster in clusters.items() if not named or name in named}
    url = configure_prefect_client()
    from prefect.client.orchestration import get_client

    from deployments.server import automations
    from deployments.server.register import plan_registration, register_deployments

    meter = ProgressMeter("registering", quiet=as_json, amount="{:.0f}".format)
    state = "nothing was changed" if plan_only else REGISTRATION_INCOMPLETE
    with translate_api_errors(url, state), get_client(sync_client=True) as client:
        plan = plan_registration(
            client,
            build_deployment_specs(clusters),
            pool,
            remove,
            named,
            build_git_pull_steps(git, token) if git else None,
            files,
        )
        clusters = {name: cluster for name, cluster in clusters.items() if name not in plan.left}
        if not as_json:
            click.echo(f"deployments at {url}:\n{plan.as_text()}")
        if not plan_only:
            register_deployments(client, plan, meter)
            meter.clear()
        told = automations.build_automation_specs(clusters)
        names = {*remove, *clusters, *(each.name for each in clusters.values())}
        told_changes = automations.register_automations(
            client, told, notify, meter, clusters=names, plan_only=plan_only
        )
        meter.clear()
        if not as_json:
            click.echo("".join(f"  {c:<7} {n}\n" for n, c in told_changes.items() if c != "keep"), nl=False)
    if as_json:
        deployed: DeployedJson = {
            "applied": not plan_only,
            "pool": plan.pool,
            "deployments": [{"name": name, "change": change} for name, change in plan.changes.items()],
            "automations": told_changes,
            "left": dict(plan.left),
        }
        print_json(deployed)
    elif plan_only:
        click.echo("plan only: nothing was changed")
    else:
        done = "nothing to do" if plan.is_empty else "done"
        click.echo(f"{done}; the deployments need a running worker: prefect worker start --pool {plan.pool}")
    return 0
