"""Read the changes of the selected keys, with all that is needed to see which incidents they belong to."""

import sys
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from operator import attrgetter

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.messages import Message, Wording
from tasks.data.cluster.keyspace import Keyspace, current_keyspace
from tasks.data.kubernetes.cleanup import find_replacing_controller
from tasks.data.kubernetes.keys import parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.writers import is_clock_key, is_internal_key, parse_renewal_time
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.changes import Change, ChangeClassifier, estimate_times
from tasks.operations.undo.history import (
    KeyEventKind,
    KeyHistory,
    KeyVersion,
    abridge_item,
    abridge_value,
    read_key_history,
)
from tasks.operations.undo.plan import iter_started_plans, key_plans_dir
from tasks.operations.undo.selection import KeySelection, select_all_keys
from tasks.operations.undo.source import KeySource, open_keyspaces

_get_revision = attrgetter("revision")


@dataclass(frozen=True)
class ChangeLog:
    """The known changes since the last restore. Long values of other keys than objects are abridged."""

    history: KeyHistory  # the history of the selected keys
    versions: Sequence[KeyVersion] = field(repr=False)  # oldest first; for Kubernetes, also of other keys
    changes: Sequence[Change] = field(
        repr=False
    )  # oldest first; see :class:`tasks.operations.undo.changes.ChangeClassifier`
    newest: Keyspace

    def list_versions(self, first: int, last: int) -> Sequence[KeyVersion]:
        """The versions of a range of revisions, both included."""
        start = bisect_left(self.versions, first, key=_get_revision)
        return self.versions[start : bisect_right(self.versions, last, key=_get_revision)]

    def list_changes(self, first: int, last: int) -> Sequence[Change]:
        """The changes of a range of revisions, both included."""
        start = bisect_left(self.changes, first, key=_get_revision)
        return self.changes[start : bisect_right(self.changes, last, key=_get_revision)]

    def find_start_time(self, registry: str) -> float | None:
        """The earliest known Unix time since which no change is missing; None if there is none."""
        start = self.history.complete_after
        if start in self.history.stored_since:
            return self.history.stored_since[start]
        renewals = (
            version for version in self.list_versions(start + 1, sys.maxsize) if is_clock_key(version.key, registry)
        )
        return next(filter(None, (parse_renewal_time(version.value) for version in renewals)), None)

    def list_gone_keys(self, keys: Iterable[bytes]) -> set[bytes]:
        """Those of the keys that are missing now, or are being deleted."""
        keys = set(keys)
        items = self.newest.read_keys(keys)
        return keys - {item.key for item in items if not parse_kubernetes_metadata(item.value).terminating}


def read_change_log(
    cluster: Cluster,
    members: MemberClients,
    selection: KeySelection,
    since: RecoveryTarget,
    warn: Callable[[Wording], None],
    until: int = sys.maxsize,
) -> ChangeLog:
    """Read and classify the changes of the selected keys.

    Args:
        cluster: Its stores have the changes that the members have compacted.
        members: The running cluster.
        selection: If it has objects, the changes of all other keys are read too.
        since: Stored changes from before this time or revision are not read.
        warn: Called with a message for each thing that can't be read.
        until: The last revision to read.

    Returns:
        The changes.

    Raises:
        EtcdFlowsError: No member responds.
    """
    keys = select_all_keys(selection.registry) if selection.has_objects else selection
    history = read_key_history(cluster, members, keys, since, warn, partial(_reduce_version, selection, until))
    newest = current_keyspace(members)
    versions = [
        version
        for version in reversed(history.versions)
        if not version.before_restore and history.find_known_start(version.revision) is not None
    ]
    with ExitStack() as stack:
        reader = _PreviousVersions(stack, cluster, members, history, versions, selection.registry, warn)
        reader.read_ahead(selection)
        plans = _find_plan_writes(cluster, members.cluster_id, history, versions)
        classified = ChangeClassifier(versions, selection, newest, reader.read, plans).classify()
    changes = list[Change]()
    for start, known_changes in groupby(classified, lambda change: history.find_known_start(change.revision)):
        known_versions = (version for version in versions if history.find_known_start(version.revision) == start)
        changes += estimate_times(list(known_changes), known_versions, selection.registry)
    selected_versions = [version for version in history.versions if version.key in selection]
    replaced = history.replaced if selected_versions and selected_versions[-1].before_restore else ""
    return ChangeLog(replace(history, versions=selected_versions, replaced=replaced), versions, changes, newest)


def _reduce_version(selection: KeySelection, until: int, revision: int, item: KeyValue) -> KeyValue | None:
    return abridge_item(item, selection.registry) if _is_needed(selection, until, revision, item) else None


def _is_needed(selection: KeySelection, until: int, revision: int, item: KeyValue) -> bool:
    """Most changes of a cluster are those of Leases, Events and Pods; those of a day might not fit into memory."""
    registry = selection.registry
    if revision > until:
        return False
    if item.key in selection or is_clock_key(item.key, registry):
        return True
    if is_internal_key(item.key, registry):
        return False
    metadata = parse_kubernetes_metadata(item.value)
    return bool(metadata.terminating) or not find_replacing_controller(item.key, metadata, registry)


def _find_plan_writes(
    cluster: Cluster, cluster_id: str, history: KeyHistory, versions: Sequence[KeyVersion]
) -> dict[tuple[int, bytes], str]:
    """Return the name of the plan on this machine that has written a version, by revision and key."""
    versions_by_key, plan_names = _group_by_key(versions), dict[tuple[int, bytes], str]()
    for plan in iter_started_plans(key_plans_dir(cluster.pki), cluster_id):
        _, compared_revision = plan.revisions
        if history.find_known_start(compared_revision + 1) is None:
            continue  # its writes may be compacted, and later ones may look the same
        for write in plan.iter_writes():
            for version in versions_by_key.get(write.key, ()):
                digest = "" if version.what == "deleted" else version.sha256
                if version.revision > compared_revision and digest == write.sha256:
                    plan_names[version.revision, version.key] = plan.short
                    break
    return plan_names


def _group_by_key(versions: Sequence[KeyVersion]) -> Mapping[bytes, Sequence[KeyVersion]]:
    versions_by_key = defaultdict[bytes, list[KeyVersion]](list)
    for version in versions:
        versions_by_key[version.key].append(version)
    return dict(versions_by_key)


class _PreviousVersions:
    """Finds the version before another one: among the known changes, in the cluster, or in a backup."""

    def __init__(
        self,
        stack: ExitStack,
        cluster: Cluster,
        members: MemberClients,
        history: KeyHistory,
        versions: Sequence[KeyVersion],
        registry: str,
        warn: Callable[[Wording], None],
    ) -> None:
        self._stack, self._cluster, self._members = stack, cluster, members
        self._history, self._registry, self._warn = history, registry, warn
        self._versions_by_key = _group_by_key(versions)
        self._stored_states = dict[int, Keyspace | None]()
        self._initial_versions = dict[tuple[int, bytes], KeyVersion | None]()

    def read_ahead(self, selection: KeySelection) -> None:
        """Read, with few requests, what the selected keys were before the changes that only the members have."""
        first_versions = dict[bytes, KeyVersion]()
        start = self._history.complete_after
        for key, versions in self._versions_by_key.items():
            first = next((version for version in versions if version.revision > start), None)
            is_needed = key in selection and not is_internal_key(key, self._registry)
            if is_needed and first and first.what != "created" and first.revision > self._history.compacted_revision:
                first_versions[key] = first
        if not first_versions:
            return
        state = self._get_state_before(min(first_versions.values(), key=_get_revision))
        self._initial_versions |= {(start, key): None for key in first_versions}
        self._initial_versions |= {
            (start, item.key): self._to_version(item) for item in state.read_keys(first_versions)
        }

    def read(self, version: KeyVersion) -> KeyVersion | None:
        """See :data:`tasks.operations.undo.changes.PreviousVersionReader`."""
        if version.what == "created":
            return None
        versions, start = self._versions_by_key[version.key], self._history.find_known_start(version.revision) or 0
        index = bisect_left(versions, version.revision, key=_get_revision)
        if index and versions[index - 1].revision > start:
            return None if versions[index - 1].what == "deleted" else versions[index - 1]
        if (start, version.key) not in self._initial_versions:
            self._initial_versions[start, version.key] = self._read_initial_version(version, start)
        return self._initial_versions[start, version.key]

    def _read_initial_version(self, version: KeyVersion, start: int) -> KeyVersion | None:
        state: Keyspace | None
        if version.revision > self._history.compacted_revision:
            state = self._get_state_before(version)
        elif version.what == "deleted" and parse_kubernetes_key(version.key, self._registry):
            state = self._open_stored_state(start)  # that takes long, but nothing else shows what the object was
        else:
            state = None
        if state is None:
            return KeyVersion(start, version.key, "changed", None, b"")
        item = state.read_key(version.key)
        return self._to_version(item) if item else None

    def _get_state_before(self, version: KeyVersion) -> Keyspace:
        return Keyspace(f"revision {version.revision - 1}", version.revision - 1, self._members)

    def _to_version(self, item: KeyValue) -> KeyVersion:
        event: KeyEventKind = "terminating" if parse_kubernetes_metadata(item.value).terminating else "changed"
        value = abridge_value(item.key, item.value, self._registry)
        return KeyVersion(item.mod_revision, item.key, event, None, value, has_lease=bool(item.lease))

    def _open_stored_state(self, revision: int) -> Keyspace | None:
        if revision not in self._stored_states:
            source = KeySource(f"revision {revision}", self._members.cluster_id)
            try:
                self._stored_states[revision] = open_keyspaces(self._stack, self._cluster, source).snapshot
            except EtcdFlowsError as error:
                self._warn(Message("deleted objects can't be read, so incidents may be incomplete: ", error.message))
                self._stored_states[revision] = None
        return self._stored_states[revision]
