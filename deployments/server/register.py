"""Update Prefect's deployments to match the cluster files. Only our own are changed."""

from __future__ import annotations

import importlib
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
_PAGE = 200

_Item = TypeVar("_Item")


@dataclass(frozen=True)
class RegistrationPlan:
    """The planned changes to the deployments on a Prefect server.

    Args:
        present: Existing deployments by name, as JSON from the API.
        pull: Prefect's steps by which runs get the cluster files; empty if the workers have them.
        left: Clusters that are not changed because a schedule would be removed; with these schedules.
    """

    changes: Mapping[str, RegistrationChange]
    wanted: Mapping[str, DeploymentSpec]
    present: Mapping[str, Mapping[str, Any]]
    pool: str
    pull: Sequence[Mapping[str, Any]] = ()
    left: Mapping[str, str] = field(default_factory=dict)

    def existing_schedules(self, name: str) -> Sequence[Mapping[str, Any]]:
        """The existing schedules of a deployment."""
        return self.present[name]["schedules"] if name in self.present else ()

    def is_paused(self, name: str) -> bool:
        """Whether the schedule from the cluster file is paused; it then stays paused."""
        return any(each["slug"] == SCHEDULE_SLUG and not each["active"] for each in self.existing_schedules(name))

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
        others = sorted({name.partition("/")[2] for name in unchanged if name not in self.wanted} - self.left.keys())
        if others:
            yield Text(f"other registered clusters, unchanged: {', '.join(others)}", indent=2)
            purpose = f"to unregister one that no longer exists, such as {others[0]}"
            yield Command(format_cli_command("deploy", "--remove", others[0]), purpose, indent=2)
        for cluster_name, schedules in self.left.items():
            text = (
                f"{cluster_name} is left as it is: registering it from here would remove the schedules of {schedules}"
            )
            yield Text(text, "warning", indent=2)
            purpose = "to remove them anyway, if the cluster file and state directory here are up to date"
            yield Command(format_cli_command("deploy", cluster_name), purpose, indent=2)

    def _describe_schedule(self, name: str) -> str:
        """Describe a deployment's new schedule, and its previous one: an outdated file may make backups rarer."""
        deployment = self.wanted.get(name)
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
    wanted: tuple[DeploymentSpec, ...],
    pool: str,
    remove: Collection[str] = (),
    named: Collection[str] = (),
    pull: Sequence[Mapping[str, Any]] | None = None,
    here: Collection[str] = (),
) -> RegistrationPlan:
    """Compare the declared deployments with those on the server. Deployments in a different work pool are changed.

    Args:
        pool: Work pool; empty for the current one.
        remove: Clusters without a file here whose deployments are removed. Those of others are kept.
        named: Compare only these clusters, whose schedules may be removed; other files may be outdated copies.
        pull: See :class:`RegistrationPlan`; None for the current steps.
        here: All clusters with a file here, also those that are not named.
    """
    ours = DeploymentFilter(tags=DeploymentFilterTags(all_=[DEPLOYMENT_TAG], any_=[*named, *remove] if named else None))
    present = {
        f"{flow.name}/{found['name'].removesuffix(prefect_deployment_name(flow.name, ''))}": found
        for flow in iter_all_pages(partial(client.read_flows, deployment_filter=ours))
        for found in _of_flow(client, flow.id, ours)
    }
    scheduled, files = {each.name for each in wanted if each.cron}, {each.cluster for each in wanted} - {*named}
    ending = dict[str, str]()
    for name in sorted(present.keys() - scheduled):
        flow, _, cluster = name.partition("/")
        for one in present[name]["schedules"]:
            if one["slug"] == SCHEDULE_SLUG and cluster in files:
                text = f"{flow} (now {one['schedule'].get('cron')} UTC)"
                ending[cluster] = f"{ending[cluster]}, {text}" if cluster in ending else text
    by_name = {each.name: each for each in wanted if each.cluster not in ending}
    clusters = {*remove, *(each.cluster for each in by_name.values())}
    now = [found for name, found in present.items() if name in by_name]
    if not now and here:  # a new cluster runs where the others do
        others = {"tags": {"all_": [DEPLOYMENT_TAG], "any_": [*here]}}
        now = client.request("POST", "/deployments/filter", json={"deployments": others, "limit": 1}).json()
    pool = pool or next(filter(None, (found["work_pool_name"] for found in now)), DEFAULT_WORK_POOL)
    steps = [*(next(filter(None, (found["pull_steps"] for found in now)), ()) if pull is None else pull)]
    plan = diff_registrations(
        {
            name: (_version(each), pool, steps, [(each.cron, "UTC")] if each.cron else [])
            for name, each in by_name.items()
        },
        {
            name: (found["version"], found["work_pool_name"], found["pull_steps"] or [], _times(found))
            for name, found in present.items()
        },
        lambda name: name.partition("/")[2] not in clusters,
    )
    return RegistrationPlan(plan, by_name, present, pool, steps, ending)


def _times(found: Mapping[str, Any]) -> list[tuple[str | None, str | None]]:
    """Cron expression and time zone of the schedule from the cluster file; it can be edited and deleted in the UI."""
    schedules = (each["schedule"] for each in found["schedules"] if each["slug"] == SCHEDULE_SLUG)
    return [(schedule.get("cron"), schedule.get("timezone")) for schedule in schedules]


def _of_flow(client: SyncPrefectClient, flow: UUID, ours: DeploymentFilter) -> Iterator[dict[str, Any]]:
    """The deployments of one flow. The server sorts only by name: pages of all flows may miss some with equal names.

    They are read as JSON: Prefect's own objects take seconds for some hundred schedules, and are not needed.
    """
    only = FlowFilter(id=FlowFilterId(any_=[flow])).model_dump(mode="json")
    body = {"flows": only, "deployments": ours.model_dump(mode="json")}
    return iter_all_pages(lambda **page: client.request("POST", "/deployments/filter", json={**body, **page}).json())


def iter_all_pages(ask: Callable[..., Sequence[_Item]]) -> Iterator[_Item]:
    """All items, requested page by page with ``limit`` and ``offset``."""
    offset = 0
    while page := ask(limit=_PAGE, offset=offset):
        yield from page
        offset += len(page)
        if len(page) < _PAGE:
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
    for queue in QUEUE_CONCURRENCY_LIMITS:
        limit = (
            scheduled_limit
            if queue == SCHEDULED_QUEUE
            or (scheduled_limit or QUEUE_CONCURRENCY_LIMITS[queue]) < QUEUE_CONCURRENCY_LIMITS[queue]
            else None
        )
        _ensure_queue(client, registration.pool, queue, limit)
    todo = {name: change for name, change in registration.changes.items() if change != "keep"}
    entrypoints = {registration.wanted[name].flow.entrypoint for name, change in todo.items() if change != "remove"}
    flows = {
        entrypoint: client.create_flow_from_name(import_prefect_flow(entrypoint).name) for entrypoint in entrypoints
    }

    page = update_overview_page(client) if flows else None

    def work(name: str) -> None:
        if todo[name] == "remove":
            with suppress(ObjectNotFound):  # already deleted by another process
                client.delete_deployment(UUID(registration.present[name]["id"]))
        else:
            each = registration.wanted[name]
            _create(client, each, flows[each.flow.entrypoint], registration, f"../../artifacts/artifact/{page}")

    # Schedules first: with hundreds of clusters, the rest takes minutes.
    scheduled = {name for name, each in registration.wanted.items() if each.cron}
    run_requests_in_parallel(sorted(todo, key=lambda name: name not in scheduled), work)


def ensure_work_pool(client: SyncPrefectClient, pool: str) -> None:
    """Create the work pool, of type process, if it does not exist."""
    try:
        client.read_work_pool(pool)
    except ObjectNotFound:
        template = ProcessWorker.get_default_base_job_template()
        client.create_work_pool(WorkPoolCreate(name=pool, type="process", base_job_template=template))


def _ensure_queue(client: SyncPrefectClient, pool: str, queue: str, limit: int | None) -> None:
    try:
        found = client.read_work_queue_by_name(queue, work_pool_name=pool)
    except ObjectNotFound:
        client.create_work_queue(
            queue, "Runs started by a schedule", None, limit or QUEUE_CONCURRENCY_LIMITS[queue], work_pool_name=pool
        )
        return
    if limit is not None and found.concurrency_limit != limit:
        client.update_work_queue(found.id, concurrency_limit=limit)


def import_prefect_flow(entrypoint: str) -> Flow[..., Any]:
    """The flow at a module path."""
    module, _, name = entrypoint.rpartition(".")
    found: Flow[..., Any] = getattr(importlib.import_module(module), name)
    return found


def _version(each: DeploymentSpec) -> str:
    return each.version(_schema(each), _summary(each.flow.entrypoint))


@cache
def _summary(entrypoint: str) -> str:
    return (import_prefect_flow(entrypoint).description or "").partition("\n")[0]


@cache
def _parameters(entrypoint: str) -> dict[str, Any]:
    return import_prefect_flow(entrypoint).parameters.model_dump(exclude_unset=True)


def _schema(each: DeploymentSpec) -> dict[str, Any]:
    parameters, spec = _parameters(each.flow.entrypoint), each.spec
    members, stores = ([one.name for one in several] for several in (spec.hosts, spec.snapshots.stores))
    return build_parameter_schema(parameters, each.cluster, members, stores)


def _create(
    client: SyncPrefectClient, each: DeploymentSpec, flow_id: UUID, registration: RegistrationPlan, page: str
) -> None:
    others = (one for one in registration.existing_schedules(each.name) if one["slug"] != SCHEDULE_SLUG)
    fields = ("schedule", "active", "parameters", "slug")  # Prefect replaces all schedules with the given ones
    schedules = [DeploymentScheduleCreate.model_validate({name: one[name] for name in fields}) for one in others]
    if each.cron:
        schedule = CronSchedule(cron=each.cron, timezone="UTC")
        active = not registration.is_paused(each.name)
        schedules.append(
            DeploymentScheduleCreate(
                schedule=schedule, slug=SCHEDULE_SLUG, active=active, parameters=dict(each.flow.scheduled_parameters)
            )
        )
    schema = _schema(each)
    if stored := get_form_snapshot_choices(
        registration.present.get(each.name, {}).get("parameter_openapi_schema") or {}
    ):
        set_form_snapshot_choices(schema, stored)
    client.create_deployment(
        flow_id=flow_id,
        name=each.prefect_name,
        version=_version(each),
        schedules=schedules,
        parameters=each.parameters,
        description=f"{_summary(each.flow.entrypoint)}\n\n[All clusters]({page})",
        work_pool_name=registration.pool,
        work_queue_name=each.queue,
        tags=[DEPLOYMENT_TAG, each.cluster],
        entrypoint=each.flow.entrypoint,
        parameter_openapi_schema=schema,
        enforce_parameter_schema=True,
        pull_steps=[dict(step) for step in registration.pull],
    )


#: Parallel requests: as many as Prefect's client keeps connections open.
MAX_PARALLEL_API_REQUESTS = 8


def run_requests_in_parallel(items: Collection[_Item], work: Callable[[_Item], object]) -> None:
    """Call ``work`` for each item, several in parallel. After an error, start no other call and raise the error.

    The server handles requests one after another, so this saves only the time between them. A client must be
    thread-safe (httpx's is).
    """
    with (
        ProgressMeter("registering", unit="items") as meter,
        ThreadPoolExecutor(MAX_PARALLEL_API_REQUESTS, thread_name_prefix="request") as pool,
    ):
        try:
            for count, request in enumerate(as_completed([pool.submit(work, item) for item in items]), start=1):
                request.result()
                meter.update(count, len(items))
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise
