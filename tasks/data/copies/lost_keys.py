"""Backups that have lost a large part of the keys. Pure.

To etcd, a deletion is a write like any other, so the newer backup contains the older one, and retention would remove
the last backup with the keys in time. That one is pinned instead; the pin is also the warning, until it is removed.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.data.cluster.commands import build_key_comparison_command
from tasks.data.snapshots.catalog import Catalog, CatalogEntry
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import Pin

#: A loss is large if it is more than half of the keys, and at least this many: a few keys with leases come and go.
MIN_LOST_KEYS = 20
#: Earlier backups that a new one is compared with: a run may have been killed before it compared its own, and a
#: deletion may take longer than the time between two backups.
_COMPARED_BACKUPS = 3


@dataclass(frozen=True)
class LostKeys:
    """A large loss of keys.

    Args:
        snapshot: Id of the last backup that has them.
        reason: How many are left, in words.
    """

    snapshot: str
    reason: str

    @property
    def text(self) -> str:
        """What has happened, and what was done."""
        return f"many keys were deleted: {self.reason}. {self.snapshot}, which has them, is pinned"

    def compare_command(self, cluster: Cluster) -> Command:
        """Return the command that shows what was deleted, and changes nothing."""
        return build_key_comparison_command(cluster, self.snapshot)

    def remedy(self, cluster: Cluster) -> Message:
        """Return what the operator can do."""
        unpin_command = Command("snapshots unpin", self.snapshot, cluster=cluster)
        return Message(
            "to see what was deleted: ", self.compare_command(cluster), "; if that was on purpose: ", unpin_command
        )

    @classmethod
    def list_reported_in(cls, catalogs: Sequence[Catalog]) -> list[LostKeys]:
        """Return the losses whose backups are still pinned for that reason; the most recent first."""
        reasons = {
            entry.id: pin.reason
            for catalog in catalogs
            for entry in catalog.entries
            for pin in _find_automatic_pins(entry)
            if pin.id in entry.status.pins
        }
        return [cls(snapshot_id, reasons[snapshot_id]) for snapshot_id in sorted(reasons, reverse=True)]


def find_newly_lost_keys(catalogs: Iterable[Catalog], manifest: Manifest) -> LostKeys | None:
    """Return the loss that a new backup shows; None if there is none, or if it has been reported before."""
    if manifest.keys is None or manifest.is_confirmed:
        return None
    entries = [
        entry
        for catalog in catalogs
        for entry in catalog.entries
        if entry.is_regular_backup
        and entry.manifest.etcd_cluster_id == manifest.etcd_cluster_id
        and entry.manifest.started < manifest.started
    ]
    newest_first = sorted(entries, key=lambda entry: entry.taken_at, reverse=True)
    for snapshot_id, keys in list({entry.id: entry.manifest.keys for entry in newest_first}.items())[
        :_COMPARED_BACKUPS
    ]:
        if any(_find_automatic_pins(entry) for entry in entries if entry.id == snapshot_id):
            return None
        if keys and keys > 2 * manifest.keys and keys - manifest.keys >= MIN_LOST_KEYS:
            return LostKeys(snapshot_id, f"only {manifest.keys} of {keys} are left in {manifest.id}")
    return None


def _find_automatic_pins(entry: CatalogEntry) -> list[Pin]:
    return [pin for pin in entry.list_marks(Pin) if pin.is_for_lost_keys]
