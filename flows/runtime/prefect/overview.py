"""The overview page, an artifact with one line per cluster.

Each line has two parts, members and backups. Each is a separate artifact, so that a backup and a restore that end at
the same time can't overwrite what the other has observed.
"""

import hashlib
import json
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from uuid import UUID

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.actions import ArtifactCreate, ArtifactUpdate
from prefect.client.schemas.filters import ArtifactCollectionFilter, ArtifactCollectionFilterKey
from prefect.client.schemas.objects import ArtifactCollection
from prefect.client.schemas.sorting import ArtifactCollectionSort
from prefect.settings import get_current_settings
from pydantic_core import from_json

from flows.runtime.overview_line import LinePart, LineSubject
from flows.runtime.prefect.links import (
    OVERVIEW_PAGE_KEY,
    OVERVIEW_PAGE_TITLE,
    format_artifact_link,
    format_artifact_page,
    format_ui_link,
)
from flows.runtime.prefect.overview_page import FORGOTTEN_AFTER, render_overview_page
from flows.runtime.prefect.server_state import ServerState, read_server_state
from tasks.base.output.artifacts import artifact_key

#: Prefix of the keys of the artifacts with its lines.
OVERVIEW_ROW_KEY_PREFIX = "state-of"
#: How old a long page may get for each of its lines, if no state has changed. Writing it reads all lines; this way,
#: that costs the same each hour for any number of clusters.
_REST = timedelta(seconds=0.025)
#: A page with at most this many lines of text is written after every run.
_SHORT_PAGE_LINES = 200


def build_line_artifact(part: LinePart) -> ArtifactCreate:
    """Return the artifact that stores a part of a cluster's line."""
    key = _format_line_key(part.cluster, part.subject)
    data = json.dumps([part.model_dump(mode="json")])
    return ArtifactCreate(
        key=key, type="table", data=data, description=f"State of the {part.subject} of {part.cluster}"
    )


def _format_line_key(cluster_name: str, subject: LineSubject) -> str:
    return artifact_key(f"{cluster_name}-{subject}", OVERVIEW_ROW_KEY_PREFIX)


def read_line_part(client: SyncPrefectClient, cluster_name: str, subject: LineSubject) -> LinePart | None:
    """Return the stored part of a cluster's line; None if there is none."""
    artifact = _read_latest(client, _format_line_key(cluster_name, subject))
    return _parse_part(artifact) if artifact else None


def update_line(client: SyncPrefectClient, part: LinePart) -> None:
    """Store a part of a line, unless another run has observed it later, and write the overview page."""
    stored_part = read_line_part(client, part.cluster, part.subject)
    if stored_part and stored_part.observed > part.observed:
        return
    if part.subject == "backups":
        part = part.model_copy(update={"snapshots_page": _find_artifact(client, format_snapshots_key(part.file_name))})
    replace_artifact(client, build_line_artifact(part))
    is_unchanged = stored_part and _get_diagnosis(stored_part) == _get_diagnosis(part)
    if not is_unchanged or _is_page_due(_read_latest(client, OVERVIEW_PAGE_KEY)):
        update_overview_page(client)


def _get_diagnosis(part: LinePart) -> tuple[object, ...]:
    return part.state, part.headline, part.attention, part.steps, part.promises, part.snapshots_page


def add_missing_lines(client: SyncPrefectClient, clusters: Iterable[str]) -> set[str]:
    """Give each of these clusters a line, if it has none; return the names of those that no run has checked yet."""
    now, parts = datetime.now(UTC), _read_parts(client)
    subjects = {(part.cluster, part.subject) for part in parts if now - part.observed < FORGOTTEN_AFTER}
    unchecked_clusters = {cluster for cluster in clusters if (cluster, "members") not in subjects}
    for cluster in unchecked_clusters:
        if (cluster, "backups") not in subjects:
            part = LinePart(cluster=cluster, subject="backups", run="", observed=now, state="", cells={})
            replace_artifact(client, build_line_artifact(part))
    return unchecked_clusters


def _is_page_due(page: ArtifactCollection | None) -> bool:
    if page is None or page.updated is None:
        return True
    line_count = str(page.data).count("\n")
    return line_count <= _SHORT_PAGE_LINES or datetime.now(UTC) - page.updated > _REST * line_count


def update_overview_page(client: SyncPrefectClient) -> UUID:
    """Write the overview page from the lines of all clusters; return its id, which stays the same."""
    parts = _read_parts(client)
    while True:
        server = read_server_state(client)
        page = ArtifactCreate(
            key=OVERVIEW_PAGE_KEY,
            type="markdown",
            data=render_overview_page(parts, server, datetime.now(UTC)),
            description=f"{OVERVIEW_PAGE_TITLE} (UTC)",
            metadata_=_build_page_metadata(server),
        )
        page_id = replace_artifact(client, page)
        # Another run may have written a newer page between our read and our write.
        written_parts, parts = parts, _read_parts(client)
        if _list_problems(parts) == _list_problems(written_parts):
            return page_id


def refresh_overview_page(client: SyncPrefectClient) -> None:
    """Write the overview page if the :class:`ServerState` is no longer the one that it shows."""
    page = _read_latest(client, OVERVIEW_PAGE_KEY)
    if page and page.metadata_ != _build_page_metadata(read_server_state(client)):
        update_overview_page(client)


def _build_page_metadata(server: ServerState) -> dict[str, str]:
    return {"server state": hashlib.sha256(repr(server).encode()).hexdigest()}


def find_overview_page(client: SyncPrefectClient) -> UUID | None:
    """Return the id of the overview page; None if the server has none."""
    return _find_artifact(client, OVERVIEW_PAGE_KEY)


def format_overview_url(page_id: UUID | None) -> str:
    """Return the URL of the overview page with this id; empty if there is none, or no UI."""
    ui_url = get_current_settings().ui_url
    return format_ui_link(ui_url, format_artifact_page(page_id)) if ui_url and page_id else ""


def append_overview_link(markdown: str, page_id: UUID | None) -> str:
    """Add a link to the overview page with this id, if there is one: Prefect's menu has no entry for artifacts."""
    return f"{markdown.rstrip()}\n\n{format_artifact_link(OVERVIEW_PAGE_TITLE, page_id)}\n" if page_id else markdown


def format_snapshots_key(file_name: str) -> str:
    """Return the key of the artifact that lists a cluster's snapshots."""
    return artifact_key("snapshots", file_name)


def _list_problems(parts: Iterable[LinePart]) -> list[tuple[str, str, str]]:
    return [(part.cluster, part.headline, part.attention) for part in parts if part.headline or part.attention]


def _read_parts(client: SyncPrefectClient) -> list[LinePart]:
    key_filter = ArtifactCollectionFilter(key=ArtifactCollectionFilterKey(like_=f"{OVERVIEW_ROW_KEY_PREFIX}-%"))
    order = ArtifactCollectionSort.KEY_ASC
    artifacts = list[ArtifactCollection]()
    while batch := client.read_latest_artifacts(
        artifact_filter=key_filter, sort=order, offset=len(artifacts), limit=200
    ):
        artifacts += batch
    return [part for artifact in artifacts if (part := _parse_part(artifact))]


def _parse_part(artifact: ArtifactCollection) -> LinePart | None:
    """The part that an artifact stores; None for an unrelated artifact with a similar key."""
    try:
        (row,) = from_json(str(artifact.data))
        return LinePart.model_validate(row)
    except ValueError, TypeError:
        return None


def _find_artifact(client: SyncPrefectClient, key: str) -> UUID | None:
    artifact = _read_latest(client, key)
    return artifact.latest_id if artifact else None


def _read_latest(client: SyncPrefectClient, key: str | None) -> ArtifactCollection | None:
    key_filter = ArtifactCollectionFilter(key=ArtifactCollectionFilterKey(any_=[key or ""]))
    return next(iter(client.read_latest_artifacts(artifact_filter=key_filter)), None)


def replace_artifact(client: SyncPrefectClient, artifact: ArtifactCreate) -> UUID:
    """Change an artifact, or create the first: with one per check, the server's database would grow."""
    if old := _read_latest(client, artifact.key):
        update = ArtifactUpdate(data=artifact.data, description=artifact.description, metadata_=artifact.metadata_)
        client.update_artifact(old.latest_id, update)
        return old.latest_id
    return client.create_artifact(artifact).id
