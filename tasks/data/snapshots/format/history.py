"""The history of the cluster file's settings that the manifests of a store contain."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from typing import Protocol

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.setting_history import (
    ENCRYPTION,
    PLAIN_DATA,
    RECIPIENTS,
    UNSET,
    SettingHistory,
    list_key_uses,
)
from tasks.base.config.shared_settings import PRESENT, name_item
from tasks.data.snapshots.format.manifest import IMPORTED_KINDS, Manifest


class SignedBackup(Protocol):
    """A backup whose manifest a trusted key has signed."""

    @property
    def manifest(self) -> Manifest:
        """What was signed."""

    @property
    def signer(self) -> str:
        """The public key."""


def extract_history(backups: Iterable[SignedBackup]) -> SettingHistory:
    """Return the history in the manifests of one store. Pure.

    A manifest has none if 0.3.0 has written it, or a machine that can't read the store; then its recipients count. If
    these are earlier ones, they may be those of an outdated file, and drop only the keys that its machine has used.
    """
    ordered = sorted(
        (backup for backup in backups if is_in_order(backup.manifest)), key=lambda backup: backup.manifest.id
    )
    recorded = [backup.manifest for backup in ordered if backup.manifest.setting_history]
    # The order of ids within one second is random.
    newest = [manifest for manifest in recorded if get_id_second(manifest.id) == get_id_second(recorded[-1].id)]
    history = SettingHistory(frozenset(line for manifest in newest for line in manifest.setting_history))
    used_sets, names_by_signer, previous = set[frozenset[str]](), defaultdict[str, set[str]](set), None
    for backup in ordered:
        manifest, signer = backup.manifest, backup.signer
        if previous == (manifest.recipients, signer) and not manifest.setting_history:
            continue
        previous = None if manifest.setting_history else (manifest.recipients, signer)
        digests = list_encryption_settings(manifest.recipients)
        is_new = bool(manifest.recipients) and frozenset(digests) not in used_sets
        if not recorded or manifest.id > recorded[-1].id:
            dropped = set[str]().union(*used_sets) if is_new else names_by_signer[signer]
            uses = list_key_uses(digests, signer) if manifest.recipients else {}
            history = history.with_values(dict.fromkeys(dropped, UNSET) | digests | uses)
        used_sets.add(frozenset(digests))
        names_by_signer[signer] |= digests.keys()
    return history


def list_encryption_settings(recipients: Collection[str]) -> dict[str, str]:
    """Return the settings, as the history names them, of a backup for these recipients; none means plain data."""
    digests = {name_item(RECIPIENTS, key): PRESENT for key in recipients or (PLAIN_DATA,)}
    return digests | ({ENCRYPTION: PRESENT} if recipients else {})


def get_id_second(snapshot_id: str) -> str:
    """Return the part of an id that orders it."""
    return snapshot_id.partition("-")[0]


def is_in_order(manifest: Manifest) -> bool:
    """Whether its id says when its settings were used: an import has the date of its data, but today's keys."""
    return manifest.kind not in IMPORTED_KINDS and not is_future_dated(manifest.started_at, datetime.now(UTC))
