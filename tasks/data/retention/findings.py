"""What the operator has to decide about retention; the same words for backups, prune-snapshots and checks. Pure."""

from collections.abc import Iterable, Iterator
from datetime import datetime

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.base.output.units import format_time, plural
from tasks.base.overrides import Override
from tasks.data.snapshots import Catalog


def stopped_retention_finding(store: str, mass_removal: str, now: datetime, cluster: Cluster | None = None) -> Finding:
    """Return the warning that retention has stopped in a store.

    Args:
        mass_removal: What the rules would remove; see :mod:`tasks.data.copies.mass_removal`.
        cluster: The cluster that the commands name; by default the one that the flow works on.
    """
    text = f"retention has stopped in {store}, since it would remove {mass_removal} at once"
    remedy = Message(
        f"check the clock (this run assumes that it is {format_time(now)}) and the rules, which ",
        Command("prune-snapshots", "--store", store, "--plan", cluster=cluster).in_backticks,
        " explains; only if both are right, run: ",
        Command("prune-snapshots", "--store", store, "--accept", Override.MASS_REMOVAL, cluster=cluster),
    )
    return Finding("warning", "backups", text, None, remedy)


def future_dated_findings(
    catalogs: Iterable[Catalog], now: datetime, cluster: Cluster | None = None
) -> Iterator[Finding]:
    """Yield one warning for all valid snapshots that are dated in the future, if there are any.

    Args:
        cluster: The cluster that the commands name; by default the one that the flow works on.
    """
    entries = (entry for catalog in catalogs for entry in catalog.entries if not entry.invalid_reason)
    times_by_id = {entry.id: entry.taken_at for entry in entries if is_future_dated(entry.taken_at, now)}
    if not times_by_id:
        return
    text = (
        f"a clock was or is wrong: the stores have {plural(len(times_by_id), 'snapshot')} dated in the future, up to "
        f"{format_time(max(times_by_id.values()))}, which can hide that backups are missing"
    )
    removals = [word for snapshot_id in sorted(times_by_id) for word in ("--remove", snapshot_id)]
    remedy = Message(
        f"check the clocks (this run assumes that it is {format_time(now)}); only if all are right now, run ",
        Command("snapshot-backup", cluster=cluster).in_backticks,
        ", and then review their removal: ",
        Command("prune-snapshots", *removals, "--plan", cluster=cluster),
    )
    yield Finding("warning", "backups", text, None, remedy)
