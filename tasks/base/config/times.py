"""Times that people type, as in ``--snapshot 'at 2026-11-24 14:30 UTC'``.

All output is in UTC, but people read their own clock, too. So a time without a zone is accepted only if UTC is the one
possible meaning: this machine's zone is UTC, or the local time would be on the wrong side of the present.
"""

import re
from collections.abc import Iterable
from datetime import UTC, datetime

from tasks.base.config.problems import InvalidConfigValue
from tasks.base.config.units import parse_duration
from tasks.errors import InputError

_TIME_PATTERN = re.compile(r"(\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?)(?: ?(Z|UTC|[+-]\d\d(?::?\d\d)?))?")


def looks_like_time(text: str) -> bool:
    """Whether a text has the form of a time, with or without a zone."""
    return _TIME_PATTERN.fullmatch(text.strip()) is not None


def parse_past_time(text: str, now: datetime | None = None, *, template: str = "{}") -> datetime:
    """Parse a time that has passed: ``2026-11-24T14:30Z``, with or without seconds. The result is in UTC.

    Args:
        template: The whole value that the time is part of, such as ``before {}``; remedies suggest such values.

    Raises:
        InputError: The text is no such time, it is in the future, or it can mean two times. A date alone is refused,
            since it is unclear whether it includes that day.
    """
    return _parse_time(text, now or datetime.now(UTC), is_past=True, template=template)


def parse_future_time(text: str, now: datetime) -> datetime:
    """Like :func:`parse_past_time`, for a time after ``now``."""
    return _parse_time(text, now, is_past=False)


def parse_time_or_age(text: str, now: datetime) -> datetime:
    """Parse a time (see :func:`parse_past_time`) or a duration before ``now`` (``7d``) into a UTC time.

    Raises:
        InputError: The text is neither.
    """
    try:
        return now - parse_duration(text)
    except InvalidConfigValue:
        return parse_past_time(text, now)


def check_time_has_zone(text: str, template: str = "{}") -> None:
    """Refuse a time without a zone from a user whose zone is unknown here, as from a form. Other texts pass.

    Args:
        template: See :func:`parse_past_time`.

    Raises:
        InputError: It has none.
    """
    match = _TIME_PATTERN.fullmatch(text.strip())
    if match and not match[2]:
        in_utc, with_offset = (template.format(match[1] + zone) for zone in (" UTC", "+01:00"))
        raise InputError(
            f"{match[1]!r} has no time zone, so it can mean UTC or your local time",
            remedy=f"write '{in_utc}', or add your offset, as in '{with_offset}'",
        )


def _parse_time(text: str, now: datetime, *, is_past: bool, template: str = "{}") -> datetime:
    text = text.strip()
    time, local_times = _list_meanings(text, template)
    possible_local_times = [local for local in local_times if (local <= now) == is_past]
    local_spellings = " or ".join(
        f"'{template.format(text + _format_offset(local))}'" for local in possible_local_times
    )
    if (time <= now) != is_past:
        problem = f"is in the {'future' if is_past else 'past'}: it is now {now.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
        if possible_local_times:
            raise InputError(
                f"{text!r} has no time zone, and '{text} UTC' {problem}",
                remedy=f"for this machine's local time, write {local_spellings}",
            )
        remedy = f"give {'an earlier' if is_past else 'a later'} time, with its zone: UTC, or an offset such as +01:00"
        raise InputError(f"{text!r} {problem}", remedy=remedy)
    if possible_local_times:
        raise InputError(
            f"{text!r} has no time zone, so it can mean UTC or this machine's local time",
            remedy=f"write '{template.format(text + ' UTC')}', or for the local time {local_spellings}",
        )
    return time


def _list_meanings(text: str, template: str) -> tuple[datetime, list[datetime]]:
    """Return the time in UTC; and if the text has no zone, the other times that it means on this machine's clock.

    There are two of those in the hour that is repeated when daylight saving time ends.
    """
    try:
        match = _TIME_PATTERN.fullmatch(text)
        if match is None:
            raise ValueError(text)
        time = datetime.fromisoformat(match[1] + (match[2] or "Z").replace("UTC", "Z")).astimezone(UTC)
        local_times = set() if match[2] else {time.replace(tzinfo=None, fold=fold).astimezone() for fold in (0, 1)}
    except ValueError, OverflowError:
        in_utc, with_offset = map(template.format, ("2026-11-24 14:30 UTC", "2026-11-24 15:30+01:00"))
        remedy = f"write '{in_utc}', or '{with_offset}'"
        raise InputError(f"{text[:60]!r} is not a time", remedy=remedy) from None
    # In the hour that is skipped when daylight saving time starts, the clock never showed that time.
    shown_times = (local for local in local_times if local.replace(tzinfo=UTC) == time)
    return time, sorted(local for local in shown_times if local != time)


def _format_offset(time: datetime) -> str:
    offset = f"{time:%z}"
    return f"{offset[:3]}:{offset[3:5]}"


def merge_periods(periods: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    """Join the periods that overlap, and sort them; each is a start and an end."""
    merged = list[tuple[float, float]]()
    for begin, end in sorted(periods):
        if merged and begin < merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((begin, end))
    return merged
