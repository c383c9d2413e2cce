"""Schedules: cron with Jenkins's ``H``, so that the runs of many clusters don't start in the same minute."""

import re
from datetime import UTC, datetime
from hashlib import sha256

from cronsim import CronSim, CronSimError

from tasks.base.config.problems import InvalidConfigValue

#: Values of ``H`` in each field of cron; every month has 28 days.
_FIELD_RANGES = (range(60), range(24), range(1, 29), range(1, 13), range(7))
_FIELDS = (
    "minute (0 to 59)",
    "hour (0 to 23)",
    "day of the month (1 to 31)",
    "month (1 to 12)",
    "day of the week (0 to 7)",
)
_VALUE = r"(?:[0-9]{1,2}|[A-Z]{3})"
_ITEM = rf"(?:\*|{_VALUE}(?:-{_VALUE})?)(?:/[0-9]{{1,4}})?"
#: What Prefect, which starts the runs, and cronsim, which says when one is overdue, both read. L is the last day.
_FIELD = re.compile(rf"H(?:/[0-9]{{1,4}})?|(?:L|{_ITEM})(?:,(?:L|{_ITEM})){{0,59}}")
#: The names of crontab(5), with or without ``@``.
_CRON_BY_NAME = {
    "hourly": "0 * * * *",
    "daily": "0 0 * * *",
    "midnight": "0 0 * * *",
    "weekly": "0 0 * * 0",
    "monthly": "0 0 1 * *",
    "yearly": "0 0 1 1 *",
    "annually": "0 0 1 1 *",
}
_EXAMPLES = '`"H H/6 * * *"` (every six hours), `"0 0 * * *"` (at midnight, UTC) or `never`'


def validate_cron(text: str) -> str:
    """Return the five fields of a schedule that has runs, whichever values ``H`` gets.

    Raises:
        InvalidConfigValue: It is no such schedule.
    """
    fields = _CRON_BY_NAME.get(text.strip().lower().removeprefix("@"), text).split()
    if len(fields) != len(_FIELDS):
        raise InvalidConfigValue("a schedule has the five fields of cron, without seconds or a time zone", _EXAMPLES)
    fields = ["*" if field == "?" else field for field in fields]
    # 2 is a value of every field, and the shortest month.
    plain_fields = [re.sub("^H(?=/|$)", "2", field) for field in fields]
    for index, name in enumerate(_FIELDS):
        alone = ["*"] * index + [plain_fields[index]] + ["*"] * (len(_FIELDS) - index - 1)
        if not _FIELD.fullmatch(fields[index].upper()) or not _has_runs(alone):
            raise InvalidConfigValue(f"the {name} of this schedule is invalid", _EXAMPLES)
    if not _has_runs([*plain_fields[:4], "*"]):
        raise InvalidConfigValue("the month of this schedule may not have that day", _EXAMPLES)
    return " ".join(fields)


def _has_runs(fields: list[str]) -> bool:
    try:
        return next(CronSim(" ".join(fields), datetime(2026, 1, 1, tzinfo=UTC)), None) is not None
    except CronSimError:
        return False


def find_oversized_step(schedule: str) -> str | None:
    """Name a field whose step exceeds its range: ``*/90`` as the minute means every hour, not every 90 minutes."""
    for field, name, size in zip(schedule.split(), _FIELDS, (60, 24, 31, 12, 7), strict=True):
        if any(int(step) > size for step in re.findall("/([0-9]+)", field)):
            return name
    return None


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
