"""``etcd-flows history --show`` and ``--diff``: the value of a version, and what changes did to values."""

from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from deployments.cli.output import print_data, print_message
from tasks.base.config.cluster import Cluster
from tasks.base.local.output_files import OutputFile, write_output_files
from tasks.base.messages import Message, Wording
from tasks.base.output.keys import format_key
from tasks.base.output.units import format_size, format_time
from tasks.errors import EtcdFlowsError, InputError
from tasks.operations.undo.history import KeyHistory, KeyVersion, VersionReducer
from tasks.operations.undo.source import KeySource, open_keyspaces
from tasks.operations.undo.undo import parse_undo_range, resolve_revision_range
from tasks.operations.undo.value_text import ValueFormatter, ValueNotShown

#: A version, after the one of the same key that is listed before it.
type VersionPair = tuple[KeyVersion | None, KeyVersion]


def print_version(versions: Sequence[KeyVersion], revision: int, out: Path | None, formatter: ValueFormatter) -> int:
    """Print the value that was written at a revision; returns the exit code.

    Args:
        versions: Newest first.
        out: A new file to write the raw value to instead.

    Raises:
        InputError: There is no such version, the value can't be shown, or the file can't be written.
    """
    matches = [version for version in versions if version.revision == revision]
    if len({version.key for version in matches}) != 1:
        reason = f"has {'several keys' if matches else 'no version'} at revision {revision}"
        raise InputError(f"the selection {reason}", remedy="select one key, and a revision that is listed for it")
    version = matches[0]
    if out is not None:
        write_output_files([OutputFile(out, version.value)], "give another path, or move that file away")
        print_data(f"{out}: {format_size(len(version.value))}\n")
        return 0
    try:
        print_data(formatter.format_value(version.key, version.value, revision))
    except ValueNotShown as reason:
        raise InputError(str(reason), remedy="write it to a file: --out") from None
    return 0


def read_changes(
    read_history: Callable[[Callable[[Wording], None], VersionReducer], KeyHistory],
    text: str,
    warn: Callable[[Wording], None],
) -> list[VersionPair]:
    """Return the changes in a range, oldest first. The history is read twice, so that only their values are kept.

    Args:
        text: Revisions or times; see :func:`tasks.operations.undo.undo.parse_undo_range`.

    Raises:
        InputError: None of the keys was changed then.
    """
    bounds = parse_undo_range(text)
    outline = read_history(warn, lambda _, item: replace(item, value=b""))
    first, last = resolve_revision_range(outline, *bounds)
    pairs = _pair_with_previous(outline.versions, first, last)
    needed = {(version.revision, version.key) for pair in pairs for version in pair if version}
    if needed:
        history = read_history(lambda _: None, lambda revision, item: item if (revision, item.key) in needed else None)
        pairs = _pair_with_previous(history.versions, first, last)
    if not pairs:
        raise InputError(
            f"the selection has no version at {text}", remedy="use revisions that are listed without --diff"
        )
    return pairs


def print_changes(cluster: Cluster, cluster_id: str, changes: Sequence[VersionPair], formatter: ValueFormatter) -> int:
    """Print what each change did to its value; returns the exit code.

    Args:
        cluster_id: etcd's id of the running cluster.
    """
    # Usually, the previous version is much older than the history: Kubernetes compacts it every five minutes.
    unlisted = [version for previous, version in changes if previous is None and _has_unlisted_predecessor(version)]
    old_values = _read_previous_values(cluster, cluster_id, unlisted) if unlisted else {}
    for previous, version in changes:
        old_value = previous.value if previous else b"" if version.what == "created" else old_values.get(version.key)
        if version.what == "deleted":
            details = ""
        elif old_value is None:
            details = "  not shown: the previous value is unknown; --show prints the new one\n"
        else:
            details = formatter.format_change(version.key, old_value, version.value)
        print_data(f"{_format_heading(previous, version)}\n{details}")
    return 0


def _pair_with_previous(versions: Sequence[KeyVersion], first: int, last: int) -> list[VersionPair]:
    """The versions of a range of revisions, oldest first."""
    pairs, latest = list[VersionPair](), dict[bytes, KeyVersion]()
    for version in reversed(versions):
        if first <= version.revision <= last:
            pairs.append((latest.get(version.key), version))
        latest[version.key] = version
    return pairs


def _has_unlisted_predecessor(version: KeyVersion) -> bool:
    return version.what in ("changed", "terminating") and not version.before_restore


def _read_previous_values(cluster: Cluster, cluster_id: str, versions: Collection[KeyVersion]) -> dict[bytes, bytes]:
    """The values before the first listed versions of their keys, from the cluster or a store; a failure only warns."""
    source = KeySource(f"revision {min(version.revision for version in versions) - 1}", cluster_id)
    try:
        with ExitStack() as stack:
            keyspace = open_keyspaces(stack, cluster, source).snapshot
            return {item.key: item.value for item in keyspace.read_keys(version.key for version in versions)}
    except EtcdFlowsError as error:
        print_message(Message("previous values can't be read: ", error.message), "warning", stderr=True)
        return {}


def _format_heading(previous: KeyVersion | None, version: KeyVersion) -> str:
    time = f", {format_time(version.at)}" if version.at else ""
    heading = f"revision {version.revision}{time}: {format_key(version.key)} {version.what}"
    if previous and previous.before_restore and not version.before_restore:
        heading += ", compared with its value before a restore"
    return heading
