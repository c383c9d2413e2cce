"""Whether retention would remove most of what a store has, so that it has to stop and ask. Pure.

The rules trust the clock and the cluster file. In daily use, they give up about as many snapshots as are added, so
a result that gives up most of a store says more about those two than about the snapshots. See design.md#mass-removal.

Only valid snapshots that the rules decide about are counted. Nothing else may make a removal look small: neither
damaged or forged snapshots, nor those that are dated in the future, nor those that only wait for the end of a lock.
"""

from bisect import bisect_left
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import pairwise

from tasks.base.config.backup_age import is_future_dated
from tasks.base.output.units import format_time
from tasks.data.copies.retention_rules import RetentionDecision, RetentionDecisions
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.segments.files import ChangeSegment

#: Up to this number may always be removed; otherwise one manual backup would stop a store with ``last: 1``.
MAX_SMALL_REMOVAL = 3


def describe_mass_removal(
    decisions: RetentionDecisions, max_age: timedelta | None, now: datetime, named: Collection[str] = ()
) -> str:
    """Say which majority of a store's snapshots, or of their days, the decisions remove; empty if none.

    Args:
        named: Ids that the operator wants to remove; they are not counted.
    """
    oldest_first = [
        decision
        for decision in reversed(decisions.with_verdict("keep", "remove"))
        if decision.id not in named
        and not decision.candidate.invalid_reason
        and not is_future_dated(decision.candidate.taken_at, now)
    ]
    removed_count = sum(decision.verdict == "remove" for decision in oldest_first)
    if _is_most(removed_count, len(oldest_first)):
        return f"{removed_count} of {len(oldest_first)} snapshots"
    # Frequent backups of the last days would outnumber all older ones.
    days = {decision.candidate.taken_at.date() for decision in oldest_first}
    kept_days = {decision.candidate.taken_at.date() for decision in oldest_first if decision.verdict == "keep"}
    if _is_most(len(days - kept_days), len(days)):
        return f"all snapshots of {len(days - kept_days)} of {len(days)} days"
    return _describe_sudden_expiry(oldest_first, max_age) if max_age else ""


def _describe_sudden_expiry(oldest_first: Sequence[RetentionDecision], max_age: timedelta) -> str:
    """Find a majority that has passed ``max_age`` between two snapshots, as when the clock jumps.

    Later snapshots are not counted: while the clock stays wrong, they would soon outnumber the earlier ones.
    """
    ends = [decision.candidate.taken_at + max_age for decision in oldest_first if decision.verdict == "remove"]
    times = (decision.candidate.taken_at for decision in oldest_first)
    for count, (earlier, later) in enumerate(pairwise(times), start=2):
        expired_count = bisect_left(ends, later) - bisect_left(ends, earlier)
        if _is_most(expired_count, count):
            return f"{expired_count} of the {count} snapshots up to {format_time(later)}"
    return ""


def describe_mass_expiry(catalog: Catalog, expired_segments: Collection[ChangeSegment]) -> str:
    """Say which majority of a store's changes is in these segments; empty if they are no majority.

    Changes expire from one base snapshot to the next, whatever the schedule is. So those are counted.
    """
    if not expired_segments:
        return ""
    expired = set(expired_segments)
    remaining = replace(catalog, segments=tuple(segment for segment in catalog.segments if segment not in expired))
    day_count = len(catalog.base_snapshot_ids)
    lost_count = day_count - len(remaining.base_snapshot_ids)
    return f"the stored changes of {lost_count} of {day_count} days" if _is_most(lost_count, day_count) else ""


def keep_all_but_named(decisions: RetentionDecisions, named: Collection[str]) -> RetentionDecisions:
    """Return the decisions for a store in which retention has stopped; each still says why it would be removed."""
    return RetentionDecisions(
        tuple(
            replace(decision, verdict="keep", reasons=("retention has stopped", *decision.reasons))
            if decision.verdict == "remove" and decision.id not in named
            else decision
            for decision in decisions.all
        )
    )


def _is_most(part: int, total: int) -> bool:
    return part > MAX_SMALL_REMOVAL and 2 * part > total
