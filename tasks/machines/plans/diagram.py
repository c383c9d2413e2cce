"""A plan as a Mermaid flowchart, for its artifact and for the docs. Its nodes are the task runs in Prefect's graph."""

import itertools
import re
from collections.abc import Iterator

from tasks.machines.plans.model import Phase, Plan, Stage


def format_mermaid(plan: Plan) -> str:
    """Return the source of the flowchart: one row per phase, and a box around each stage that has a title."""
    node_ids = (f"n{number}" for number in itertools.count(1))
    lines, rows = ["flowchart TD"], list[list[str]]()
    for stage_number, stage in enumerate(plan.stages, 1):
        node_lines = []
        for phase in stage.phases:
            nodes = {next(node_ids): label for label in _labels(phase)}
            node_lines += [f"{node_id}[{_quote(label)}]" for node_id, label in nodes.items()]
            rows.append(list(nodes))
        lines += _format_stage(f"s{stage_number}", stage, node_lines)
    for before, after in itertools.pairwise(rows):
        # Between two parallel phases, one junction stands for the edges from each task to each.
        arrow = f"--- {next(node_ids)}(( )) -->" if len(before) > 1 and len(after) > 1 else "-->"
        lines.append(f"  {' & '.join(before)} {arrow} {' & '.join(after)}")
    return "\n".join(lines)


def _labels(phase: Phase) -> tuple[str, ...]:
    return (*phase.labels, *(phase.meanwhile.labels if phase.meanwhile else ()))


def _format_stage(stage_id: str, stage: Stage, node_lines: list[str]) -> Iterator[str]:
    if not stage.title:
        yield from (f"  {line}" for line in node_lines)
        return
    yield f"  subgraph {stage_id} [{_quote(stage.title)}]"
    yield from (f"    {line}" for line in node_lines)
    yield "  end"


def _quote(text: str) -> str:
    """Quote a text; characters that Mermaid or HTML could interpret become entity codes."""
    return '"' + re.sub(r"[^\w .,:-]", lambda match: f"#{ord(match[0])};", text) + '"'
