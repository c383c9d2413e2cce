"""Schedules: cron with Jenkins's ``H``, so that the runs of many clusters don't start in the same minute."""

from __future__ import annotations

from hashlib import sha256

#: Values of ``H`` in each field of cron; every month has 28 days.
_FIELD_RANGES = (range(60), range(24), range(1, 29), range(1, 13), range(7))


def expand_hashed_cron(schedule: str | None, cluster_name: str, purpose: str) -> str | None:
    """Convert to plain cron: ``H`` becomes one value of its field, ``H/6`` every sixth from one of the first six.

    Args:
        schedule: Five fields; None for no schedule.
        cluster_name: The cluster's name.
        purpose: What is scheduled. The values depend only on this and the name, so they are the same on every machine.
    """
    if schedule is None:
        return None
    fields = schedule.split()
    for index, values in enumerate(_FIELD_RANGES):
        first, _, step = fields[index].partition("/")
        if first == "H":
            choices = values[: int(step or 0)] or values
            start = choices[
                int.from_bytes(sha256(f"{cluster_name} {purpose} {index}".encode()).digest()) % len(choices)
            ]
            fields[index] = f"{start}-{values[-1]}/{step}" if step else str(start)
    return " ".join(fields)


def derive_daily_cron(hourly_cron: str, cluster_name: str, purpose: str) -> str:
    """Return a daily schedule halfway between two runs of an hourly one, so that they don't disturb each other."""
    minute = (int(hourly_cron.split()[0]) + 30) % 60
    return str(expand_hashed_cron(f"{minute} H * * *", cluster_name, purpose))
