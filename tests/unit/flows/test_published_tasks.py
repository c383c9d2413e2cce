"""What `flows.prefect_tasks` offers to users' own flows."""

import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import Any

from prefect import Task
from prefect.utilities.collections import visit_collection

from flows import prefect_tasks, reports
from tasks.base.output.report import ReportPart

PAGE = Path(__file__).parents[3] / "docs/prefect.md"


def format_call(name: str, task: Task[..., object]) -> str:
    parameters = inspect.signature(task.fn).parameters.values()
    words = (str(parameter.replace(annotation=parameter.empty)).replace("'", '"') for parameter in parameters)
    return f"{name}({', '.join(words)})"


def test_the_page_lists_exactly_the_published_tasks_with_their_parameters() -> None:
    calls = {format_call(name, task) for name, task in vars(prefect_tasks).items() if isinstance(task, Task)}
    assert calls == set(re.findall(r"^\| `(\w+\(.*\))` \|", PAGE.read_text(), re.MULTILINE))
    assert len(calls) == 7


def iter_subclasses(base: type[ReportPart]) -> Iterator[type[ReportPart]]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from iter_subclasses(subclass)


def test_prefect_can_look_into_every_report_that_a_flow_returns() -> None:
    """With a field named ``keys``, a drill that had passed ended as failed."""
    for module in iter_modules(reports.__path__, "flows.reports."):
        import_module(module.name)
    models = [model for model in iter_subclasses(ReportPart) if not model.__module__.startswith("deployments.")]
    assert len(models) > 20
    for model in models:
        fields: dict[str, Any] = dict.fromkeys(model.model_fields, 0)
        visit_collection(model.model_construct(**fields), lambda value: value)
