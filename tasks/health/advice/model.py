"""A piece of advice, as data: a diagnosis, a headline, what was observed, and the steps to take."""

from dataclasses import dataclass, replace
from typing import get_args

from tasks.base.messages import NO_COMMAND, Command, Message, Wording, join_messages
from tasks.base.next_steps import NextStep, NextStepKind, format_steps
from tasks.errors import Refused

#: Name of the diagnosis of a cluster that needs nothing.
HEALTHY = "healthy"


@dataclass(frozen=True)
class Advice:
    """The state of a cluster, and what to do about it.

    Args:
        headline: The state in one short sentence, without an instruction.
        steps: The steps, in the order in which they are done. At most one is of the kind ``run``.
        members: Names of the members that it is about.
        alternatives: What a person may do instead; the text of each says when.
        details: What logs, hosts and stores show, one line each. They are shown before the steps.
        stake: What the state means for clients and their data; empty if the headline says all that is known.
        remedies: The remedies of errors that its steps quote among other words, so that no further step repeats one.
        diagnosis: Name of the row of :data:`tasks.health.advice.diagnoses.DIAGNOSES` that it comes from.
    """

    headline: Wording
    steps: tuple[NextStep, ...] = ()
    members: tuple[str, ...] = ()
    alternatives: tuple[NextStep, ...] = ()
    details: tuple[Wording, ...] = ()
    stake: str = ""
    diagnosis: str = ""
    remedies: frozenset[str] = frozenset()

    @property
    def is_healthy(self) -> bool:
        """Whether nothing has to be done about the members and their data."""
        return self.diagnosis == HEALTHY

    @property
    def command(self) -> Command:
        """The command in the steps; empty if they are manual work, or a choice."""
        return next((step.command for step in reversed(self.steps) if step.command), NO_COMMAND)

    @property
    def flow(self) -> str:
        """Name of the flow that the command runs; empty if there is no command."""
        return self.command.name

    @property
    def flows(self) -> set[str]:
        """Names of the flows that the steps and the alternatives run."""
        return {step.command.name for step in (*self.steps, *self.alternatives) if step.command}

    @property
    def step_kinds(self) -> set[NextStepKind]:
        """The kinds of its steps."""
        return {step.kind for step in self.steps}

    @property
    def summary(self) -> Message:
        """Headline and details in one line, without a full stop."""
        return join_messages(". ", (line.rstrip(".") for line in (self.headline, *self.details)))

    @property
    def text(self) -> Message:
        """Everything in one line, for events."""
        if not self.steps:
            return self.summary
        return Message(self.summary, ". What to do: ", format_steps(self.steps, self.alternatives))

    def with_steps(self, *steps: NextStep) -> Advice:
        """Return the advice with further steps, each in the place that its kind has in the order of all kinds.

        Within a kind, commands come first: the backup of data that is only in a process precedes any stop by hand.
        """
        order = get_args(NextStepKind)
        all_steps = list(dict.fromkeys((*steps, *self.steps)))
        all_steps.sort(key=lambda step: (order.index(step.kind), not step.command))
        return replace(self, steps=tuple(all_steps))

    def with_alternatives(self, *alternatives: NextStep) -> Advice:
        """Return the advice with further alternatives, except those whose command it already has."""
        commands = {step.command for step in (*self.steps, *self.alternatives) if step.command}
        added = [alternative for alternative in alternatives if alternative.command not in commands]
        return replace(self, alternatives=(*self.alternatives, *added))

    def with_remedies(self, *remedies: Wording | None) -> Advice:
        """Return the advice with the note that its steps quote these remedies."""
        return replace(self, remedies=self.remedies.union(map(str, filter(None, remedies))))

    def with_details(self, *lines: Wording) -> Advice:
        """Return the advice with further lines of details."""
        return replace(self, details=tuple(dict.fromkeys((*self.details, *lines))))

    def to_error(self, state: str = "nothing was changed") -> Refused:
        """Return the advice as a refusal, for a command that must not continue."""
        refusal = Refused(self.summary, state=state).with_steps(self.steps, self.alternatives)
        refusal.diagnosis = self.diagnosis
        return refusal
