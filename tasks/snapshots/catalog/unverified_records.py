"""Sidecars that no trusted key has signed, and that may be bad news about a snapshot. Pure.

Each counts as a pin (:mod:`.sidecars`), so the snapshot is kept, and ``snapshots unpin`` ends the warning.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from tasks.config.cluster import Cluster
from tasks.messages import Command, Message
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.sidecars import DIFFERENCE_PIN_PREFIX


@dataclass(frozen=True)
class UnverifiedRecord:
    """The sidecars of one snapshot that can't be verified.

    Args:
        reason: Why the first of them can't.
    """

    snapshot: str
    store: str
    reason: str | Message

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
            Command("snapshots unpin", self.snapshot, cluster=cluster),
        )


def list_unverified_records(catalogs: Iterable[Catalog]) -> list[UnverifiedRecord]:
    """Return one for each snapshot that has such a sidecar, unless the operator has ended it; the newest first."""
    records = dict[str, UnverifiedRecord]()
    for entry in (entry for catalog in catalogs for entry in catalog.entries):
        pins = entry.verification.pins
        if any(pin.startswith(DIFFERENCE_PIN_PREFIX) for pin in pins):  # which is a warning itself
            continue
        for sidecar in entry.sidecars:
            if sidecar.may_be_bad_news and sidecar.id in pins:
                records.setdefault(entry.id, UnverifiedRecord(entry.id, entry.store, sidecar.ignored))
    return sorted(records.values(), key=lambda record: record.snapshot, reverse=True)
