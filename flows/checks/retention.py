"""Whether retention has stopped in a store, and which snapshots are dated in the future."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.base.output.promises import IS_BACKED_UP
from tasks.data.copies.mass_removal import describe_mass_expiry, describe_mass_removal
from tasks.data.copies.retention import list_retention_candidates
from tasks.data.copies.retention_rules import decide_retention
from tasks.data.snapshots import Catalog, Repository
from tasks.errors import StoreError
from tasks.health.model import Check
from tasks.health.observe import stored_catalogs
from tasks.operations.backup.retention_findings import future_dated_findings, stopped_retention_finding
from tasks.operations.backup.snapshot_removal import find_expired_segments, review_retention


def retention_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield a warning for the snapshots that are dated in the future, and for each store in which retention stops.

    Args:
        catalogs: The catalogs of the stores that could be read.
    """
    now = datetime.now(UTC)
    yield from future_dated_findings(catalogs, now, cluster)
    for catalog in catalogs:
        try:
            mass_removal = _predict_mass_removal(cluster, catalog, catalogs, now)
        except StoreError as error:
            text = Message(f"it is unknown whether retention has stopped in {catalog.store}: ", error.message)
            yield Finding.warning(text, error.remedy or "")
            continue
        if mass_removal:
            yield stopped_retention_finding(catalog.store, mass_removal, now, cluster)


def _predict_mass_removal(cluster: Cluster, catalog: Catalog, catalogs: Sequence[Catalog], now: datetime) -> str:
    """The inventory and the store's locks only keep more, so they are asked only if the rules alone remove most."""
    settings, changes = cluster.snapshots.get_store_retention(catalog.store), cluster.snapshots.continuous
    decisions = decide_retention(list_retention_candidates(catalog), settings, now)
    removed_snapshots = describe_mass_removal(decisions, settings.max_age, now)
    removed_changes = describe_mass_expiry(catalog, find_expired_segments(catalog, changes, now))
    if not removed_snapshots and not removed_changes:
        return ""
    other_catalogs = [other for other in catalogs if other is not catalog]
    with Repository.connect(cluster, catalog.store) as repository:
        store = repository.stores[catalog.store]
        review = review_retention(store, catalog, settings, now, (), other_catalogs, changes=changes)
    return review.mass_removal


CHECKS = (
    Check(
        "backups/retention", stored_catalogs, retention_findings, selections=("stores",), warning_breaks=(IS_BACKED_UP,)
    ),
)
