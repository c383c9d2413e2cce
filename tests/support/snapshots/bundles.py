"""A cluster with a CA, and its recovery bundle."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.config.release import ReleaseSpec
from tasks.data.snapshots.bundle.recovery_bundle import make_recovery_bundle
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles
from tasks.machines.pki.authority import create_ca
from tests.support.snapshots.encryption import RECIPIENTS
from tests.support.snapshots.samples import ID, sample_cluster
from tests.support.snapshots.store_builder import TRUSTED

NOW = datetime(2026, 11, 24, 14, 30, tzinfo=UTC)


FILE = b"name: prod-a\n# every secret by reference\n"


def cluster_with_ca(base: Path) -> Cluster:
    """Return a cluster whose CA and cluster file are below ``base``."""
    (base / "prod-a.yaml").write_bytes(FILE)
    cluster = sample_cluster(base / "state", encryption={"identity": "file:/run/secrets/age-key"})
    create_ca(cluster.pki, cluster.name, NOW)
    mirror = ReleaseSpec("3.6.16", "https://joe:hunter2@mirror.example.com/etcd", {"3.6.16": "ab" * 32}, base)
    return replace(cluster, source=base / "prod-a.yaml", release=mirror)


def make_bundle(
    cluster: Cluster,
    recipients: EncryptionKeys | None = RECIPIENTS,
    control_plane: ControlPlaneFiles | None = None,
    *,
    is_file_outdated: bool = False,
) -> bytes:
    """Return the cluster's recovery bundle, encrypted to ``recipients``."""
    return make_recovery_bundle(
        cluster,
        recipients,
        signer=TRUSTED,
        cluster_uuid="6d1d4d6c-7c55-4c6e-8d3b-0d9f3c1b2a10",
        snapshot_id=ID,
        etcd_version="3.6.16",
        tool_version="0.1.0",
        now=NOW,
        control_plane=control_plane,
        is_file_outdated=is_file_outdated,
    )
