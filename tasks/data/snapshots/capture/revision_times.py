"""When revisions were written. etcd records no times, so a recorder has to find bounds for them.

The arrival of a change shows only that it was written before: the recorder, its member or the network may have stood
still. So the recorder also keeps reading the cluster's newest revision, through a quorum. Such a sample shows that all
later revisions were written after it was requested. A time is exact if these two bounds are close.
See design.md#complete-changes.
"""

import contextvars
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from tasks.data.snapshots.segments.chains import SEGMENT_TIME_SLACK_SECONDS
from tasks.errors import EtcdFlowsError

#: Seconds between two samples; with two slow responses, the bounds are still less than a second apart.
SAMPLE_INTERVAL_SECONDS = 0.25


class RevisionSample(NamedTuple):
    """The cluster's newest revision at some moment between two Unix times."""

    revision: int
    asked_at: float
    answered_at: float


class RevisionTimes(NamedTuple):
    """What is known about the times of consecutive revisions.

    Args:
        marks: Pairs of a Unix time and the newest revision that is known to have existed then, in order.
        uncertain: Start and end of the periods in which changes may have been written long before their marks.
        complete_until: Unix time until which no later revision existed.
    """

    marks: list[tuple[float, int]]
    uncertain: list[tuple[float, float]]
    complete_until: float


def date_revisions(
    after: int, began: float, arrivals: Sequence[tuple[float, int]], samples: Iterable[RevisionSample]
) -> RevisionTimes:
    """Find the times of the revisions that have arrived. Pure.

    Args:
        after: The last revision before them.
        began: Unix time; no mark is earlier.
        arrivals: Pairs of a Unix time and the last revision that had arrived by then, in order.
        samples: At least one is of a revision up to ``after``.
    """
    ordered = sorted(samples)
    until = max((revision for _, revision in arrivals), default=after)

    def newest_until(revision: int) -> float:
        return ordered[bisect_right(ordered, revision, key=lambda sample: sample.revision) - 1].asked_at

    answers = ((sample.answered_at, min(sample.revision, until)) for sample in ordered)
    marks, uncertain, reached = list[tuple[float, int]](), list[tuple[float, float]](), after
    for time, revision in sorted((max(time, began), revision) for time, revision in (*arrivals, *answers)):
        if revision > reached:
            if time - (earliest := newest_until(reached)) > SEGMENT_TIME_SLACK_SECONDS:
                uncertain.append((earliest, time))
            marks.append((time, revision))
            reached = revision
    return RevisionTimes(marks, uncertain, newest_until(until))


class RevisionSampler:
    """Takes samples in a thread, so that a slow store does not delay them, until it is closed.

    Args:
        read_revision: Reads the newest revision through a quorum.
        now: Returns the Unix time.
        samples: What is known from earlier.
    """

    def __init__(
        self, read_revision: Callable[[], int], now: Callable[[], float], samples: Iterable[RevisionSample]
    ) -> None:
        self._read_revision, self._now = read_revision, now
        self._samples, self._lock, self._closed = list(samples), threading.Lock(), threading.Event()
        threading.Thread(target=contextvars.copy_context().run, args=(self._run,), name="samples", daemon=True).start()

    def close(self) -> None:
        """Stop; this does not wait for a member that hangs."""
        self._closed.set()

    def take_sample(self) -> RevisionSample:
        """Take one more sample now.

        Raises:
            EtcdFlowsError: The member has no quorum, or does not respond.
        """
        asked_at = self._now()
        sample = RevisionSample(self._read_revision(), asked_at, self._now())
        with self._lock:
            if [earlier.revision for earlier in self._samples[-2:]] == [sample.revision] * 2:
                self._samples.pop()  # of one revision, only the first and the last are bounds
            self._samples.append(sample)
        return sample

    def list_samples(self, after: int) -> list[RevisionSample]:
        """Return the samples that bound the revisions after this one, and forget all others."""
        with self._lock:
            last_before = max(sample for sample in self._samples if sample.revision <= after)
            self._samples = [last_before, *(sample for sample in self._samples if sample.revision > after)]
            return list(self._samples)

    def _run(self) -> None:
        while not self._closed.wait(SAMPLE_INTERVAL_SECONDS):
            # A missing sample only makes times uncertain. gRPC raises ValueError if the channel was just closed.
            with suppress(EtcdFlowsError, ValueError):
                self.take_sample()
