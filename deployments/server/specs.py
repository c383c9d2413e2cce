"""All deployments for ``serve`` and ``deploy``: a few for each cluster, and one of each other flow for all of them."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple

from flows.declarations import FLOWS_BY_NAME
from flows.declarations.deployments import FILE_SCHEDULES_KEY, deployment_name
from flows.declarations.options import DEPLOYMENT_TAG, SHARED_DEPLOYMENT_TAG, FlowInfo, format_field_title
from tasks.base.config.cluster import Cluster
from tasks.base.config.schedule import derive_daily_cron
from tasks.errors import InputError
from tasks.machines.plans.model import fingerprint

#: Work queue of scheduled runs. It has a limit, and workers have none, so that a restore starts even while all clusters
#: are being backed up (seen: 61 s behind backups with one queue and all slots busy, 10 s with two queues).
SCHEDULED_QUEUE = "scheduled"
#: Work queue of flows that open whole snapshots, which takes up to an hour. Backups must not wait for them.
SNAPSHOTS_QUEUE = "snapshots"
#: Work queue of all other runs; every Prefect work pool has it.
DEFAULT_QUEUE = "default"
#: Default limits for parallel runs, by queue.
QUEUE_CONCURRENCY_LIMITS = {SCHEDULED_QUEUE: 10, SNAPSHOTS_QUEUE: 2}

#: Slug of the schedule from the cluster file; in a shared deployment, a colon and the cluster's name follow. Other
#: schedules are the operator's own and are kept.
SCHEDULE_SLUG = "cluster-file"
#: Slug of the schedule for a flow's ``daily_parameters``.
DAILY_SCHEDULE_SLUG = "cluster-file-daily"


class ScheduleKey(NamedTuple):
    """One of our schedules in a deployment: whose it is, and its slug without the cluster's name."""

    cluster_name: str
    slug: str = SCHEDULE_SLUG


@dataclass(frozen=True)
class ClusterEntry:
    """What a deployment takes from one cluster file.

    Args:
        members, stores: The names that its form offers.
        cron: Cron expression of the cluster's schedule; None if the flow runs only on demand.
    """

    members: list[str]
    stores: list[str]
    cron: str | None = None


@dataclass(frozen=True)
class Placement:
    """Where runs take place.

    Args:
        pull: Prefect's steps by which runs get the cluster files; empty if the workers have them.
    """

    pool: str
    pull: Sequence[Mapping[str, Any]] = ()


@dataclass(frozen=True)
class DeploymentSpec:
    """The deployment of a flow.

    Args:
        clusters: The clusters that it runs for, by the name of their file, which is the flow's parameter ``cluster``.
    """

    flow: FlowInfo
    placement: Placement
    clusters: Mapping[str, ClusterEntry]

    @property
    def cluster_name(self) -> str:
        """The cluster that it belongs to; empty if it is shared."""
        return min(self.clusters) if self.flow.deployment == "per cluster" else ""

    @property
    def name(self) -> str:
        """``FLOW/DEPLOYMENT``, as Prefect's API and commands take it."""
        return deployment_name(self.flow.name, self.cluster_name, self.placement.pool)

    @property
    def parameters(self) -> dict[str, str]:
        """Default parameters of its runs. A run of a shared deployment has to name its cluster."""
        return {"cluster": self.cluster_name} if self.cluster_name else {}

    @property
    def tags(self) -> list[str]:
        """Its tags, which its runs get, too."""
        return [DEPLOYMENT_TAG, self.cluster_name or SHARED_DEPLOYMENT_TAG]

    @cached_property
    def schedules(self) -> dict[ScheduleKey, dict[str, Any]]:
        """Its schedules as Prefect's API takes them."""
        schedules = {}
        for name, entry in sorted(self.clusters.items()):
            if entry.cron is None:
                continue
            key, daily_key = ScheduleKey(name), ScheduleKey(name, DAILY_SCHEDULE_SLUG)
            schedules[key] = self._build_schedule(key, entry.cron, self.flow.scheduled_parameters)
            if self.flow.daily_parameters:
                daily_cron = derive_daily_cron(entry.cron, name, self.flow.name)
                schedules[daily_key] = self._build_schedule(daily_key, daily_cron, self.flow.daily_parameters)
        return schedules

    def _build_schedule(self, key: ScheduleKey, cron: str, parameters: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "slug": key.slug if self.cluster_name else f"{key.slug}:{key.cluster_name}",
            "schedule": {"cron": cron, "timezone": "UTC"},
            "parameters": {"cluster": key.cluster_name, **parameters},
        }

    @property
    def queue(self) -> str:
        """Work queue of its runs."""
        if not self.schedules or self.flow.always_running:
            return DEFAULT_QUEUE
        return SNAPSHOTS_QUEUE if self.flow.name in ("verify-snapshots", "restore-drill") else SCHEDULED_QUEUE

    def version(self, schema: Mapping[str, Any], summary: str) -> str:
        """A version that changes whenever the deployment changes, but not with each release of etcd-flows."""
        return fingerprint(self.name, self.schedules, self.queue, self.flow.entrypoint, schema, summary)[:12]


def build_deployment_specs(clusters: Mapping[str, Cluster], placement: Placement) -> tuple[DeploymentSpec, ...]:
    """All deployments of these clusters (by the name of their file), in a stable order."""
    deployments = list[DeploymentSpec]()
    for flow in FLOWS_BY_NAME.values():
        entries = {
            name: _build_cluster_entry(flow, cluster)
            for name, cluster in sorted(clusters.items())
            if flow.applies_to(cluster) and cluster.supports(flow.needs)
        }
        if flow.deployment == "per cluster":
            deployments += [DeploymentSpec(flow, placement, {name: entry}) for name, entry in entries.items()]
        elif entries:
            deployments.append(DeploymentSpec(flow, placement, entries))
    return tuple(deployments)


def _build_cluster_entry(flow: FlowInfo, cluster: Cluster) -> ClusterEntry:
    members = [host.name for host in cluster.hosts]
    stores = [store.name for store in cluster.snapshots.stores]
    return ClusterEntry(members, stores, flow.schedule(cluster))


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
GIT_CLONE_STEP = "prefect.deployments.steps.git_clone"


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
    return [{GIT_CLONE_STEP: {name: value for name, value in step.items() if value}}]


#: Parameters that the form shows first, in this order.
FIRST_FORM_FIELDS = ("cluster", "plan_only")


#: Key in the schema of a shared deployment with the entry of each cluster, so that one cluster can be registered or
#: removed without the files of the others. JSON Schema ignores keys that it does not know.
CLUSTERS_KEY = "x-clusters"


def build_parameter_schema(schema: Mapping[str, Any], deployment: DeploymentSpec) -> dict[str, Any]:
    """The parameters' schema for a deployment, with the names of its clusters, their members and stores as choices."""
    properties = {name: _make_form_field(name, value) for name, value in schema["properties"].items()}
    clusters = sorted(deployment.clusters)
    members = [member for name in clusters for member in deployment.clusters[name].members]
    stores = [store for name in clusters for store in deployment.clusters[name].stores]
    properties["cluster"] |= {"enum": clusters, "description": "The cluster, by the name of its file."}
    if len(clusters) == 1:
        properties["cluster"]["default"] = clusters[0]
    if members and "member" in properties:
        default = [] if "member" in schema.get("required", ()) else [""]
        properties["member"]["enum"] = [*default, *dict.fromkeys(members)]
    if stores and "store" in properties and "from_cluster" not in properties:  # may be another cluster's store
        properties["store"]["enum"] = ["", *dict.fromkeys(stores)]
    if "snapshot" in properties:
        properties["snapshot"]["description"] += " The page All clusters links to the list of snapshots."
    if not deployment.cluster_name:
        schema = {**schema, CLUSTERS_KEY: {name: asdict(deployment.clusters[name]) for name in clusters}}
    if file_schedules := {schedule["slug"]: schedule for schedule in deployment.schedules.values()}:
        schema = {**schema, FILE_SCHEDULES_KEY: file_schedules}
    field_names = [name for name in FIRST_FORM_FIELDS if name in properties]
    field_names += [name for name in properties if name not in FIRST_FORM_FIELDS]
    for position, name in enumerate(field_names):
        properties[name]["position"] = position
    # The schema is closed: a misspelled parameter is rejected immediately, instead of crashing the run in its worker.
    return {**schema, "properties": {name: properties[name] for name in field_names}, "additionalProperties": False}


def _make_form_field(name: str, value: Mapping[str, Any]) -> dict[str, Any]:
    """A parameter with a readable title, and without markup, which the UI would not render."""
    form_field = {**value, "title": format_field_title(name)}
    if "description" in value:
        form_field["description"] = value["description"].replace("``", "'").replace("`", "'")
    return form_field
