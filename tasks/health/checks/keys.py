"""Whether this machine has the keys to sign, encrypt and decrypt backups."""

from collections.abc import Iterable, Iterator, Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.config.encryption import ENCRYPTION_CHOICE_REMEDY
from tasks.base.findings import Finding
from tasks.base.local.state_dir import cluster_state_dir, local_command_lock_path
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.promises import CAN_BE_RESTORED
from tasks.base.output.units import format_time
from tasks.data.snapshots import Catalog, CatalogEntry, Keyring
from tasks.errors import InputError
from tasks.health.checks.stored_backups import name_backups, restorability_check
from tasks.health.model import Check, doctor_check
from tasks.health.observe import cluster_with_stores


def signing_key_finding(cluster: Cluster) -> Finding:
    """Say whether other machines trust what this one signs.

    Raises:
        PkiError, InputError: A key exists, but can't be used.
    """
    keyring = Keyring(cluster)
    if warning := keyring.unlisted_key_warning:
        return Finding.warning(*warning)
    if public_key := keyring.public_key:
        return Finding.ok(f"this machine signs with {public_key}, listed in the cluster file")
    if _has_taken_backups(cluster):
        text = f"the signing key in {cluster.pki.state_dir} is gone, so other machines would ignore the next backups"
        remedy = Message("create one, and add the line that this prints: ", Command("snapshots key", cluster=cluster))
        return Finding.warning(text, remedy)
    return Finding.ok("this machine has no signing key yet: its first backup creates one, and prints its line")


def _has_taken_backups(cluster: Cluster) -> bool:
    """A colleague's machine that only checks and restores needs no listed key."""
    return local_command_lock_path(cluster_state_dir(cluster), "snapshot-backup").exists()


def encryption_key_finding(cluster: Cluster) -> Finding:
    """Whether snapshots are encrypted, and whether this machine can decrypt them.

    Raises:
        InputError, UploadWithheld: They would be encrypted for other keys than this machine has.
    """
    settings = cluster.snapshots.encryption
    if settings.is_turned_off:
        return Finding.ok("snapshots are not encrypted, as the cluster file asks")
    if not settings.enabled:
        text: Wording = "snapshots are not encrypted: anyone who can read a store gets all secrets of the cluster"
        return Finding.warning(text, ENCRYPTION_CHOICE_REMEDY)
    if settings.identity:
        Keyring(cluster).require_recipients()
    try:
        Keyring(cluster).require_age_keys()
    except InputError as error:
        text = Message(error.message, "; without it, nothing can be verified or restored here")
        return Finding.warning(text, error.remedy or "")
    return Finding.ok("new snapshots are encrypted, and their key is available")


def decryption_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield whether this machine can decrypt the newest backup; if it has no key, since when nobody has opened one."""
    backups = [catalog.newest_backup for catalog in catalogs if catalog.newest_backup]
    newest = max(backups, key=lambda backup: backup.taken_at, default=None)
    if newest is None or newest.manifest.encryption == "none":
        return
    try:
        keys = Keyring(cluster).require_age_keys()
    except InputError as error:
        yield _report_last_opened(cluster, catalogs, newest, error.message)
        return
    if own_keys := [key for key in keys if key in newest.manifest.recipients]:
        yield Finding.ok("this machine can decrypt the newest backup")
        if not _is_key_known_elsewhere(cluster, _list_with_same_keys(catalogs, newest)):
            yield _report_only_key(cluster, own_keys)
    else:
        text = f"the newest backup, {newest.id}, can't be decrypted with {cluster.snapshots.encryption.identity}"
        remedy = Message(
            f"{newest.manifest.missing_key_remedy}; if nobody has it, correct "
            "snapshots.encryption.recipients, and run: ",
            Command("snapshot-backup", cluster=cluster),
        )
        yield Finding.error(text, remedy)


def _report_only_key(cluster: Cluster, own_keys: Iterable[str]) -> Finding:
    text = f"the age key of the backups, {cluster.snapshots.encryption.identity}, is not known to exist elsewhere"
    remedy = Message(
        "copy it to a safe place outside your data centre, and confirm that below snapshots.encryption, with "
        f"`copied_keys: [{', '.join(own_keys)}]`; or, on a second machine whose signing key is listed, run: ",
        Command("restore-drill", cluster=cluster),
    )
    return Finding.warning(text, remedy)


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
        if _is_key_known_elsewhere(cluster, comparable):
            return Finding.skipped(text, remedy)
        text = Message("the age key is not known to exist outside the machine that takes the backups; ", text)
        return Finding.warning(text, remedy)
    first_time = format_time(min(entry.taken_at for entry in comparable))
    text = Message(
        f"nobody has opened any of the encrypted backups since {first_time}, so their key may not exist; ", limit
    )
    return Finding.warning(text, remedy)


def _missing_key_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    """Yield the backups whose age key is missing: one finding for each key."""
    entries = [entry for catalog in catalogs for entry in catalog.entries if entry.is_key_missing]
    entries.sort(key=lambda entry: entry.id, reverse=True)
    for recipients in dict.fromkeys(entry.manifest.recipients for entry in entries):
        copies = [entry for entry in entries if entry.manifest.recipients == recipients]
        if any(not copy.list_warnings("missing-key") for copy in copies):
            continue
        text = (
            f"no known age key decrypts {name_backups(copies)}: {' or '.join(recipients)} was replaced, and "
            "no machine was seen to have its secret key since"
        )
        verify = Command("verify-snapshots", cluster=cluster)
        remedy = Message(
            f"on the machine that has the age keys, {copies[0].manifest.missing_key_remedy}, and run ",
            verify.in_backticks,
            "; if that key is lost, end this warning: ",
            Command("snapshots acknowledge", copies[0].id, cluster=cluster),
        )
        yield Finding.warning(text, remedy)


def _is_key_known_elsewhere(cluster: Cluster, entries: Sequence[CatalogEntry]) -> bool:
    """Whether the operator has confirmed a copy of a key of these backups, or a second machine has decrypted one. Pure.

    A further recipient is no evidence: its secret key may be lost, or on this machine. Nor is it that another signing
    key has taken them: that may be an earlier one of this machine, or that of another account here.
    """
    recipients = {recipient for entry in entries for recipient in entry.manifest.recipients}
    is_confirmed = not recipients.isdisjoint(cluster.snapshots.encryption.copied_keys)
    return is_confirmed or any(map(_was_opened_elsewhere, entries))


def _was_opened_elsewhere(entry: CatalogEntry) -> bool:
    """Whether another machine than the one that has taken a backup has decrypted it. Each has its own signing key."""
    openings = {mark.id for mark in entry.passed_verifications if mark.is_opening and not mark.is_for_copy}
    return any(mark.id in openings and mark.signer != entry.signer for mark in entry.marks)


CHECKS = (
    doctor_check("signing key", cluster_with_stores, signing_key_finding),
    Check("restore/signing-key", cluster_with_stores, signing_key_finding, warning_breaks=(CAN_BE_RESTORED,)),
    doctor_check("encryption", cluster_with_stores, encryption_key_finding),
    restorability_check("restore/decryption", decryption_findings),
    restorability_check("restore/missing-key", _missing_key_findings),
)
