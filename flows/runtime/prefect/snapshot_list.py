"""The snapshots of a cluster in Prefect's UI: their page, and the choices in the forms of its deployments."""

from collections.abc import Mapping
from itertools import islice
from typing import Any

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.actions import ArtifactCreate, DeploymentUpdate
from prefect.client.schemas.filters import DeploymentFilter, DeploymentFilterTags

from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.prefect.overview import (
    append_overview_link,
    find_overview_page,
    format_snapshots_key,
    read_line_part,
    replace_artifact,
)
from tasks.base.output.snapshot_list import SnapshotList

#: Maximum number of snapshots that a form offers.
_MAX_FORM_CHOICES = 20
#: Key in a schema with the texts that Prefect's form shows instead of the values of an ``enum`` (seen with 3.9.8).
_LABELS_KEY = "x-enum-varnames"


def update_snapshots(client: SyncPrefectClient, snapshots: SnapshotList) -> None:
    """Write the page and the forms' choices, unless another run has read the stores later."""
    stored_part = read_line_part(client, snapshots.cluster, "backups")
    if stored_part and stored_part.observed > snapshots.observed:
        return
    key, description = format_snapshots_key(snapshots.file_name), f"Snapshots of {snapshots.cluster}"
    page = append_overview_link(snapshots.page, find_overview_page(client))
    replace_artifact(client, ArtifactCreate(key=key, type="markdown", data=page, description=description))

    labels = dict(islice(snapshots.labels.items(), _MAX_FORM_CHOICES))
    cluster_filter = DeploymentFilter(tags=DeploymentFilterTags(all_=[DEPLOYMENT_TAG, snapshots.file_name]))
    for deployment in client.read_deployments(deployment_filter=cluster_filter, limit=200):
        schema = deployment.parameter_openapi_schema or {}
        if "snapshot" in schema.get("properties", {}) and get_form_snapshot_choices(schema) != labels:
            set_form_snapshot_choices(schema, labels)
            client.update_deployment(deployment.id, DeploymentUpdate(parameter_openapi_schema=schema))


def set_form_snapshot_choices(schema: dict[str, Any], labels: Mapping[str, str]) -> None:
    """Let a form's field ``snapshot`` be selected from a list; any other text can still be entered.

    Args:
        labels: What the list shows, by the snapshot's id, which is the value of the parameter.
    """
    field = schema["properties"]["snapshot"]
    field.pop("type", None)
    # The form opens on the tab that has the default among its values (seen with 3.9.8).
    default = field.get("default", "")
    choices = {default: default or "the default", **labels}
    stored = {"type": "string", "title": "Stored", "enum": [*choices], _LABELS_KEY: [*choices.values()]}
    field["anyOf"] = [*([stored] if labels else []), {"type": "string", "title": "Other"}]


def get_form_snapshot_choices(schema: Mapping[str, Any]) -> dict[str, str]:
    """The labels of the snapshots that a form offers, by id."""
    field = schema.get("properties", {}).get("snapshot", {})
    stored = field.get("anyOf", [{}])[0]
    labels = dict(zip(stored.get("enum", ()), stored.get(_LABELS_KEY, ()), strict=False))
    labels.pop(field.get("default", ""), None)
    return labels
