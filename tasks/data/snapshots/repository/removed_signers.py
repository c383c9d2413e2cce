"""The signing keys that an outdated cluster file still lists, although the current one has removed them."""

from collections.abc import Iterable

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import UNSET, SettingHistory
from tasks.base.config.shared_settings import name_item
from tasks.base.run import warn_once
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.history import extract_history
from tasks.data.snapshots.format.signing import format_public_key, format_signer_fingerprint, load_signing_key


def omit_removed_signers(cluster: Cluster, catalogs: Iterable[Catalog], trusted: str | None) -> str | None:
    """Return the trusted keys without those that the run, or the backups of other signers, show to be removed.

    What a key has signed itself does not count, or its owner could return with one more backup.
    """
    entries_by_store, kept_keys = [catalog.entries for catalog in catalogs], (trusted or "").split()
    for key in sorted(_list_other_keys(cluster).intersection(kept_keys)):
        name, history = name_item("snapshots.signing.trusted_keys", key), SettingHistory()
        for entries in entries_by_store:
            history |= extract_history(item for item in entries if item.signer != key and item.manifest.setting_history)
        is_removed = name in history.generations and history.get_current(name) == {UNSET}
        if is_removed or name in cluster.file_status.earlier:
            kept_keys.remove(key)
            signer = format_signer_fingerprint(key)
            warn_once(f"{signer} is not trusted: this cluster file lists that key, but a later one has removed it")
    return " ".join(kept_keys) or None


def may_hide_removal(cluster: Cluster, catalogs: Iterable[Catalog], trusted: str | None) -> bool:
    """Whether the newest backups are those of another machine, whose removal only earlier ones would show."""
    signers = {entry.signer for catalog in catalogs for entry in catalog.entries}
    return len((trusted or "").split()) > 1 and not signers.isdisjoint(_list_other_keys(cluster))


def _list_other_keys(cluster: Cluster) -> set[str]:
    own_key = load_signing_key(cluster)
    return set(cluster.snapshots.signing.trusted_keys) - {format_public_key(own_key) if own_key else ""}
