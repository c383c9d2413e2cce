"""How old the newest backup may be, and which dates show a wrong clock. Pure."""

from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import islice, pairwise

from cronsim import CronSim, CronSimError

from tasks.base.config.cluster import Cluster
from tasks.errors import InputError

#: Clocks that are synchronized by NTP differ by less. A larger value would hide a wrong order of frequent backups.
CLOCK_SKEW_TOLERANCE = timedelta(minutes=10)


def is_future_dated(taken_at: datetime, now: datetime) -> bool:
    """Whether a time is in the future, so that a clock was wrong then, or is wrong now.

    A snapshot's time is that of the machine that took it. While one is dated in the future, the newest by time may not
    be the newest: snapshots taken since with a correct clock look older. For the same cluster id, etcd's revision only
    grows, so it shows the order; across a restore, which creates a new id, nothing does. Times in the past are trusted.
    """
    return taken_at > now + CLOCK_SKEW_TOLERANCE


#: A backup is overdue if it is late by half of the schedule's longest interval, and by at least ten minutes: a run has
#: to wait for a worker, and takes some time.
OVERDUE_MARGIN_RATIO, MIN_OVERDUE_MARGIN = 0.5, timedelta(minutes=10)
#: Runs of a schedule that are checked for its longest interval: a week of hourly ones.
_SAMPLED_RUNS = 170
#: A fixed time, so that a schedule always gives the same result.
_SAMPLE_START = datetime(2026, 1, 1, tzinfo=UTC)


@cache
def max_backup_age_for_cron(cron: str) -> timedelta:
    """Return the maximum time without a backup: the schedule's longest interval plus a margin.

    Args:
        cron: Five fields, UTC.

    Raises:
        InputError: The schedule is invalid.
    """
    try:
        runs = list(islice(CronSim(cron, _SAMPLE_START), _SAMPLED_RUNS))
    except CronSimError as error:
        raise InputError(
            f"{cron!r} is not a schedule: {error}", remedy="correct snapshots.schedule in the cluster file"
        ) from None
    longest = max((later - earlier for earlier, later in pairwise(runs)), default=timedelta(days=1))
    return longest + max(longest * OVERDUE_MARGIN_RATIO, MIN_OVERDUE_MARGIN)


#: Maximum age of the newest backup without a schedule, in seconds: one backup a day, and half a day of tolerance.
UNSCHEDULED_MAX_BACKUP_AGE = 1.5 * 86400


def max_backup_age_seconds(cluster: Cluster) -> float:
    """Maximum age of the newest listed backup, in seconds."""
    if cluster.monitoring and cluster.monitoring.alerts.backup_age is not None:
        return cluster.monitoring.alerts.backup_age.total_seconds()
    schedule = cluster.snapshots.schedule
    return max_backup_age_for_cron(schedule).total_seconds() if schedule else UNSCHEDULED_MAX_BACKUP_AGE
