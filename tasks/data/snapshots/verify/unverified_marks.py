"""Marks that no trusted key has signed, and that may be bad news about a snapshot. Pure.

Each counts as a pin (:mod:`tasks.data.snapshots.catalog.status`), so the snapshot is kept.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording
from tasks.data.snapshots.catalog import Catalog


@dataclass(frozen=True)
class UnverifiedMarks:
    """The marks of one snapshot that can't be verified.

    Args:
        reason: Why the first of them can't.
    """

    snapshot: str
    store: str
    reason: Wording

    @property
    def text(self) -> Message:
        """What is unknown."""
        return Message(
            f"a record about {self.snapshot} in {self.store} can't be verified (",
            self.reason,
            "); it may say that a drill or a verification has failed, or that the cluster lacks data of that snapshot",
        )

    def remedy(self, cluster: Cluster) -> Message:
        """Return what the operator can do."""
        return Message(
            "find out who wrote or changed it; ",
            Command("snapshots show", self.snapshot, cluster=cluster).in_backticks,
            " has its name, and ",
            Command("restore-drill", cluster=cluster).in_backticks,
            " tests the newest backup. The snapshot is kept until you run: ",
            Command("snapshots acknowledge", self.snapshot, cluster=cluster),
        )


def list_unverified_marks(catalogs: Iterable[Catalog]) -> list[UnverifiedMarks]:
    """Return one for each snapshot that has such a mark, unless the operator has ended it; the newest first."""
    records = dict[str, UnverifiedMarks]()
    for entry in (entry for catalog in catalogs for entry in catalog.entries):
        for problem in entry.list_warnings("unverified-mark"):
            records.setdefault(entry.id, UnverifiedMarks(entry.id, entry.store, problem.reason))
    return sorted(records.values(), key=lambda record: record.snapshot, reverse=True)
