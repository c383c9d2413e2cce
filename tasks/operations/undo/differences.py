"""Incidents whose changes are compacted: what is left of them is the difference between a backup and the cluster."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tasks.data.cluster.keyspace import (
    Keyspace,
    OldAndNewKey,
    classify_key_change,
    merge_key_ranges,
    pair_by_key,
    prefix_key_range,
)
from tasks.data.kubernetes.cleanup import find_endpoints_service
from tasks.data.kubernetes.helm import HelmRelease, parse_record_key
from tasks.data.kubernetes.keys import normalize_registry_prefix, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.writers import describe_write, hash_desired_state, is_internal_key
from tasks.operations.undo.bursts import Burst, merge_object_bursts, start_burst
from tasks.operations.undo.changes import Change, TimeSpan, is_routine_deletion
from tasks.operations.undo.dependencies import list_container_keys
from tasks.operations.undo.history import KeyEventKind, KeyVersion, abridge_value
from tasks.operations.undo.incidents import Incident, build_incidents, find_release
from tasks.operations.undo.selection import KeySelection

_ANY_TIME = TimeSpan(-math.inf, math.inf)


@dataclass(frozen=True)
class Differences:
    """How the cluster differs from a backup."""

    incidents: Sequence[Incident] = ()  # deletions, whose times are unknown; then the others, newest first
    changes: Sequence[Change] = ()  # all differences, also the routine ones

    def list_other_keys(self, incident: Incident) -> set[bytes]:
        """The keys that the options for an incident would write too, if they selected them."""
        effects = set(incident.effects.values())
        return {
            change.key
            for change in self.changes
            if change.key not in incident.keys and _would_be_written(change, effects)
        }


def _would_be_written(change: Change, effects: set[str]) -> bool:
    if change.version.what == "created":
        return "created" in effects
    if change.is_deletion:  # --delete-extra also restores what controllers have replaced
        return change.role == "requested" or "created" in effects
    return "changed" in effects


def find_differences(
    old: Keyspace,
    current: Keyspace,
    selection: KeySelection,
    is_explained: Callable[[Change], bool] = lambda _: False,
    newer_backup: Keyspace | None = None,
) -> Differences:
    """Compare the selected keys, and group the differences as :mod:`tasks.operations.undo.incidents` groups changes.

    Args:
        old: The backup.
        current: The cluster.
        selection: If one of its objects differs, so may others that belong to it; then all objects are compared.
        is_explained: Whether the known changes show how a difference has come about.
        newer_backup: What has only changed after it is explained. Keys that it still has were deleted after it, and
            belong to no incident here.

    Returns:
        The incidents that have a selected difference which is not explained.

    Raises:
        EtcdFlowsError: One of the states can't be read.
    """
    registry = selection.registry
    changes = list(_iter_changes(old, current, selection, with_all_objects=False))
    requested, later_keys = _list_requested(changes, newer_backup, registry)

    def is_unexplained(change: Change) -> bool:
        return change.key not in later_keys and not is_explained(change)

    unexplained_keys = {change.key for change in requested if is_unexplained(change)}
    if any(parse_kubernetes_key(key, registry) for key in unexplained_keys):
        changes = list(_iter_changes(old, current, selection, with_all_objects=True))
        requested, later_keys = _list_requested(changes, newer_backup, registry)
    objects = [change for change in requested if parse_kubernetes_key(change.key, registry)]
    incidents, objects = _extract_releases(objects, registry)
    # The compaction may have happened in the middle of a deletion, which can only be undone as a whole.
    objects = [change for change in objects if change.is_deletion or is_unexplained(change)]
    objects.sort(key=lambda change: change.time or _ANY_TIME)
    incidents += build_incidents(merge_object_bursts([_start_burst(change, registry) for change in objects]))
    plain_changes = [
        change
        for change in requested
        if change.key in unexplained_keys and not parse_kubernetes_key(change.key, registry)
    ]
    incidents += _group_plain_changes(plain_changes)
    incidents = [incident for incident in incidents if not unexplained_keys.isdisjoint(incident.keys)]
    incidents.sort(key=lambda incident: -(incident.first or math.inf))
    return Differences(incidents, changes)


class _RequestedChanges(NamedTuple):
    """Differences that are not routine; ``later_keys`` are those of them that have come about after a newer backup."""

    changes: list[Change]
    later_keys: set[bytes]


def _list_requested(changes: Sequence[Change], newer_backup: Keyspace | None, registry: str) -> _RequestedChanges:
    requested = {change.key: change for change in changes if change.role == "requested"}
    if newer_backup is None:
        return _RequestedChanges([*requested.values()], set())
    later_keys = {key for key, change in requested.items() if change.previous is None}
    for item in newer_backup.read_keys([*requested]):
        change = requested[item.key]
        is_later = had_same_content(change, abridge_value(item.key, item.value, registry), registry)
        (later_keys.add if is_later else later_keys.discard)(item.key)
        # An object that only waits for its finalizers has been deleted.
        if change.is_deletion and not parse_kubernetes_metadata(item.value).terminating:
            del requested[item.key]
    return _RequestedChanges([*requested.values()], later_keys)


def had_same_content(difference: Change, value: bytes | None, registry: str) -> bool:
    """Whether a key had this value in the backup, apart from the status of an object."""
    old_value = difference.previous
    if old_value == value:
        return True
    if not (old_value and value and parse_kubernetes_key(difference.key, registry)):
        return False
    return hash_desired_state(old_value) == hash_desired_state(value) != ""


def _group_plain_changes(changes: Sequence[Change]) -> list[Incident]:
    """One incident for each kind of difference, so that restoring a deleted key overwrites no other one."""
    changes_by_event = dict[KeyEventKind, list[Change]]()
    for change in changes:
        changes_by_event.setdefault(change.version.what, []).append(change)
    return [Incident(event_changes) for event_changes in changes_by_event.values()]


def _iter_changes(
    old: Keyspace, current: Keyspace, selection: KeySelection, *, with_all_objects: bool
) -> Iterator[Change]:
    registry, spans = selection.registry, selection.ranges_to_read
    if with_all_objects:
        spans = merge_key_ranges([*spans, prefix_key_range(normalize_registry_prefix(registry))])
    for pair in pair_by_key(old.items(spans), current.items(spans)):
        key = next(item.key for item in pair if item)
        is_wanted = key in selection or (with_all_objects and parse_kubernetes_key(key, registry))
        has_lease = any(item and item.lease for item in pair)  # a plan skips these anyway
        if is_wanted and not has_lease and classify_key_change(pair) != "unchanged":
            yield _describe_difference(key, pair, current, registry)


def _describe_difference(key: bytes, pair: OldAndNewKey, current: Keyspace, registry: str) -> Change:
    """Its revision is that of the last change of the key; 0 for a deletion."""
    old_item, item = pair
    previous = abridge_value(key, old_item.value, registry) if old_item else None
    if item is None or (previous and parse_kubernetes_metadata(item.value).terminating):
        value = previous or b""
        service = find_endpoints_service(key, registry)
        is_routine = (
            is_internal_key(key, registry)
            or bool(parse_kubernetes_metadata(value).terminating)
            or bool(service and not current.read_key(service))
            or is_routine_deletion(key, value, registry, current)
        )
        version = KeyVersion(0, key, "deleted", None, b"")
        return Change(version, previous, "routine" if is_routine else "requested", time=_ANY_TIME)
    event: KeyEventKind = "changed" if old_item else "created"
    write = describe_write(key, previous, item.value, registry)
    return Change(
        KeyVersion(item.mod_revision, key, event, None, abridge_value(key, item.value, registry)),
        previous,
        "routine" if write.is_reaction else "requested",
        write.writer,
        TimeSpan(write.time, write.time) if write.time else _ANY_TIME,
    )


def _is_unreadable_write(change: Change) -> bool:
    """Nothing shows when an encrypted object was written, or by whom: it may have been at any time since the backup."""
    return not change.is_deletion and change.document is None


def _start_burst(change: Change, registry: str) -> Burst:
    burst = start_burst(change, registry)
    if _is_unreadable_write(change):
        burst.action = change.version.what
    return burst


def _extract_releases(changes: Sequence[Change], registry: str) -> tuple[list[Incident], list[Change]]:
    """Return an incident for each release whose records differ, and all other changes."""
    deleted_keys = {change.key for change in changes if change.is_deletion}
    changes_by_release = dict[HelmRelease, list[Change]]()
    for change in changes:
        release = parse_record_key(change.key, registry)
        if release and deleted_keys.isdisjoint(list_container_keys(change.key, registry)):
            changes_by_release[release] = []
    other_changes = list[Change]()
    for change in changes:
        may_belong = not _is_unreadable_write(change) or parse_record_key(change.key, registry)
        release = find_release(change, changes_by_release, registry) if may_belong else None
        (changes_by_release[release] if release else other_changes).append(change)
    incidents = [
        Incident(sorted(release_changes, key=lambda change: change.revision), release=release)
        for release, release_changes in changes_by_release.items()
        if release_changes
    ]
    return incidents, other_changes
