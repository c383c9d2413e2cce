"""Watch all keys of a running cluster, and cut their changes into segments; :mod:`.continuous` stores those."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from tasks.errors import EtcdFlowsError, HostError
from tasks.etcd.client import EtcdClient
from tasks.etcd.watch import KeyChange
from tasks.messages import Command, Message
from tasks.snapshots.catalog.segment_chains import SEGMENT_TIME_SLACK_SECONDS
from tasks.snapshots.catalog.segments import (
    SegmentContents,
    describe_revision_gap,
)
from tasks.snapshots.database.bolt_file import BoltItem
from tasks.snapshots.database.contents import REVISION_KEY_STRUCT
from tasks.snapshots.download.rebuild import FALLBACK_LEASE_TTL_SECONDS


def _new_snapshot_remedy() -> Message:
    return Message("take a snapshot: ", Command("snapshot-backup"))


class HistoryReplaced(HostError):
    """The cluster's history differs from the stored one."""


class RestoredExternally(HistoryReplaced):
    """The members no longer have the stored data: they were restored by hand, or their virtual machines rolled back."""


class ChangeWatcher:
    """Follows the changes of one member. Use it as a context manager.

    Args:
        after: The last revision that is already stored.
        since: Unix time until which that was the newest revision, or at which it arrived during a catch-up.
        is_last: Returns whether a record is the last stored one; None if that one is unknown.
        behind_since: If that catch-up was interrupted: Unix time since which changes may be missing; otherwise 0.
    """

    def __init__(
        self,
        client: EtcdClient,
        lineage: str,
        after: int,
        since: float,
        is_last: Callable[[bytes], bool] | None = None,
        *,
        behind_since: float = 0.0,
    ) -> None:
        self._client, self._lineage, self._after = client, lineage, after
        self._ttls: dict[int, int] = {}
        self._is_last = is_last
        #: Whether the member has more changes than fitted into the last segment: take the next one immediately.
        self.is_behind = False
        self._watch_started = time.time()
        self._revision_at_watch_start = client.newest_revision()
        self._stream = client.changes(after if is_last else after + 1)
        # The last segment has a later time if the clock was ahead when it was stored.
        self._since = min(since, self._stream.now())
        self._unwatched_since = min(behind_since or since, self._since)

    def __enter__(self) -> ChangeWatcher:
        return self

    def __exit__(self, *error: object) -> None:
        self._stream.__exit__(*error)

    def wait(self, seconds: float) -> None:
        """Wait before the next segment; not as long if there are too many changes to buffer, or if the member fails."""
        deadline = time.monotonic() + (0.0 if self.is_behind else seconds)
        while (remaining_seconds := deadline - time.monotonic()) > 0 and not self._stream.wait(
            min(remaining_seconds, 1.0)
        ):
            self._look_up_lease_ttls(self._stream.leases())  # later, the member may be down

    def next_segment(self, quiet: float = 0.0) -> SegmentContents | None:
        """All changes since the last segment; None if there are none.

        If the member fails, this returns what it has sent until then. Only the next call raises the error.

        Args:
            quiet: Seconds after which to return a segment without changes: it records that there were none.

        Raises:
            RevisionCompacted: The cluster has compacted some of the changes.
            TransientHostError: The member does not have them yet, or is unreachable.
            HistoryReplaced: The cluster lacks stored changes, or has a different one at the last stored revision.
        """
        asked_at = ended = self._stream.now()
        member_failed = False
        try:
            newest = self._client.newest_revision()
            # If the last stored change was compacted, the member sends nothing until there is a new change.
            changes, marks = self._stream.take(newest if newest > self._after else 0, 30.0)
        except EtcdFlowsError:
            changes, marks = self._stream.take(0, 1.0)
            if not changes or changes[-1].revision <= self._after:
                raise
            newest, ended, member_failed = changes[-1].revision, marks[-1][0], True
        if newest < self._after:
            raise self._restored_externally_error(
                f"revision {self._after} is stored, but the cluster is only at revision {newest}"
            )
        changes = self._unstored_changes(changes)
        if not changes and ended - self._since < quiet:
            return None
        until = changes[-1].revision if changes else newest
        self.is_behind = until < newest
        if marks:
            ended = max(self._since if self.is_behind else ended, marks[-1][0])
        leases = {change.lease for change in changes if change.lease}
        self._look_up_lease_ttls(leases)
        caught_up_at = next(
            (
                timestamp
                for timestamp, revision in marks
                if revision >= self._revision_at_watch_start and not self.is_behind
            ),
            ended + SEGMENT_TIME_SLACK_SECONDS,  # not within this segment: at its end, changes are still missing
        )
        # Changes from before the watch all arrive immediately, so their times are unknown.
        is_catch_up = self._revision_at_watch_start > self._after
        behind_since = 0.0
        if is_catch_up and caught_up_at > ended:
            behind_since = self._unwatched_since
            if until >= self._revision_at_watch_start:  # only changes that were made since then are missing
                behind_since = max(behind_since, self._watch_started)
        segment = SegmentContents(
            lineage=self._lineage,
            after=self._after,
            until=until,
            began=self._since,
            ended=ended,
            marks=marks,
            leases={lease: self._ttls.get(lease, FALLBACK_LEASE_TTL_SECONDS) for lease in leases},
            records=list(_to_database_records(changes)),
            unwatched=[(self._unwatched_since, caught_up_at)] if is_catch_up else [],
            behind_since=behind_since,
        )
        if gap := describe_revision_gap(segment.after, segment.until, segment.records):
            raise HistoryReplaced(f"the cluster {gap}", host=self._client.host, remedy=_new_snapshot_remedy())
        if self.is_behind and until >= self._revision_at_watch_start:  # a full buffer has interrupted the watch
            self._revision_at_watch_start, self._watch_started = newest, asked_at
            self._unwatched_since = segment.complete_until
        self.is_behind |= member_failed
        self._after, self._since = until, segment.ended
        return segment

    def _unstored_changes(self, changes: list[KeyChange]) -> list[KeyChange]:
        """The changes that are not stored yet. The last stored one must be unchanged (design rule 46)."""
        stored = [change for change in changes if change.revision <= self._after]
        if self._is_last and stored and not self._is_last(stored[-1].record):
            raise self._restored_externally_error(f"revision {self._after} differs from the stored one")
        self._is_last = None if changes else self._is_last
        return changes[len(stored) :]

    def _restored_externally_error(self, why: str) -> RestoredExternally:
        message = f"{why}: the cluster was restored without etcd-flows"
        return RestoredExternally(message, host=self._client.host, remedy=_new_snapshot_remedy())

    def _look_up_lease_ttls(self, leases: Iterable[int]) -> None:
        """Look up the TTLs of new leases, as far as the member responds."""
        with suppress(EtcdFlowsError):
            for lease in leases:
                if lease not in self._ttls:
                    self._ttls[lease] = self._client.lease_ttl(lease) or FALLBACK_LEASE_TTL_SECONDS


def _to_database_records(changes: list[KeyChange]) -> Iterator[BoltItem]:
    """Yield the changes as records of etcd's bucket ``key``, numbered within each revision."""
    revision = number = 0
    for change in changes:
        number = number + 1 if change.revision == revision else 0
        revision = change.revision
        key = REVISION_KEY_STRUCT.pack(revision, b"_", number)
        yield key + b"t" if change.deleted else key, change.record
