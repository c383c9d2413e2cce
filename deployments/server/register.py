"""Update Prefect's deployments to match the cluster files. Only our own are changed."""

import importlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any
from uuid import UUID

from prefect import Flow
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.orchestration.base import HTTP_METHODS
from prefect.client.schemas.actions import WorkPoolCreate
from prefect.exceptions import ObjectNotFound
from prefect.workers.process import ProcessWorker

from deployments.server.registered import RegisteredDeployment, read_registered_deployments
from deployments.server.specs import (
    GIT_CLONE_STEP,
    QUEUE_CONCURRENCY_LIMITS,
    SCHEDULED_QUEUE,
    ClusterEntry,
    DeploymentSpec,
    Placement,
    RegistrationChange,
    build_deployment_specs,
    build_parameter_schema,
    diff_registrations,
)
from flows.declarations import FLOWS_BY_NAME
from flows.declarations.deployments import DEFAULT_WORK_POOL, FILE_SCHEDULES_KEY
from flows.declarations.options import DEPLOYMENT_TAG, SHARED_DEPLOYMENT_TAG
from flows.runtime.prefect.links import OVERVIEW_PAGE_TITLE, format_artifact_link
from flows.runtime.prefect.overview import update_overview_page
from flows.runtime.prefect.recorders import FIRST_RECORDER_TAG
from flows.runtime.prefect.snapshot_list import get_form_snapshot_choices, set_form_snapshot_choices
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command
from tasks.base.output.blocks import Block, CommandLine, Text
from tasks.base.output.progress import ProgressMeter
from tasks.base.output.units import plural
from tasks.errors import InputError

_SCHEDULE_NOTE = (
    "The schedules come from the cluster file. If you edit one here, that lasts until it is changed in the file, or "
    "until the command `deploy` is given this cluster. Alerts about missed backups always go by the file."
)


@dataclass(frozen=True)
class ScheduleChange:
    """How a cluster's schedule differs from its file.

    Args:
        registered, desired: The schedules as in Prefect's API; None if there is no schedule.
        starts_run: Whether a run is started immediately: a flow that should always run does not wait for its schedule.
    """

    cluster_name: str
    registered: Mapping[str, Any] | None
    desired: Mapping[str, Any] | None
    starts_run: bool = False

    def describe(self) -> str:
        """Describe the new schedule, and the previous one: an outdated file may make backups rarer."""
        text = f"{self.desired['schedule']['cron']} UTC" if self.desired else "no schedule"
        if self.registered is None:
            return f"{text}, and the first run starts now" if self.starts_run else text
        previous_cron = self.registered["schedule"].get("cron")  # the UI also has schedules without one
        if previous_cron and not text.startswith(f"{previous_cron} "):
            text += f", instead of {previous_cron}"
        return f"{text}, stays paused" if self.desired and not self.registered["active"] else text


@dataclass(frozen=True)
class RegistrationPlan:
    """The planned changes to the deployments on a Prefect server, each by the name of the deployment.

    Args:
        left: Clusters that are not changed because a schedule would be removed; with these schedules.
        kept_edits: Schedules that were edited in the UI and stay so, by the name of their flow.
    """

    changes: Mapping[str, RegistrationChange]
    desired: Mapping[str, DeploymentSpec]
    registered: Mapping[str, RegisteredDeployment]
    pool: str
    schedule_changes: Mapping[str, Sequence[ScheduleChange]] = field(default_factory=dict)
    left: Mapping[str, str] = field(default_factory=dict)
    kept_edits: Sequence[tuple[str, ScheduleChange]] = ()

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to do."""
        return all(change == "keep" for change in self.changes.values())

    def render(self) -> Iterator[Block]:
        """Yield one line per change, and what is left unchanged."""
        for name, change in self.changes.items():
            if change != "keep":
                yield from self._render_change(name)
        unchanged = [name for name, change in self.changes.items() if change == "keep"]
        if unchanged:
            yield Text(f"{plural(len(unchanged), 'deployment')} unchanged", indent=2)
        other_owners = {self.registered[name].cluster_name for name in unchanged if name not in self.desired}
        other_clusters = sorted(other_owners - {"", *self.left})
        if other_clusters:
            yield Text(f"other registered clusters, unchanged: {', '.join(other_clusters)}", indent=2)
        for cluster_name, schedules in self.left.items():
            text = (
                f"{cluster_name} is left as it is: registering it from here would remove the schedules of {schedules}"
            )
            yield Text(text, "warning", indent=2)
            purpose = "to remove them anyway, if the cluster file and state directory here are up to date"
            yield CommandLine(Command("deploy", cluster=cluster_name), purpose, indent=2)
        for flow, edit in self.kept_edits:
            text = f"{edit.cluster_name}: the schedule of {flow} was edited in the UI, and stays so"
            yield Text(text, "warning", indent=2)
            purpose = f"to use that of the cluster file, {edit.describe()}"
            yield CommandLine(Command("deploy", cluster=edit.cluster_name), purpose, indent=2)

    def _render_change(self, name: str) -> Iterator[Block]:
        """A cluster's own deployment has its schedule in the same line, a shared one has a line for each cluster."""
        line, schedules = f"{self.changes[name]:<7} {name}", self.schedule_changes.get(name, ())
        if schedules and self.desired[name].cluster_name:
            yield Text(f"{line}  ({'; '.join(schedule.describe() for schedule in schedules)})", indent=2)
            return
        yield Text(line, indent=2)
        for schedule in schedules:
            yield Text(f"{schedule.cluster_name}: {schedule.describe()}", indent=12)


def plan_registration(
    client: SyncPrefectClient,
    clusters: Mapping[str, Cluster],
    pool: str,
    remove: Collection[str] = (),
    named: Collection[str] = (),
    pull: Sequence[Mapping[str, Any]] | None = None,
    local_clusters: Collection[str] = (),
) -> RegistrationPlan:
    """Compare the declared deployments with those on the server. Deployments in a different work pool are changed.

    Args:
        clusters: The clusters, by the name of their file.
        pool: Work pool; empty for the current one.
        remove: Clusters without a file here whose deployments are removed. Those of others are kept.
        named: Compare only these clusters, whose schedules may be removed, and lose their edits from the UI; other
            files may be outdated copies.
        pull: See :class:`Placement`; None for the current steps.
        local_clusters: All clusters with a file here, also those that are not named.

    Raises:
        InputError: Other clusters in the work pool get their files from another place.
    """
    registered = read_registered_deployments(client, [*named, *remove, SHARED_DEPLOYMENT_TAG] if named else None)
    left = _find_lost_schedules({name: clusters[name] for name in clusters.keys() - {*named}}, registered.values())
    clusters = {name: cluster for name, cluster in clusters.items() if name not in left}
    changeable_clusters = {*remove, *clusters}

    # Without options, clusters stay where they run, and a new cluster runs where the others do.
    examples = [existing.fields for existing in registered.values() if existing.cluster_name in clusters]
    if not examples and local_clusters:
        local_filter = {"tags": {"all_": [DEPLOYMENT_TAG], "any_": [*local_clusters]}}
        examples = client.request("POST", "/deployments/filter", json={"deployments": local_filter, "limit": 1}).json()
    pool = pool or _get_first_value(examples, "work_pool_name") or DEFAULT_WORK_POOL
    if pull is None:
        steps = _get_first_value(examples, "pull_steps") or []
        pull = steps if any(GIT_CLONE_STEP in step for step in steps) else []  # `prefect deploy` always adds a step

    desired = {deployment.name: deployment for deployment in build_deployment_specs(clusters, Placement(pool, pull))}
    affected = {
        name: existing
        for name, existing in registered.items()
        if name in desired or changeable_clusters & {existing.cluster_name, *existing.shared_clusters}
    }
    for name, existing in affected.items():
        others = {other: entry for other, entry in existing.shared_clusters.items() if other not in changeable_clusters}
        if others and existing.flow in FLOWS_BY_NAME:  # otherwise it is from another version of etcd-flows
            desired[name] = _keep_other_clusters(existing, others, desired.get(name))
    schedule_changes, kept_edits = dict[str, list[ScheduleChange]](), list[tuple[str, ScheduleChange]]()
    for name, deployment in desired.items():
        differences = _diff_schedules(deployment, registered.get(name), changeable_clusters)
        edits = [change for change in differences if not named and _is_edit_in_ui(change, registered.get(name))]
        schedule_changes[name] = [change for change in differences if change not in edits]
        kept_edits += [(deployment.flow.name, edit) for edit in edits]
    changes = diff_registrations(
        {name: (_compute_version(deployment), deployment.placement, []) for name, deployment in desired.items()},
        {name: (old.fields["version"], old.placement, schedule_changes.get(name)) for name, old in registered.items()},
        lambda name: name not in affected,
    )
    return RegistrationPlan(changes, desired, registered, pool, schedule_changes, left, kept_edits)


def _keep_other_clusters(
    existing: RegisteredDeployment, others: Mapping[str, ClusterEntry], desired: DeploymentSpec | None
) -> DeploymentSpec:
    """A shared deployment that still runs for the clusters that are not registered from here.

    Args:
        desired: The deployment for only the clusters that are; None if none of them needs it.

    Raises:
        InputError: The others get their files from another place.
    """
    if desired is None:
        return DeploymentSpec(FLOWS_BY_NAME[existing.flow], existing.placement, others)
    if desired.placement.pull != existing.placement.pull:
        raise InputError(
            f"{min(others)} is in the work pool {desired.placement.pool}, too, and gets its file from another place; "
            "the clusters of a pool share deployments, so all have to get their files from the same place",
            remedy="use the same --git for all of them, and change it for all at once; or use another pool: --pool",
        )
    return replace(desired, clusters={**others, **desired.clusters})


def _diff_schedules(
    desired: DeploymentSpec, existing: RegisteredDeployment | None, clusters: Set[str]
) -> list[ScheduleChange]:
    """The schedules of these clusters that differ from their files."""
    registered = existing.schedules if existing else {}
    is_paused = existing is not None and existing.fields["paused"]
    should_run = desired.flow.always_running and not is_paused
    changes = (
        ScheduleChange(
            key.cluster_name, registered.get(key), desired.schedules.get(key), should_run and key not in registered
        )
        for key in sorted({*registered, *desired.schedules})
        if key.cluster_name in clusters
    )
    return [change for change in changes if _get_settings(change.registered) != _get_settings(change.desired)]


def _is_edit_in_ui(change: ScheduleChange, existing: RegisteredDeployment | None) -> bool:
    """Whether a schedule differs, although the cluster file still has the one that was last registered."""
    if not (existing and change.registered and change.desired):
        return False
    return bool(existing.schema.get(FILE_SCHEDULES_KEY, {}).get(change.desired["slug"]) == change.desired)


def _get_settings(schedule: Mapping[str, Any] | None) -> object:
    """The parts of a schedule that the cluster file decides."""
    if schedule is None:
        return None
    return schedule["schedule"].get("cron"), schedule["schedule"].get("timezone"), schedule["parameters"]


def _find_lost_schedules(clusters: Mapping[str, Cluster], registered: Iterable[RegisteredDeployment]) -> dict[str, str]:
    """Describe the schedules that registering these clusters would remove, by cluster."""
    desired = build_deployment_specs(clusters, Placement(DEFAULT_WORK_POOL))
    kept = {(deployment.flow.name, key) for deployment in desired for key in deployment.schedules}
    lost = defaultdict[str, list[str]](list)
    for existing in registered:
        for key, schedule in existing.schedules.items():
            if key.cluster_name in clusters and (existing.flow, key) not in kept:
                lost[key.cluster_name].append(f"{existing.flow} (now {schedule['schedule'].get('cron')} UTC)")
    return {name: ", ".join(sorted(descriptions)) for name, descriptions in lost.items()}


def _get_first_value(deployments: Sequence[Mapping[str, Any]], key: str) -> Any:
    """Return the first value of a key that is not empty; None if there is none."""
    return next((deployment[key] for deployment in deployments if deployment[key]), None)


def register_deployments(
    client: SyncPrefectClient,
    registration: RegistrationPlan,
    scheduled_limit: int | None = None,
) -> None:
    """Apply the plan. If it was interrupted, run it again to complete it.

    The pool and its queues are created if missing. Without a limit, the queue for scheduled runs keeps its own.
    """
    ensure_work_pool(client, registration.pool)
    for queue, default_limit in QUEUE_CONCURRENCY_LIMITS.items():
        # The limit for scheduled runs also lowers those of the other queues, but never raises them.
        is_lower = scheduled_limit is not None and scheduled_limit < default_limit
        _ensure_queue(
            client, registration.pool, queue, scheduled_limit if queue == SCHEDULED_QUEUE or is_lower else None
        )
    changes = {name: change for name, change in registration.changes.items() if change != "keep"}
    entrypoints = {registration.desired[name].flow.entrypoint for name, change in changes.items() if change != "remove"}
    flows = {
        entrypoint: client.create_flow_from_name(import_prefect_flow(entrypoint).name) for entrypoint in entrypoints
    }

    overview_link = format_artifact_link(OVERVIEW_PAGE_TITLE, update_overview_page(client)) if flows else ""

    def apply_change(name: str) -> None:
        if changes[name] == "remove":
            with suppress(ObjectNotFound):  # already deleted by another process
                client.delete_deployment(UUID(registration.registered[name].fields["id"]))
            return
        deployment, existing = registration.desired[name], registration.registered.get(name)
        fields = _build_fields(deployment, existing, overview_link)
        if existing:
            deployment_id = existing.fields["id"]
            _update_deployment(client, existing, fields, registration.schedule_changes[name])
        else:
            deployment_id = _create_deployment(client, deployment, fields, flows[deployment.flow.entrypoint])
        for change in registration.schedule_changes[name]:
            if change.starts_run and change.desired:
                client.create_flow_run_from_deployment(
                    UUID(deployment_id), parameters=change.desired["parameters"], tags=[FIRST_RECORDER_TAG]
                )

    # Schedules first: backups matter most if this is interrupted.
    scheduled = {name for name, deployment in registration.desired.items() if deployment.schedules}
    run_requests_in_parallel(sorted(changes, key=lambda name: name not in scheduled), apply_change)


def ensure_work_pool(client: SyncPrefectClient, pool: str) -> None:
    """Create the work pool, of type process, if it does not exist."""
    try:
        client.read_work_pool(pool)
    except ObjectNotFound:
        template = ProcessWorker.get_default_base_job_template()
        client.create_work_pool(WorkPoolCreate(name=pool, type="process", base_job_template=template))


def _ensure_queue(client: SyncPrefectClient, pool: str, queue: str, limit: int | None) -> None:
    try:
        existing = client.read_work_queue_by_name(queue, work_pool_name=pool)
    except ObjectNotFound:
        client.create_work_queue(
            queue, "Runs started by a schedule", None, limit or QUEUE_CONCURRENCY_LIMITS[queue], work_pool_name=pool
        )
        return
    if limit is not None and existing.concurrency_limit != limit:
        client.update_work_queue(existing.id, concurrency_limit=limit)


def import_prefect_flow(entrypoint: str) -> Flow[..., Any]:
    """The flow at a module path."""
    module, _, name = entrypoint.rpartition(".")
    flow: Flow[..., Any] = getattr(importlib.import_module(module), name)
    return flow


def _compute_version(deployment: DeploymentSpec) -> str:
    return deployment.version(_build_form_schema(deployment), _get_flow_summary(deployment.flow.entrypoint))


@cache
def _get_flow_summary(entrypoint: str) -> str:
    return (import_prefect_flow(entrypoint).description or "").partition("\n")[0]


@cache
def _get_flow_parameters(entrypoint: str) -> dict[str, Any]:
    return import_prefect_flow(entrypoint).parameters.model_dump(exclude_unset=True)


def _build_form_schema(deployment: DeploymentSpec) -> dict[str, Any]:
    return build_parameter_schema(_get_flow_parameters(deployment.flow.entrypoint), deployment)


def _build_fields(
    deployment: DeploymentSpec, existing: RegisteredDeployment | None, overview_link: str
) -> dict[str, Any]:
    """The fields of a deployment that can be changed, except its schedules, for Prefect's API.

    Args:
        overview_link: In Markdown.
    """
    paragraphs = [_get_flow_summary(deployment.flow.entrypoint), overview_link]
    if deployment.schedules:
        paragraphs.append(_SCHEDULE_NOTE)
    schema = _build_form_schema(deployment)
    if existing and (stored := get_form_snapshot_choices(existing.schema)):
        set_form_snapshot_choices(schema, stored)
    return {
        "version": _compute_version(deployment),
        "description": "\n\n".join(paragraphs),
        "entrypoint": deployment.flow.entrypoint,
        "tags": deployment.tags,
        "parameters": deployment.parameters,
        "parameter_openapi_schema": schema,
        "enforce_parameter_schema": True,
        "work_pool_name": deployment.placement.pool,
        "work_queue_name": deployment.queue,
        "pull_steps": deployment.placement.pull,
    }


def _create_deployment(
    client: SyncPrefectClient, deployment: DeploymentSpec, fields: Mapping[str, Any], flow_id: UUID
) -> str:
    """Create a deployment with its schedules, and return its id."""
    identity = {"flow_id": str(flow_id), "name": deployment.name.partition("/")[2]}
    body = {**identity, **fields, "schedules": [*deployment.schedules.values()]}
    return str(client.request("POST", "/deployments/", json=body).json()["id"])


def _update_deployment(
    client: SyncPrefectClient,
    existing: RegisteredDeployment,
    fields: Mapping[str, Any],
    schedule_changes: Sequence[ScheduleChange],
) -> None:
    """Change single schedules, never the whole list: the others are those of other clusters, or of the operator."""
    ids = {"id": existing.fields["id"]}
    if new_schedules := [change.desired for change in schedule_changes if change.registered is None]:
        client.request("POST", "/deployments/{id}/schedules", path_params=ids, json=new_schedules)
    for change in schedule_changes:
        if change.registered:
            method: HTTP_METHODS = "PATCH" if change.desired else "DELETE"
            schedule_ids = {**ids, "schedule_id": change.registered["id"]}
            client.request(
                method, "/deployments/{id}/schedules/{schedule_id}", path_params=schedule_ids, json=change.desired
            )
    # This comes last, since it makes Prefect's scheduler reschedule the runs within seconds.
    client.request("PATCH", "/deployments/{id}", path_params=ids, json=fields)


#: Parallel requests: as many as Prefect's client keeps connections open.
MAX_PARALLEL_API_REQUESTS = 8


def run_requests_in_parallel[Item](items: Collection[Item], send_request: Callable[[Item], object]) -> None:
    """Call ``send_request`` for each item, several in parallel. After an error, start no other call and raise the
    error.

    The server handles requests one after another, so this saves only the time between them. A client must be
    thread-safe (httpx's is).
    """
    with (
        ProgressMeter("registering", unit="items") as meter,
        ThreadPoolExecutor(MAX_PARALLEL_API_REQUESTS, thread_name_prefix="request") as pool,
    ):
        try:
            for count, request in enumerate(as_completed([pool.submit(send_request, item) for item in items]), start=1):
                request.result()
                meter.update(count, len(items))
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise
