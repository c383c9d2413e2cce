"""The times in a flow's options. They are checked before the flow starts, on the machine where they were typed."""

from __future__ import annotations

from collections.abc import Iterator

from flows.declarations.options import FlowOptions
from tasks.base.config.times import check_time_has_zone, looks_like_time, parse_past_time

_SELECTOR_OPTIONS = ("snapshot", "snapshots", "from_snapshot")


def check_option_times(options: FlowOptions, *, is_deployed: bool) -> None:
    """Refuse times that are in the future, or can mean two things. Other mistakes are left to the flow.

    Args:
        is_deployed: Whether they come from a form or the API. The worker's zone says nothing about that of their
            author, and Prefect's UI shows its own times in the browser's zone.

    Raises:
        InputError: There is such a time.
    """
    for text in filter(looks_like_time, _list_possible_times(options)):
        if is_deployed:
            check_time_has_zone(text)
        parse_past_time(text)


def _list_possible_times(options: FlowOptions) -> Iterator[str]:
    yield from getattr(options, "undo", "").split("..")
    for name in _SELECTOR_OPTIONS:
        value = getattr(options, name, ())
        for selector in (value,) if isinstance(value, str) else value:
            word, _, text = selector.partition(" ")
            if word in ("at", "before"):
                yield text
