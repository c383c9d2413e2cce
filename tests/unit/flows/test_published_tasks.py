"""What `flows.for_prefect` offers to users' own flows."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

from prefect import Task

from flows import for_prefect

PAGE = Path(__file__).parents[3] / "docs/prefect.md"


def format_call(name: str, task: Task[..., object]) -> str:
    parameters = inspect.signature(task.fn).parameters.values()
    words = (str(parameter.replace(annotation=parameter.empty)).replace("'", '"') for parameter in parameters)
    return f"{name}({', '.join(words)})"


def test_the_page_lists_exactly_the_published_tasks_with_their_parameters() -> None:
    published = {name: getattr(for_prefect, name) for name in dir(for_prefect)}
    calls = {format_call(name, task) for name, task in published.items() if isinstance(task, Task)}
    assert calls == set(re.findall(r"^\| `(\w+\(.*\))` \|", PAGE.read_text(), re.MULTILINE))
    assert len(calls) == 7
