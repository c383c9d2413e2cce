"""The deployments that a Prefect server has.

They are read as JSON: Prefect's own objects take seconds for some hundred schedules, and are not needed.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any
from uuid import UUID

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.filters import DeploymentFilter, DeploymentFilterTags, FlowFilter, FlowFilterId

from deployments.server.specs import (
    CLUSTERS_KEY,
    DAILY_SCHEDULE_SLUG,
    SCHEDULE_SLUG,
    ClusterEntry,
    Placement,
    ScheduleKey,
)
from flows.declarations.options import DEPLOYMENT_TAG

#: Maximum items per request.
_PAGE_SIZE = 200


@dataclass(frozen=True)
class RegisteredDeployment:
    """One of our deployments.

    Args:
        flow: Name of its flow.
        fields: Its fields as Prefect's API returns them.
    """

    flow: str
    fields: Mapping[str, Any]

    @property
    def name(self) -> str:
        """``FLOW/DEPLOYMENT``."""
        return f"{self.flow}/{self.fields['name']}"

    @property
    def cluster_name(self) -> str:
        """The cluster that it belongs to; empty if it is shared."""
        name, suffix = str(self.fields["name"]), f"-{self.flow}"
        return name.removesuffix(suffix) if name.endswith(suffix) else ""

    @property
    def placement(self) -> Placement:
        """Where its runs take place."""
        return Placement(self.fields["work_pool_name"], self.fields["pull_steps"] or [])

    @property
    def schema(self) -> Mapping[str, Any]:
        """The JSON Schema of its parameters."""
        return self.fields["parameter_openapi_schema"] or {}

    @property
    def shared_clusters(self) -> dict[str, ClusterEntry]:
        """The clusters that share it, by name; empty if it is a cluster's own, or from ``prefect deploy``."""
        return {name: ClusterEntry(**entry) for name, entry in self.schema.get(CLUSTERS_KEY, {}).items()}

    def runs_for(self, cluster_name: str) -> bool:
        """Whether it accepts runs for a cluster. A shared one from ``prefect deploy`` accepts any."""
        if self.cluster_name:
            return cluster_name == self.cluster_name
        return CLUSTERS_KEY not in self.schema or cluster_name in self.schema[CLUSTERS_KEY]

    @cached_property
    def schedules(self) -> dict[ScheduleKey, Mapping[str, Any]]:
        """The schedules from cluster files. They can be edited and deleted in the UI."""
        schedules = {}
        for schedule in self.fields["schedules"]:
            prefix, _, cluster_name = (schedule["slug"] or "").partition(":")
            if prefix in (SCHEDULE_SLUG, DAILY_SCHEDULE_SLUG):
                schedules[ScheduleKey(cluster_name or self.cluster_name, prefix)] = schedule
        return schedules


def read_registered_deployments(
    client: SyncPrefectClient, tags: Sequence[str] | None = None, flow_name: str = ""
) -> dict[str, RegisteredDeployment]:
    """Read our deployments, by their names.

    Args:
        tags: If given, only deployments with one of these tags are read.
        flow_name: If given, only deployments of this flow are read.
    """
    tag_filter = DeploymentFilter(tags=DeploymentFilterTags(all_=[DEPLOYMENT_TAG], any_=list(tags) if tags else None))
    deployments = (
        RegisteredDeployment(flow.name, fields)
        for flow in iter_all_pages(partial(client.read_flows, deployment_filter=tag_filter))
        if flow_name in ("", flow.name)
        for fields in _iter_flow_deployments(client, flow.id, tag_filter)
    )
    return {deployment.name: deployment for deployment in deployments}


def _iter_flow_deployments(
    client: SyncPrefectClient, flow: UUID, tag_filter: DeploymentFilter
) -> Iterator[dict[str, Any]]:
    """The deployments of one flow: Prefect's answer does not contain the name of the flow."""
    flow_filter = FlowFilter(id=FlowFilterId(any_=[flow])).model_dump(mode="json")
    body = {"flows": flow_filter, "deployments": tag_filter.model_dump(mode="json")}
    return iter_all_pages(lambda **page: client.request("POST", "/deployments/filter", json={**body, **page}).json())


def iter_all_pages[Item](read_page: Callable[..., Sequence[Item]]) -> Iterator[Item]:
    """All items, requested page by page with ``limit`` and ``offset``."""
    offset = 0
    while page := read_page(limit=_PAGE_SIZE, offset=offset):
        yield from page
        offset += len(page)
        if len(page) < _PAGE_SIZE:
            return
