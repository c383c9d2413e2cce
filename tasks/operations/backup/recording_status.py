"""What a run of continuous-backup has stored so far, for its artifact and its report."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime

from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Block, Headline, Notes, Text
from tasks.base.output.units import plural


@dataclass
class RecordingStatus:
    """What a run has stored so far.

    Args:
        stored_until: The cluster can be restored to any point in time up to this Unix time; 0 if nothing was stored.
        revision: The newest that is stored.
        snapshot_ids: The ids of the snapshots that had to be taken.
        incomplete_stores: Why stores lack changes, by name.
        last_error: Why the last attempt to follow the cluster failed; empty if it did not.
        is_superseded: Whether it has ended early, since a newer run has taken over.
    """

    cluster_name: str
    stored_until: float = 0.0
    revision: int = 0
    change_count: int = 0
    segment_count: int = 0
    snapshot_ids: list[str] = field(default_factory=list)
    incomplete_stores: dict[str, Wording] = field(default_factory=dict)
    last_error: Wording = ""
    is_superseded: bool = False

    @property
    def is_healthy(self) -> bool:
        """Whether changes are being stored, and every store has all of them."""
        return bool(self.stored_until) and not self.last_error and not self.incomplete_stores

    def render(self) -> Iterator[Block]:
        """Yield the status for the run's artifact and its report."""
        if self.stored_until:
            until = f"{datetime.fromtimestamp(self.stored_until, UTC):%Y-%m-%d %H:%M:%S} UTC (revision {self.revision})"
            headline = f"{self.cluster_name}: can be restored to any point in time up to {until}"
            yield Headline(headline, "ok" if self.is_healthy else "error")
            yield Text(f"{plural(self.change_count, 'change')} stored in {plural(self.segment_count, 'file')}")
        else:
            yield Headline(f"{self.cluster_name}: no changes were stored", "error")
        if self.is_superseded:
            yield Text("a newer run has taken over")
        if self.last_error:
            yield Text(Message("last error: ", self.last_error), "error")
        yield Notes(self.snapshot_ids, label="new snapshot")
        yield Notes(
            [Message(f"{name} is incomplete: ", why) for name, why in self.incomplete_stores.items()], tone="error"
        )
