"""Watch all keys of a running cluster, and cut their changes into segments."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from tasks.base.config.recovery_target import FALLBACK_LEASE_TTL_SECONDS
from tasks.base.config.times import merge_periods
from tasks.base.messages import Command, Message
from tasks.base.output.units import format_duration
from tasks.data.snapshots.capture.revision_times import RevisionSample, RevisionSampler, date_revisions
from tasks.data.snapshots.database.bolt_file import BoltItem
from tasks.data.snapshots.database.contents import REVISION_KEY_STRUCT
from tasks.data.snapshots.segments.chains import SEGMENT_TIME_SLACK_SECONDS
from tasks.data.snapshots.segments.files import SegmentContents, describe_revision_gap
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.errors import is_auth_error
from tasks.machines.etcd.members import REFUSING_AUTH, AuthStatus
from tasks.machines.etcd.watch import HistoryReplaced, KeyChange, RestoredExternally


def _new_snapshot_remedy() -> Message:
    return Message("take a snapshot: ", Command("snapshot-backup"))


class ClockJumped(EtcdFlowsError):
    """The worker was suspended, or its clock was set: the times of the changes that are not stored yet are wrong."""


class ChangeWatcher:
    """Follows the changes of one member. Use it as a context manager.

    Args:
        after: The last revision that is already stored.
        since: Unix time until which that was the newest revision, or at which it arrived during a catch-up.
        is_last: Returns whether a record is the last stored one; None if that one is unknown.
        behind_since: If that catch-up was interrupted: Unix time since which changes may be missing; otherwise 0.

    Attributes:
        auth: The status of the cluster's authentication when a segment was last asked for; None if unknown.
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
        self.auth: AuthStatus | None = None
        asked_at, newest = time.time(), client.newest_revision()
        self._stream = client.changes(after if is_last else after + 1)
        now = self._stream.now()
        # The last segment has a later time if the clock was ahead when it was stored. Its true time is unknown then.
        self._since, complete_until = min(since, now), behind_since or since
        if complete_until > now:
            complete_until = now - 2 * SEGMENT_TIME_SLACK_SECONDS
        samples = (RevisionSample(after, complete_until, complete_until), RevisionSample(newest, asked_at, now))
        self._sampler = RevisionSampler(client.newest_revision, self._stream.now, samples)

    def __enter__(self) -> ChangeWatcher:
        return self

    def __exit__(self, *error: object) -> None:
        self._sampler.close()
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
            quiet: Seconds after which to return a segment without changes: it records that there were none. It is
                returned earlier if :attr:`auth` has changed.

        Raises:
            RevisionCompacted: The cluster has compacted some of the changes.
            TransientHostError: The member does not have them yet, or is unreachable.
            HistoryReplaced: The cluster lacks stored changes, or has a different one at the last stored revision.
            ClockJumped: The changes have to be read again, without their times.
        """
        previous_auth, member_failed = self.auth, False
        try:
            newest, ended, _ = self._sampler.take_sample()
            # If the last stored change was compacted, the member sends nothing until there is a new change.
            changes, arrivals = self._stream.take(newest if newest > self._after else 0, 30.0)
            self._update_auth()
        except EtcdFlowsError as error:
            self._note_refusal(error)
            changes, arrivals = self._stream.take(0, 1.0)
            newest = max(self._after, changes[-1].revision if changes else 0)
            if newest == self._after and self.auth == previous_auth:
                raise
            ended, member_failed = self._since, True
        self._check_clock()
        if newest < self._after:
            raise self._restored_externally_error(
                f"revision {self._after} is stored, but the cluster is only at revision {newest}"
            )
        changes = self._unstored_changes(changes)
        if not changes and ended - self._since < quiet and self.auth == previous_auth:
            return None
        until = changes[-1].revision if changes else newest
        segment = self._build_segment(changes, arrivals, until, ended if until >= newest else self._since)
        if gap := describe_revision_gap(segment.after, segment.until, segment.records):
            raise HistoryReplaced(f"the cluster {gap}", host=self._client.host, remedy=_new_snapshot_remedy())
        self.is_behind = until < newest or member_failed
        self._after, self._since = until, segment.ended
        return segment

    def _build_segment(
        self, changes: list[KeyChange], arrivals: Sequence[tuple[float, int]], until: int, earliest_end: float
    ) -> SegmentContents:
        """Build the segment with these changes; it ends with the last one, but not before a Unix time."""
        times = date_revisions(self._after, self._since, arrivals, self._sampler.list_samples(self._after))
        ended = max(earliest_end, times.marks[-1][0] if times.marks else 0.0)
        unwatched, behind_since = times.uncertain, 0.0
        if ended - times.complete_until > SEGMENT_TIME_SLACK_SECONDS:  # at its end, changes may still be missing
            behind_since = times.complete_until
            unwatched.append((behind_since, ended + SEGMENT_TIME_SLACK_SECONDS))
        leases = {change.lease for change in changes if change.lease}
        self._look_up_lease_ttls(leases)
        return SegmentContents(
            lineage=self._lineage,
            after=self._after,
            until=until,
            began=self._since,
            ended=ended,
            marks=times.marks,
            leases={lease: self._ttls.get(lease, FALLBACK_LEASE_TTL_SECONDS) for lease in leases},
            records=list(_to_database_records(changes)),
            unwatched=merge_periods(unwatched),
            behind_since=behind_since,
            auth=self.auth,
        )

    def _update_auth(self) -> None:
        try:
            self.auth = self._client.read_auth_status()
        except EtcdFlowsError as error:  # the changes are stored nevertheless
            self._note_refusal(error)

    def _note_refusal(self, error: EtcdFlowsError) -> None:
        """If authentication was enabled without a user for us, backups fail: only a segment can record that."""
        if is_auth_error(error.message):
            self.auth = REFUSING_AUTH

    def _check_clock(self) -> None:
        seconds = abs(self._stream.measure_clock_jump())
        if seconds > SEGMENT_TIME_SLACK_SECONDS:
            raise ClockJumped(
                f"this machine was suspended, or its clock has jumped, by {format_duration(seconds)}",
                remedy="nothing; the last changes are read again",
            )

    def _unstored_changes(self, changes: list[KeyChange]) -> list[KeyChange]:
        """The changes that are not stored yet. The last stored one must be unchanged (design.md#lineages)."""
        stored = [change for change in changes if change.revision <= self._after]
        if self._is_last and stored and not self._is_last(stored[-1].record):
            raise self._restored_externally_error(f"revision {self._after} differs from the stored one")
        self._is_last = None if changes else self._is_last
        return changes[len(stored) :]

    def _restored_externally_error(self, why: str) -> RestoredExternally:
        message = f"{why}: the cluster was reset or restored"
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
