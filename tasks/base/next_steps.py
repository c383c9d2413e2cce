"""What an operator has to do, as data: the numbered steps of a piece of advice or of an error."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from tasks.base.messages import NO_COMMAND, Command, Message, Wording, join_messages

#: The kinds of steps, in the order in which they have to be done.
NextStepKind = Literal[
    "wait",  # until another run, or something else that ends by itself, has ended
    "bring-back",  # hosts that do not respond
    "stop",  # a process, or one of two clusters
    "connect",  # the members with each other
    "mount",
    "disk",  # make a data disk writable
    "space",  # free up disk space
    "store",  # bring a store back
    "fix",  # any other manual correction
    "review",  # find a cause that is unknown
    "new-machine",  # in the place of a lost host
    "choose",  # one of the alternatives
    "run",
    "join",  # a node, with the tool that manages the cluster
]


@dataclass(frozen=True)
class NextStep:
    """One thing that the operator has to do."""

    kind: NextStepKind
    """`run` needs only its command. With `choose`, a person has to pick one of the alternatives; with `review`, find
    a cause that is unknown. All other kinds are manual work that the text describes."""
    text: Wording
    """What to do, without the command."""
    command: Command = NO_COMMAND
    """Command of etcd-flows; empty if there is none."""
    members: tuple[str, ...] = ()
    """Names of the members on whose hosts the manual work is done."""


def run_step(text: Wording, command: Command) -> NextStep:
    """Return a step that needs nothing but its command."""
    return NextStep("run", text, command)


def label_steps(steps: Sequence[NextStep], alternatives: Sequence[NextStep]) -> list[tuple[str, NextStep]]:
    """Return each step with its number, ``1.``, and then each alternative with ``Or:``; choices have ``a)``."""
    labelled_steps = [(f"{number}.", step) for number, step in enumerate(steps, 1)]
    is_choice = any(step.kind == "choose" for step in steps)
    for index, alternative in enumerate(alternatives):
        labelled_steps.append((f"{chr(ord('a') + index)})" if is_choice else "Or:", alternative))
    return labelled_steps


def format_steps(steps: Sequence[NextStep], alternatives: Sequence[NextStep] = ()) -> Message:
    """Format steps as one line, for logs, events and JSON. A command is in backticks, unless the line ends after it."""
    labelled_steps = label_steps(steps, alternatives)
    sentences = []
    for position, (label, step) in enumerate(labelled_steps, 1):
        sentence = Message(f"{label} ", step.text) if len(labelled_steps) > 1 else Message(step.text)
        if step.command:
            sentence += Message(": ", step.command if position == len(labelled_steps) else step.command.in_backticks)
        sentences.append(sentence)
    return join_messages(". ", sentences)
