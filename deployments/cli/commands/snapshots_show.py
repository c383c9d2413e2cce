"""``etcd-flows snapshots show``: everything that is known about one snapshot."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Annotated, Any

import click
from pydantic import PlainSerializer

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.commands.snapshots_list import ListedCopy
from deployments.cli.options import snapshot_argument, store_option
from deployments.cli.output import print_blocks, print_report
from tasks.base.messages import Wording
from tasks.base.output.blocks import Block, Notes, Text
from tasks.base.output.report import RenderOnly, Report, ReportPart
from tasks.base.output.units import format_duration, format_size, replace_unprintable
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import CatalogEntry, Manifest, open_repository
from tasks.operations.backup.snapshot_tables import (
    describe_verification,
    format_revision_range,
    format_time_ago,
    group_snapshot_copies,
)

#: How a snapshot was read, by the manifest's ``via``.
_CAPTURE_METHODS = {
    "stream": "streamed to the worker",
    "host": "saved on the member",
    "file": "a file",
    "raw": "a copy of a member's database",
}


class ListedMark(ReportPart):
    """A mark next to a snapshot, such as a verification or a pin."""

    key: str
    ignored: Wording
    """Why it does not count; empty if it does."""
    mark: dict[str, Any] | None
    """Its contents; null if it can't be read."""


class CopyWithMarks(ListedCopy):
    """A copy of a snapshot, with its marks."""

    marks: list[ListedMark]
    entry: RenderOnly[CatalogEntry]


class SnapshotDetailsReport(Report):
    """Output of ``snapshots show``."""

    snapshot: str
    manifest: Annotated[Manifest, PlainSerializer(lambda manifest: manifest.to_json())]
    """The manifest as it is stored and signed."""
    stores: list[CopyWithMarks]
    now: RenderOnly[datetime]

    def render(self) -> Iterator[Block]:
        """Yield one line per fact: those of the manifest, then those of each copy."""
        facts = list(_describe_manifest(self.manifest, self.now))
        for copy in self.stores:
            facts += [("", ""), *_describe_copy(copy, self.now)]
        width = max(len(name) for name, _ in facts)
        for name, text in facts:
            yield Text(f"{name:{width}}  {replace_unprintable(text)}".rstrip())


@click.command("show", cls=CommandWithProgress, examples=("prod-a latest",))
@cluster_argument
@snapshot_argument
@store_option
@json_option
def run_snapshots_show(cluster_name: str, snapshot: str, *, store: str, as_json: bool) -> int:
    """Show everything that is known about a snapshot."""
    with open_repository(load_cluster_with_secrets(cluster_name), store) as repository:
        repository.check_any_store_readable()
        selected = find_snapshot(repository.catalogs, snapshot, damaged=True)
        snapshot_id = selected.id
        copies = next(copies for copies in group_snapshot_copies(repository.catalogs) if copies[0].id == snapshot_id)
    stores = [
        CopyWithMarks(**ListedCopy.from_entry(copy, repository).model_dump(), marks=_list_marks(copy), entry=copy)
        for copy in copies
    ]
    report = SnapshotDetailsReport(
        snapshot=snapshot_id, manifest=copies[0].manifest, stores=stores, now=datetime.now(UTC)
    )
    if selected.segments:
        note = f"{snapshot} is this snapshot with the stored changes up to {selected.recovery_target}"
        print_blocks([Notes([note], label="note")], stderr=True)
    return print_report(report, as_json=as_json)


def _list_marks(copy: CatalogEntry) -> list[ListedMark]:
    return [
        ListedMark(key=stored.key, ignored=stored.ignored, mark=stored.content.to_json() if stored.content else None)
        for stored in copy.marks
    ]


def _describe_manifest(manifest: Manifest, now: datetime) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each fact."""
    unknown = "not known"
    yield "snapshot", f"{manifest.id} ({manifest.kind})"
    ids = f"uuid {manifest.cluster_uuid or unknown}, etcd's id {manifest.etcd_cluster_id or unknown}"
    yield "cluster", f"{manifest.cluster}, {ids}"
    started, finished = manifest.started_at, datetime.fromtimestamp(manifest.finished, UTC)
    period = f"{started:%Y-%m-%d %H:%M:%S} to {finished:%H:%M:%S} UTC, {format_time_ago(now, started)}"
    yield "imported" if manifest.is_imported else "captured", period
    source = f"{manifest.source} ({_CAPTURE_METHODS[manifest.via]}), etcd {manifest.etcd_version or unknown}"
    yield "source", f"{source}, read for {format_duration(manifest.held_seconds)}"
    if manifest.kubernetes_versions:
        yield "Kubernetes", " and ".join(manifest.kubernetes_versions)
    raft = f", raft term {manifest.raft_term}, index {manifest.raft_index}" if manifest.raft_term else ""
    yield "revision", format_revision_range(manifest) + raft
    if hashkv := manifest.hashkv:
        compaction = f"compacted to {hashkv.compact_revision}" if hashkv.compact_revision > 0 else "never compacted"
        yield "hash-kv", f"{hashkv.hash} at revision {hashkv.revision}, {compaction}"
    else:
        yield "hash-kv", unknown
    yield "database", _describe_file(manifest.db_bytes, manifest.db_sha256)
    yield "stored as", _describe_file(manifest.object_bytes, manifest.object_sha256)
    yield "codec", f"compression {manifest.compression}, encryption {manifest.encryption}"
    for recipient in manifest.recipients:
        yield "recipient", recipient
    run = f"run {manifest.run_id or '-'}, for {manifest.requested_by or '-'}"
    yield "made by", f"etcd-flows {manifest.tool_version}, {run}"
    if manifest.reason:
        yield "reason", manifest.reason
    for note in manifest.notes:
        yield "note", note
    for member in manifest.members:
        urls = f"peers {', '.join(member.peer_urls)}, clients {', '.join(member.client_urls)}"
        yield "learner" if member.learner else "member", f"{member.name} {member.id}, {urls}"


def _describe_file(size: int, sha256: str) -> str:
    return f"{format_size(size)} ({size} bytes), SHA-256 {sha256}"


def _describe_copy(copy: CopyWithMarks, now: datetime) -> Iterator[tuple[str, str]]:
    yield "store", f"{copy.store}: {copy.where}"
    yield "key", copy.object
    yield "valid", f"NO: {copy.why_invalid}" if copy.why_invalid else "yes"
    yield "verified", describe_verification(copy.entry, now)
    yield "bundle", "yes" if copy.bundle else "no"
    for stored in copy.entry.marks:
        text = f"{stored.key}: unreadable: {stored.ignored!s}"
        if mark := stored.content:
            reason = f": {mark.reason}" if mark.reason else ""
            ignored = f" [does not count: {stored.ignored!s}]" if stored.ignored else ""
            text = f"{datetime.fromtimestamp(mark.at, UTC):%Y-%m-%d %H:%M:%S} UTC by {mark.by}  {mark.summary}"
            text += reason + ignored
        yield "mark", text
