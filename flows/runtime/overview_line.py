"""The line of one cluster on the overview page, which runs publish in parts."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import datetime
from typing import Literal
from uuid import UUID

from pydantic import BaseModel

from tasks.base.output.blocks import Block
from tasks.base.output.promises import PromiseName, PromiseState

#: The subject of a part. A run that changes one publishes that part again when it ends.
LineSubject = Literal["members", "backups"]


class LinePart(BaseModel, frozen=True, defer_build=True):
    """What a run has observed about a cluster's members or backups, for the overview page."""

    cluster: str
    subject: LineSubject
    run: str
    """Id of the run; empty for a command that is no flow."""
    observed: datetime
    """When it began to read this."""
    state: str
    """The state in a few words."""
    attention: str = ""
    """What needs attention, in Markdown."""
    steps: str = ""
    """The steps of the advice, in Markdown."""
    commands: tuple[tuple[str, ...], ...] = ()
    """The name and the words of each command in these steps."""
    cells: dict[str, str]
    """Further texts, by heading."""
    headline: str = ""
    """The headline of the diagnosis, unless the cluster is healthy."""
    promises: tuple[tuple[PromiseName, PromiseState], ...] = ()
    """How the run has judged them; both parts have a say in "can be restored"."""
    file_name: str = ""
    """Name of the cluster's file without the suffix, which is the tag of its runs and deployments."""
    snapshots_page: UUID | None = None
    """The artifact that lists the cluster's snapshots."""


class OverviewWriter(ABC):
    """A run that can reach the overview page."""

    @abstractmethod
    def publish_line(self, part: LinePart, attention: Sequence[Block], steps: Sequence[Block]) -> None:
        """Replace a part of a cluster's line; the blocks become its fields of these names. Returns immediately."""

    @abstractmethod
    def read_line(self, cluster_name: str, subject: LineSubject) -> LinePart | None:
        """Return a part of a cluster's line; None if there is none, or it can't be read."""
