"""Update Prefect's deployments to match the cluster files. Only our own are changed."""

from __future__ import annotations

import importlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, TypeVar
from uuid import UUID

from prefect import Flow
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.actions import DeploymentScheduleCreate, WorkPoolCreate
from prefect.client.schemas.filters import (
    DeploymentFilter,
    DeploymentFilterTags,
    FlowFilter,
    FlowFilterId,
)
from prefect.client.schemas.schedules import CronSchedule
from prefect.exceptions import ObjectNotFound
from prefect.workers.process import ProcessWorker

from deployments.server.specs import (
    DEFAULT_WORK_POOL,
    QUEUE_CONCURRENCY_LIMITS,
    SCHEDULE_SLUG,
    SCHEDULED_QUEUE,
    DeploymentSpec,
    RegistrationChange,
    build_parameter_schema,
    diff_registrations,
    prefect_deployment_name,
)
from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.prefect.run import get_form_snapshot_choices, set_form_snapshot_choices, update_overview_page
from tasks.config.command_line import format_cli_command
from tasks.output.blocks import Block, Command, Text
from tasks.output.progress import ProgressMeter
from tasks.output.units import plural

#: Maximum deployments per request.
_PAGE_SIZE = 200

_Item = TypeVar("_Item")


@dataclass(frozen=True)
class RegistrationPlan:
    """The planned changes to the deployments on a Prefect server.

    Args:
        registered: Existing deployments by name, as JSON from the API.
        pull: Prefect's steps by which runs get the cluster files; empty if the workers have them.
        left: Clusters that are not changed because a schedule would be removed; with these schedules.
    """

    changes: Mapping[str, RegistrationChange]
    desired: Mapping[str, DeploymentSpec]
    registered: Mapping[str, Mapping[str, Any]]
    pool: str
    pull: Sequence[Mapping[str, Any]] = ()
    left: Mapping[str, str] = field(default_factory=dict)

    def existing_schedules(self, name: str) -> Sequence[Mapping[str, Any]]:
        """The existing schedules of a deployment."""
        return self.registered[name]["schedules"] if name in self.registered else ()

    def is_paused(self, name: str) -> bool:
        """Whether the schedule from the cluster file is paused; it then stays paused."""
        return any(
            schedule["slug"] == SCHEDULE_SLUG and not schedule["active"] for schedule in self.existing_schedules(name)
        )

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to do."""
        return all(change == "keep" for change in self.changes.values())

    def render(self) -> Iterator[Block]:
        """Yield one line per change, and what is left unchanged."""
        for name, change in self.changes.items():
            if change != "keep":
                yield Text(f"{change:<7} {name}{self._describe_schedule(name)}", indent=2)
        unchanged = [name for name, change in self.changes.items() if change == "keep"]
        if unchanged:
            yield Text(f"{plural(len(unchanged), 'deployment')} unchanged", indent=2)
        other_clusters = sorted(
            {name.partition("/")[2] for name in unchanged if name not in self.desired} - self.left.keys()
        )
        if other_clusters:
            yield Text(f"other registered clusters, unchanged: {', '.join(other_clusters)}", indent=2)
            purpose = f"to unregister one that no longer exists, such as {other_clusters[0]}"
            yield Command(format_cli_command("deploy", "--remove", other_clusters[0]), purpose, indent=2)
        for cluster_name, schedules in self.left.items():
            text = (
                f"{cluster_name} is left as it is: registering it from here would remove the schedules of {schedules}"
            )
            yield Text(text, "warning", indent=2)
            purpose = "to remove them anyway, if the cluster file and state directory here are up to date"
            yield Command(format_cli_command("deploy", cluster_name), purpose, indent=2)

    def _describe_schedule(self, name: str) -> str:
        """Describe a deployment's new schedule, and its previous one: an outdated file may make backups rarer."""
        deployment = self.desired.get(name)
        if deployment is None or not deployment.cron:
            return ""
        text = f"{deployment.cron} UTC"
        for schedule in self.existing_schedules(name):
            previous_cron = schedule["schedule"].get("cron")  # the UI also has schedules without one
            if schedule["slug"] == SCHEDULE_SLUG and previous_cron and previous_cron != deployment.cron:
                text += f", instead of {previous_cron}"
        return f"  ({text}, stays paused)" if self.is_paused(name) else f"  ({text})"


def plan_registration(
    client: SyncPrefectClient,
    desired: tuple[DeploymentSpec, ...],
    pool: str,
    remove: Collection[str] = (),
    named: Collection[str] = (),
    pull: Sequence[Mapping[str, Any]] | None = None,
    local_clusters: Collection[str] = (),
) -> RegistrationPlan:
    """Compare the declared deployments with those on the server. Deployments in a different work pool are changed.

    Args:
        pool: Work pool; empty for the current one.
        remove: Clusters without a file here whose deployments are removed. Those of others are kept.
        named: Compare only these clusters, whose schedules may be removed; other files may be outdated copies.
        pull: See :class:`RegistrationPlan`; None for the current steps.
        local_clusters: All clusters with a file here, also those that are not named.
    """
    tag_filter = DeploymentFilter(
        tags=DeploymentFilterTags(all_=[DEPLOYMENT_TAG], any_=[*named, *remove] if named else None)
    )
    registered = {
        f"{flow.name}/{existing['name'].removesuffix(prefect_deployment_name(flow.name, ''))}": existing
        for flow in iter_all_pages(partial(client.read_flows, deployment_filter=tag_filter))
        for existing in _iter_flow_deployments(client, flow.id, tag_filter)
    }
    lost_schedules = _find_lost_schedules(desired, registered, named)
    by_name = {deployment.name: deployment for deployment in desired if deployment.cluster_name not in lost_schedules}
    changeable_clusters = {*remove, *(deployment.cluster_name for deployment in by_name.values())}

    # Without options, clusters stay where they run, and a new cluster runs where the others do.
    examples = [existing for name, existing in registered.items() if name in by_name]
    if not examples and local_clusters:
        local_filter = {"tags": {"all_": [DEPLOYMENT_TAG], "any_": [*local_clusters]}}
        examples = client.request("POST", "/deployments/filter", json={"deployments": local_filter, "limit": 1}).json()
    pool = pool or _get_first_value(examples, "work_pool_name") or DEFAULT_WORK_POOL
    if pull is None:
        pull = _get_first_value(examples, "pull_steps") or []

    desired_versions = {
        name: (_compute_version(deployment), pool, list(pull), [(deployment.cron, "UTC")] if deployment.cron else [])
        for name, deployment in by_name.items()
    }
    registered_versions = {
        name: (existing["version"], existing["work_pool_name"], existing["pull_steps"] or [], _list_crons(existing))
        for name, existing in registered.items()
    }
    changes = diff_registrations(
        desired_versions, registered_versions, lambda name: name.partition("/")[2] not in changeable_clusters
    )
    return RegistrationPlan(changes, by_name, registered, pool, list(pull), lost_schedules)


def _find_lost_schedules(
    desired: Sequence[DeploymentSpec], registered: Mapping[str, Mapping[str, Any]], named: Collection[str]
) -> dict[str, str]:
    """Describe the schedules that registering would remove, for each cluster that was not named."""
    scheduled = {deployment.name for deployment in desired if deployment.cron}
    unnamed_clusters = {deployment.cluster_name for deployment in desired} - set(named)
    schedules = defaultdict[str, list[str]](list)
    for name in sorted(registered.keys() - scheduled):
        flow, _, cluster_name = name.partition("/")
        if cluster_name in unnamed_clusters:
            for cron, _timezone in _list_crons(registered[name]):
                schedules[cluster_name].append(f"{flow} (now {cron} UTC)")
    return {cluster_name: ", ".join(descriptions) for cluster_name, descriptions in schedules.items()}


def _get_first_value(deployments: Sequence[Mapping[str, Any]], key: str) -> Any:
    """Return the first value of a key that is not empty; None if there is none."""
    return next((deployment[key] for deployment in deployments if deployment[key]), None)


def _list_crons(deployment: Mapping[str, Any]) -> list[tuple[str | None, str | None]]:
    """Cron expression and time zone of the schedule from the cluster file; it can be edited and deleted in the UI."""
    schedules = (entry["schedule"] for entry in deployment["schedules"] if entry["slug"] == SCHEDULE_SLUG)
    return [(schedule.get("cron"), schedule.get("timezone")) for schedule in schedules]


def _iter_flow_deployments(
    client: SyncPrefectClient, flow: UUID, tag_filter: DeploymentFilter
) -> Iterator[dict[str, Any]]:
    """The deployments of one flow. The server sorts only by name: pages of all flows may miss some with equal names.

    They are read as JSON: Prefect's own objects take seconds for some hundred schedules, and are not needed.
    """
    flow_filter = FlowFilter(id=FlowFilterId(any_=[flow])).model_dump(mode="json")
    body = {"flows": flow_filter, "deployments": tag_filter.model_dump(mode="json")}
    return iter_all_pages(lambda **page: client.request("POST", "/deployments/filter", json={**body, **page}).json())


def iter_all_pages(read_page: Callable[..., Sequence[_Item]]) -> Iterator[_Item]:
    """All items, requested page by page with ``limit`` and ``offset``."""
    offset = 0
    while page := read_page(limit=_PAGE_SIZE, offset=offset):
        yield from page
        offset += len(page)
        if len(page) < _PAGE_SIZE:
            return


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

    page = update_overview_page(client) if flows else None

    def apply_change(name: str) -> None:
        if changes[name] == "remove":
            with suppress(ObjectNotFound):  # already deleted by another process
                client.delete_deployment(UUID(registration.registered[name]["id"]))
        else:
            deployment = registration.desired[name]
            _create_deployment(
                client, deployment, flows[deployment.flow.entrypoint], registration, f"../../artifacts/artifact/{page}"
            )

    # Schedules first: with hundreds of clusters, the rest takes minutes.
    scheduled = {name for name, deployment in registration.desired.items() if deployment.cron}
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
    members = [host.name for host in deployment.cluster.hosts]
    stores = [store.name for store in deployment.cluster.snapshots.stores]
    parameters = _get_flow_parameters(deployment.flow.entrypoint)
    return build_parameter_schema(parameters, deployment.cluster_name, members, stores)


def _create_deployment(
    client: SyncPrefectClient, deployment: DeploymentSpec, flow_id: UUID, registration: RegistrationPlan, page: str
) -> None:
    other_schedules = (
        existing for existing in registration.existing_schedules(deployment.name) if existing["slug"] != SCHEDULE_SLUG
    )
    fields = ("schedule", "active", "parameters", "slug")  # Prefect replaces all schedules with the given ones
    schedules = [
        DeploymentScheduleCreate.model_validate({name: existing[name] for name in fields})
        for existing in other_schedules
    ]
    if deployment.cron:
        schedule = CronSchedule(cron=deployment.cron, timezone="UTC")
        active = not registration.is_paused(deployment.name)
        schedules.append(
            DeploymentScheduleCreate(
                schedule=schedule,
                slug=SCHEDULE_SLUG,
                active=active,
                parameters=dict(deployment.flow.scheduled_parameters),
            )
        )
    schema = _build_form_schema(deployment)
    if stored := get_form_snapshot_choices(
        registration.registered.get(deployment.name, {}).get("parameter_openapi_schema") or {}
    ):
        set_form_snapshot_choices(schema, stored)
    client.create_deployment(
        flow_id=flow_id,
        name=deployment.prefect_name,
        version=_compute_version(deployment),
        schedules=schedules,
        parameters=deployment.parameters,
        description=f"{_get_flow_summary(deployment.flow.entrypoint)}\n\n[All clusters]({page})",
        work_pool_name=registration.pool,
        work_queue_name=deployment.queue,
        tags=[DEPLOYMENT_TAG, deployment.cluster_name],
        entrypoint=deployment.flow.entrypoint,
        parameter_openapi_schema=schema,
        enforce_parameter_schema=True,
        pull_steps=[dict(step) for step in registration.pull],
    )


#: Parallel requests: as many as Prefect's client keeps connections open.
MAX_PARALLEL_API_REQUESTS = 8


def run_requests_in_parallel(items: Collection[_Item], send_request: Callable[[_Item], object]) -> None:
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
