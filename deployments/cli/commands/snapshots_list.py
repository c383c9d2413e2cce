"""``etcd-flows snapshots list``, ``show``, ``schema``, ``fetch``, ``pin``, ``unpin`` and ``key``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, NotRequired, TypedDict

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.output import ProgressMeter, build_json_output, print_result
from tasks.config.commands import format_command
from tasks.errors import Refused
from tasks.output.outputs import From
from tasks.output.tables import format_text_table
from tasks.output.units import format_duration, format_size, plural, replace_unprintable
from tasks.snapshots.catalog.find import (
    NO_TRUSTED_KEY_REMEDY,
    SnapshotCopies,
    build_snapshots_table,
    describe_rebuilt_state,
    describe_verification,
    find_newer_ignored_manifest,
    find_skipped_newer_snapshots,
    find_snapshot,
    format_revision_range,
    format_time_ago,
    group_snapshot_copies,
    lost_snapshots_remedy,
    summarize_catalog,
)
from tasks.snapshots.catalog.model import CatalogEntry, CatalogState, IgnoredManifest
from tasks.snapshots.catalog.repository import SnapshotRepository, load_existing_signing_key, open_repository
from tasks.snapshots.catalog.sidecars import (
    StoredSidecar,
    VerificationLevel,
    VerifiedContents,
    make_pin_sidecar,
    make_unpin_sidecar,
    write_sidecar,
)
from tasks.snapshots.download.fetch import download_snapshot
from tasks.snapshots.format.age_keys import load_decryption_keys
from tasks.snapshots.format.manifest import Manifest, SnapshotKind, manifest_to_json
from tasks.snapshots.format.signing import ensure_signing_key, format_public_key, load_current_public_key

#: Number of ignored manifests to print.
MAX_IGNORED_SHOWN = 10


class StoredCopyJson(TypedDict):
    """A copy of a snapshot in a store."""

    store: str
    where: Annotated[str, "Location of the store."]
    object: Annotated[str, "Key of its data in the store."]
    object_bytes: int
    level: Annotated[VerificationLevel, "How far it was verified."]
    verified: Annotated[bool, "Whether it was opened or restored successfully."]
    verified_at: Annotated[str | None, "ISO 8601, UTC."]
    pinned: bool
    why_invalid: Annotated[str, "Why it does not count as a backup; empty if it does.", From("unsound")]
    bundle: bool


class SnapshotJson(TypedDict):
    """A snapshot and its copies."""

    id: str
    kind: SnapshotKind
    taken: Annotated[str, "ISO 8601, UTC."]
    age_seconds: int
    etcd_version: str
    revision_min: int
    revision_max: int
    db_bytes: int
    stores: list[StoredCopyJson]


class ListedJson(TypedDict):
    """Output of ``snapshots list``."""

    cluster: str
    snapshots: Annotated[list[SnapshotJson], "Newest first."]
    ignored: Annotated[
        list[Annotated[dict[str, Any], IgnoredManifest]],
        "Manifests that are no snapshots of this cluster: damaged, or not signed by a trusted key.",
    ]
    newest: Annotated[dict[str, str | None], "The newest valid backup of each store that could be read."]
    state: Annotated[
        dict[str, CatalogState],
        "Of each store: deleted = snapshots or changes were deleted or damaged, and can be recovered; missing = the "
        "store has neither the newest snapshot that this machine has seen in it, nor a newer one; unknown = there are "
        "none, and deleted ones can't be listed; empty = there have never been any.",
    ]
    deleted: Annotated[dict[str, list[str]], "Ids of deleted or damaged snapshots that can be recovered."]
    failed: Annotated[dict[str, str], "The error of each store that could not be read."]


class MarkJson(TypedDict):
    """A record next to a snapshot, of a verification or a pin."""

    key: str
    ignored: Annotated[str, "Why it does not count; empty if it does."]
    mark: dict[str, Any] | None


class MarkedCopyJson(StoredCopyJson):
    """A copy with its records."""

    marks: list[MarkJson]


class ShownJson(TypedDict):
    """Output of ``snapshots show``."""

    snapshot: str
    manifest: Annotated[dict[str, Any], Manifest]
    stores: list[MarkedCopyJson]


class FetchedJson(TypedDict):
    """Output of ``snapshots fetch``."""

    snapshot: str
    store: str
    path: str
    bytes: int
    sha256: str


class SigningKeyJson(TypedDict):
    """Output of ``snapshots key``."""

    cluster: str
    public_key: str


class MarkedJson(TypedDict):
    """Output of ``snapshots pin`` and ``snapshots unpin``."""

    snapshot: str
    pinned: NotRequired[Annotated[list[str], "Stores."]]
    unpinned: NotRequired[Annotated[list[str], "Stores."]]


def run_snapshots_list(cluster: str, *, as_json: bool, store: str, pinned: bool) -> int:
    """Show the catalog of all stores; exit code 1 if a store could not be read."""
    now = datetime.now(UTC)
    with open_repository(load_cluster_with_secrets(cluster), store) as library:
        library.check_any_store_readable()
        shown = [
            one for one in group_snapshot_copies(library.catalogs) if not pinned or any(copy.pinned for copy in one)
        ]
    ignored = [found for catalog in library.catalogs for found in catalog.ignored]
    text = "\n".join(_lines(library, shown, ignored, now))
    return print_result(_list_json(library, shown, ignored, now), text, as_json=as_json, errors=library.failed.values())


def _lines(
    library: SnapshotRepository, shown: list[SnapshotCopies], ignored: list[IgnoredManifest], now: datetime
) -> Iterator[str]:
    if shown:
        yield format_text_table(build_snapshots_table(shown, now))
    for found in ignored[:MAX_IGNORED_SHOWN]:
        yield click.style(
            f"ignored: {replace_unprintable(found.key)} in {found.store}: {replace_unprintable(found.why)}", fg="red"
        )
    if len(ignored) > MAX_IGNORED_SHOWN:
        yield click.style(f"ignored: {len(ignored) - MAX_IGNORED_SHOWN} more (--json shows all)", fg="red")
    for catalog in library.catalogs:
        yield summarize_catalog(catalog, now)
        if catalog.state in ("deleted", "missing"):
            yield click.style(f"  to recover: {lost_snapshots_remedy(catalog)}", fg="red")
    if any(catalog.trusted_keys is None and catalog.ignored for catalog in library.catalogs):
        yield click.style(NO_TRUSTED_KEY_REMEDY, fg="yellow")


def _list_json(
    library: SnapshotRepository, shown: list[SnapshotCopies], ignored: list[IgnoredManifest], now: datetime
) -> ListedJson:
    where = {catalog.store: catalog.where for catalog in library.catalogs}
    return {
        "cluster": library.cluster.name,
        "snapshots": [
            build_json_output(
                SnapshotJson,
                copies[0].manifest,
                taken=copies[0].taken_at.isoformat(),
                age_seconds=round((now - copies[0].taken_at).total_seconds()),
                stores=[_copy_json(copy, where) for copy in copies],
            )
            for copies in shown
        ],
        "ignored": [{**asdict(found), "modified": found.modified.isoformat()} for found in ignored],
        "newest": {
            catalog.store: catalog.newest_backup.id if catalog.newest_backup else None for catalog in library.catalogs
        },
        "state": {catalog.store: catalog.state for catalog in library.catalogs},
        "deleted": {catalog.store: [entry.id for entry in catalog.deleted] for catalog in library.catalogs},
        "failed": {name: error.message for name, error in library.failed.items()},
    }


def run_snapshots_show(cluster: str, snapshot: str, *, store: str, as_json: bool) -> int:
    """Show one snapshot, in all stores that have it."""
    now = datetime.now(UTC)
    with open_repository(load_cluster_with_secrets(cluster), store) as library:
        library.check_any_store_readable()
        wanted = find_snapshot(library.catalogs, snapshot, damaged=True).id
        copies = next(copies for copies in group_snapshot_copies(library.catalogs) if copies[0].id == wanted)
    where = {catalog.store: catalog.where for catalog in library.catalogs}
    described: ShownJson = {
        "snapshot": copies[0].id,
        "manifest": manifest_to_json(copies[0].manifest),
        "stores": [
            {**_copy_json(copy, where), "marks": [_mark_json(seen) for seen in copy.sidecars]} for copy in copies
        ],
    }
    return print_result(described, "\n".join(_shown(copies, where, now)), as_json=as_json)


def _shown(copies: SnapshotCopies, where: Mapping[str, str], now: datetime) -> list[str]:
    """Everything about one snapshot, as lines of text."""
    m = copies[0].manifest
    finished = datetime.fromtimestamp(m.finished, UTC)
    lines = [
        ("snapshot", f"{m.id} ({m.kind})"),
        ("cluster", f"{m.cluster}, uuid {m.cluster_uuid or 'not known'}, etcd's id {m.etcd_cluster_id or 'not known'}"),
        (
            "imported" if m.kind == "imported" else "captured",
            f"{m.started_at:%Y-%m-%d %H:%M:%S} to {finished:%H:%M:%S} UTC, {format_time_ago(now, m.started_at)}",
        ),
        (
            "source",
            f"{m.source} ({_VIA[m.via]}), etcd {m.etcd_version or 'not known'}, read for "
            f"{format_duration(m.held_seconds)}",
        ),
        (
            "revision",
            format_revision_range(m) + (f", raft term {m.raft_term}, index {m.raft_index}" if m.raft_term else ""),
        ),
        (
            "hash-kv",
            f"{m.hashkv.hash} at revision {m.hashkv.revision}, {_compacted(m.hashkv.compact_revision)}"
            if m.hashkv
            else "not known",
        ),
        ("database", f"{format_size(m.db_bytes)} ({m.db_bytes} bytes), SHA-256 {m.db_sha256}"),
        ("stored as", f"{format_size(m.object_bytes)} ({m.object_bytes} bytes), SHA-256 {m.object_sha256}"),
        ("codec", f"compression {m.compression}, encryption {m.encryption}"),
        *(("recipient", recipient) for recipient in m.recipients),
        ("made by", f"etcd-flows {m.tool_version}, run {m.run_id or '-'}, for {m.requested_by or '-'}"),
        *([("reason", m.reason)] if m.reason else []),
        *(("note", note) for note in m.notes),
        *(
            (
                "learner" if member.learner else "member",
                f"{member.name} {member.id}, peers {', '.join(member.peer_urls)}, clients "
                f"{', '.join(member.client_urls)}",
            )
            for member in m.members
        ),
    ]
    for copy in copies:
        lines += [("", ""), ("store", f"{copy.store}: {where[copy.store]}"), *_copy_lines(copy, now)]
    width = max(len(name) for name, _ in lines)
    return [f"{name.ljust(width)}  {replace_unprintable(text)}".rstrip() for name, text in lines]


def _copy_lines(copy: CatalogEntry, now: datetime) -> list[tuple[str, str]]:
    return [
        ("key", copy.manifest.object),
        ("valid", f"NO: {copy.unsound}" if copy.unsound else "yes"),
        ("verified", describe_verification(copy, now)),
        ("bundle", "yes" if copy.bundle else "no"),
        *(("mark", _mark_line(seen)) for seen in copy.sidecars),
    ]


_VIA = {
    "stream": "streamed to the worker",
    "host": "saved on the member",
    "file": "a file",
    "raw": "a copy of a member's database",
}


def _compacted(revision: int) -> str:
    return f"compacted to {revision}" if revision > 0 else "never compacted"


def _mark_line(seen: StoredSidecar) -> str:
    mark = seen.mark
    if mark is None:
        return f"{seen.key}: unreadable: {seen.ignored}"
    at = f"{datetime.fromtimestamp(mark.at, UTC):%Y-%m-%d %H:%M:%S} UTC by {mark.by}"
    what: str = mark.kind
    if mark.kind == "verification":
        found = mark.contents
        inside = f", {format_database_contents(found)}" if found else ""
        what = f"{mark.level}: passed{inside}" if mark.ok else f"{mark.level}: FAILED"
    reason = f": {mark.reason}" if mark.reason else ""
    ignored = f" [does not count: {seen.ignored}]" if seen.ignored else ""
    return f"{at}  {what}{reason}{ignored}"


def _mark_json(seen: StoredSidecar) -> MarkJson:
    mark = asdict(seen.mark) if seen.mark else None
    return {"key": seen.key, "ignored": seen.ignored, "mark": mark}


def format_database_contents(contents: VerifiedContents) -> str:
    """Summary of a database's contents."""
    keys = "keys not counted" if contents.keys is None else plural(contents.keys, "key")
    return f"revision {contents.revision}, {keys}, hash {contents.hash}"


def _copy_json(copy: CatalogEntry, where: Mapping[str, str]) -> StoredCopyJson:
    at, manifest = copy.verified_at, copy.manifest
    verified_at = None if at is None else datetime.fromtimestamp(at, UTC).isoformat()
    stored = {"where": where[copy.store], "object": manifest.object, "object_bytes": manifest.object_bytes}
    return build_json_output(StoredCopyJson, copy, **stored, verified_at=verified_at)


def resolve_snapshot_argument(library: SnapshotRepository, snapshot: str) -> CatalogEntry:
    """Find a snapshot. For `latest`, print the newer ones that are skipped."""
    library.check_any_store_readable()
    entry = find_snapshot(library.catalogs, snapshot)
    for newer, why in find_skipped_newer_snapshots(library.catalogs, entry) if snapshot == "latest" else ():
        click.echo(f"skipped: {newer.id} in {newer.store}: {why}", err=True)
    if snapshot == "latest" and (ignored := find_newer_ignored_manifest(library.catalogs, entry)):
        click.echo(f"skipped: {ignored.id} in {ignored.store}: {ignored.why}", err=True)
    return entry


def run_snapshots_fetch(cluster: str, snapshot: str, destination: Path | None, *, store: str, as_json: bool) -> int:
    """Fetch a snapshot into a file."""
    spec = load_cluster_with_secrets(cluster)
    with ProgressMeter("fetching", quiet=as_json) as meter, open_repository(spec, store) as library:
        entry = resolve_snapshot_argument(library, snapshot)
        name = (
            f"{entry.id}-at-{str(entry.recovery_target).replace(' ', '-')}.db"
            if entry.recovery_target
            else f"{entry.id}.db"
        )
        target = destination or Path(name)
        target = target / name if target.is_dir() else target
        fetched = download_snapshot(
            entry, library.stores[entry.store], load_decryption_keys(spec.snapshots), target, meter
        )
    for note in describe_rebuilt_state(entry, fetched.rebuilt):
        click.echo(f"note: {note}", err=True)
    written = build_json_output(FetchedJson, fetched, snapshot=fetched.name, store=entry.store, path=str(fetched.path))
    whole = "checksums match" + "; the file has no SHA-256 from etcd" * (not fetched.has_trailer)
    text = (
        f"{fetched.name} from {entry.store}: {fetched.path} ({format_size(fetched.bytes)}; {whole})\n"
        "It contains all secrets of the cluster, unencrypted: protect it like the members, and delete it afterwards."
    )
    return print_result(written, text, as_json=as_json)


def run_snapshots_pin(cluster: str, snapshot: str, reason: str, *, store: str, as_json: bool) -> int:
    """Pin a snapshot in all stores that have it, or in one."""
    with open_repository(load_cluster_with_secrets(cluster), store) as library:
        key = load_existing_signing_key(library.cluster)
        copies = _copies(library, snapshot)
        for copy in copies:
            write_sidecar(library.stores[copy.store], make_pin_sidecar(copy.manifest, datetime.now(UTC), reason), key)
    return _marked(library, copies, "pinned", as_json=as_json)


def run_snapshots_unpin(cluster: str, snapshot: str, reason: str, *, store: str, as_json: bool) -> int:
    """Remove all pins of a snapshot in all stores that have it, or in one."""
    with open_repository(load_cluster_with_secrets(cluster), store) as library:
        key = load_existing_signing_key(library.cluster)
        copies = [copy for copy in _copies(library, snapshot) if copy.pinned]
        if not copies:
            raise Refused(
                f"snapshot {snapshot[:60]} is not pinned",
                remedy=f"`{format_command('snapshots list', '--pinned')}` lists the pinned ones",
            )
        for copy in copies:
            mark = make_unpin_sidecar(copy.manifest, datetime.now(UTC), copy.verification.pins, reason)
            write_sidecar(library.stores[copy.store], mark, key)
    return _marked(library, copies, "unpinned", as_json=as_json)


def run_snapshots_key(cluster: str, *, as_json: bool) -> int:
    """Print the public signing key. If there is no key yet, a new one is created."""
    spec = load_cluster_with_secrets(cluster)
    known = load_current_public_key(spec)
    text = known or format_public_key(ensure_signing_key(spec))
    if known is None:
        click.echo(f"created a new signing key in {spec.pki.state_dir}: keep that directory safe", err=True)
    key: SigningKeyJson = {"cluster": spec.name, "public_key": text}
    return print_result(key, text, as_json=as_json)


def _copies(library: SnapshotRepository, snapshot: str) -> list[CatalogEntry]:
    """All copies of a snapshot. Every store must have responded, so that no copy misses the new record."""
    if library.failed:
        raise next(iter(library.failed.values()))
    return find_snapshot_copies(library, find_snapshot(library.catalogs, snapshot, damaged=True).id)


def find_snapshot_copies(library: SnapshotRepository, snapshot: str) -> list[CatalogEntry]:
    """All copies of the snapshot with that id."""
    return [entry for catalog in library.catalogs for entry in catalog.entries if entry.id == snapshot]


def _marked(library: SnapshotRepository, copies: list[CatalogEntry], what: str, *, as_json: bool) -> int:
    stores = [copy.store for copy in copies]
    text = f"{library.cluster.name}: {copies[0].id} is {what} in {', '.join(stores)}"
    return print_result({"snapshot": copies[0].id, what: stores}, text, as_json=as_json)
