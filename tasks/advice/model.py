"""A piece of advice, as data: a headline, what was reported, and the steps to take."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, get_args

from tasks.errors import Refused
from tasks.messages import NO_COMMAND, Command, Message, join_messages
from tasks.next_steps import NextStep, NextStepKind, format_steps

AdvisedAction = Literal[
    "none",  # the cluster is healthy
    "wait",  # until another run has ended
    "fix",  # needs a manual correction
    "mount",
    "disk",  # a data disk is read-only or full
    "connect",  # connections between members are blocked
    "start",
    "finish",  # a restore, whose members already serve
    "repair",  # etcd runs, but does not serve
    "respond",  # hosts have to be brought back
    "replace",
    "restore",
    "choose",  # between the cluster's data and data that it lacks
    "bootstrap",
]


@dataclass(frozen=True)
class Advice:
    """The state of a cluster, and what to do about it.

    Args:
        headline: The state in one short sentence, without an instruction.
        steps: In the order in which they are done. Only the last one runs a flow.
        members: Names of the members that it is about.
        alternatives: What a person may do instead; the text of each says when.
        details: What logs, hosts, stores and failed runs have reported, one line each. They are shown before the steps.
    """

    action: AdvisedAction
    headline: str | Message
    steps: tuple[NextStep, ...] = ()
    members: tuple[str, ...] = ()
    alternatives: tuple[NextStep, ...] = ()
    details: tuple[str | Message, ...] = ()

    @property
    def command(self) -> Command:
        """The command of the last step; empty if that is manual work, or a choice."""
        return self.steps[-1].command if self.steps else NO_COMMAND

    @property
    def flow(self) -> str:
        """Name of the flow that the command runs; empty if there is no command."""
        return self.command.name

    @property
    def flows(self) -> set[str]:
        """Names of the flows that the steps and the alternatives run."""
        return {step.command.name for step in (*self.steps, *self.alternatives) if step.command}

    @property
    def summary(self) -> Message:
        """Headline and details in one line, without a full stop."""
        return join_messages(". ", (line.rstrip(".") for line in (self.headline, *self.details)))

    @property
    def text(self) -> Message:
        """Everything in one line, for events and the overview page."""
        if not self.steps:
            return self.summary
        return Message(self.summary, ". What to do: ", format_steps(self.steps, self.alternatives))

    def with_steps(self, *steps: NextStep) -> Advice:
        """Return the advice with further steps, each in the place that its kind has in the order of all kinds."""
        order = get_args(NextStepKind)
        all_steps = sorted(dict.fromkeys((*steps, *self.steps)), key=lambda step: order.index(step.kind))
        return replace(self, steps=tuple(all_steps))

    def with_remedy(self, remedy: str | Message | None, members: tuple[str, ...] = (), task: str = "") -> Advice:
        """Return the advice with a manual step for the remedy of an error or a finding.

        Args:
            members: Names of the members that the remedy is for.
            task: What the remedy achieves, as an instruction; without either of the two, there is no step.
        """
        text = join_messages(": ", (part for part in (task, remedy) if part))
        return self.with_steps(NextStep("fix", text, members=members)) if text else self

    def with_alternatives(self, *alternatives: NextStep) -> Advice:
        """Return the advice with further alternatives, except those whose command it already has."""
        commands = {step.command for step in (*self.steps, *self.alternatives) if step.command}
        added = [alternative for alternative in alternatives if alternative.command not in commands]
        return replace(self, alternatives=(*self.alternatives, *added))

    def with_details(self, *lines: str | Message) -> Advice:
        """Return the advice with further lines of details."""
        return replace(self, details=tuple(dict.fromkeys((*self.details, *lines))))

    def to_error(self, state: str = "nothing was changed") -> Refused:
        """Return the advice as a refusal, for a command that must not continue."""
        return Refused(self.summary, state=state).with_steps(self.steps, self.alternatives)
