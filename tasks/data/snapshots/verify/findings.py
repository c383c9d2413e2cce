"""What the stores show about whether their backups can be restored."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from datetime import MINYEAR, UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import format_time, plural
from tasks.data.snapshots.backup_age import max_backup_age_for_cron
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, IgnoredManifest
from tasks.data.snapshots.format.age_keys import load_decryption_keys, missing_age_key_remedy
from tasks.data.snapshots.format.manifest import shorten_snapshot_id
from tasks.data.snapshots.format.marks import MISSING_KEY_ID
from tasks.data.snapshots.verify.drills import list_recorded_drills
from tasks.data.snapshots.verify.integrity import can_decrypt_snapshot
from tasks.data.snapshots.verify.key_copies import is_key_known_elsewhere, key_copy_findings
from tasks.data.snapshots.verify.rotation import MAX_UNREAD_DAYS, list_overdue_copies
from tasks.data.snapshots.verify.unverified_marks import list_unverified_marks
from tasks.errors import InputError

#: Name of the check whose findings say whether a restore would work.
RESTORE_CHECK = "restore"


def stored_backup_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield what is known against the backups, and whether anyone can decrypt them. Reads nothing from a store."""
    now = datetime.now(UTC)
    for record in list_unverified_marks(catalogs):
        yield Finding("warning", RESTORE_CHECK, record.text, None, record.remedy(cluster))
    yield from decryption_findings(cluster, catalogs)
    yield from _missing_key_findings(cluster, catalogs)
    yield from damage_findings(cluster, catalogs)
    yield from _ignored_manifest_findings(cluster, catalogs)
    yield from _overdue_findings(cluster, catalogs, now)


def drill_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield that the last drill has failed, or that the next is overdue: one that can't start leaves no record."""
    drill_command = Command("restore-drill", cluster=cluster)
    last = next(iter(list_recorded_drills(catalogs)), None)
    if last and last.problem:
        text = f"the last drill, with {last.snapshot_id}, failed at {format_time(last.ended_at)}: {last.problem}"
        backup_command = Command("snapshot-backup", cluster=cluster)
        remedy = Message("correct that, and run ", backup_command.in_backticks, " and ", drill_command.in_backticks)
        yield Finding("error", RESTORE_CHECK, text, None, remedy)
        return
    schedule = cluster.drill_schedule
    backups = [entry for catalog in catalogs for entry in catalog.entries if entry.is_regular_backup]
    if schedule is None or not backups:
        return
    waiting_since = last.ended_at if last else min(map(_find_start_of_history, backups))
    if datetime.now(UTC) - waiting_since > max_backup_age_for_cron(schedule):
        text = f"no drill is recorded since {format_time(waiting_since)}; the scheduled one ({schedule}) is overdue"
        remedy = Message("run one, which says what it lacks if it can't start: ", drill_command)
        yield Finding("warning", RESTORE_CHECK, text, None, remedy)


def _find_start_of_history(backup: CatalogEntry) -> datetime:
    """Prefer the start of its timeline: retention may remove each backup before a drill is overdue."""
    timeline = backup.manifest.timeline
    if timeline is None or timeline.started.year == MINYEAR:  # its number is no time
        return backup.taken_at
    return min(timeline.started, backup.taken_at)


def decryption_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield whether this machine can decrypt the newest backup; if it has no key, since when nobody has opened one."""
    backups = [catalog.newest_backup for catalog in catalogs if catalog.newest_backup]
    newest = max(backups, key=lambda backup: backup.taken_at, default=None)
    if newest is None or newest.manifest.encryption == "none":
        return
    try:
        keys = load_decryption_keys(cluster.snapshots)
    except InputError as error:
        yield _report_last_opened(cluster, catalogs, newest, error.message)
        return
    if keys is None:
        yield _report_last_opened(cluster, catalogs, newest, "snapshots.encryption.identity is not set")
    elif can_decrypt_snapshot(newest.manifest, keys):
        yield Finding("ok", RESTORE_CHECK, "this machine can decrypt the newest backup")
        own_keys = [key for key in keys.public_keys if key in newest.manifest.recipients]
        yield from key_copy_findings(cluster, RESTORE_CHECK, _list_with_same_keys(catalogs, newest), own_keys)
    else:
        text = f"the newest backup, {newest.id}, can't be decrypted with {cluster.snapshots.encryption.identity}"
        remedy = Message(
            f"{missing_age_key_remedy(newest.manifest.recipients)}; if nobody has it, correct "
            "snapshots.encryption.recipients, and run: ",
            Command("snapshot-backup", cluster=cluster),
        )
        yield Finding("error", RESTORE_CHECK, text, None, remedy)


def _list_with_same_keys(catalogs: Sequence[Catalog], newest: CatalogEntry) -> list[CatalogEntry]:
    """Whoever has opened one of these has the key of a recipient of the newest backup."""
    recipients = set(newest.manifest.recipients)
    return [
        entry
        for catalog in catalogs
        for entry in catalog.entries
        if entry.manifest.recipients and recipients.issuperset(entry.manifest.recipients)
    ]


def _report_last_opened(cluster: Cluster, catalogs: Sequence[Catalog], newest: CatalogEntry, why: Wording) -> Finding:
    """A worker without the key is a good setup, once someone has shown that the key exists."""
    comparable = _list_with_same_keys(catalogs, newest)
    verifications = (record for entry in comparable for record in entry.passed_verifications)
    opened_times = [record.at for record in verifications if record.is_opening]
    limit = Message("this machine can neither open nor restore them (", why, ")")
    remedy = Message("on a machine that has the age key, run: ", Command("verify-snapshots", cluster=cluster))
    if opened_times:
        text = Message(f"nobody has opened a backup since {format_time(max(opened_times))}; ", limit)
        if is_key_known_elsewhere(cluster, comparable):
            return Finding("skipped", RESTORE_CHECK, text, None, remedy)
        text = Message("the age key is not known to exist outside the machine that takes the backups; ", text)
        return Finding("warning", RESTORE_CHECK, text, None, remedy)
    first_time = format_time(min(entry.taken_at for entry in comparable))
    text = Message(
        f"nobody has opened any of the encrypted backups since {first_time}, so their key may not exist; ", limit
    )
    return Finding("warning", RESTORE_CHECK, text, None, remedy)


def _ignored_manifest_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield, for each store, the backups whose manifests are damaged, or signed by no trusted key."""
    for catalog in catalogs:
        if manifests := sorted(catalog.unaccepted_manifests, key=lambda manifest: manifest.id):
            newest = manifests[-1]
            text = Message(f"unusable in {catalog.store}: {_name_backups(manifests)}. {newest.id}: ", newest.reason)
            acknowledge = Command("snapshots acknowledge", newest.id, "--store", catalog.store, cluster=cluster)
            remedy = Message(newest.remedy or "find out who wrote there", "; to do without all of these: ", acknowledge)
            yield Finding("warning", RESTORE_CHECK, text, None, remedy)


def _missing_key_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield the backups whose age key is missing: one finding for each key."""
    entries = [entry for catalog in catalogs for entry in catalog.entries if entry.is_key_missing]
    entries.sort(key=lambda entry: entry.id, reverse=True)
    for recipients in dict.fromkeys(entry.manifest.recipients for entry in entries):
        copies = [entry for entry in entries if entry.manifest.recipients == recipients]
        if any(MISSING_KEY_ID in copy.status.ended_ids for copy in copies):
            continue
        text = (
            f"no known age key decrypts {_name_backups(copies)}: {' or '.join(recipients)} was replaced, and "
            "no machine was seen to have its secret key since"
        )
        verify = Command("verify-snapshots", cluster=cluster)
        remedy = Message(
            f"on the machine that has the age keys, {missing_age_key_remedy(recipients)}, and run ",
            verify.in_backticks,
            "; if that key is lost, end this warning: ",
            Command("snapshots acknowledge", copies[0].id, cluster=cluster),
        )
        yield Finding("warning", RESTORE_CHECK, text, None, remedy)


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
    text = f"damaged in {catalog.store}: {_name_backups(copies)} {consequence}. {copies[0].id}: {reasons}"
    newest = catalog.newest_backup
    if newest is None or newest.taken_at <= copies[0].taken_at:
        remedy = Message("run ", Command("snapshot-backup", cluster=cluster).in_backticks, " now; ", remedy)
    return Finding("warning", RESTORE_CHECK, text, None, remedy)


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


def _overdue_findings(cluster: Cluster, catalogs: Sequence[Catalog], now: datetime) -> Iterator[Finding]:
    """An operator who has turned the schedule off has chosen not to know, and is only reminded of that."""
    level: FindingLevel = "warning" if cluster.snapshots.verify_schedule else "skipped"
    for catalog in catalogs:
        if copies := list_overdue_copies(catalog, now):
            text = f"not read for more than {MAX_UNREAD_DAYS} days in {catalog.store}: {_name_backups(copies)}"
            yield Finding(level, RESTORE_CHECK, text, None, Command("verify-snapshots", cluster=cluster))


def _name_backups(copies: Sequence[CatalogEntry | IgnoredManifest]) -> str:
    """Their number, with the first and the last id."""
    ids = sorted({copy.id for copy in copies})
    span = f"{ids[0]} to {ids[-1]}" if len(ids) > 1 else ids[0]
    return f"{plural(len(ids), 'backup')} ({span})"
