"""The outline of a plan, as tests compare it."""

from tasks.machines.plans.model import Phase, Plan


def outline_phase(phase: Phase) -> str:
    """Return the phase's task and hosts, such as ``stop-member etcd-01 etcd-02``; ``&`` joins a parallel phase."""
    text = " ".join((phase.task, *phase.hosts))
    return f"{text} & {outline_phase(phase.meanwhile)}" if phase.meanwhile else text


def outline_plan(plan: Plan) -> list[str]:
    """Return one line per phase, and an additional line after each stage that has a recovery."""
    lines = []
    for stage in plan.stages:
        lines += [outline_phase(phase) for phase in stage.phases]
        if stage.on_failure:
            lines.append(f"-- on failure: {stage.on_failure.summary}")
    return lines


def list_task_names(plan: Plan) -> list[str]:
    """The name of the task of each phase, in order."""
    return [phase.task for phase in plan.phases]
