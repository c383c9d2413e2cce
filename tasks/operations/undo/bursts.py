"""Group changes that one command has probably made. Pure.

Such changes follow each other closely, have the same writer, change each key once, and have something in common. If in
doubt, they stay separate: a second command costs little, while one that undoes an unrelated change does harm.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

from tasks.data.kubernetes.helm import find_object_release
from tasks.data.kubernetes.keys import parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.objects import get_field
from tasks.data.kubernetes.writers import find_creator, parse_object_time
from tasks.operations.undo.changes import Change
from tasks.operations.undo.dependencies import is_definition_key, is_namespace_key, list_container_keys

#: Changes of one command are at most this far apart: in seconds, or in revisions if their times are unknown.
_MAX_GAP_SECONDS, _MAX_GAP_REVISIONS = 10.0, 20
#: Deletions of objects have no writer that would separate them, and their times are often only estimates.
_MAX_DELETION_GAP_SECONDS = 5.0
#: Objects that one program has created at most this many seconds apart probably come from the same file.
_CREATED_TOGETHER_SECONDS = 2
_APPLICATION_LABELS = ("app", "app.kubernetes.io/instance", "app.kubernetes.io/name", "app.kubernetes.io/part-of")


@dataclass
class Burst:
    """Changes that belong together, and what they have in common."""

    changes: list[Change]
    action: str  # only bursts with the same one are merged
    writer: str | None  # None if the objects are encrypted, so that it may be any
    ties: set[Hashable] = field(default_factory=set)  # having one in common is enough
    # Unrelated namespaces often have the same of these, so they count only for cluster-wide objects.
    hints: set[Hashable] = field(default_factory=set)
    cluster_wide_hints: set[Hashable] = field(default_factory=set)
    is_cluster_wide: bool = False  # whether all of its objects are
    # The keys of written objects, which join the nearest writer.
    encrypted_keys: set[bytes] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.keys = {change.key for change in self.changes}
        self.first, self.last = self.changes[0], self.changes[-1]

    def may_continue_with(self, other: Burst) -> bool:
        """Whether another burst has started soon after the end of this one, or earlier."""
        seconds = _MAX_DELETION_GAP_SECONDS if self.action == "delete" else _MAX_GAP_SECONDS
        return follows_closely(self.last, other.first, seconds)

    def has_same_actor(self, other: Burst) -> bool:
        """Whether one command can have made the changes of both."""
        has_same_writer = self.writer == other.writer or None in (self.writer, other.writer)
        return self.action == other.action and has_same_writer

    def is_related(self, other: Burst) -> bool:
        """Whether the objects of both have something in common."""
        return bool(
            self.ties & other.ties or self.cluster_wide_hints & other.hints or self.hints & other.cluster_wide_hints
        )

    def absorb(self, other: Burst) -> None:
        """Add the changes of another burst."""
        self.changes += other.changes
        self.keys |= other.keys
        self.first = min(self.first, other.first, key=attrgetter("revision"))
        self.last = max(self.last, other.last, key=attrgetter("revision"))
        self.writer = other.writer if self.writer is None else self.writer
        self.encrypted_keys |= other.encrypted_keys
        self.ties |= other.ties
        self.hints |= other.hints
        self.cluster_wide_hints |= other.cluster_wide_hints
        self.is_cluster_wide &= other.is_cluster_wide


def follows_closely(earlier: Change, later: Change, seconds: float = _MAX_GAP_SECONDS) -> bool:
    """Whether a change may have followed another one within some seconds, or has even preceded it."""
    if earlier.time and later.time:
        return later.time.earliest - earlier.time.latest <= seconds
    return later.revision - earlier.revision <= _MAX_GAP_REVISIONS


def find_namespace(key: bytes, registry: str) -> str:
    """The namespace of an object, or the name of a Namespace; empty for all other keys."""
    object_name = parse_kubernetes_key(key, registry)
    if object_name is None:
        return ""
    return object_name.name if is_namespace_key(key, registry) else object_name.namespace


def start_burst(change: Change, registry: str) -> Burst:
    """The burst of one change of an object, to be merged with others."""
    namespace, document = find_namespace(change.key, registry), change.document
    ties: set[Hashable] = {("namespace", name) for name in (namespace, *_iter_namespace_fields(document)) if name}
    if release := find_object_release(document):
        ties.add(("release", release))
    metadata = parse_kubernetes_metadata(change.value)
    ties |= {("uid", uid) for uid in (metadata.uid, *(owner.uid for owner in metadata.owners)) if uid}
    hints = set(_iter_hints(change, registry))
    is_encrypted = bool(metadata.encrypted) and not change.is_deletion
    return Burst(
        [change],
        "delete" if change.is_deletion else "write",
        None if is_encrypted else change.writer,
        ties,
        hints,
        cluster_wide_hints=set() if namespace else set(hints),
        is_cluster_wide=not namespace,
        encrypted_keys={change.key} if is_encrypted else set(),
    )


def _iter_namespace_fields(node: Any) -> Iterator[str]:
    """The namespaces that an object refers to, as a binding does to its accounts, or a webhook to its Service."""
    if isinstance(node, dict):
        if isinstance(node.get("namespace"), str):
            yield node["namespace"]
        node = list(node.values())
    for child in node if isinstance(node, list) else ():
        yield from _iter_namespace_fields(child)


def _iter_hints(change: Change, registry: str) -> Iterator[Hashable]:
    document = change.document
    yield "name", change.key.rpartition(b"/")[2].decode(errors="replace")
    for key in (change.key, *list_container_keys(change.key, registry)):
        if is_definition_key(key, registry):
            yield "definition", key
    if role := get_field(document, "roleRef", "name"):
        yield "name", str(role)
    for label in _APPLICATION_LABELS:
        if application := get_field(document, "metadata", "labels", label):
            yield "name", str(application)
    if created := parse_object_time(document, "metadata", "creationTimestamp"):
        creator = find_creator(document)
        yield from (("created", creator, created + offset) for offset in range(_CREATED_TOGETHER_SECONDS + 1))


def merge_bursts(bursts: Iterable[Burst]) -> list[Burst]:
    """Merge the bursts that belong together.

    Args:
        bursts: Oldest first; they are modified.

    Returns:
        The remaining bursts, in no particular order.
    """
    finished, unfinished = list[Burst](), list[Burst]()
    for burst in bursts:
        current, remaining = burst, list[Burst]()
        for earlier in reversed(unfinished):
            if not earlier.may_continue_with(burst):
                finished.append(earlier)
            elif not (earlier.has_same_actor(current) and earlier.is_related(current)):
                remaining.append(earlier)
            elif earlier.keys.isdisjoint(current.keys):
                earlier.absorb(current)
                current = earlier
            else:  # the same objects again: another command has started
                finished.append(earlier)
        unfinished = [*reversed(remaining), current]
    return finished + unfinished


def merge_object_bursts(bursts: Sequence[Burst]) -> list[Burst]:
    """As :func:`merge_bursts`; cluster-wide objects that belong to no namespace are then grouped with each other."""
    merged = merge_bursts(bursts)
    cluster_wide = [burst for burst in merged if burst.is_cluster_wide]
    for burst in cluster_wide:
        burst.ties.add("cluster-wide")
    cluster_wide.sort(key=lambda burst: burst.first.revision)
    return [burst for burst in merged if not burst.is_cluster_wide] + merge_bursts(cluster_wide)


def find_doubtful_keys(burst: Burst, others: Iterable[Burst]) -> list[bytes]:
    """The keys of other bursts that the same command may have changed, although nothing shows that."""
    keys = set[bytes]()
    for other in others:
        if other is burst or not (burst.may_continue_with(other) and other.may_continue_with(burst)):
            continue
        if other.has_same_actor(burst) and (other.is_cluster_wide or other.action == "delete"):
            keys |= other.keys
        elif other.action == burst.action and other.is_related(burst):
            keys |= other.encrypted_keys
    return sorted(keys - burst.keys)
