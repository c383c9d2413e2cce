"""What a handover does only after the operator has seen it and agreed."""

import difflib
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from deployments.cli.output import print_blocks
from tasks.base.messages import Message, Options
from tasks.base.output.blocks import Block, Text, Verbatim
from tasks.base.output.units import replace_unprintable
from tasks.errors import Refused


@dataclass
class Proposal:
    """The sentences and the lines of a diff that ask for one cluster's confirmation; empty if it needs none."""

    blocks: list[Block] = field(default_factory=list)

    def add(self, sentence: str) -> None:
        """Add a sentence."""
        self.blocks.append(Text(sentence))

    def add_diff(self, old: str, new: str, old_name: str | Path, new_name: str | Path) -> None:
        """Add the differences between two cluster files."""
        self.blocks += _render_diff(old, new, str(old_name), str(new_name))


def _render_diff(old: str, new: str, old_name: str, new_name: str) -> Iterator[Block]:
    for line in difflib.unified_diff(old.splitlines(), new.splitlines(), old_name, new_name, n=2, lineterm=""):
        yield Verbatim(replace_unprintable(line))


@dataclass(frozen=True)
class Confirmation:
    """The options of the command.

    Args:
        names: The clusters for which all is confirmed in advance, and machines that are lost.
    """

    names: tuple[str, ...]
    plan_only: bool

    def show(self, proposal: Proposal) -> None:
        """Print a proposal."""
        print_blocks(proposal.blocks, stderr=not self.plan_only)

    def ask(self, cluster_name: str, proposal: Proposal) -> bool:
        """Return whether a proposal, which was shown, is confirmed; false only for a plan.

        Raises:
            Refused: It is not.
        """
        if not proposal.blocks or cluster_name in self.names:
            return True
        if self.plan_only:
            return False
        if _read_answer(f"To go on, type the cluster's name, {cluster_name}: ") == cluster_name:
            return True
        raise Refused(
            f"the changes of {cluster_name} above need a confirmation",
            state="nothing was changed",
            remedy=Message("if they are right, run this again with ", Options("--confirm", cluster_name)),
        )


def _read_answer(question: str) -> str:
    """Empty without a terminal. Standard input may have been used to pass the environment."""
    if not sys.stderr.isatty():
        return ""
    try:
        with Path("/dev/tty").open(errors="replace") as terminal:
            print(question, end="", file=sys.stderr, flush=True)
            return terminal.readline().strip()
    except OSError:
        return ""
