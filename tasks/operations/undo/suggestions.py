"""What ``history`` says about each incident, and the one command that undoes it."""

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Wording
from tasks.base.output.keys import format_key
from tasks.data.kubernetes.writers import is_internal_key
from tasks.data.snapshots import CatalogEntry
from tasks.errors import EtcdFlowsError
from tasks.operations.undo.change_log import ChangeLog
from tasks.operations.undo.changes import Change
from tasks.operations.undo.differences import Differences, find_differences, had_same_content
from tasks.operations.undo.earlier_incidents import find_earlier_incidents
from tasks.operations.undo.incident_text import list_keys, summarize_incident
from tasks.operations.undo.incidents import Incident, find_incidents, is_guess, is_long_deletion
from tasks.operations.undo.selection import KeySelection
from tasks.operations.undo.source import KeySource, open_keyspaces
from tasks.operations.undo.undo_options import (
    build_restore_options,
    build_undo_options,
    can_be_undone,
    format_revisions,
    list_created_containers,
    may_undo_later_writes,
)


@dataclass(frozen=True)
class SuggestedUndo:
    """An incident, and how to undo it."""

    incident: Incident = field(repr=False)
    summary: str
    words: tuple[str, ...]  # the options of restore-keys; empty if there is nothing to undo
    notes: tuple[str, ...] = ()
    revisions: str = ""  # empty if its changes are compacted
    is_undone: bool = False
    is_superseded: bool = False  # whether all of its keys were changed again on purpose

    @property
    def time(self) -> float | None:
        """Unix time of its first change, or the nearest known time; None if there is none."""
        moments = (moment for change in self.incident.changes for moment in change.time or ())
        return next(filter(math.isfinite, moments), None)


def suggest_undos(log: ChangeLog, selection: KeySelection) -> list[SuggestedUndo]:
    """Find the incidents in the known changes.

    Args:
        log: The changes that were read for this selection.
        selection: The keys that were asked for.

    Returns:
        All incidents that have affected one of these keys, newest first.

    Raises:
        EtcdFlowsError: No member responds.
    """
    registry = selection.registry
    incidents = [incident for incident in find_incidents(log.changes, selection) if incident.effects]
    last_restores = {change.key: change.revision for change in log.changes if change.role == "restored"}
    last_requests = {change.key: change.revision for change in log.changes if change.role == "requested"}
    last_deletions = {change.key: change.revision for change in log.changes if change.is_deletion}
    routine_writes = {
        (change.revision, change.key) for change in log.changes if change.role == "routine" and not change.is_deletion
    }
    undone_flags = [
        can_be_undone(incident) and _is_undone(incident, last_restores, log, registry) for incident in incidents
    ]
    remaining_incidents = (
        incident for incident, is_undone in zip(incidents, undone_flags, strict=True) if not is_undone
    )
    earlier_incidents = find_earlier_incidents(remaining_incidents, registry)
    suggestions = []
    for incident, is_undone in zip(incidents, undone_flags, strict=True):
        words, notes = tuple[str, ...](), list[str]()
        if can_be_undone(incident) and not is_undone:
            other_keys = {
                version.key
                for version in log.list_versions(incident.first, incident.last)
                if version.key not in incident.keys and not version.has_lease
                if (version.revision, version.key) not in routine_writes and not is_internal_key(version.key, registry)
            }
            words = build_undo_options(incident, other_keys, last_deletions, selection)
            if shared_keys := _list_shared_keys(incident, log):
                notes.append(f"also undoes what others have changed in these revisions: {_format_keys(shared_keys)}")
            notes += _iter_notes(incident, registry)
            if earlier := earlier_incidents[incident.start]:
                notes.append(_describe_earlier_incidents(earlier))
        suggestions.append(
            SuggestedUndo(
                incident,
                summarize_incident(incident, registry),
                words,
                tuple(notes),
                format_revisions(incident.first, incident.last),
                is_undone,
                is_superseded=all(last_requests.get(key, 0) > incident.last for key in incident.effects),
            )
        )
    return suggestions


def _list_shared_keys(incident: Incident, log: ChangeLog) -> list[bytes]:
    """The keys of an incident that someone else has changed too, between its first and its last revision."""
    own_versions = {(change.revision, change.key) for change in (*incident.changes, *incident.consequences)}
    return sorted(
        {
            change.key
            for change in log.list_changes(incident.first, incident.last)
            if change.role == "requested" and change.key in incident.keys
            if (change.revision, change.key) not in own_versions
        }
    )


def _is_undone(incident: Incident, last_restores: dict[bytes, int], log: ChangeLog, registry: str) -> bool:
    """Whether an undo has followed, and has left nothing out."""
    restored_keys = {key for key in incident.effects if last_restores.get(key, 0) > incident.last}
    if restored_keys:
        restored_keys &= _list_reverted_keys(incident, log)
    if not restored_keys:
        return False
    kept_keys = list_created_containers(incident, registry)
    deleted_keys = {key for key, effect in incident.effects.items() if effect == "deleted"}
    if incident.effects.keys() - restored_keys - deleted_keys - set(kept_keys):
        return False
    deleted_keys |= {change.key for change in incident.consequences if change.role == "requested"}
    # A key that was restored, and deleted again on purpose or by another undo, belongs to a later incident.
    later_deletions = {
        change.key
        for change in log.changes
        if change.is_deletion and change.revision >= last_restores.get(change.key, math.inf)
        if change.cause is None or change.cause > incident.last
    }
    return not log.list_gone_keys(deleted_keys - later_deletions)


def _list_reverted_keys(incident: Incident, log: ChangeLog) -> set[bytes]:
    """The keys that an undo has returned to a value from before an incident.

    The undo of a later incident writes a value that the key has had since this one.
    """
    last_revisions = {change.key: change.revision for change in incident.changes}
    first_revisions = dict[tuple[bytes, bytes], int]()  # by key and value
    for version in log.list_versions(incident.first, sys.maxsize):
        if version.revision >= last_revisions.get(version.key, math.inf):
            first_revisions.setdefault((version.key, version.value), version.revision)
    return {
        change.key
        for change in log.list_changes(incident.last + 1, sys.maxsize)
        if change.role == "restored"
        if change.is_deletion or first_revisions.get((change.key, change.version.value)) == change.revision
    }


def _describe_earlier_incidents(incidents: Sequence[Incident]) -> str:
    revisions = list_keys([format_revisions(incident.first, incident.last) for incident in incidents])
    return (
        f"this does not undo earlier incidents of the same objects, in revision {revisions}; if those were mistakes "
        "too, undo them afterwards, newest first"
    )


def _iter_notes(incident: Incident, registry: str) -> Iterator[str]:
    if incident.release and (guesses := {change.key for change in incident.changes if is_guess(change, registry)}):
        yield f"included as a guess, since they can't be read: {_format_keys(sorted(guesses))}"
    if is_long_deletion(incident, registry):
        yield "these deletions have taken so long that they may be those of several commands; all of them are undone"
    if incident.doubtful_keys:
        yield f"not included, since nothing shows that they belong to it: {_format_keys(incident.doubtful_keys)}"
    if containers := list_created_containers(incident, registry):
        yield f"not included, since others may use them by now: {_format_keys(containers)}"


def _format_keys(keys: Sequence[bytes]) -> str:
    return list_keys([format_key(key) for key in keys])


def suggest_restores(differences: Differences, backup: str, selection: KeySelection) -> list[SuggestedUndo]:
    """Say how to undo each incident among the differences from a backup. Pure.

    Args:
        differences: The differences of the selected keys.
        backup: Its name for ``--from``.
        selection: The keys that were asked for.

    Returns:
        One suggestion for each incident, in the same order.
    """
    suggestions = []
    for incident in differences.incidents:
        summary = summarize_incident(incident, selection.registry)
        if can_be_undone(incident):
            words = build_restore_options(incident, backup, differences.list_other_keys(incident), selection)
            notes = ["these may be several changes since the backup's time; the command undoes all of them"]
            if may_undo_later_writes(words):
                notes.append(
                    "these are too many keys to name, so the command also undoes whatever others write in the same "
                    "namespaces or prefixes before you run it; check its plan"
                )
            notes += _iter_notes(incident, selection.registry)
            suggestions.append(SuggestedUndo(incident, summary, words, tuple(notes)))
        else:
            suggestions.append(SuggestedUndo(incident, summary, ()))
    return suggestions


class ComparedBackup(NamedTuple):
    """A backup, and the incidents between it and the next newer one, or the known changes."""

    backup: CatalogEntry
    suggestions: Sequence[SuggestedUndo]


def compare_with_backups(
    cluster: Cluster,
    backups: Sequence[CatalogEntry],
    log: ChangeLog,
    selection: KeySelection,
    warn: Callable[[Wording], None],
) -> list[ComparedBackup]:
    """Find the incidents whose changes are compacted, each with the last backup from before it.

    Args:
        cluster: Its stores have the backups.
        backups: The backups from :func:`tasks.operations.undo.source.find_older_backups`.
        log: What its changes explain is left out.
        selection: The keys that were asked for.
        warn: Called with a message for each backup that can't be compared; its incidents then belong to the next.

    Returns:
        Newest first.
    """
    comparisons, newer_state = list[ComparedBackup](), None
    with ExitStack() as newer_stack:  # at most two backups are on the disk at a time
        for backup in backups:
            with ExitStack() as stack:
                try:
                    source = KeySource(backup.name, backup.manifest.etcd_cluster_id)
                    state = open_keyspaces(stack, cluster, source).snapshot
                    is_explained = _build_explanation_test(backup.revision, log, selection)
                    differences = find_differences(state, log.newest, selection, is_explained, newer_state)
                except EtcdFlowsError as error:
                    warn(Message(f"backup {backup.name} can't be compared: ", error.message))
                    continue
                comparisons.append(ComparedBackup(backup, suggest_restores(differences, backup.name, selection)))
                newer_stack.close()
                newer_stack.enter_context(stack.pop_all())
                newer_state = state
    return comparisons


def _build_explanation_test(revision: int, log: ChangeLog, selection: KeySelection) -> Callable[[Change], bool]:
    """Whether a difference from the backup of a revision has come about in known changes."""
    known_changes = [change for change in log.changes if change.revision > revision]
    first_changes = {change.key: change for change in reversed(known_changes)}
    heartbeat_keys = {
        key for incident in find_incidents(known_changes, selection) if incident.repetitions for key in incident.keys
    }

    def is_explained(difference: Change) -> bool:
        first_change = first_changes.get(difference.key)
        if first_change is None:
            return False
        if difference.key in heartbeat_keys and not difference.is_deletion:
            return True
        return had_same_content(difference, first_change.previous, selection.registry)

    return is_explained
