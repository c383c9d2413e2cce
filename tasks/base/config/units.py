"""Durations and sizes, as people type them. A spelling that has two meanings is refused, with both in the hint."""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from itertools import pairwise

from tasks.base.config.problems import InvalidConfigValue

_NUMBER = r"[0-9]{1,18}(?:\.[0-9]{1,9})?"
#: In much of Europe, 1.000 is a thousand.
_DECIMALS_OR_THOUSANDS = re.compile(r"([1-9][0-9]{0,2})\.([0-9]{3})")

_MINUTE, _HOUR, _DAY = 60, 3600, 86_400
#: A month and a year have their greatest length, so that nothing is kept or locked for less than the calendar's period.
_MONTH, _YEAR = 31 * _DAY, 366 * _DAY
_SECONDS_BY_UNIT = {
    name: Decimal(seconds)
    for seconds, names in (
        ("0.001", "ms"),
        (1, "s sec secs second seconds"),
        (_MINUTE, "m min mins minute minutes"),
        (_HOUR, "h hr hrs hour hours"),
        (_DAY, "d day days"),
        (7 * _DAY, "w wk wks week weeks"),
        (_MONTH, "mo mon mos month months"),
        (_YEAR, "y yr yrs year years"),
    )
    for name in names.split()
}
_DURATION_PART = re.compile(rf"({_NUMBER}) *([A-Za-z]{{1,7}})")
_DURATION = re.compile(rf"(?:{_DURATION_PART.pattern} *){{1,8}}")
#: Dates that far from today still exist in Python.
_MAX_YEARS = 1000

_SIZE = re.compile(rf"({_NUMBER}) *([KMGT]i?B?|B)?", re.IGNORECASE)


def parse_duration(text: str, *, is_retention: bool = False) -> timedelta:
    """Parse ``36h``, ``30 days`` or ``1h30m``.

    Args:
        is_retention: Whether it says how long something is kept. ``6m`` is then refused, since it may mean months.

    Raises:
        InvalidConfigValue: It is no duration, or has two meanings.
    """
    text = text.strip()
    examples = "`36h`, `30d`, `6mo` or `2y`" if is_retention else "`10s`, `30min`, `36h` or `14d`"
    if re.fullmatch(_NUMBER, text):
        raise InvalidConfigValue("a duration needs a unit", examples)
    parts = _DURATION_PART.findall(text) if _DURATION.fullmatch(text) else []
    units = [_SECONDS_BY_UNIT.get(unit.lower(), Decimal()) for _, unit in parts]
    if not units or not all(units):
        raise InvalidConfigValue("this is not a duration", examples)
    is_time_of_day = _HOUR in units or 1 in units  # next to hours or seconds, m means minutes
    unclear = {unit for _, unit in parts if unit == "M" or (is_retention and unit.lower() in ("m", "ms"))}
    if unclear and not is_time_of_day:
        hint = ", or ".join(_list_clear_spellings(parts, unclear)) or examples
        raise InvalidConfigValue(f"the unit {min(unclear)} can be read in two ways", hint)
    if any(larger <= smaller for larger, smaller in pairwise(units)):
        raise InvalidConfigValue("each unit comes once, and the largest first", examples)
    seconds = sum(_parse_number(number, examples) * unit for (number, _), unit in zip(parts, units, strict=True))
    if seconds > _MAX_YEARS * _YEAR:
        raise InvalidConfigValue(f"longer than {_MAX_YEARS} years", examples)
    return timedelta(seconds=float(seconds))


def _list_clear_spellings(parts: Sequence[tuple[str, str]], unclear_units: Collection[str]) -> Iterator[str]:
    """Yield the whole period in each meaning that is valid: a hint with only a part of it would shorten it."""
    for clear_unit, meaning in (("mo", "months"), ("min", "minutes")):
        text = "".join(number + (clear_unit if unit in unclear_units else unit) for number, unit in parts)
        with suppress(InvalidConfigValue):
            if parse_duration(text):
                yield f"`{text}` for {meaning}"


def format_duration_setting(duration: timedelta, units: str = "dhms") -> str:
    """Format a duration with the largest of ``units`` that gives a whole number, or else in milliseconds.

    Prometheus reads the result, and without the unit d, any program in Go does.
    """
    for unit in units:
        count, rest = divmod(duration, timedelta(seconds=int(_SECONDS_BY_UNIT[unit])))
        if not rest:
            return f"{count}{unit}"
    return f"{-(-duration // timedelta(milliseconds=1))}ms"


def parse_size(text: str) -> int:
    """Parse ``8GiB``, ``1.5 Gi``, ``10GB`` or a plain number into bytes.

    Raises:
        InvalidConfigValue: It is no size between 1 MiB and 1 TiB, or has two meanings.
    """
    examples = "`8GiB` or `512MiB`"
    match = _SIZE.fullmatch(text.strip())
    if not match:
        raise InvalidConfigValue("this is not a size", examples)
    number, unit = _parse_number(match[1], examples), (match[2] or "B").upper()
    exponent = "BKMGT".index(unit[0])
    binary, decimal = int(number * 1024**exponent), int(number * 1000**exponent)
    is_in_range = [2**20 <= size <= 2**40 for size in (decimal, binary)]
    if unit in ("K", "M", "G", "T") and any(is_in_range):
        choices = (f"`{number}{unit}B` (of 1000)", f"`{number}{unit}iB` (of 1024)")
        hint = " or ".join(choice for choice, is_valid in zip(choices, is_in_range, strict=True) if is_valid)
        raise InvalidConfigValue("this size can be read in two ways", hint)
    if not is_in_range["I" in unit]:
        raise InvalidConfigValue("out of range: 1MiB to 1TiB", examples)
    return binary if "I" in unit else decimal


def _parse_number(text: str, examples: str) -> Decimal:
    if _DECIMALS_OR_THOUSANDS.fullmatch(text):
        raise InvalidConfigValue(f"the point in {text} can mark decimals or thousands", f"a whole number: {examples}")
    return Decimal(text)
