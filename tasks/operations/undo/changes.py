"""Classify the versions of keys: which changes were requested, by whom and when, and which only followed from them."""

import math
import time
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, NamedTuple

from tasks.data.cluster.keyspace import Keyspace
from tasks.data.kubernetes.cleanup import find_cleanup_reason, find_replacing_controller
from tasks.data.kubernetes.helm import parse_record_key
from tasks.data.kubernetes.keys import parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.objects import KubernetesObject, decode_kubernetes_object
from tasks.data.kubernetes.writers import describe_write, is_clock_key, is_internal_key, parse_renewal_time
from tasks.operations.undo.deletions import DeletionTracer, find_deletions
from tasks.operations.undo.dependencies import is_namespace_key
from tasks.operations.undo.history import KeyVersion
from tasks.operations.undo.selection import KeySelection

#: Changes of keys that are not selected are decoded only if a selected one is at most this many revisions away.
NEARBY_REVISIONS = 2000

#: ``requested``: by a person or their program. ``routine``: a report of a status, a key with a lease, or the work of a
#: controller. ``restored``: an earlier value was written back.
ChangeRole = Literal["requested", "routine", "restored"]
#: Returns the version of the same key before this one; None if there was none. Its value is empty if it is unknown.
PreviousVersionReader = Callable[[KeyVersion], KeyVersion | None]


class TimeSpan(NamedTuple):
    """Unix times between which something has happened; a limit that is unknown is infinite."""

    earliest: float
    latest: float


@dataclass(frozen=True)
class Change:
    """A write, or the first step of a deletion."""

    version: KeyVersion
    previous: bytes | None = field(repr=False)  # the value before; None if there was none, and empty if it is unknown
    role: ChangeRole
    writer: str = ""  # the program; empty if it is unknown, as for all deletions
    time: TimeSpan | None = None
    cause: int | None = None  # the revision of the deletion that has caused this one; 0 if that is not known any more
    plan: str = ""  # the plan of restore-keys that has made the change, if any

    @property
    def key(self) -> bytes:
        """The key that was changed."""
        return self.version.key

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.version.revision

    @property
    def is_deletion(self) -> bool:
        """Whether the key was deleted, or marked for deletion."""
        return self.version.what in ("terminating", "deleted")

    @property
    def value(self) -> bytes:
        """The newest known value."""
        return self.version.value or self.previous or b""

    @cached_property
    def document(self) -> KubernetesObject | None:
        """The object in :attr:`value`; None if there is no readable one."""
        return decode_kubernetes_object(self.value)


def is_routine_deletion(key: bytes, value: bytes, registry: str, newest: Keyspace) -> bool:
    """Whether Kubernetes replaces a deleted object, or would remove it again."""
    if find_replacing_controller(key, parse_kubernetes_metadata(value), registry):
        return True
    return bool(find_cleanup_reason(key, value, registry, lambda other: bool(newest.read_key(other)), time.time()))


class ChangeClassifier:
    """Classifies the changes of the selected keys, and those that may belong to the same incidents.

    Args:
        versions: The versions since the last restore, oldest first. For Kubernetes, also those of the keys that are not
            selected.
        selection: The keys that were asked for.
        newest: The current state.
        read_previous: See :data:`PreviousVersionReader`.
        plans: The plan of restore-keys that has written a version, by revision and key.
    """

    def __init__(
        self,
        versions: Sequence[KeyVersion],
        selection: KeySelection,
        newest: Keyspace,
        read_previous: PreviousVersionReader,
        plans: Mapping[tuple[int, bytes], str],
    ) -> None:
        self._selection, self._registry, self._newest = selection, selection.registry, newest
        self._read_previous, self._plans = read_previous, plans
        self._versions = [version for version in versions if not is_internal_key(version.key, self._registry)]
        self._versions_by_key = defaultdict[bytes, list[KeyVersion]](list)
        for version in self._versions:
            self._versions_by_key[version.key].append(version)
        self._direct_revisions = _find_direct_revisions(self._versions, self._registry)
        self._tracer = DeletionTracer(newest, self._list_versions, self._registry)

    def classify(self) -> list[Change]:
        """Return the changes, oldest first.

        Raises:
            EtcdFlowsError: No member responds.
        """
        starts = {deletion.start for deletion in find_deletions(self._versions, self._registry)}
        versions = [
            version
            for version in self._versions
            if version.what in ("created", "changed") or version in starts or not self._is_object(version)
        ]
        changes = self._classify_versions([version for version in versions if version.key in self._selection])
        anchors = sorted(
            change.cause or change.revision for change in changes if change.cause or change.role != "routine"
        )
        other_versions = (version for version in versions if version.key not in self._selection)
        changes += self._classify_versions([version for version in other_versions if self._matters(version, anchors)])
        return sorted(changes, key=lambda change: change.revision)

    def _is_object(self, version: KeyVersion) -> bool:
        return parse_kubernetes_key(version.key, self._registry) is not None

    def _matters(self, version: KeyVersion, anchors: Sequence[int]) -> bool:
        """Helm may wait for minutes before it writes its record, and an undo comes even later."""
        index = bisect_left(anchors, version.revision - NEARBY_REVISIONS)
        if index < len(anchors) and anchors[index] <= version.revision + NEARBY_REVISIONS:
            return True
        is_restored = (version.revision, version.key) in self._plans or version.revision in self._direct_revisions
        return is_restored or parse_record_key(version.key, self._registry) is not None

    def _list_versions(self, keys: KeySelection) -> Iterator[KeyVersion]:
        """Yield the versions for the tracer; each key starts with its version from before the known changes."""
        if keys.among is None:
            selected_keys = [key for key in self._versions_by_key if key in keys]
        else:
            selected_keys = [key for key in keys.among if key in self._versions_by_key]
        for key in selected_keys:
            versions = self._versions_by_key[key]
            if (initial := self._read_previous(versions[0])) and initial.value:
                yield initial
            yield from versions

    def _classify_versions(self, versions: Sequence[KeyVersion]) -> list[Change]:
        changes = [self._classify_version(version) for version in versions]
        indexes = [
            index for index, change in enumerate(changes) if change.is_deletion and self._is_object(change.version)
        ]
        origins = self._tracer.find_origins([(changes[index].key, changes[index].revision) for index in indexes])
        for index, origin in zip(indexes, origins, strict=True):
            change = changes[index]
            if is_namespace_key(change.key, self._registry) and (origin is None or origin.key == change.key):
                continue  # even if its start is compacted, since --undelete also searches the snapshots
            if origin is None or origin.first != change.revision:
                changes[index] = replace(change, cause=origin.first if origin else 0)
        return changes

    def _classify_version(self, version: KeyVersion) -> Change:
        earlier = self._read_previous(version)
        previous = earlier.value if earlier else None
        change = Change(version, previous, "requested", time=_to_span(version.at))
        if plan := self._plans.get((version.revision, version.key), ""):
            return replace(change, role="restored", plan=plan)
        if version.has_lease or (change.is_deletion and earlier and earlier.has_lease):
            return replace(change, role="routine")
        if not self._is_object(version):
            return change
        if version.revision in self._direct_revisions:
            return replace(change, role="restored")
        if change.is_deletion:
            # Without a previous version, it was created by a controller, and its versions were not kept.
            is_routine = not change.value and previous is None
            is_routine = is_routine or is_routine_deletion(version.key, change.value, self._registry, self._newest)
            span = change.time or _to_span(parse_kubernetes_metadata(version.value).terminating or None)
            return replace(change, role="routine" if is_routine else "requested", time=span)
        write = describe_write(version.key, previous, version.value, self._registry)
        if (write.is_backdated or previous is None) and self._had_value_before(version):
            return replace(change, role="restored")
        role: ChangeRole = "routine" if write.is_reaction else "requested"
        return replace(change, role=role, writer=write.writer, time=change.time or _to_span(write.time))

    def _had_value_before(self, version: KeyVersion) -> bool:
        """An API server never uses a UID again, nor an earlier time."""
        versions = self._versions_by_key[version.key]
        initial = self._read_previous(versions[0])
        values = [other.value for other in versions if other.revision < version.revision]
        return version.value in values or (initial is not None and initial.value == version.value)


def estimate_times(changes: Sequence[Change], versions: Iterable[KeyVersion], registry: str) -> Iterator[Change]:
    """Place each change of an object that has no time between the times of its neighbors.

    Args:
        changes: The changes of a range of revisions without a gap.
        versions: The versions of the same range; the Leases of the control plane among them serve as a clock.
        registry: kube-apiserver's --etcd-prefix.

    Returns:
        The same changes, in the same order.
    """
    readings = [(change.revision, change.time.earliest) for change in changes if change.time]
    for version in versions:
        if is_clock_key(version.key, registry) and (renewal_time := version.at or parse_renewal_time(version.value)):
            readings.append((version.revision, renewal_time))
    revisions, times = list[int](), [-math.inf]
    for revision, reading in sorted(readings):
        if reading + 1 > times[-1]:  # objects have whole seconds; an even earlier time is that of a restored one
            revisions.append(revision)
            times.append(max(reading, times[-1]))
    times.append(math.inf)
    for change in changes:
        if change.time or not revisions or not parse_kubernetes_key(change.key, registry):
            yield change
        else:
            index = bisect_right(revisions, change.revision)
            yield replace(change, time=TimeSpan(times[index], times[index + 1]))


def _to_span(moment: float | None) -> TimeSpan | None:
    return None if moment is None else TimeSpan(moment, moment)


def _find_direct_revisions(versions: Iterable[KeyVersion], registry: str) -> set[int]:
    """The revisions that have written an object together with others, which an API server never does."""
    kinds_by_revision = defaultdict[int, list[str]](list)
    for version in versions:
        if parse_kubernetes_key(version.key, registry):
            kinds_by_revision[version.revision].append(version.what)
    return {revision for revision, kinds in kinds_by_revision.items() if len(kinds) > 1 and set(kinds) != {"deleted"}}
