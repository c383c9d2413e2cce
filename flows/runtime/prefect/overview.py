"""The overview page, an artifact with one line per cluster.

Each line has two parts, members and backups. Each is a separate artifact, so that a backup and a restore that end at
the same time can't overwrite what the other has observed.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import get_args
from uuid import UUID

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.actions import ArtifactCreate, ArtifactUpdate
from prefect.client.schemas.filters import ArtifactCollectionFilter, ArtifactCollectionFilterKey
from prefect.client.schemas.objects import ArtifactCollection
from prefect.client.schemas.sorting import ArtifactCollectionSort
from pydantic_core import from_json

from tasks.base.output.artifacts import artifact_key
from tasks.base.output.markdown import escape_markdown, format_cell, join_table_cells
from tasks.base.output.overview_line import LinePart, LineSubject
from tasks.base.output.promises import PROMISE_LEGEND, Promise, combine_promises, format_promise_signs

#: Key of the overview page, and prefix of the keys of its lines.
OVERVIEW_PAGE_KEY, OVERVIEW_ROW_KEY_PREFIX = "clusters", "state-of"
#: No more columns fit next to Prefect's own; ``etcd-flows status`` has the others.
_COLUMNS = ("cluster", "state", "promises", "checked", "last backup", "last drill")
#: Time after which a cluster that no run reports about disappears from the overview page.
_FORGOTTEN = timedelta(days=7)
#: Time after which a cluster has missed its hourly check, for example because its file is invalid.
_UNCHECKED = timedelta(minutes=90)
#: How old a long page may get for each of its lines, if no state has changed. Writing it reads all lines; this way,
#: that costs the same each hour for any number of clusters.
_REST = timedelta(seconds=0.05)
#: A page with at most this many lines of text is written after every run.
_SHORT_PAGE_LINES = 100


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
    replace_artifact(client, build_line_artifact(part))
    is_unchanged = stored_part and _get_diagnosis(stored_part) == _get_diagnosis(part)
    if not is_unchanged or _is_page_due(_read_latest(client, OVERVIEW_PAGE_KEY)):
        update_overview_page(client)


def _get_diagnosis(part: LinePart) -> tuple[object, ...]:
    return part.state, part.headline, part.attention, part.promises


def add_missing_lines(client: SyncPrefectClient, clusters: Iterable[str]) -> set[str]:
    """Give each of these clusters a line, if it has none; return the names of those that no run has checked yet."""
    now, parts = datetime.now(UTC), _read_parts(client)
    subjects = {(part.cluster, part.subject) for part in parts if now - part.observed < _FORGOTTEN}
    unchecked_clusters = {cluster for cluster in clusters if (cluster, "members") not in subjects}
    for cluster in unchecked_clusters:
        if (cluster, "backups") not in subjects:
            part = LinePart(cluster=cluster, subject="backups", run="", observed=now, state="", attention="", cells={})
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
        text = render_overview_page(parts, datetime.now(UTC))
        page = ArtifactCreate(key=OVERVIEW_PAGE_KEY, type="markdown", data=text, description="All clusters (UTC)")
        page_id = replace_artifact(client, page)
        # Another run may have written a newer page between our read and our write.
        written_parts, parts = parts, _read_parts(client)
        if _list_problems(parts) == _list_problems(written_parts):
            return page_id


def _list_problems(parts: Iterable[LinePart]) -> list[tuple[str, str, str]]:
    return [(part.cluster, part.headline, part.attention) for part in parts if part.headline or part.attention]


def render_overview_page(parts: Iterable[LinePart], now: datetime) -> str:
    """Return the page in Markdown: one row per cluster, those with a problem first; then what to do."""
    parts_by_cluster: dict[str, dict[str, LinePart]] = {}
    for part in parts:
        if now - part.observed < _FORGOTTEN:
            parts_by_cluster.setdefault(part.cluster, {})[part.subject] = part
    if not parts_by_cluster:
        return "No cluster has been checked yet. Each run of a deployment with `check-cluster` in its name adds a line."
    problem_clusters = sorted(name for name, line in parts_by_cluster.items() if _needs_attention(line, now))
    other_clusters = sorted(parts_by_cluster.keys() - {*problem_clusters})
    rows = [_build_row(cluster, parts_by_cluster[cluster], now) for cluster in (*problem_clusters, *other_clusters)]
    sections = [join_table_cells(_COLUMNS, rows), PROMISE_LEGEND]
    for cluster in problem_clusters:
        members_first = sorted(parts_by_cluster[cluster].values(), key=lambda part: part.subject != "members")
        if advice := [part.attention for part in members_first if part.attention]:
            sections += [f"#### {escape_markdown(cluster)}", *advice]
    if not problem_clusters:
        sections.append("No cluster needs attention.")
    return "\n\n".join(sections)


def _needs_attention(parts: Mapping[str, LinePart], now: datetime) -> bool:
    if not all(promise.holds for promise in _list_promises(parts, now)):
        return True
    return any(part.headline or part.attention for part in parts.values())


def _list_promises(parts: Mapping[str, LinePart], now: datetime) -> tuple[Promise, ...]:
    """The five promises of a cluster's line. Evidence that is too old no longer counts."""
    judgements = [
        Promise(name, "unknown" if _is_outdated(part, now) else state, "")
        for part in parts.values()
        for name, state in part.promises
    ]
    if sum(bool(part.promises) for part in parts.values()) < len(get_args(LineSubject)):
        judgements.append(Promise("can be restored", "unknown", ""))  # that needs both the hosts and the stores
    return combine_promises(judgements)


def _is_outdated(part: LinePart, now: datetime) -> bool:
    return now - part.observed > _UNCHECKED


def _build_row(cluster_name: str, parts: Mapping[str, LinePart], now: datetime) -> list[str]:
    """The cells of a cluster's line in Markdown."""
    members, promises = parts.get("members"), _list_promises(parts, now)
    cells = {"cluster": cluster_name, "promises": format_promise_signs(promises)}
    for part in parts.values():
        cells |= part.cells
    if members:
        cells["checked"] = f"{members.observed:%b %d %R}"
    if members and _is_outdated(members, now):
        cells["checked"] += ", OVERDUE"
    row = {heading: format_cell(cell) for heading, cell in cells.items()}
    row["state"] = _format_state(members, parts.get("backups"), promises) if members else "not checked yet"
    return [row.get(heading, "-") for heading in _COLUMNS]


def _format_state(members: LinePart, backups: LinePart | None, promises: Iterable[Promise]) -> str:
    """The state, as a link to the run that has observed it, and the headline of its diagnosis."""
    are_only_backups_degraded = backups and backups.state == "backups degraded" and members.state == "healthy"
    decisive = backups if backups and are_only_backups_degraded else members
    health = decisive.state
    if health == "healthy" and not all(promise.holds for promise in promises):
        health = "unknown"
    state = escape_markdown(health)
    if decisive.run:  # relative, so that it stays in the same UI, also behind a proxy
        state = f"[{state}](../../runs/flow-run/{decisive.run})"
    if members.headline:
        return f"{state}: {escape_markdown(members.headline)}"
    if health == "healthy" and (members.attention or (backups and backups.attention)):
        return f"{state}, but see below"
    return state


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
    except (ValueError, TypeError):
        return None


def _read_latest(client: SyncPrefectClient, key: str | None) -> ArtifactCollection | None:
    key_filter = ArtifactCollectionFilter(key=ArtifactCollectionFilterKey(any_=[key or ""]))
    return next(iter(client.read_latest_artifacts(artifact_filter=key_filter)), None)


def replace_artifact(client: SyncPrefectClient, artifact: ArtifactCreate) -> UUID:
    """Change an artifact, or create the first: with one per check, the server's database would grow."""
    if old := _read_latest(client, artifact.key):
        client.update_artifact(old.latest_id, ArtifactUpdate(data=artifact.data, description=artifact.description))
        return old.latest_id
    return client.create_artifact(artifact).id
