"""``etcd-flows history``: all versions of keys, and the command that restores one."""

from __future__ import annotations

import difflib
import os
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import dropwhile
from pathlib import Path
from typing import Annotated, TypedDict

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.output import print_result, truncate_rows
from deployments.cli.wrapping import print_data
from tasks.config.commands import format_command
from tasks.errors import InputError
from tasks.keys.apply import connect_to_members
from tasks.keys.compare import KeyJson, format_key, key_to_json
from tasks.keys.history import KeyEventKind, KeyHistory, KeyVersion, read_key_history
from tasks.keys.selection import KeySelection, build_key_selection
from tasks.keys.undo import suggest_undo_range
from tasks.output.tables import format_text_table, make_table
from tasks.output.units import format_size
from tasks.snapshots.catalog.recovery_target import parse_utc_time
from tasks.snapshots.catalog.segment_chains import RecoveryTarget


class VersionJson(KeyJson):
    """A key after one change."""

    revision: int
    what: KeyEventKind
    at: Annotated[str | None, "When, ISO 8601, UTC; null if nobody recorded it."]
    bytes: Annotated[int, "Of the value."]
    before_restore: Annotated[bool, "Whether the cluster was restored since, perhaps to a state without this change."]


class HistoryJson(TypedDict):
    """Output of ``history``."""

    cluster: str
    versions: Annotated[list[VersionJson], "The newest first."]


def run_history(
    cluster: str,
    keys: tuple[str, ...],
    *,
    prefixes: tuple[str, ...],
    resources: tuple[str, ...],
    namespaces: tuple[str, ...],
    names: tuple[str, ...],
    kubernetes_prefix: str,
    since: str,
    show: int,
    diff: int,
    out: Path | None,
    as_json: bool,
) -> int:
    """List the versions, newest first, or print one of them; returns the exit code."""
    chosen = build_key_selection(keys, prefixes, resources, namespaces, names, kubernetes_prefix)
    spec = load_cluster_with_secrets(cluster)
    begin = parse_utc_time(since) if since else datetime.now(UTC) - timedelta(days=1)
    with connect_to_members(spec) as members:
        found = read_key_history(
            spec,
            members,
            chosen,
            RecoveryTarget(time=begin.timestamp()),
            lambda text: click.echo(f"versions may be missing: {text}", err=True),
        )
    versions = found.versions
    if show or diff:
        print_data(_contents(versions, show or diff, out, compare=bool(diff)))
        return 0
    history: HistoryJson = {"cluster": spec.name, "versions": [_json(version) for version in versions]}
    return print_result(history, _text(found, chosen), as_json=as_json)


def _text(history: KeyHistory, chosen: KeySelection) -> str:
    versions = history.versions
    if not versions:
        return "no change of these keys was found; for older ones that continuous-backup has stored, set --since"
    several = len({version.key for version in versions}) > 1
    rows = [
        (
            version.revision,
            datetime.fromtimestamp(version.at, UTC).strftime("%Y-%m-%d %H:%M:%S") if version.at else "",
            f"{version.what} (before a restore)" if version.before_restore else version.what,
            "" if version.what == "deleted" else format_size(len(version.value)),
            *([format_key(version.key)] if several else []),
        )
        for version in versions
    ]
    headings = ("revision", "time (UTC)", "what", "value", *(["key"] if several else []))
    key = [] if several else [f"{format_key(versions[0].key)}:", ""]
    return "\n".join([*key, format_text_table(make_table(headings, truncate_rows(rows))), *_undo(history, chosen)])


def _undo(history: KeyHistory, chosen: KeySelection) -> Iterator[str]:
    """How to undo the newest changes, and how to find what a restore of the cluster has replaced."""
    versions = [one for one in history.versions if not one.before_restore]
    deletions = dropwhile(lambda version: version.what != "deleted", versions)
    for found in dict.fromkeys(filter(None, map(suggest_undo_range, (versions, deletions)))):
        revisions = [*map(str, dict.fromkeys(found))]
        undo = format_command("restore-keys", "--undo", "..".join(revisions), *chosen.words)
        yield f"\nTo undo what was changed in revision {' to '.join(revisions)}: {undo}"
    if history.replaced:
        lost = format_command("restore-keys", "--from", history.replaced, *chosen.words)
        yield f"\nThe cluster was restored since. To find, and restore, what was lost then: {lost}"


def _json(version: KeyVersion) -> VersionJson:
    return {
        **key_to_json(version.key),
        "revision": version.revision,
        "what": version.what,
        "at": None if version.at is None else datetime.fromtimestamp(version.at, UTC).isoformat(),
        "bytes": len(version.value),
        "before_restore": version.before_restore,
    }


def _contents(versions: Sequence[KeyVersion], revision: int, out: Path | None, *, compare: bool) -> str:
    """The value at a revision, or its difference from the previous version."""
    at = next((number for number, version in enumerate(versions) if version.revision == revision), None)
    if at is None or len({version.key for version in versions}) > 1:
        why = f"has no version at revision {revision}" if at is None else "contains several keys"
        raise InputError(f"the selection {why}", remedy="select one key, and a revision that is listed for it")
    value = versions[at].value
    if out is not None:
        try:
            with open(out, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                file.write(value)
        except OSError as error:
            raise InputError(f"could not write {out}: {error.strerror}", remedy="give another path") from error
        return f"{out}: {format_size(len(value))}\n"
    earlier = next(iter(versions[at + 1 :]), None)
    before = earlier.value if compare and earlier else b""
    try:
        new, old = value.decode(), before.decode()
    except UnicodeDecodeError:
        raise InputError("the value is not text", remedy="write it to a file: --out") from None
    if not compare:
        return new if new.endswith("\n") else f"{new}\n"
    label = "before a restore" if earlier and earlier.before_restore else "before"
    lines = difflib.unified_diff(old.splitlines(), new.splitlines(), label, f"revision {revision}", lineterm="")
    return "".join(f"{line}\n" for line in lines)
