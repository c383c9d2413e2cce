"""The undo that ``history`` suggests for each of the newest incidents.

An incident is the deletion of a Kubernetes object with all that it has caused, or a run of similar changes that
directly follow each other, as one command makes them. If in doubt, changes are separate incidents: two suggestions cost
little, while one that undoes an unrelated change does harm.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import dropwhile, islice, takewhile

from tasks.keys.deletions import Deletion, DeletionTracer, find_deletions
from tasks.keys.dependencies import is_container_key, is_namespace_key
from tasks.keys.history import KeyVersion
from tasks.keys.selection import KeySelection, registry_words, undelete_words
from tasks.kubernetes.cleanup import find_cleanup_reason, find_replacing_controller
from tasks.kubernetes.keys import KubernetesMetadata, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.kubernetes.objects import decode_kubernetes_object
from tasks.output.keys import format_key
from tasks.output.units import plural

_MAX_SUGGESTED_DELETIONS = 10
#: Up to this number, a suggestion names its keys; otherwise their prefix.
_MAX_NAMED_KEYS = 10
#: Changes of one incident are at most this far apart: in seconds, or in revisions if their times were not recorded.
_MAX_GAP_SECONDS, _MAX_GAP_REVISIONS = 10.0, 20
#: Maximum number of changed objects to decode in search of one whose change was not only in its status.
_MAX_DECODED_CHANGES = 1000
#: Kubernetes writes and deletes these all the time, for its own purposes.
_INTERNAL_RESOURCES = frozenset({"events", "leases", "masterleases", "peerserverleases", "ipaddresses", "ranges"})
#: The controller of a Deployment sets it with the status.
_ROLLOUT_ANNOTATION = "deployment.kubernetes.io/revision"


@dataclass(frozen=True)
class SuggestedUndo:
    """A command that undoes one incident, or lists further ones."""

    purpose: str
    words: tuple[str, ...]
    command: str = "restore-keys"


def suggest_undos(
    versions: Sequence[KeyVersion], selection: KeySelection, tracer: DeletionTracer
) -> list[SuggestedUndo]:
    """Suggest how to undo the newest deletions of Kubernetes objects, and the newest other changes.

    Args:
        versions: Of the selected keys since the last restore, newest first.

    Raises:
        EtcdFlowsError: No member responds.
    """
    registry = selection.registry
    objects = [version for version in versions if _is_user_object(version.key, registry)]
    tracer.add_versions(objects)
    deletions_by_origin = _trace_deletions(objects, tracer, registry)
    runs = list(_group_deletions(sorted(deletions_by_origin, key=lambda origin: -origin.first), objects, registry))
    suggestions = [_suggest_undeletion(run, selection) for run in runs[:_MAX_SUGGESTED_DELETIONS]]
    if older_count := sum(map(len, runs[_MAX_SUGGESTED_DELETIONS:])):
        purpose = f"These commands leave out {plural(older_count, 'older deletion')}. Afterwards, get the next ones"
        # history takes keys as arguments.
        suggestions.append(
            SuggestedUndo(purpose, tuple(word for word in selection.words if word != "--key"), "history")
        )
    steps = (deletion.end for deletions in deletions_by_origin.values() for deletion in deletions)
    last_step = max(steps, key=lambda step: step.revision, default=None)
    # Up to the last step of a deletion and just after it, other objects change because of it.
    later_objects = list(takewhile(lambda version: not last_step or not _are_adjacent(version, last_step), objects))
    suggestions += _suggest_object_changes(later_objects, tracer, registry)
    return suggestions + _suggest_plain_changes(versions, selection)


def _is_user_object(key: bytes, registry: str) -> bool:
    object_name = parse_kubernetes_key(key, registry)
    return object_name is not None and object_name.resource not in _INTERNAL_RESOURCES


def _are_adjacent(newer: KeyVersion, older: KeyVersion) -> bool:
    """Whether a change has followed another one so closely that they may be one incident, or has even preceded it."""
    if newer.at is not None and older.at is not None:
        return newer.at - older.at <= _MAX_GAP_SECONDS
    return newer.revision - older.revision <= _MAX_GAP_REVISIONS


def _directory(key: bytes) -> bytes:
    """The prefix of the objects of the same resource and namespace."""
    return key[: key.rfind(b"/") + 1]


def _trace_deletions(
    versions: Sequence[KeyVersion], tracer: DeletionTracer, registry: str
) -> dict[Deletion, list[Deletion]]:
    """The deletions that were requested and are not undone yet, each with the listed ones that it has caused."""
    deletions = list({deletion.key: deletion for deletion in reversed(find_deletions(versions, registry))}.values())
    origins = tracer.find_origins([(deletion.key, deletion.first) for deletion in deletions])
    deletions_by_origin = dict[Deletion, list[Deletion]]()
    for deletion, origin in zip(deletions, origins, strict=True):
        if origin:
            deletions_by_origin.setdefault(origin, []).append(deletion)
        elif is_namespace_key(deletion.key, registry):  # --undelete also searches the snapshots
            deletions_by_origin[deletion] = [deletion]

    def is_missed(deletion: Deletion) -> bool:
        return not deletion.successor and not _is_routine(deletion, tracer, registry)

    return {
        origin: caused
        for origin, caused in deletions_by_origin.items()
        if not _is_routine(origin, tracer, registry) and (not _is_undone(origin, tracer) or any(map(is_missed, caused)))
    }


def _read_deleted_metadata(deletion: Deletion, tracer: DeletionTracer) -> KubernetesMetadata:
    return tracer.read_metadata(deletion.key, deletion.first - 1) or KubernetesMetadata()


def _is_undone(deletion: Deletion, tracer: DeletionTracer) -> bool:
    uid = _read_deleted_metadata(deletion, tracer).uid
    return bool(uid and deletion.successor and parse_kubernetes_metadata(deletion.successor.value).uid == uid)


def _is_routine(deletion: Deletion, tracer: DeletionTracer, registry: str) -> bool:
    """Whether Kubernetes replaces the object, or would remove it again."""
    if find_replacing_controller(deletion.key, _read_deleted_metadata(deletion, tracer), registry):
        return True
    value = tracer.read_value(deletion.key, deletion.first - 1) or deletion.start.value
    return bool(find_cleanup_reason(deletion.key, value, registry, tracer.exists, time.time()))


def _group_deletions(
    origins: Sequence[Deletion], versions: Sequence[KeyVersion], registry: str
) -> Iterator[list[Deletion]]:
    """Yield the runs of deletions, like those of ``kubectl delete --all``; all are ordered newest first."""
    write_revisions = defaultdict[bytes, list[int]](list)  # by directory, ascending
    for version in reversed(versions):
        if version.what in ("created", "changed"):
            write_revisions[_directory(version.key)].append(version.revision)
    counts_by_revision = Counter(origin.first for origin in origins)

    def continues(newer: Deletion, older: Deletion) -> bool:
        # An API server deletes one key at a time, so a revision with several is an incident of its own, with etcdctl.
        if counts_by_revision[newer.first] > 1 or counts_by_revision[older.first] > 1:
            return newer.first == older.first
        directory = _directory(newer.key)
        if is_container_key(newer.key, registry) or _directory(older.key) != directory:
            return False
        revisions = write_revisions[directory]
        has_write_between = bisect_right(revisions, older.first) != bisect_right(revisions, newer.first)
        return _are_adjacent(newer.start, older.start) and not has_write_between

    run = list[Deletion]()
    for origin in origins:
        if run and not continues(run[-1], origin):
            yield run
            run = []
        run.append(origin)
    if run:
        yield run


def _suggest_undeletion(run: Sequence[Deletion], selection: KeySelection) -> SuggestedUndo:
    key, revision, registry = run[0].key, run[0].first, selection.registry
    if len(run) > 1 and run[-1].first == revision:
        words = (*_undo_words(revision, revision), *selection.words)
        return SuggestedUndo(_describe_changes(revision, revision), words)
    if is_namespace_key(key, registry):
        name = format_key(key.rpartition(b"/")[2])
        return SuggestedUndo(f"To restore the deleted namespace {name}", undelete_words(name, registry))
    what = format_key(key) if len(run) == 1 else f"{plural(len(run), 'object')} in {format_key(_directory(key))}"
    words = (*_undo_words(run[-1].first, run[0].first), *_object_words([deletion.key for deletion in run], registry))
    return SuggestedUndo(f"To undo the deletion of {what}, and all that it has caused", words)


def _suggest_object_changes(
    versions: Sequence[KeyVersion], tracer: DeletionTracer, registry: str
) -> list[SuggestedUndo]:
    """Suggest undoing the newest changes that are more than a controller's report of a status."""
    changes = islice((version for version in versions if version.what == "changed"), _MAX_DECODED_CHANGES)
    run = _take_run(change for change in changes if not _is_controllers_change(change, tracer, registry))
    run = list(takewhile(lambda change: _directory(change.key) == _directory(run[0].key), run))
    keys = [change.key for change in run]
    # Later versions of these keys are status changes, which would otherwise count as conflicts.
    steps = [version for version in versions if version.key in keys and version.revision >= run[-1].revision]
    if not run or any(step.what != "changed" for step in steps):
        return []
    first, last = run[-1].revision, steps[0].revision
    return [SuggestedUndo(_describe_changes(first, last), (*_undo_words(first, last), *_object_words(keys, registry)))]


def _is_controllers_change(change: KeyVersion, tracer: DeletionTracer, registry: str) -> bool:
    """Whether a controller has reported a status, or has changed an object that it manages."""
    if find_replacing_controller(change.key, parse_kubernetes_metadata(change.value), registry):
        return True
    values = (tracer.read_value(change.key, change.revision - 1) or b"", change.value)
    before, after = map(decode_kubernetes_object, values)
    if before is None or after is None:
        return False
    for document in (before, after):
        document.pop("status", None)
        document["metadata"].pop("managedFields", None)
        annotations = document["metadata"].pop("annotations", None)
        if isinstance(annotations, dict):
            annotations.pop(_ROLLOUT_ANNOTATION, None)
        document["metadata"]["annotations"] = annotations or {}
    return before == after


def _suggest_plain_changes(versions: Sequence[KeyVersion], selection: KeySelection) -> list[SuggestedUndo]:
    """Suggest undoing the newest changes, and the newest deletions, of keys that are not Kubernetes objects."""

    def is_plain(version: KeyVersion) -> bool:
        return parse_kubernetes_key(version.key, selection.registry) is None

    suggestions = []
    for kinds in (("changed", "terminating", "deleted"), ("deleted",)):
        candidates = dropwhile(lambda version: not (is_plain(version) and version.what in kinds), versions)  # noqa: B023
        if run := _take_run(takewhile(is_plain, candidates)):
            first, last = run[-1].revision, run[0].revision
            words = (*_undo_words(first, last), *selection.words)
            suggestions.append(SuggestedUndo(_describe_changes(first, last), words))
    return list(dict.fromkeys(suggestions))


def _take_run(versions: Iterable[KeyVersion]) -> list[KeyVersion]:
    """The newest changes, up to a gap, the creation of a key, or a second change of the same key."""
    run, keys = list[KeyVersion](), set[bytes]()
    for version in versions:
        is_repeated = version.key in keys and version.what != "terminating"
        if version.what == "created" or is_repeated or (run and not _are_adjacent(run[-1], version)):
            break
        run.append(version)
        keys.add(version.key)
    return run


def _describe_changes(first: int, last: int) -> str:
    return f"To undo what was changed in revision {first}" + (f" to {last}" if last != first else "")


def _undo_words(first: int, last: int) -> tuple[str, str]:
    return "--undo", str(first) if first == last else f"{first}..{last}"


def _object_words(keys: Sequence[bytes], registry: str) -> tuple[str, ...]:
    """Options that select these objects, which have the same resource and namespace."""
    if len(keys) > _MAX_NAMED_KEYS:
        return ("--prefix", format_key(_directory(keys[0])), *registry_words(registry))
    return (*(word for key in sorted(keys) for word in ("--key", format_key(key))), *registry_words(registry))
