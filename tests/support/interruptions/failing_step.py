"""Making one step of a flow fail, in this process."""

from collections.abc import Iterator
from contextlib import contextmanager

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.errors import CommandFailed, EtcdFlowsError


@contextmanager
def failing_step(point: str, error_class: type[EtcdFlowsError] = CommandFailed) -> Iterator[list[ProgressEvent]]:
    """Raise an error when a step first starts, and yield the list of all events. Fails if the step never starts.

    Args:
        point: ``HOST/STEP``, or ``STEP`` for the first host that gets there or a step of the whole cluster.
    """
    events, failed_steps = list[ProgressEvent](), list[ProgressEvent]()

    def fail_once(event: ProgressEvent) -> None:
        events.append(event)
        if not failed_steps and event.kind == "start" and point in (event.step, f"{event.host}/{event.step}"):
            failed_steps.append(event)
            raise error_class("injected failure", host=event.host)

    with subscribe_to_progress(fail_once):
        yield events
    assert failed_steps, f"the run has no step {point}"
