"""What the stores show about whether their backups can be restored; the same for check-cluster and ``status``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tasks.config.cluster import Cluster
from tasks.errors import InputError
from tasks.findings import Finding
from tasks.messages import Command, Message
from tasks.output.units import format_time
from tasks.snapshots.catalog.drills import list_recorded_drills
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.unverified_records import list_unverified_records
from tasks.snapshots.format.age_keys import load_decryption_keys, missing_age_key_remedy
from tasks.snapshots.verify.integrity import can_decrypt_snapshot

#: Name of the check whose findings say whether a restore would work.
RESTORE_CHECK = "restore"


def stored_backup_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield a store that lacks the newest backup, a drill that has failed, and whether anyone can decrypt backups."""
    backup_command = Command("snapshot-backup", cluster=cluster)
    if store_names := _find_stores_without_newest_backup(catalogs):
        text = f"the newest backup is not in {', '.join(store_names)}"
        yield Finding("warning", RESTORE_CHECK, text, None, backup_command)
    for record in list_unverified_records(catalogs):
        yield Finding("warning", RESTORE_CHECK, record.text, None, record.remedy(cluster))
    drills = list_recorded_drills(catalogs)
    if drills and drills[0].problem:
        drill = drills[0]
        text = f"the last drill, with {drill.snapshot_id}, failed at {format_time(drill.ended_at)}: {drill.problem}"
        remedy = Message(
            "correct that, and run ",
            backup_command.in_backticks,
            " and ",
            Command("restore-drill", cluster=cluster).in_backticks,
        )
        yield Finding("error", RESTORE_CHECK, text, None, remedy)
    yield from decryption_findings(cluster, catalogs)


def _find_stores_without_newest_backup(catalogs: Sequence[Catalog]) -> list[str]:
    """Return the names of the stores that have no valid copy of the newest regular backup."""
    backup_ids_by_store = {
        catalog.store: {entry.id for entry in catalog.entries if entry.is_regular_backup} for catalog in catalogs
    }
    newest_id = max((backup_id for ids in backup_ids_by_store.values() for backup_id in ids), default=None)
    return [store for store, ids in backup_ids_by_store.items() if newest_id and newest_id not in ids]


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
    else:
        text = f"the newest backup, {newest.id}, can't be decrypted with {cluster.snapshots.encryption.identity}"
        remedy = Message(
            f"{missing_age_key_remedy(newest.manifest.recipients)}; if nobody has it, correct "
            "snapshots.encryption.recipients, and run: ",
            Command("snapshot-backup", cluster=cluster),
        )
        yield Finding("error", RESTORE_CHECK, text, None, remedy)


def _report_last_opened(
    cluster: Cluster, catalogs: Sequence[Catalog], newest: CatalogEntry, why: str | Message
) -> Finding:
    """A worker without the key is a good setup, once someone has shown that the key exists."""
    recipients = set(newest.manifest.recipients)
    # Whoever has opened one of these has the key of a recipient of the newest backup.
    comparable = [
        entry
        for catalog in catalogs
        for entry in catalog.entries
        if entry.manifest.recipients and recipients.issuperset(entry.manifest.recipients)
    ]
    opened_times = [entry.verified_at for entry in comparable if entry.verified and entry.verified_at]
    limit = Message("this machine can neither open nor restore them (", why, ")")
    remedy = Message("on a machine that has the age key, run: ", Command("verify-snapshots", cluster=cluster))
    if opened_times:
        text = Message(f"nobody has opened a backup since {format_time(max(opened_times))}; ", limit)
        return Finding("skipped", RESTORE_CHECK, text, None, remedy)
    first_time = format_time(min(entry.taken_at for entry in comparable))
    text = Message(
        f"nobody has opened any of the encrypted backups since {first_time}, so their key may not exist; ", limit
    )
    return Finding("warning", RESTORE_CHECK, text, None, remedy)
