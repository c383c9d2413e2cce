"""Incidents: the changes of one command or one operation of Helm, with the deletions that followed from them. Pure."""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby
from operator import attrgetter

from tasks.data.kubernetes.helm import (
    HELM_WRITER,
    HelmRelease,
    find_object_release,
    may_start_uninstall,
    parse_record_key,
)
from tasks.data.kubernetes.keys import parse_kubernetes_key
from tasks.operations.undo.bursts import (
    Burst,
    find_doubtful_keys,
    find_namespace,
    follows_closely,
    merge_bursts,
    merge_object_bursts,
    start_burst,
)
from tasks.operations.undo.changes import Change
from tasks.operations.undo.dependencies import is_namespace_key
from tasks.operations.undo.history import KeyVersion
from tasks.operations.undo.selection import KeySelection

#: A key that one writer changes this often, with at most these pauses, is a heartbeat rather than part of a command.
_MIN_REPETITIONS, _MAX_REPETITION_SECONDS = 5, 30.0
#: Helm's default --timeout. After a longer pause, it was probably killed before it could write its record.
_HELM_TIMEOUT_SECONDS = 300.0
#: Deletions of objects that go on for longer than this are probably those of several commands.
_MAX_DELETION_SECONDS = 30.0


@dataclass(frozen=True)
class Incident:
    """Changes that are undone together."""

    changes: Sequence[Change]  # oldest first
    consequences: Sequence[Change] = ()  # the deletions that Kubernetes has added
    release: HelmRelease | None = None  # if it is an operation of Helm
    repetitions: Sequence[Change] = field(default=(), repr=False)  # for a heartbeat, the changes before its last one
    doubtful_keys: Sequence[bytes] = ()  # see :func:`tasks.operations.undo.bursts.find_doubtful_keys`

    @property
    def start(self) -> KeyVersion:
        """The version that the first change has written. No other incident has it, unlike its revision."""
        return self.changes[0].version

    @property
    def first(self) -> int:
        """The revision of the first change."""
        return self.changes[0].revision

    @property
    def last(self) -> int:
        """The revision of the last change, without the consequences."""
        return self.changes[-1].revision

    @cached_property
    def keys(self) -> frozenset[bytes]:
        """The keys of the changes and their consequences."""
        return frozenset(change.key for change in (*self.changes, *self.consequences))

    @property
    def is_restore(self) -> bool:
        """Whether it has written back earlier values."""
        return self.changes[0].role == "restored"

    @property
    def writer(self) -> str:
        """The program that has made the changes; empty if it is unknown."""
        if self.changes[0].plan:
            return "restore-keys"
        return HELM_WRITER if self.release else next((change.writer for change in self.changes if change.writer), "")

    @cached_property
    def effects(self) -> dict[bytes, str]:
        """Whether each key was ``created``, ``changed`` or ``deleted`` in the end; without temporary ones."""
        last_changes = {change.key: change for change in self.changes}
        effects = dict[bytes, str]()
        for key, first_change in {change.key: change for change in reversed(self.changes)}.items():
            is_new = first_change.version.what == "created"
            if not last_changes[key].is_deletion:
                effects[key] = "created" if is_new else "changed"
            elif not is_new:
                effects[key] = "deleted"
        return effects


def find_incidents(changes: Sequence[Change], selection: KeySelection) -> list[Incident]:
    """Group changes into incidents.

    Args:
        changes: Oldest first.
        selection: Only incidents that affect one of these keys are returned, but with all of their keys,
            except for a long series of deletions.

    Returns:
        The incidents, newest first. A heartbeat counts from its start, so that it does not hide the others.
    """
    registry = selection.registry
    requested = [change for change in changes if change.role == "requested" and change.cause is None]
    operations, requested = _extract_helm_operations(requested, registry)
    heartbeats, requested = _extract_heartbeats(requested)
    objects = [change for change in requested if parse_kubernetes_key(change.key, registry)]
    plain_changes = [change for change in requested if not parse_kubernetes_key(change.key, registry)]
    incidents = [*operations, *heartbeats, *_group_restores(changes), *_group_plain_changes(plain_changes)]
    incidents += build_incidents(merge_object_bursts(list(_start_object_bursts(objects, registry))))

    consequences_by_cause = defaultdict[int, list[Change]](list)
    for change in changes:
        if change.cause:
            consequences_by_cause[change.cause].append(change)
    selected_incidents = []
    for incident in incidents:
        revisions = sorted({change.revision for change in incident.changes})
        consequences = [change for revision in revisions for change in consequences_by_cause.get(revision, ())]
        complete_incident = replace(incident, consequences=consequences)
        if not any(key in selection for key in complete_incident.keys):
            continue
        if is_long_deletion(complete_incident, registry):
            selected_incidents.append(_limit_to_selection(complete_incident, selection))
        else:
            selected_incidents.append(complete_incident)
    return sorted(selected_incidents, key=lambda incident: -(incident.repetitions or incident.changes)[0].revision)


def is_long_deletion(incident: Incident, registry: str) -> bool:
    """Whether objects were deleted for longer than one command takes, other than with a namespace or by Helm."""
    changes = incident.changes
    if incident.release or incident.is_restore or any(is_namespace_key(change.key, registry) for change in changes):
        return False
    has_only_deletions = all(change.is_deletion and parse_kubernetes_key(change.key, registry) for change in changes)
    return has_only_deletions and not follows_closely(changes[0], changes[-1], _MAX_DELETION_SECONDS)


def _limit_to_selection(incident: Incident, selection: KeySelection) -> Incident:
    """Keep the deletions that have removed a selected key, directly or as its cause; the others become doubtful."""
    revisions = {
        change.cause or change.revision
        for change in (*incident.changes, *incident.consequences)
        if change.key in selection
    }
    other_keys = [change.key for change in incident.changes if change.revision not in revisions]
    return Incident(
        [change for change in incident.changes if change.revision in revisions],
        [change for change in incident.consequences if change.cause in revisions],
        doubtful_keys=[*other_keys, *incident.doubtful_keys],
    )


def build_incidents(bursts: Sequence[Burst]) -> Iterator[Incident]:
    """Yield an incident for each burst of changes of objects."""
    candidates = [
        burst for burst in bursts if burst.is_cluster_wide or burst.action == "delete" or burst.encrypted_keys
    ]
    for burst in bursts:
        yield Incident(_sort_changes(burst.changes), doubtful_keys=find_doubtful_keys(burst, candidates))


def find_release(change: Change, releases: Iterable[HelmRelease], registry: str) -> HelmRelease | None:
    """The one of these releases, on which Helm is working, that a change belongs to; None if there is none."""
    is_by_helm = change.writer.lower() == HELM_WRITER  # Helm 4 writes its records as "Helm"
    if change.writer and not is_by_helm:
        return None
    named_release = parse_record_key(change.key, registry) or find_object_release(change.document)
    for release in releases:
        if release == named_release:
            return release
        # Hooks name no release, and encrypted objects can't be read.
        may_belong = change.document is None or is_by_helm or _is_hook(change)
        if named_release is None and may_belong and find_namespace(change.key, registry) == release.namespace:
            return release
    return None


def is_guess(change: Change, registry: str) -> bool:
    """Whether a change in an operation of Helm may be someone else's, since its object can't be read."""
    return change.document is None and parse_record_key(change.key, registry) is None


def _is_hook(change: Change) -> bool:
    return b"helm.sh/hook" in change.value


def _sort_changes(changes: Iterable[Change]) -> list[Change]:
    return sorted(changes, key=attrgetter("revision"))


def _extract_helm_operations(changes: Sequence[Change], registry: str) -> tuple[list[Incident], list[Change]]:
    """Return the operations, which last from one write of a record to the next, and all other changes."""
    operations, other_changes = list[tuple[HelmRelease, list[Change]]](), list[Change]()
    newest_operations, unfinished = dict[HelmRelease, list[Change]](), dict[HelmRelease, bytes]()
    for change in changes:
        release = parse_record_key(change.key, registry)
        if release is None:
            active_releases = [
                name
                for name in unfinished
                if follows_closely(newest_operations[name][-1], change, _HELM_TIMEOUT_SECONDS)
            ]
            release = find_release(change, active_releases, registry) if active_releases else None
        elif change.version.what == "created" or _starts_uninstall(change, release, unfinished):
            newest_operations[release], unfinished[release] = [], change.key
            operations.append((release, newest_operations[release]))
        elif release not in unfinished:  # Helm may still remove the records of a release that it has uninstalled
            operation = newest_operations.get(release)
            is_cleanup = operation and operation[0].version.what == "changed" and follows_closely(operation[-1], change)
            release = release if is_cleanup else None
        elif unfinished[release] == change.key:
            del unfinished[release]
        (newest_operations[release] if release else other_changes).append(change)
    incidents = []
    for release, operation in operations:
        own_changes, distant_changes = _split_off_distant_guesses(operation, registry)
        incidents.append(Incident(own_changes, release=release))
        other_changes += distant_changes
    return incidents, _sort_changes(other_changes)


def _split_off_distant_guesses(operation: Sequence[Change], registry: str) -> tuple[list[Change], list[Change]]:
    """Return Helm's changes with the unreadable ones right before or after them, and the other unreadable ones."""
    known_changes = [change for change in operation if not is_guess(change, registry)]
    own_changes, distant_changes = list[Change](), list[Change]()
    for change in operation:
        is_own = not is_guess(change, registry) or any(
            follows_closely(known, change) and follows_closely(change, known) for known in known_changes
        )
        (own_changes if is_own else distant_changes).append(change)
    return own_changes, distant_changes


def _starts_uninstall(change: Change, release: HelmRelease, unfinished: Container[HelmRelease]) -> bool:
    is_readable_or_first = change.document is not None or release not in unfinished
    return change.version.what == "changed" and is_readable_or_first and may_start_uninstall(change.document)


def _extract_heartbeats(changes: Sequence[Change]) -> tuple[list[Incident], list[Change]]:
    """Return one incident for each key that is written all the time, and all other changes."""
    series_by_source = defaultdict[tuple[bytes, str, bool], list[list[Change]]](list)
    for change in changes:
        all_series = series_by_source[change.key, change.writer, change.is_deletion]
        if not all_series or not follows_closely(all_series[-1][-1], change, _MAX_REPETITION_SECONDS):
            all_series.append([])
        all_series[-1].append(change)
    heartbeats, other_changes = list[Incident](), list[Change]()
    for all_series in series_by_source.values():
        for series in all_series:
            if len(series) >= _MIN_REPETITIONS:
                heartbeats.append(Incident(series[-1:], repetitions=series[:-1]))
            else:
                other_changes += series
    return heartbeats, _sort_changes(other_changes)


def _group_restores(changes: Iterable[Change]) -> Iterator[Incident]:
    changes_by_plan = defaultdict[str, list[Change]](list)
    for change in changes:
        if change.role == "restored":
            changes_by_plan[change.plan].append(change)
    bursts = (Burst([change], "restore", "", {"restore"}) for change in changes_by_plan.pop("", ()))
    yield from (Incident(_sort_changes(burst.changes)) for burst in merge_bursts(bursts))
    yield from map(Incident, changes_by_plan.values())


def _iter_transactions(changes: Iterable[Change]) -> Iterator[list[Change]]:
    return (list(transaction) for _, transaction in groupby(changes, attrgetter("revision")))


def _group_plain_changes(changes: Iterable[Change]) -> Iterator[Incident]:
    """Without a writer, nothing shows that a new key belongs to a mistake, unless it is in the same transaction."""
    bursts = []
    for transaction in _iter_transactions(changes):
        is_creation = all(change.version.what == "created" for change in transaction)
        bursts.append(Burst(transaction, "create" if is_creation else "write", "", {"plain"}))
    return (Incident(_sort_changes(burst.changes)) for burst in merge_bursts(bursts))


def _start_object_bursts(changes: Sequence[Change], registry: str) -> Iterator[Burst]:
    temporary_revisions = _find_temporary_deletions(changes)
    for transaction in _iter_transactions(changes):
        if len(transaction) > 1:  # an API server deletes one key at a time, so this was one command of etcdctl
            yield Burst(transaction, "delete", "")
            continue
        burst = start_burst(transaction[0], registry)
        if burst.first.revision in temporary_revisions:
            burst.action = "clean up"
        yield burst


def _find_temporary_deletions(changes: Sequence[Change]) -> set[int]:
    """The revisions in which a program that keeps creating objects has removed one of them soon afterwards."""
    creations, revisions = dict[bytes, Change](), set[int]()
    recent_deletions = defaultdict[tuple[bytes, str], list[Change]](list)  # by directory and creator
    for change in changes:
        directory = change.key.rpartition(b"/")[0]
        if change.version.what == "created":
            creations[change.key] = change
            deletions = recent_deletions.pop((directory, change.writer), ())
            revisions |= {
                deletion.revision
                for deletion in deletions
                if deletion.key != change.key and follows_closely(deletion, change)
            }
        elif change.is_deletion and (creation := creations.get(change.key)) and follows_closely(creation, change):
            recent_deletions[directory, creation.writer].append(change)
    return revisions
