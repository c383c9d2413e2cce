"""Sidecars that no trusted key has signed, and that may be bad news about a snapshot. Pure.

Each counts as a pin (:mod:`.sidecars`), so the snapshot is kept, and ``snapshots acknowledge`` ends the warning.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.data.snapshots.catalog.sidecars import DIFFERENCE_PIN_PREFIX, StoredSidecar


@dataclass(frozen=True)
class UnverifiedRecord:
    """The sidecars of one snapshot that can't be verified.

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


def list_unverified_records(catalogs: Iterable[Catalog]) -> list[UnverifiedRecord]:
    """Return one for each snapshot that has such a sidecar, unless the operator has ended it; the newest first."""
    records = dict[str, UnverifiedRecord]()
    for entry in (entry for catalog in catalogs for entry in catalog.entries):
        for sidecar in list_unverified_sidecars(entry):
            records.setdefault(entry.id, UnverifiedRecord(entry.id, entry.store, sidecar.ignored))
    return sorted(records.values(), key=lambda record: record.snapshot, reverse=True)


def list_unverified_sidecars(entry: CatalogEntry) -> list[StoredSidecar]:
    """Return the sidecars of a copy that the operator is warned of."""
    pins = entry.verification.pins
    # A machine whose key is not listed sets a pin with each `split`, and that pin is a warning itself.
    has_difference_pin = any(pin.startswith(DIFFERENCE_PIN_PREFIX) for pin in pins)
    sidecars = (sidecar for sidecar in entry.sidecars if sidecar.may_be_bad_news and sidecar.id in pins)
    return [sidecar for sidecar in sidecars if not (has_difference_pin and sidecar.id.startswith("split-"))]
