"""Undo an accident: find the keys that it has changed, and those that were changed again since."""

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.config.times import looks_like_time, parse_past_time
from tasks.base.messages import Command, Message, Options, Wording
from tasks.data.cluster.keyspace import OldAndNewKey
from tasks.data.kubernetes.keys import DEFAULT_KUBERNETES_PREFIX, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.writers import describe_write, is_internal_key
from tasks.errors import InputError
from tasks.machines.etcd.connect import connect_to_members
from tasks.operations.undo.changes import NEARBY_REVISIONS
from tasks.operations.undo.deletions import find_deletions
from tasks.operations.undo.dependencies import list_container_keys
from tasks.operations.undo.history import KeyHistory, KeyVersion, abridge_item, find_revision_gaps, read_key_history
from tasks.operations.undo.resource_names import resolve_past_resources
from tasks.operations.undo.selection import KeySelection
from tasks.operations.undo.undo_options import format_revisions


def _history_remedy() -> Message:
    return Message(Command("history", "--prefix", "").in_backticks, " lists the revisions of all keys")


@dataclass(frozen=True)
class ChangesToUndo:
    """The changes to undo."""

    first: int  # revision
    last: int
    keys: frozenset[bytes] = field(repr=False)  # the keys that were changed in these revisions
    changed_again: frozenset[bytes] = field(repr=False)  # the keys among them that were changed again since
    cluster_id: str = ""  # etcd's: other clusters, from before a restore, may have the same revisions
    notes: tuple[Wording, ...] = ()  # what is unknown about these changes
    # The Kubernetes objects whose deletion has started in these revisions, and those of them that were deleted with
    # their dependents, which is the default.
    deleted: frozenset[bytes] = field(default=frozenset(), repr=False)
    cascading: frozenset[bytes] = field(default=frozenset(), repr=False)
    # The Kubernetes objects that existed after these revisions, with their values then; and those that were new.
    results: Mapping[bytes, bytes] = field(default_factory=dict, repr=False)
    created: frozenset[bytes] = field(default=frozenset(), repr=False)
    registry: str = DEFAULT_KUBERNETES_PREFIX

    @property
    def before(self) -> str:
        """The name of the state before these changes."""
        return f"revision {self.first - 1}"

    def was_changed_again(self, pair: OldAndNewKey) -> bool:
        """Whether a key was changed after these changes, according to its history or its state now."""
        old, now = pair
        if old and (old.key in self.deleted or old.key not in self.keys):
            # An object that was deleted, or one that was deleted with it. The later steps of its deletion don't count,
            # nor does an earlier attempt that was deleted again.
            metadata = parse_kubernetes_metadata(now.value if now else b"")
            if now is None or (metadata.terminating and metadata.uid == parse_kubernetes_metadata(old.value).uid):
                return False
        if now and now.key in self.results and self._has_only_reacted(now.key, self.results[now.key], now.value):
            return False
        return bool(now and now.mod_revision > self.last) or any(
            item and item.key in self.changed_again for item in pair
        )

    def is_left_to_controllers(self, pair: OldAndNewKey) -> bool:
        """Whether only Kubernetes itself has changed an existing key in these revisions.

        It corrects that once the cause is undone, and would race with a run that writes the key.
        """
        old, now = pair
        if now is None or now.key not in self.keys:
            return False
        if is_internal_key(now.key, self.registry):
            return True
        if now.key not in self.results or parse_kubernetes_metadata(now.value).terminating:
            return False
        if old is None:  # a namespace can only be deleted together with all of its objects
            is_kept = self.created.isdisjoint(list_container_keys(now.key, self.registry))
            return is_kept and describe_write(now.key, None, self.results[now.key], self.registry).is_reaction
        return _is_same_object(old.value, now.value) and self._has_only_reacted(
            now.key, old.value, self.results[now.key]
        )

    def _has_only_reacted(self, key: bytes, earlier: bytes, later: bytes) -> bool:
        return _is_same_object(earlier, later) and describe_write(key, earlier, later, self.registry).is_reaction

    def __str__(self) -> str:
        return format_revisions(self.first, self.last)


def _is_same_object(earlier: bytes, later: bytes) -> bool:
    before, after = map(parse_kubernetes_metadata, (earlier, later))
    return bool(before.uid) and (before.uid, before.terminating) == (after.uid, after.terminating)


def resolve_undo_resources(cluster: Cluster, selection: KeySelection, text: str) -> tuple[str, ...]:
    """Find the selected resources, also if their definitions were deleted in the changes to undo.

    Args:
        cluster: The running cluster, and its stores.
        selection: The selection, with the names that the operator has given.
        text: See :func:`parse_undo_range`.

    Returns:
        See :func:`tasks.operations.undo.resource_names.resolve_resources`.

    Raises:
        InputError: A name is unknown, or several resources have it.
        EtcdFlowsError: No member responds.
    """
    first, _ = parse_undo_range(text)
    # Kubernetes marks a definition, which shows its names, some time before it deletes the last object.
    since = replace(first, revision=max(1, first.revision - NEARBY_REVISIONS)) if first.revision else first
    with connect_to_members(cluster) as members:
        return resolve_past_resources(cluster, members, selection.list_values("--resource"), selection.registry, since)


def read_changes_to_undo(cluster: Cluster, selection: KeySelection, text: str) -> ChangesToUndo:
    """Find the changes to undo.

    Args:
        text: See :func:`parse_undo_range`.

    Raises:
        InputError: Nothing was changed then, or a time can't be assigned to a revision.
        EtcdFlowsError: No member responds.
    """
    first, last = parse_undo_range(text)
    notes = list[Wording]()
    with connect_to_members(cluster) as members:
        history = read_key_history(
            cluster, members, selection, first, notes.append, lambda _, item: abridge_item(item, selection.registry)
        )
        changes = find_changes_to_undo(history, first, last, selection.registry)
        return replace(changes, cluster_id=members.cluster_id, notes=tuple(notes))


def parse_undo_range(text: str) -> tuple[RecoveryTarget, RecoveryTarget]:
    """Parse the first and the last change to undo, each a revision or a time: ``58211``, ``58205..58211``.

    Raises:
        InputError: The text is neither; see also :func:`~tasks.base.config.times.parse_past_time`.
    """
    first, _, last = text.partition("..")
    return _parse_bound(first), _parse_bound(last or first)


def _parse_bound(text: str) -> RecoveryTarget:
    if text.strip().isdecimal() and int(text):
        return RecoveryTarget(int(text))
    if looks_like_time(text):
        return RecoveryTarget(time=parse_past_time(text).timestamp())
    raise InputError(
        f"{text[:60]!r} is neither a revision nor a time",
        remedy="write 58211, 58205..58211, or 2026-11-24T14:30Z..2026-11-24T14:35Z",
    )


def find_changes_to_undo(
    history: KeyHistory, first: RecoveryTarget, last: RecoveryTarget, registry: str = DEFAULT_KUBERNETES_PREFIX
) -> ChangesToUndo:
    """Find what was changed from one revision or time to another, both included.

    Args:
        history: The history of the selected keys, at least since then.

    Raises:
        InputError: Nothing was changed, a time can't be assigned to a revision, or not all of these changes are known.
    """
    current = [version for version in history.versions if not version.before_restore]
    begin, end = resolve_revision_range(history, first, last)
    keys = frozenset(version.key for version in current if begin <= version.revision <= end)
    for after, until in find_revision_gaps([(0, begin - 1), *history.known, (end, sys.maxsize)]):
        raise InputError(
            f"the changes of revision {after + 1} to {until} are unknown: the cluster has compacted them, and no store "
            "has them",
            remedy=Message(
                "compare with the whole state before them: use ",
                Options("--from", f"at revision {begin - 1}"),
                " instead of ",
                Options("--undo"),
            ),
        )
    if not keys:
        raise InputError(
            "none of the selected keys was changed in these revisions, or at that time", remedy=_history_remedy()
        )
    changed_again = keys & {version.key for version in current if version.revision > end}
    deletions = [deletion for deletion in find_deletions(current, registry) if begin <= deletion.first <= end]
    deleted = frozenset(deletion.key for deletion in deletions)
    orphaning = {
        deletion.key for deletion in deletions if "orphan" in parse_kubernetes_metadata(deletion.start.value).finalizers
    }
    objects = [
        version
        for version in reversed(current)
        if begin <= version.revision <= end and parse_kubernetes_key(version.key, registry)
    ]
    last_values = {version.key: version.value for version in objects}
    return ChangesToUndo(
        begin,
        end,
        keys,
        changed_again,
        deleted=deleted,
        cascading=deleted - orphaning,
        results={key: value for key, value in last_values.items() if value},
        created=frozenset(version.key for version in objects if version.what == "created"),
        registry=registry,
    )


def resolve_revision_range(history: KeyHistory, first: RecoveryTarget, last: RecoveryTarget) -> tuple[int, int]:
    """The first and the last revision of a range of revisions or times; a time includes its whole second.

    Raises:
        InputError: A time can't be assigned to a revision.
    """
    current = [version for version in history.versions if not version.before_restore]
    begin = first.revision or _first_revision_since(current, first.time)
    return begin, last.revision or _first_revision_since(current, last.time + 1) - 1


def _first_revision_since(versions: Iterable[KeyVersion], time: float) -> int:
    """The first revision that was written at or after a time."""
    before = max((version.revision for version in versions if version.at is not None and version.at < time), default=0)
    later = min(
        (version for version in versions if version.revision > before),
        key=lambda version: version.revision,
        default=None,
    )
    if later and later.at is None:
        raise InputError(
            f"the time of revision {later.revision} was not recorded",
            remedy=Message("use revisions: ", _history_remedy()),
        )
    return later.revision if later else before + 1
