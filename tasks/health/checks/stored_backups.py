"""What the stores show about whether their backups can be restored."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import MINYEAR, UTC, datetime, timedelta

from tasks.base.config.backup_age import max_backup_age_for_cron
from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import shorten_snapshot_id
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Command, Message
from tasks.base.output.promises import CAN_BE_RESTORED
from tasks.base.output.units import format_time, plural
from tasks.data.snapshots import Catalog, CatalogEntry, IgnoredManifest
from tasks.data.snapshots.verify import DrillRecord
from tasks.health.model import AnyCheck, Check
from tasks.health.observe import stored_catalogs

#: A copy that was not read for this many days is reported.
MAX_UNREAD_DAYS = 30


def unverified_mark_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> list[Finding]:
    """Warn of each snapshot with a mark that no trusted key has signed, the newest first; it counts as a pin."""
    findings = dict[str, Finding]()
    for entry in (entry for catalog in catalogs for entry in catalog.entries):
        for problem in entry.list_warnings("unverified-mark"):
            text = Message(
                f"a record about {entry.id} in {entry.store} can't be verified (",
                problem.reason,
                "); it may say that a drill or a verification has failed, or that the cluster lacks data of that "
                "snapshot",
            )
            remedy = Message(
                "find out who wrote or changed it; ",
                Command("snapshots show", entry.id, cluster=cluster).in_backticks,
                " has its name, and ",
                Command("restore-drill", cluster=cluster).in_backticks,
                " tests the newest backup. The snapshot is kept until you run: ",
                Command("snapshots acknowledge", entry.id, cluster=cluster),
            )
            findings.setdefault(entry.id, Finding.warning(text, remedy))
    return [findings[snapshot_id] for snapshot_id in sorted(findings, reverse=True)]


def drill_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield that the last drill has failed, or that the next is overdue: one that can't start leaves no record."""
    drill_command = Command("restore-drill", cluster=cluster)
    last = next(iter(DrillRecord.list_in(catalogs)), None)
    if last and last.problem:
        text = f"the last drill, with {last.snapshot_id}, failed at {format_time(last.ended_at)}: {last.problem}"
        backup_command = Command("snapshot-backup", cluster=cluster)
        remedy = Message("correct that, and run ", backup_command.in_backticks, " and ", drill_command.in_backticks)
        yield Finding.error(text, remedy)
        return
    schedule = cluster.drill_schedule
    backups = [entry for catalog in catalogs for entry in catalog.entries if entry.is_regular_backup]
    if schedule is None or not backups:
        return
    waiting_since = last.ended_at if last else min(map(_find_start_of_history, backups))
    if datetime.now(UTC) - waiting_since > max_backup_age_for_cron(schedule):
        text = f"no drill is recorded since {format_time(waiting_since)}; the scheduled one ({schedule}) is overdue"
        remedy = Message("run one, which says what it lacks if it can't start: ", drill_command)
        yield Finding.warning(text, remedy)


def _find_start_of_history(backup: CatalogEntry) -> datetime:
    """Prefer the start of its timeline: retention may remove each backup before a drill is overdue."""
    timeline = backup.manifest.timeline
    if timeline is None or timeline.started.year == MINYEAR:  # its number is no time
        return backup.taken_at
    return min(timeline.started, backup.taken_at)


def _ignored_manifest_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield, for each store, the backups whose manifests are damaged, or signed by no trusted key."""
    for catalog in catalogs:
        if manifests := sorted(catalog.unaccepted_manifests, key=lambda manifest: manifest.id):
            newest = manifests[-1]
            text = Message(f"unusable in {catalog.store}: {name_backups(manifests)}. {newest.id}: ", newest.reason)
            acknowledge = Command("snapshots acknowledge", newest.id, "--store", catalog.store, cluster=cluster)
            remedy = Message(newest.remedy or "find out who wrote there", "; to do without all of these: ", acknowledge)
            yield Finding.warning(text, remedy)


def damage_findings(
    cluster: Cluster, catalogs: Sequence[Catalog], snapshot_ids: Collection[str] | None = None
) -> Iterator[Finding]:
    """Yield the damage that the operator has not accepted: for each store, that of snapshots, and of their parts.

    Args:
        snapshot_ids: The backups to consider; None for all.
    """
    for catalog in catalogs:
        entries = (entry for entry in catalog.entries if snapshot_ids is None or entry.id in snapshot_ids)
        damaged = [entry for entry in entries if entry.unaccepted_damage]
        if invalid := [entry for entry in damaged if entry.invalid_reason]:
            remedy = _advise_on_damaged_snapshots(cluster, catalog, catalogs, invalid)
            yield _report_damage(cluster, catalog, invalid, "can't be restored", remedy)
        if unreadable := [entry for entry in damaged if not entry.invalid_reason and entry.list_problems("unreadable")]:
            verify = Command("verify-snapshots", "--store", catalog.store, cluster=cluster)
            acceptance = _advise_acceptance(cluster, unreadable[0])
            remedy = Message("correct that, and run ", verify.in_backticks, "; ", acceptance)
            yield _report_damage(cluster, catalog, unreadable, "could not be read", remedy)
        if valid := [entry for entry in damaged if not entry.invalid_reason and not entry.list_problems("unreadable")]:
            remedy = Message("the snapshots themselves are valid; ", _advise_acceptance(cluster, valid[0]))
            yield _report_damage(cluster, catalog, valid, "can be restored only in part", remedy)


def _report_damage(
    cluster: Cluster, catalog: Catalog, copies: Sequence[CatalogEntry], consequence: str, remedy: Message
) -> Finding:
    reasons = "; ".join(damage.reason for damage in copies[0].unaccepted_damage)
    text = f"damaged in {catalog.store}: {name_backups(copies)} {consequence}. {copies[0].id}: {reasons}"
    newest = catalog.newest_backup
    if newest is None or newest.taken_at <= copies[0].taken_at:
        remedy = Message("run ", Command("snapshot-backup", cluster=cluster).in_backticks, " now; ", remedy)
    return Finding("warning", "restore", text, None, remedy)  # verify-snapshots reports it, too


def _advise_on_damaged_snapshots(
    cluster: Cluster, catalog: Catalog, catalogs: Sequence[Catalog], copies: Sequence[CatalogEntry]
) -> Message:
    """Repair what can be repaired; only the rest is given up."""
    damaged_ids = {copy.id for copy in copies}
    if any(entry.id in damaged_ids for entry in catalog.deleted):
        return Message("recover their first versions: ", Command("snapshots undelete", "--plan", cluster=cluster))
    for other in catalogs:
        if valid_ids := [entry.id for entry in other.entries if entry.id in damaged_ids and not entry.invalid_reason]:
            stores = ("--from", other.store, "--to", catalog.store)
            replacement = Command("snapshots copy", *map(shorten_snapshot_id, valid_ids), *stores, cluster=cluster)
            repair = Message("replace them with ", replacement.in_backticks)
            return Message(repair, "; if the store refuses that, ", _advise_acceptance(cluster, copies[0]))
    options = [word for copy in copies for word in ("--remove", shorten_snapshot_id(copy.id))]
    removal = Command("prune-snapshots", "--store", catalog.store, *options, "--plan", cluster=cluster)
    give_up = Message("find out what has damaged them, and remove them with ", removal.in_backticks)
    return Message(give_up, "; if they are locked or pinned, ", _advise_acceptance(cluster, copies[0]))


def _advise_acceptance(cluster: Cluster, copy: CatalogEntry) -> Message:
    acknowledge = Command("snapshots acknowledge", copy.id, "--store", copy.store, cluster=cluster)
    return Message(f"to end the warning about {copy.id}: ", acknowledge)


def list_overdue_copies(catalog: Catalog, now: datetime) -> list[CatalogEntry]:
    """Return the valid copies that should have been read again long ago, unless it is known why they were not."""
    limit = timedelta(days=MAX_UNREAD_DAYS)
    entries = [entry for entry in catalog.entries if not entry.invalid_reason and not entry.list_problems("unreadable")]
    return [entry for entry in entries if entry.measure_unread_time(now) > limit]


def _overdue_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """An operator who has turned the schedule off has chosen not to know, and is only reminded of that."""
    level: FindingLevel = "warning" if cluster.snapshots.verify_schedule else "skipped"
    for catalog in catalogs:
        if copies := list_overdue_copies(catalog, datetime.now(UTC)):
            text = f"not read for more than {MAX_UNREAD_DAYS} days in {catalog.store}: {name_backups(copies)}"
            yield Finding.of(level, text, Command("verify-snapshots", cluster=cluster))


def name_backups(copies: Sequence[CatalogEntry | IgnoredManifest]) -> str:
    """Their number, with the first and the last id."""
    ids = sorted({copy.id for copy in copies})
    span = f"{ids[0]} to {ids[-1]}" if len(ids) > 1 else ids[0]
    return f"{plural(len(ids), 'backup')} ({span})"


def restorability_check(check_id: str, judge: Callable[[Cluster, Sequence[Catalog]], Iterable[Finding]]) -> AnyCheck:
    """Declare a check of the catalogs, with any problem of which the cluster can't be restored."""
    broken = (CAN_BE_RESTORED,)
    return Check(check_id, stored_catalogs, judge, selections=("stores",), error_breaks=broken, warning_breaks=broken)


CHECKS = (
    restorability_check("restore/marks", unverified_mark_findings),
    restorability_check("restore/drill", drill_findings),
    restorability_check("restore/damage", damage_findings),
    restorability_check("restore/manifests", _ignored_manifest_findings),
    restorability_check("restore/unread", _overdue_findings),
)
