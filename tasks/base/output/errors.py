"""Errors as blocks and as JSON, from their fields."""

from collections.abc import Iterator

from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Block, CommandLine, Headline, Text, Tone
from tasks.base.output.next_steps import render_steps
from tasks.base.output.report import FlowFailed, RenderOnly, Report, ReportPart
from tasks.errors import EtcdFlowsError, MultipleErrors


def render_error(error: EtcdFlowsError, label: str = "", tone: Tone = "error") -> Iterator[Block]:
    """Yield what failed, the current state, and what to do.

    Args:
        label: A word in front of the message, such as ``failed`` or ``warning``.
    """
    prefix = f"{label}: " if label else ""
    if isinstance(error, FlowFailed):
        yield from error.report.render()
    elif isinstance(error, MultipleErrors):
        yield Headline(prefix + error.title, tone)
        for cause in error.errors:
            yield from _render_cause(cause)
        yield from _render_next_steps(error, indent=0)
    else:
        yield Headline(prefix + error.summary, tone)
        yield from _render_next_steps(error, indent=2)


def _render_cause(error: EtcdFlowsError) -> Iterator[Block]:
    if isinstance(error, MultipleErrors):
        yield Text(Message("- ", error.title))
        for cause in error.errors:
            yield from _render_cause(cause)
    else:
        yield Text(Message("- ", error.summary))
    yield from _render_next_steps(error, indent=2)


def _render_next_steps(error: EtcdFlowsError, indent: int) -> Iterator[Block]:
    if error.state:
        yield Text(Message("state: ", error.state), indent=indent)
    if len(error.steps) + len(error.alternatives) > 1:
        yield Text("what to do:", indent=indent)
        yield from render_steps(error.steps, error.alternatives, indent + 2)
    elif error.remedy:
        yield Text(Message("what to do: ", error.remedy), indent=indent)
    yield CommandLine(error.command, "then run", indent=indent)


class ErrorDetails(ReportPart):
    """One error."""

    message: Wording
    """What failed, and why."""
    host: str | None
    state: Wording | None
    """The current state of the cluster."""
    remedy: Wording | None
    """What to correct."""
    command: Wording
    """Continues the work once that is corrected; empty if it is the same command."""

    @classmethod
    def from_error(cls, error: EtcdFlowsError) -> ErrorDetails:
        """Copy the fields of an error."""
        return cls(
            message=error.message, host=error.host, state=error.state, remedy=error.remedy, command=error.command
        )


class ErrorReport(Report):
    """Output of any command that failed."""

    error: str
    """Kind of the error, a class of tasks/errors.py."""
    errors: list[ErrorDetails]
    diagnosis: str
    """If the state of the cluster is the reason, the name of its diagnosis, as in `check-cluster`; otherwise empty."""
    exception: RenderOnly[EtcdFlowsError]

    @classmethod
    def from_error(cls, error: EtcdFlowsError) -> ErrorReport:
        """Describe an error. One that only groups others is listed itself only if it has a state or a remedy."""
        errors = list(error.errors) if isinstance(error, MultipleErrors) else []
        if error.state or error.remedy or not errors:
            errors.append(error)
        details = list(map(ErrorDetails.from_error, errors))
        return cls(error=type(error).__name__, errors=details, diagnosis=error.diagnosis, exception=error)

    @property
    def exit_code(self) -> int:
        """The exit code of the error."""
        return self.exception.exit_code

    def render(self) -> Iterator[Block]:
        """Yield the error, its state and what to do."""
        return render_error(self.exception, "failed")
