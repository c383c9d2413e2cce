"""Plans as text, Markdown and JSON."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated, TypedDict

from tasks.output.artifacts import artifact_key, publish_markdown
from tasks.output.progress import emit
from tasks.output.tables import join_markdown, markdown_bullets, markdown_code
from tasks.output.units import format_host_names, plural
from tasks.plans import render
from tasks.plans.model import Phase, Plan


def as_text(plan: Plan) -> str:
    """The plan for a terminal: steps, hosts, reasons and changes."""
    if plan.empty:
        return "\n".join([f"{plan.cluster}: nothing to do.", *notes(plan)])
    count = f"{plural(len(plan.steps), 'step')} on {plural(len(plan.hosts), 'host')}"
    lines = [f"{plan.flow} {plan.cluster}: {count} (plan {plan.digest[:12]})", *notes(plan)]
    for number, phase in enumerate(plan.phases, 1):
        together = _in_parallel(phase)
        lines.append(f"{number}. {phase.name}" + (f"  [{len(phase.hosts)} hosts in parallel]" if together else ""))
        alike: dict[tuple[str, str, tuple[str, ...]], list[str]] = {}
        for step in phase.steps:
            alike.setdefault((step.summary, step.why, tuple(step.changes)), []).append(step.host)
        for (summary, why, changes), names in alike.items():
            lines.append(f"   {format_host_names(names)}: {summary}" + (f"  ({why})" if why else ""))
            lines += [f"      {change}" for change in changes]
        if phase.undo:
            lines.append("   if it does not become healthy, its previous settings are restored and the run stops")
    return "\n".join(lines)


def _in_parallel(phase: Phase) -> bool:
    """Whether several hosts work at the same time; hooks, for example, run one after the other."""
    return len(phase.labels) > 1


def notes(plan: Plan) -> list[str]:
    """The plan's notes, one line each."""
    return [f"note: {note}" for note in plan.notes]


def as_markdown(plan: Plan, place: str = "host") -> str:
    """The plan for Prefect's artifact view. It uses lists, since their lines wrap."""
    head = f"# {plan.flow} {plan.cluster}"
    if plan.empty:
        return join_markdown(head, "Nothing to do.", markdown_bullets(plan.notes))
    count = f"{plural(len(plan.steps), 'step')} on {plural(len(plan.hosts), place)}."
    phases = [part for number, phase in enumerate(plan.phases, 1) for part in _phase(number, phase, place)]
    return join_markdown(
        head, count, markdown_bullets(plan.notes), *phases, f"Plan digest {markdown_code(plan.digest)}"
    )


def _phase(number: int, phase: Phase, place: str) -> Iterator[str]:
    count = len(phase.hosts)
    yield f"## {number}. {phase.name}" + (f" ({plural(count, place)} in parallel)" if _in_parallel(phase) else "")
    alike: dict[tuple[tuple[str, str, tuple[str, ...]], ...], list[str]] = {}
    for host in phase.hosts:
        todo = tuple((step.summary, step.why, tuple(step.changes)) for step in phase.steps_on(host))
        alike.setdefault(todo, []).append(host)
    for todo, names in alike.items():
        yield "\n".join(_of_hosts(format_host_names(names), todo))
    if phase.undo:
        yield "If it does not become healthy, its previous settings are restored and the run stops."


def _of_hosts(names: str, todo: Sequence[tuple[str, str, tuple[str, ...]]]) -> Iterator[str]:
    """The steps for hosts that all have the same steps."""
    alone = len(todo) == 1
    if not alone:
        yield f"* **{names}**"
    for number, (summary, why, changes) in enumerate(todo, 1):
        yield (f"* **{names}**: " if alone else f"  {number}. ") + summary + (f" *({why})*" if why else "")
        yield from (f"{'  ' if alone else '     '}* {markdown_code(change)}" for change in changes)


class TimelineJson(TypedDict):
    """How long a phase took."""

    phase: str
    seconds: float


class StepJson(TypedDict):
    """A step of a plan for ``--json``."""

    host: str
    name: str
    summary: str
    why: str
    changes: list[str]


class PhaseJson(TypedDict):
    """Steps that run in parallel on different hosts."""

    name: str
    steps: list[StepJson]


class PlanJson(TypedDict):
    """A plan for ``--json``."""

    flow: str
    cluster: str
    digest: Annotated[str, "Plans with the same digest do the same."]
    empty: Annotated[bool, "Whether there is nothing to do."]
    notes: list[str]
    phases: list[PhaseJson]


def publish_plan(plan: Plan, place: str = "host") -> None:
    """Publish the plan as an artifact of the run, and log a one-line summary."""
    text, key = render.as_markdown(plan, place), artifact_key(f"{plan.flow}-plan", plan.cluster)
    publish_markdown(key, text, f"Plan of {plan.flow}")
    if not plan.empty:
        places = plural(len(plan.hosts), place)
        emit("info", f"plan {plan.digest[:12]}: {plural(len(plan.steps), 'step')} on {places}")
