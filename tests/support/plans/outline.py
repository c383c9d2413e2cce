"""The outline of a plan, as tests compare it."""

from __future__ import annotations

from tasks.plans.model import Phase, Plan


def outline_phase(phase: Phase) -> str:
    """The phase's task and hosts: ``stop-member etcd-01 etcd-02``; ``&`` joins one that runs at the same time."""
    text = " ".join((phase.task, *phase.hosts))
    return f"{text} & {outline_phase(phase.meanwhile)}" if phase.meanwhile else text


def outline_plan(plan: Plan) -> list[str]:
    """One line per phase; the last phase of a stage that has a recovery is followed by a line about that."""
    lines = []
    for stage in plan.stages:
        lines += [outline_phase(phase) for phase in stage.phases]
        if stage.on_failure:
            lines.append(f"-- on failure: {stage.on_failure.summary}")
    return lines
