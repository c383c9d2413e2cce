"""Showing plans. There is one rendering, to blocks; the terminal's text and the artifact are formatted from it."""

from collections.abc import Iterator
from typing import NamedTuple

from tasks.base.host_names import format_host_names
from tasks.base.messages import Message, Wording
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.blocks import Block, Headline, Notes, Text, Verbatim
from tasks.base.output.progress import emit_blocks
from tasks.base.output.units import plural
from tasks.machines.plans.diagram import format_mermaid
from tasks.machines.plans.model import Phase, Plan, Stage


def render_plan(plan: Plan, place: str = "host") -> Iterator[Block]:
    """Yield the plan for a terminal, which shows the end of a long output: its steps, then its notes and its cost.

    Args:
        place: What the steps are applied to: ``host`` or ``store``.
    """
    if plan.empty:
        yield from render_plan_opening(plan, place)
        return
    if not plan.summary:
        yield _render_step_count(plan, place)
    yield from render_plan_steps(plan, place)
    if plan.notes or plan.summary:
        yield Text("")
    yield Notes(plan.notes, label="note")
    yield from render_plan_cost(plan)


def render_plan_page(plan: Plan, place: str = "host") -> Iterator[Block]:
    """Yield the plan for a page, which shows its top first. For ``place``, see :func:`render_plan`."""
    yield from render_plan_opening(plan, place)
    yield from render_plan_steps(plan, place)


def render_plan_opening(plan: Plan, place: str = "host") -> Iterator[Block]:
    """Yield the headline and the notes: what a run shows before its phases. For ``place``, see :func:`render_plan`."""
    if plan.empty:
        reason = ": the hosts match the cluster file" if plan.flow == "bootstrap-cluster" else ""
        yield Headline(f"{plan.cluster}: nothing to do{reason}.")
        yield Notes(plan.notes, label="note")
        return
    if plan.summary:
        yield from render_plan_cost(plan)
    else:
        yield _render_step_count(plan, place)
    yield Notes(plan.notes, label="note")


def render_plan_steps(plan: Plan, place: str = "host") -> Iterator[Block]:
    """Yield the stages with their phases and steps. For ``place``, see :func:`render_plan`."""
    if plan.summary:
        yield Notes(plan.summary.details, label="note")
        yield _render_step_count(plan, place)
    first_number = 1
    for stage in plan.stages:
        yield from _render_stage(stage, first_number, place)
        first_number += len(stage.phases)


def render_plan_cost(plan: Plan) -> Iterator[Block]:
    """Yield what the plan costs; nothing if it has no summary."""
    if plan.summary:
        yield Headline(plan.summary.headline)
        yield plan.summary.lines


def _render_step_count(plan: Plan, place: str) -> Headline:
    steps = plural(len(plan.steps), "step")
    if plan.hosts:
        steps += f" on {plural(len(plan.hosts), place)}"
    return Headline(f"{plan.flow} {plan.cluster}: {steps} (plan {plan.digest[:12]})")


def _render_stage(stage: Stage, first_number: int, place: str) -> Iterator[Block]:
    if stage.title:
        yield Headline(stage.title)
    for number, phase in enumerate(stage.phases, first_number):
        yield from _render_phase(f"{number}. {phase.name}", phase, place)
        if phase.meanwhile:
            yield from _render_phase(f"   meanwhile: {phase.meanwhile.name}", phase.meanwhile, place)
    if stage.on_failure:
        last_number = first_number + len(stage.phases) - 1
        scope = f"  (phases {first_number} to {last_number})" if last_number > first_number else ""
        yield Text(f"if this fails: {stage.on_failure.summary}{scope}", indent=2)


class _StepText(NamedTuple):
    """What is shown of a step. Hosts whose steps read the same share one line."""

    summary: str
    why: Wording
    changes: tuple[str, ...]


def _render_phase(title: str, phase: Phase, place: str) -> Iterator[Block]:
    if len(phase.labels) > 1:  # not for hooks, for example: they have several hosts, but run one after the other
        title += f"  [{plural(len(phase.hosts), place)} in parallel]"
    hosts_by_text = dict[_StepText, list[str]]()
    for step in phase.steps:
        hosts = hosts_by_text.setdefault(_StepText(step.summary, step.why, tuple(step.changes)), [])
        if step.host:
            hosts.append(step.host)
    lines = list[Wording]()
    for text, hosts in hosts_by_text.items():
        prefix = f"{format_host_names(hosts)}: " if hosts else ""
        reason = Message("  (", text.why, ")") if text.why else ""
        lines.append(Message(f"{prefix}{text.summary}", reason))
        if text.changes:  # no items of the list: Markdown would take their + and - for bullets
            yield _list_steps(title, lines)
            yield Verbatim("\n".join(f"     {change}" for change in text.changes))
            title, lines = "", []
    yield _list_steps(title, lines)
    if phase.undo:
        yield Text("if it does not become healthy, its previous settings are restored and the run stops", indent=2)


def _list_steps(title: str, lines: list[Wording]) -> Notes:
    """Lines below a phase's title; without a title, they continue the previous list, and are indented like it."""
    if title:
        return Notes(lines, title)
    return Notes([Message("  ", line) for line in lines])


def announce_plan(plan: Plan) -> None:
    """Show a plan that is about to be applied: its opening to everyone, and its steps in logs."""
    emit_blocks("info", render_plan_opening(plan))
    emit_blocks("detail", render_plan_steps(plan))


def publish_plan(plan: Plan, place: str = "host") -> None:
    """Publish the plan and its diagram as an artifact of the run."""
    blocks = list(render_plan_page(plan, place))
    if not plan.empty:
        blocks.append(Verbatim(format_mermaid(plan), "mermaid"))
    publish_blocks(f"{plan.flow}-plan", plan.cluster, blocks, f"Plan of {plan.flow}")
