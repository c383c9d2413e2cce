"""Running a backup of real members into stores, without a flow."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from tasks.data.snapshots import BackupRequest, CatalogEntry, CompletedBackup, open_snapshot_capture
from tasks.data.snapshots.capture.pipeline import UploadProgress
from tasks.data.snapshots.capture.upload import UploadTarget, take_and_store_snapshot
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.machines.etcd.connect import find_reachable_members
from tasks.machines.pki.client import ClientCertPaths
from tests.support.etcd.members import Member
from tests.support.snapshots.store_builder import KEY

RUN_ID = "00000000-0000-4000-8000-000000000001"


TRUSTED = format_public_key(KEY)


def client_tls_files(member: Member) -> ClientCertPaths:
    """Return the CA and the client certificate for a member."""
    folder = Path(member.host.paths.pki_dir)
    return ClientCertPaths(folder / "ca.crt", folder / "etcdctl-etcd-client.crt", folder / "etcdctl-etcd-client.key")


def run_backup(
    members: list[Member],
    *stores: Any,
    recipients: EncryptionKeys | None = None,
    compression: Literal["auto", "none"] = "auto",
    progress_events: list[UploadProgress] | None = None,
) -> CompletedBackup:
    """Take a snapshot and store it; messages and upload progress are appended to the lists, if given."""
    cluster = members[0].cluster
    snapshots = cluster.snapshots.replace(compression=compression)
    request = BackupRequest(replace(cluster, snapshots=snapshots), None, "manual", RUN_ID, "ops", "a test")
    target = UploadTarget(
        stores={store.name: store for store in stores},
        encryption_keys=recipients,
        signing_key=KEY,
        on_progress=(progress_events if progress_events is not None else []).append,
    )
    sources = find_reachable_members(members[0].cluster_with_certificate)
    return take_and_store_snapshot(request, target, sources, partial(open_snapshot_capture, cluster))


def list_entries(store: SnapshotStore) -> list[CatalogEntry]:
    """Return the snapshots in a store's catalog."""
    return list(read_catalog(store, "prod-a", TRUSTED).entries)
