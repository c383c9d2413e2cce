"""All deployments for ``serve`` and ``deploy``: one per flow and cluster, each with its own form."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from flows.declarations import FLOWS
from flows.declarations.options import FlowInfo
from tasks.config.cluster import Cluster
from tasks.errors import InputError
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


def prefect_deployment_name(flow: str, cluster_name: str) -> str:
    """Name of a deployment in Prefect; see :attr:`DeploymentSpec.prefect_name`."""
    return f"{cluster_name}-{flow}"


@dataclass(frozen=True)
class DeploymentSpec:
    """The deployment of a flow.

    Args:
        cluster_name: Name of the cluster file; also the flow's parameter.
        cluster: Content of that file.
    """

    flow: FlowInfo
    cluster_name: str
    cluster: Cluster

    @property
    def cron(self) -> str | None:
        """Cron expression of its schedule; None if it runs only on demand."""
        return self.flow.schedule(self.cluster)

    @property
    def parameters(self) -> dict[str, str]:
        """Default parameters of its runs."""
        return {"cluster": self.cluster_name}

    @property
    def name(self) -> str:
        """Name of the deployment in our output."""
        return f"{self.flow.name}/{self.cluster_name}"

    @property
    def prefect_name(self) -> str:
        """Name of the deployment in Prefect. Its UI shows the name of the flow in small letters only."""
        return prefect_deployment_name(self.flow.name, self.cluster_name)

    @property
    def queue(self) -> str:
        """Work queue of its runs."""
        if not self.cron or self.flow.always_running:
            return DEFAULT_QUEUE
        return SNAPSHOTS_QUEUE if self.flow.name in ("verify-snapshots", "restore-drill") else SCHEDULED_QUEUE

    def version(self, schema: Mapping[str, Any], summary: str) -> str:
        """A version that changes whenever the deployment changes, but not with each release of etcd-flows."""
        settings = self.name, self.cron, self.flow.scheduled_parameters, self.queue, self.flow.entrypoint
        return fingerprint(*settings, schema, summary)[:12]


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
    desired: Mapping[str, object],
    registered: Mapping[str, object],
    is_foreign: Callable[[str], bool] = lambda name: False,
) -> dict[str, RegistrationChange]:
    """The changes that turn the registered objects into the desired ones; both are given as versions by name.

    Args:
        is_foreign: Whether a name belongs to a cluster without a file here; its file may be on another machine.
    """
    changes: dict[str, RegistrationChange] = {}
    for name, version in desired.items():
        changes[name] = "create" if name not in registered else "keep" if registered[name] == version else "change"
    for name in registered:
        if name not in desired:
            changes[name] = "keep" if is_foreign(name) else "remove"
    return dict(sorted(changes.items()))


#: A password, a query, or a user name in an http URL, where Git hosts also take tokens. Not ``git@`` of SSH.
_URL_WITH_CREDENTIALS = re.compile(r"^\s*https?://[^/]*@|://[^@]*:[^@]*@|\?", re.IGNORECASE)


def build_git_pull_steps(git: str, token: str) -> list[dict[str, Any]]:
    """What a run does first, as in Prefect: clone the repository with the cluster files into its working directory.

    Args:
        git: Address of the repository, ``URL`` or ``URL#BRANCH``; ``none`` for files on the worker.
        token: Name of a Prefect Secret block with a token to log in; may be empty.

    Raises:
        InputError: The URL has credentials, which all who can see a deployment would read.
    """
    if git == "none":
        return []
    url, _, branch = git.partition("#")
    if _URL_WITH_CREDENTIALS.search(url):
        raise InputError(
            "the URL of --git has a password or a token, which all who can see a deployment would read",
            remedy="remove it from the URL, store it in a Secret block, and add --git-token BLOCK",
        )
    step = {"repository": url, "branch": branch, "access_token": token and f"{{{{ prefect.blocks.secret.{token} }}}}"}
    return [{"prefect.deployments.steps.git_clone": {name: value for name, value in step.items() if value}}]


#: Parameters that the form shows first, in this order.
FIRST_FORM_FIELDS = ("cluster", "plan_only")


def build_parameter_schema(
    schema: Mapping[str, Any], cluster_name: str, members: Sequence[str] = (), stores: Sequence[str] = ()
) -> dict[str, Any]:
    """The parameters' schema for one cluster's deployment, with the cluster's name, members and stores as choices."""
    properties = {name: _make_form_field(name, value) for name, value in schema["properties"].items()}
    properties["cluster"] |= {
        "enum": [cluster_name],
        "default": cluster_name,
        "description": "The cluster of this deployment.",
    }
    if members and "member" in properties:
        properties["member"]["enum"] = list(members)
    if stores and "store" in properties and "from_cluster" not in properties:  # may be another cluster's store
        properties["store"]["enum"] = ["", *stores]
    if "snapshot" in properties:
        properties["snapshot"]["description"] += f" See the artifact {cluster_name}-snapshots."
    field_names = [name for name in FIRST_FORM_FIELDS if name in properties]
    field_names += [name for name in properties if name not in FIRST_FORM_FIELDS]
    for position, name in enumerate(field_names):
        properties[name]["position"] = position
    # Closed: a misspelled parameter is rejected immediately, instead of crashing the run in its worker.
    return {**schema, "properties": {name: properties[name] for name in field_names}, "additionalProperties": False}


def _make_form_field(name: str, value: Mapping[str, Any]) -> dict[str, Any]:
    """A parameter with a readable title, and without markup, which the UI would not render."""
    form_field = {**value, "title": name.replace("_", " ").capitalize()}
    if "description" in value:
        form_field["description"] = value["description"].replace("``", "'").replace("`", "'")
    return form_field
