"""``restore-keys --undelete``: find the last state in which a deleted namespace was complete."""

import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.copy_id import CopyId
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.keys import format_key
from tasks.base.output.progress import emit
from tasks.base.run import task
from tasks.data.cluster.keyspace import Keyspace, current_keyspace, single_key_range
from tasks.data.kubernetes.keys import KubernetesMetadata, namespace_key, parse_kubernetes_metadata
from tasks.data.snapshots import open_repository
from tasks.errors import InputError, Refused, TransientHostError
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.deletions import Deletion, DeletionTracer, find_deletions
from tasks.operations.undo.dependencies import DependencyGraph, Obstacle, ResourceCatalog
from tasks.operations.undo.history import read_key_history, read_member_history
from tasks.operations.undo.revisions import preserve_refused_state
from tasks.operations.undo.selection import KeySelection, registry_words
from tasks.operations.undo.source import ComparedKeyspaces, KeySource, open_keyspaces
from tasks.operations.undo.terminating import still_terminating_error

#: The stored changes of this many seconds are searched first; reading all of them can take minutes.
_RECENT_SECONDS = 86400
#: Maximum number of snapshots to search, since each has to be downloaded and opened.
_MAX_SEARCHED_SNAPSHOTS = 10


class DeletedNamespace(NamedTuple):
    """The namespace to restore."""

    name: str
    registry: str  # kube-apiserver's --etcd-prefix
    words: tuple[str, ...]  # the options of restore-keys that name it, and all others that decide about the plan

    @property
    def key(self) -> bytes:
        """The key of the Namespace object."""
        return namespace_key(self.name, self.registry)

    @property
    def selection(self) -> KeySelection:
        """The selection of only the Namespace object."""
        return KeySelection((single_key_range(self.key),), registry=self.registry)


@task("find-namespace")
def open_state_before_deletion(
    stack: ExitStack, cluster: Cluster, namespace: DeletedNamespace, source: KeySource
) -> ComparedKeyspaces:
    """Open the newest state that has the namespace from before its deletion, and connect to the running cluster.

    That is the revision before the deletion started, or before that of the owner which has caused it, if the cluster or
    a store has it; otherwise an older snapshot.

    Args:
        stack: Closes the connections, and removes the temporary member.
        source: If it has a name, only that state is tried.

    Raises:
        InputError: No such state was found.
        Refused: Kubernetes is still deleting the namespace.
        EtcdFlowsError: No member responds, or a snapshot can't be read.
    """
    with connect_to_members(cluster) as members:
        current = current_keyspace(members).read_key(namespace.key)
        exists = current is not None and not _is_terminating(current)
        candidates: Iterable[tuple[KeySource, tuple[Wording, ...]]] = [(source, ())]
        if not source.name:
            candidates = _iter_candidates(cluster, members, namespace, source, exists=exists)
        obstacle = None
        for candidate, notes in candidates:
            with ExitStack() as attempt:
                try:
                    old, live = open_keyspaces(attempt, cluster, candidate)
                except InputError as error:
                    if source.name or not candidate.is_recovery_target:
                        raise
                    emit("warning", Message(f"{candidate.name} can't be read: ", error.message))
                    continue
                if not (source.name or candidate.is_recovery_target):
                    old = _choose_snapshot_revision(old, namespace, current)
                if not _is_before_deletion(old.read_key(namespace.key), current):
                    emit("info", f"{old.name} is not from before a deletion of the namespace")
                    continue
                if not source.name and (obstacle := _find_obstacle(old, namespace)):
                    emit("info", f"in {old.name}, the deletion of {format_key(obstacle.key)} had already started")
                    continue
                keyspaces = ComparedKeyspaces(replace(old, notes=(*notes, *old.notes)), live)
                if _is_terminating(current):
                    command = Command("restore-keys", *namespace.words, "--from", old.name, cluster=cluster)
                    raise still_terminating_error(cluster, keyspaces, namespace.key, namespace.registry, command)
                stack.push(attempt.pop_all())
                return keyspaces
    if obstacle:
        raise Refused(
            f"Kubernetes would delete the namespace {namespace.name} again: it depends on {format_key(obstacle.key)}, "
            "and no state from before the deletion of that object was found",
            remedy=Message(
                "add ",
                Options("--from"),
                " with an older snapshot; list them: ",
                Command("snapshots list", cluster=cluster),
            ),
        )
    raise _not_found_error(cluster, namespace, source, exists=exists)


def _find_obstacle(state: Keyspace, namespace: DeletedNamespace) -> Obstacle | None:
    """The deleted owner because of which Kubernetes was about to delete the namespace; None if there is none."""
    graph = DependencyGraph.of_values(ResourceCatalog([state], namespace.registry), state.get)
    return graph.find_obstacle(namespace.key, parse_kubernetes_metadata(state.get(namespace.key) or b""))


def _is_terminating(item: KeyValue | None) -> bool:
    return item is not None and bool(parse_kubernetes_metadata(item.value).terminating)


def _is_before_deletion(old: KeyValue | None, current: KeyValue | None) -> bool:
    """Whether a namespace was intact, and was deleted since. It may have been created again, or restored."""
    if old is None or _is_terminating(old):
        return False
    return current is None or _is_terminating(current) or current.create_revision != old.create_revision


def _iter_candidates(
    cluster: Cluster, members: MemberClients, namespace: DeletedNamespace, source: KeySource, *, exists: bool
) -> Iterator[tuple[KeySource, tuple[Wording, ...]]]:
    """Yield the revision before the newest known deletion, then the newest valid snapshots; each with its notes.

    Args:
        exists: Whether the namespace exists now. If not, a deletion after which it has existed was not the last one.
    """
    selection, revisions = namespace.selection, set[int]()
    for since in (time.time() - _RECENT_SECONDS, 0.0):
        start = RecoveryTarget(time=since)
        history = read_key_history(cluster, members, selection, start, partial(emit, "warning"))
        deletions = find_deletions(history.versions, namespace.registry)
        if not deletions or (deletions[0].successor and not exists):
            continue
        tracer = DeletionTracer.for_cluster(cluster, members, start, namespace.registry)
        tracer.add_versions(history.versions)
        origins = tracer.find_origins([(deletion.key, deletion.first) for deletion in deletions])
        newest, *earlier = (origin or deletion for origin, deletion in zip(origins, deletions, strict=True))
        uids = [(tracer.read_metadata(item.key, item.first - 1) or KubernetesMetadata()).uid for item in deletions]
        for uid, origin in zip(uids[1:], earlier, strict=True):
            if uid != uids[0]:
                raise _deleted_twice_error(cluster, members, namespace, newest, origin)
        if newest.first not in revisions:
            revisions.add(newest.first)
            candidate = replace(source, name=f"revision {newest.first - 1}", cluster_id=members.cluster_id)
            yield candidate, tuple(_describe_origin(cluster, namespace, newest, earlier))
    if not cluster.snapshots.stores:
        return
    with open_repository(cluster, source.store) as repository:
        repository.check_any_store_readable()
        entries = [entry for catalog in repository.catalogs for entry in catalog.entries if entry.is_selectable]
    entries.sort(key=lambda entry: (entry.as_of, entry.revision), reverse=True)
    for snapshot_id in list(dict.fromkeys(entry.id for entry in entries))[:_MAX_SEARCHED_SNAPSHOTS]:
        yield replace(source, name=snapshot_id), ()


def _deleted_twice_error(
    cluster: Cluster, members: MemberClients, namespace: DeletedNamespace, newest: Deletion, earlier: Deletion
) -> Refused:
    """The later namespace may be an empty one, which has only replaced the lost one for a while."""
    newest_state, earlier_state = (f"revision {deletion.first - 1}" for deletion in (newest, earlier))
    command = partial(Command, "restore-keys", *namespace.words, "--from", cluster=cluster)
    return Refused(
        f"two different namespaces {namespace.name} were deleted, in revision {earlier.first} and {newest.first}",
        state=preserve_refused_state(cluster, replace(current_keyspace(members), name=newest_state)),
        remedy=Message(
            "restore the later one with ",
            command(newest_state).in_backticks,
            "; or the earlier one: ",
            command(earlier_state),
        ),
    )


def _describe_origin(
    cluster: Cluster, namespace: DeletedNamespace, origin: Deletion, earlier: Iterable[Deletion]
) -> Iterator[Wording]:
    """Yield notes on the deletion that is undone, if it is an owner's, or if the namespace was deleted before."""
    if origin.key != namespace.key:
        owner = format_key(origin.key)
        yield Message(
            f"the namespace was deleted because of {owner}, so it is restored as it was before that deletion. To "
            "restore all that was deleted with that object, add ",
            Options("--key", owner),
        )
    if previous := next((deletion for deletion in earlier if deletion.first < origin.first), None):
        words = (*namespace.words, "--from", f"revision {previous.first - 1}")
        yield Message(
            f"the namespace was also deleted in revision {previous.first}. If it was not restored completely after "
            "that, add what is missing: ",
            Command("restore-keys", *words, cluster=cluster),
        )


def _choose_snapshot_revision(snapshot: Keyspace, namespace: DeletedNamespace, current: KeyValue | None) -> Keyspace:
    """A snapshot from before the deletion gets a note. A later one may have the revision before it in its history."""
    if _is_before_deletion(snapshot.read_key(namespace.key), current) and not _find_obstacle(snapshot, namespace):
        note = (
            f"the namespace is restored as of snapshot {snapshot.name}, the last one that has it: the changes from "
            "then until its deletion were not found"
        )
        return replace(snapshot, notes=(note, *snapshot.notes))
    if snapshot.member is None:
        return snapshot
    versions = read_member_history(snapshot.member, namespace.selection)
    tracer = DeletionTracer(snapshot, partial(read_member_history, snapshot.member), namespace.registry)
    tracer.add_versions(versions)
    revisions = [snapshot.revision, *(deletion.first for deletion in find_deletions(versions, namespace.registry)[:1])]
    for origin in filter(None, tracer.find_origins([(namespace.key, revision) for revision in revisions])):
        before = replace(snapshot, name=CopyId(snapshot.name).at_revision(origin.first - 1), revision=origin.first - 1)
        with suppress(TransientHostError):  # the snapshot's history starts later
            before.read_key(namespace.key)
            return before
    return snapshot


def _not_found_error(cluster: Cluster, namespace: DeletedNamespace, source: KeySource, *, exists: bool) -> InputError:
    if source.name:
        return InputError(
            f"{source.name} is not from before a deletion of the namespace {namespace.name}",
            remedy=Message(
                "let etcd-flows find the right state: ", Command("restore-keys", *namespace.words, cluster=cluster)
            ),
        )
    if exists:
        history = Command(
            "history", "--namespace", namespace.name, *registry_words(namespace.registry), cluster=cluster
        )
        return InputError(
            f"the namespace {namespace.name} exists, and no deletion of it was found",
            remedy=Message("to find deleted objects in it, run: ", history),
        )
    return InputError(
        f"the namespace {namespace.name} is neither in the known changes nor in the newest "
        f"{_MAX_SEARCHED_SNAPSHOTS} snapshots",
        remedy=Message(
            "check its name, or add ",
            Options("--from"),
            " with an older snapshot; list them: ",
            Command("snapshots list", cluster=cluster),
        ),
    )
