"""Format sizes, times and counts for people."""

from datetime import UTC, datetime


def format_size(count: float) -> str:
    """Bytes in binary units: ``size(1536) == '1.5 KiB'``."""
    value = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(value) < 1024:
            return f"{value:.0f} {unit}" if unit == "B" or value >= 100 else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} TiB"


def format_duration(seconds: float) -> str:
    """Seconds in the two largest units: ``duration(3700) == '1 h 1 min'``."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    parts = []
    for label, length in (("d", 86400), ("h", 3600), ("min", 60), ("s", 1)):
        count, whole = divmod(whole, length)
        if count:
            parts.append(f"{count} {label}")
    return " ".join(parts[:2])


def format_time(moment: datetime | float) -> str:
    """A time, or a Unix time, to the second: ``2026-11-24 14:30:00 UTC``."""
    if not isinstance(moment, datetime):
        moment = datetime.fromtimestamp(moment, UTC)
    return f"{moment:%Y-%m-%d %H:%M:%S} UTC"


def format_date(unix_time: float) -> str:
    """The day of a Unix time, in UTC: ``2026-11-24``."""
    return f"{datetime.fromtimestamp(unix_time, UTC):%Y-%m-%d}"


def format_age(seconds: float) -> str:
    """An age without unnecessary precision: ``age(7201) == '2 h'``.

    Not for the time since an event in anything that a flow reports: Prefect stores that, and it is read much later.
    """
    if seconds < 0:
        return "in the future"
    if seconds < 60:
        return f"{seconds:.0f} s"
    fine = 3600 if seconds >= 86400 else 60
    return format_duration(seconds // fine * fine)


def replace_unprintable(text: str) -> str:
    """Replace unprintable characters in text of unknown origin, which could move the cursor or change colors."""
    return "".join(character if character.isprintable() else "\ufffd" for character in text)


def plural(count: int, noun: str) -> str:
    """A count with its noun: ``plural(2, 'host') == '2 hosts'``."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def describe_revisions(first: int, last: int) -> str:
    """Return ``revision 7``, or ``revisions 7 to 9``."""
    return f"revision {last}" if first == last else f"revisions {first} to {last}"
