"""``etcd-flows restores``: list the timelines of a cluster, from the signed manifests in its stores. Needs no host."""

from __future__ import annotations

from typing import Annotated, TypedDict

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.output import ErrorJson, build_json_output, error_to_json, print_result
from tasks.output.outputs import From
from tasks.output.tables import format_text_table, make_table
from tasks.output.units import replace_unprintable
from tasks.snapshots.catalog.repository import open_repository
from tasks.timelines.record import Timeline


class RestoreJson(TypedDict):
    """A timeline: a new cluster, or a restore."""

    number: Annotated[int, "Time of the restore in UTC."]
    kind: Annotated[str, "What it was made from: empty, adopted, snapshot, file or directory.", From("source.kind")]
    source: Annotated[str, "Id of the snapshot, name of the file, or HOST:PATH.", From("source.name")]
    revision: Annotated[int, "Newest revision of that data.", From("source.revision")]
    first_revision: Annotated[int, "First revision that clients saw; 0 if revisions were not raised."]
    requested_by: str
    reason: str


class RestoresJson(TypedDict):
    """Output of ``restores list``."""

    cluster: str
    restores: Annotated[list[RestoreJson], "Newest first."]
    errors: Annotated[list[ErrorJson], "Of stores that could not be read."]


_HEADINGS = ("restored (UTC)", "from", "revision", "by", "reason")


def run_restores_list(cluster: str, *, as_json: bool) -> int:
    """Show all timelines; exit code 1 if a store could not be read."""
    spec = load_cluster_with_secrets(cluster)
    with open_repository(spec) as library:
        entries = [entry for catalog in library.catalogs for entry in catalog.entries]
        errors = list(library.failed.values())
    known = {one.number: one for entry in entries if (one := entry.manifest.timeline)}
    found = [known[number] for number in sorted(known, reverse=True)]
    listed: RestoresJson = {
        "cluster": spec.name,
        "restores": [build_json_output(RestoreJson, one) for one in found],
        "errors": [error_to_json(error) for error in errors],
    }
    text = (
        format_text_table(make_table(_HEADINGS, [_row(one) for one in found]))
        if found
        else f"{spec.name}: no backup has a record"
    )
    return print_result(listed, text, as_json=as_json, errors=errors)


def _row(one: Timeline) -> tuple[str, ...]:
    source = {"empty": "(a new cluster)", "adopted": "(the cluster as it was adopted)"}.get(one.source.kind, "")
    when = f"{one.started:%Y-%m-%d %H:%M:%S}"
    return (
        when,
        source or replace_unprintable(one.source.name),
        str(one.source.revision),
        replace_unprintable(one.requested_by),
        replace_unprintable(one.reason),
    )
