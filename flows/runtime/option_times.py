"""The times in a flow's options. They are checked before the flow starts, on the machine where they were typed."""

from collections.abc import Iterator

from flows.declarations.options import FlowOptions
from tasks.base.config.times import check_time_has_zone, looks_like_time, parse_past_time
from tasks.errors import InputError

_SELECTOR_OPTIONS = ("snapshot", "snapshots", "from_snapshot")


def check_option_times(options: FlowOptions, *, is_deployed: bool) -> None:
    """Refuse times that are invalid, in the future, or can mean two things. Other mistakes are left to the flow.

    Args:
        is_deployed: Whether they come from a form or the API. The worker's zone says nothing about that of their
            author, and Prefect's UI shows its own times in the browser's zone.

    Raises:
        InputError: There is such a time. The remedy has the whole value of the option.
    """
    for text, template in (*_list_undo_times(getattr(options, "undo", "")), *_list_selector_times(options)):
        if is_deployed:
            check_time_has_zone(text, template)
        parse_past_time(text, template=template)


def _list_undo_times(undo: str) -> Iterator[tuple[str, str]]:
    """Each time of ``FIRST..LAST``, and the value with braces in its place."""
    first, dots, last = undo.replace("{", "").replace("}", "").partition("..")
    if looks_like_time(first):
        yield first, f"{{}}{dots}{last}"
    if looks_like_time(last):
        yield last, f"{first}..{{}}"


def _list_selector_times(options: FlowOptions) -> Iterator[tuple[str, str]]:
    for name in _SELECTOR_OPTIONS:
        value = getattr(options, name, ())
        for selector in (value,) if isinstance(value, str) else value:
            word, _, text = selector.partition(" ")
            if looks_like_time(selector):
                raise InputError(
                    f"{selector!r} is a time, which can select a snapshot in two ways",
                    remedy=f"for the snapshot that is listed with this time, give its id; otherwise, write 'before "
                    f"{selector}' for the last snapshot before it, or 'at {selector}' for the state at that time",
                )
            if word == "before" or (word == "at" and not text.lstrip().startswith("revision")):
                yield text, f"{word} {{}}"
