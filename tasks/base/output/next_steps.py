"""The steps that an operator has to take, as blocks."""

from collections.abc import Iterator, Sequence

from tasks.base.messages import Message
from tasks.base.next_steps import NextStep, label_steps
from tasks.base.output.blocks import Block, CommandLine, Text
from tasks.errors import to_single_line


def render_steps(steps: Sequence[NextStep], alternatives: Sequence[NextStep], indent: int) -> Iterator[Block]:
    """Yield one numbered line for each step, and then one for each alternative.

    Args:
        indent: Spaces in front of each line.
    """
    for label, step in label_steps(steps, alternatives):
        text = Message(f"{label} ", to_single_line(step.text))
        yield CommandLine(step.command, text, indent) if step.command else Text(text, indent=indent)
