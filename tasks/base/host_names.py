"""Format lists of host names for messages."""

import re
from collections.abc import Iterable


def format_host_names(names: Iterable[str]) -> str:
    """Join host names. Consecutive numbers are folded: ``db-01``, ``db-02`` and ``db-03`` become ``db-01..03``."""
    runs = list[list[str]]()
    for name in names:
        if not runs or _next_host_name(runs[-1][-1]) != name:
            runs.append([])
        runs[-1].append(name)
    return ", ".join(_fold_names(run) for run in runs)


def _next_host_name(name: str) -> str:
    stem, number = _split_number(name)
    return f"{stem}{int(number) + 1:0{len(number)}}" if number else ""


def _fold_names(run: list[str]) -> str:
    return f"{run[0]}..{_split_number(run[-1])[1]}" if len(run) > 2 else ", ".join(run)


def _split_number(name: str) -> tuple[str, str]:
    """The name without its number, and that number."""
    number = re.sub(r".*\D", "", name)
    return name.removesuffix(number), number
