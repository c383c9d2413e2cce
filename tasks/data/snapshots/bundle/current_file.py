"""What the stores know about the current cluster file, and what a new snapshot adds to that.

The signed manifest of each snapshot has the whole history of the settings, so the newest one is enough, and retention
loses nothing of it. The comparison itself is in :mod:`tasks.base.config.setting_history`.
"""

import filecmp
import os
import re
import shlex
import socket
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import (
    ENCRYPTION,
    FREE_TEXT,
    HOST_SETTINGS,
    MEMBER_SECTIONS,
    PLAIN_DATA,
    RECIPIENTS,
    RESTART_HOOKS,
    UNSET,
    FileSettings,
    FileStatus,
    SettingHistory,
    compare_with_history,
    is_in_sections,
)
from tasks.base.config.shared_settings import PRESENT, compute_digest, name_item
from tasks.base.copy_id import parse_snapshot_id_time
from tasks.base.local.service_account import SECRETS_FILE
from tasks.base.messages import Command, Message
from tasks.base.overrides import Override
from tasks.data.snapshots.catalog import Catalog, read_catalog
from tasks.data.snapshots.format.age_keys import load_recipients
from tasks.data.snapshots.format.history import extract_history, get_id_second, is_in_order, list_encryption_settings
from tasks.data.snapshots.format.manifest import Manifest, manifest_key
from tasks.data.snapshots.format.signing import (
    format_public_key,
    load_signing_key,
    load_trusted_public_keys,
    read_claimed_signer,
)
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.manifests import list_manifest_ids, parse_manifest
from tasks.errors import EtcdFlowsError, ManifestError, StoreCorrupt, StoreMissing

#: Maximum number of the newest manifests that are read to find one with a history.
_MAX_MANIFEST_READS = 4
#: Someone who has left may have written a location, and scp may pass its path to a shell.
_PLAIN_LOCATION = re.compile(r"(\w[\w.-]*):(/[\w ./@+-]+)")


class SignedManifest(NamedTuple):
    """A manifest, and the trusted key that has signed it."""

    manifest: Manifest
    signer: str


def judge_cluster_file(
    cluster: Cluster, *histories: SettingHistory, members: Iterable[str] = (), catalogs: Collection[Catalog] = ()
) -> FileStatus:
    """Compare the cluster file with these histories and members' names, and with what the run has read before.

    Args:
        catalogs: Their histories count, too; so do the members of their newest backup, if no others are known.
    """
    history = cluster.file_status.history
    for other_history in (*histories, *(extract_history(catalog.entries) for catalog in catalogs)):
        history |= other_history
    manifests = [entry.manifest for catalog in catalogs for entry in catalog.entries if is_in_order(entry.manifest)]
    newest = max(manifests, key=lambda manifest: manifest.id, default=None)
    stored_members = frozenset(member.name for member in (newest.members if newest else ()))
    known_members = frozenset(members) or cluster.file_status.file.members or stored_members
    file = replace(_read_file_settings(cluster), members=known_members)
    locations = {used.location for used in history.list_copies() if used.copy_id == file.copy_id} - {file.location}
    other_locations = frozenset(location for location in locations if _has_other_file(location, cluster.source))
    return compare_with_history(replace(file, other_locations=other_locations), history)


def _has_other_file(location: str, source: Path | None) -> bool:
    """Whether this machine still has a file there, and a different one. Otherwise, that copy has moved to ``source``.

    The service's file succeeds the one that was handed over, and a checkout in a CI job those of earlier jobs.
    """
    machine, _, path = location.partition(":")
    if source is None or machine != socket.gethostname() or os.environ.get("CI", "").lower() in ("true", "1"):
        return False
    if any(file.is_relative_to(SECRETS_FILE.parent) for file in (source, Path(path))):
        return False
    with suppress(OSError, ValueError):
        return not filecmp.cmp(path, source, shallow=False)
    return False


def _read_file_settings(cluster: Cluster) -> FileSettings:
    digests, unknown_sections, key = dict(cluster.shared_settings), list[str](), None
    if cluster.is_externally_managed:
        unknown_sections += ["etcd", "pki", "clients"]
    if not cluster.hosts:
        unknown_sections += ["restore", *RESTART_HOOKS]
    try:
        digests |= list_encryption_settings(load_recipients(cluster.snapshots))
    except EtcdFlowsError:  # they follow from an identity that this machine lacks
        unknown_sections.append(ENCRYPTION)
    with suppress(EtcdFlowsError):
        key = load_signing_key(cluster)
    signer = format_public_key(key) if key else ""
    for name in filter(FREE_TEXT.fullmatch, cluster.shared_settings):
        digests[name_item(name, "")] = PRESENT
        if key:  # Ed25519 signs the same text in the same way
            signature = key.private.sign(f"etcd-flows setting {name}={digests[name]}".encode())
            digests[name_item(name, signer)] = compute_digest(signature.hex())[:4]
    copy_id = compute_digest(f"{signer} {cluster.source.name if cluster.source else ''}")
    location = f"{socket.gethostname()}:{cluster.source.absolute()}" if cluster.source else ""
    return FileSettings(digests, copy_id, tuple(unknown_sections), cluster.settings_with_defaults, signer, location)


def list_retired_keys(status: FileStatus, recipients: Collection[str]) -> list[str]:
    """Return those of the recipients, or :data:`PLAIN_DATA`, that later backups have dropped. Pure.

    No key is retired while backups are plain data.
    """
    if status.history.get_current(ENCRYPTION) == {UNSET}:
        return []
    return sorted(key for key in recipients or (PLAIN_DATA,) if name_item(RECIPIENTS, key) in status.outdated)


def read_newest_manifests(cluster: Cluster, store: SnapshotStore) -> list[SignedManifest]:
    """Read a few of the newest manifests, back to one with a history: usually just one. The newest is first.

    Raises:
        StoreError: The store can't be read.
    """
    trusted, now, backups = load_trusted_public_keys(cluster), datetime.now(UTC), list[SignedManifest]()
    snapshot_ids = [name for name in list_manifest_ids(store) if not is_future_dated(parse_snapshot_id_time(name), now)]
    for snapshot_id in sorted(snapshot_ids, reverse=True)[:_MAX_MANIFEST_READS]:
        recorded_seconds = {get_id_second(backup.manifest.id) for backup in backups if backup.manifest.setting_history}
        if recorded_seconds - {get_id_second(snapshot_id)}:
            break
        with suppress(ManifestError, StoreMissing, StoreCorrupt):
            data = store.get(manifest_key(snapshot_id))
            manifest = parse_manifest(manifest_key(snapshot_id), data, trusted, cluster.name)
            if is_in_order(manifest):
                backups.append(SignedManifest(manifest, read_claimed_signer(data) or ""))
    return backups


def read_store_history(cluster: Cluster, store: SnapshotStore, *, only_for_keys: bool = False) -> SettingHistory:
    """Read a store's history; all manifests only if the newest has none.

    Args:
        only_for_keys: It is enough to know that none of the cluster file's recipients is retired.

    Raises:
        StoreError: The store can't be read.
    """
    backups = read_newest_manifests(cluster, store)
    if backups:
        newest, settings = backups[0].manifest, list_encryption_settings(load_recipients(cluster.snapshots))
        if newest.setting_history:
            return extract_history(backups)
        if only_for_keys and settings.keys() <= list_encryption_settings(newest.recipients).keys():
            return extract_history(backups)
    elif not list_manifest_ids(store):
        return SettingHistory()
    return extract_history(read_catalog(store, cluster.name, load_trusted_public_keys(cluster)).entries)


def advise_on_outdated_file(cluster: Cluster, status: FileStatus, catalogs: Sequence[Catalog] | None = None) -> Message:
    """Say how to get the current cluster file, and how to confirm this one; ``catalogs`` is None if they are unread."""
    if catalogs is None:
        way = Message(
            "get the current cluster file (", Command("check-cluster", cluster=cluster).in_backticks, " says how)"
        )
    elif snapshot_id := _find_bundle_with_current_file(status, catalogs):
        bundle = Command("snapshots bundle", "current", "--snapshot", snapshot_id, cluster=cluster)
        way = Message("get the current cluster file with ", bundle.in_backticks)
    else:
        way = Message(_advise_on_other_copy(status))
    confirmation = Command("bootstrap-cluster", "--confirm", cluster.name, cluster=cluster)
    is_about_hosts = status.is_outdated_in(*MEMBER_SECTIONS) or any(map(HOST_SETTINGS.fullmatch, status.outdated))
    if cluster.snapshots.stores and (
        not (is_about_hosts and cluster.supports("setup")) or status.is_outdated_in(ENCRYPTION)
    ):
        words = ["--accept", Override.EARLIER_SETTINGS]
        if any(is_in_sections(name, [RECIPIENTS]) for name in status.outdated & status.file.digests.keys()):
            words += ["--accept", Override.RETIRED_KEY]
        confirmation = Command("snapshot-backup", *words, cluster=cluster)
    return Message(way, "; only if this file is right, confirm that: ", confirmation)


def _advise_on_other_copy(status: FileStatus) -> str:
    """Where no bundle has the current file: the command that fetches it from where it was last used."""
    copies = status.history.list_copies()
    locations = [copy.location for copy in copies if copy.edit == copies[-1].edit]
    for location in locations:
        if location != status.file.location and (match := _PLAIN_LOCATION.fullmatch(location)):
            words = ["cp", match[2]] if match[1] == socket.gethostname() else ["scp", location]
            return f"get the current cluster file with `{shlex.join([*words, 'current.yaml'])}`, and review it"
    if status.file.location in locations:
        return "this file had the current values when it was last used, so undo that change"
    return "get the current cluster file, from Git or from the machine that has used it"


def _find_bundle_with_current_file(status: FileStatus, catalogs: Iterable[Catalog]) -> str:
    """The id of the newest backup with a bundle, if its file has the current values of the outdated settings."""
    manifests = [entry.manifest for catalog in catalogs for entry in catalog.entries if entry.bundle]
    usable = [manifest for manifest in manifests if is_in_order(manifest) and not manifest.has_outdated_file]
    if not (newest := max(usable, key=lambda manifest: manifest.id, default=None)):
        return ""
    history = SettingHistory(frozenset(newest.setting_history)) if newest.setting_history else status.history
    is_current = all(history.get_current(name) <= status.history.get_current(name) for name in status.outdated)
    return newest.id if is_current else ""
