"""A cluster with a bucket, and a long history of backups in it, made from copies of a real one."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from deployments.cli.commands.demo import list_signing_key
from tasks.base.config.cluster import Cluster
from tasks.data.copies.marks import make_compared_mark
from tasks.data.snapshots.bundle.recovery_bundle import recovery_bundle_key
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.manifest import manifest_key, manifest_to_json, snapshot_data_key
from tasks.data.snapshots.format.marks import make_verification_mark, write_mark
from tasks.data.snapshots.format.signing import load_or_create_signing_key, load_trusted_public_keys, sign_json
from tasks.data.snapshots.stores.base import SnapshotStore
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import LoopbackCluster, bare_loopback_hosts
from tests.support.s3.server import REGION, User
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT

INTERVAL = timedelta(hours=1)


@contextmanager
def run_cluster_with_bucket(mirror: Path, endpoint: str, bucket: str, user: User) -> Iterator[LoopbackCluster]:
    """Run a cluster with one encrypted backup. Its settings are the default ones, except that it keeps all backups."""
    environ = {"S3_ID": user.access_key, "S3_SECRET": user.secret_key, "AGE_KEY": IDENTITY}
    with bare_loopback_hosts(mirror, VERSIONS[0], environ) as members:
        members.file.write_text(
            members.file.read_text().partition("\nsnapshots:\n")[0]
            + f"""
snapshots:
  stores:
    - name: offsite
      s3: {{bucket: {bucket}, endpoint: "{endpoint}", region: {REGION},
           access_key: "env:S3_ID", secret_key: "env:S3_SECRET"}}
  encryption: {{identity: "env:AGE_KEY", copied_keys: [{RECIPIENT}]}}
  retention: {{last: 10000}}
"""
        )
        list_signing_key(members.file)
        members.run("bootstrap-cluster")
        members.run("snapshot-backup")
        yield members


def extend_history(cluster: Cluster, store: SnapshotStore, total: int) -> None:
    """Add hourly backups before the oldest one, until there are ``total``.

    Each has a bundle, and the marks of its verification and of its comparison with the next one.
    """
    entries = read_catalog(store, cluster.name, load_trusted_public_keys(cluster)).entries
    oldest, key, now = entries[-1].manifest, load_or_create_signing_key(cluster), datetime.now(UTC)
    data, bundle = b"".join(store.read(oldest.object)), store.get(recovery_bundle_key(oldest.id))

    def make_id(age: int) -> str:
        return f"{oldest.started_at - age * INTERVAL:%Y%m%dT%H%M%SZ}-{age:08x}" if age else oldest.id

    def add_backup(age: int) -> None:
        snapshot_id, shift = make_id(age), age * INTERVAL.total_seconds()
        manifest = replace(
            oldest,
            id=snapshot_id,
            kind="scheduled",
            object=snapshot_data_key(snapshot_id, oldest.compression, oldest.encryption),
            started=oldest.started - shift,
            finished=oldest.finished - shift,
        )
        store.put(manifest.object, data)
        store.put(recovery_bundle_key(snapshot_id), bundle)
        store.put(manifest_key(snapshot_id), sign_json(manifest_key(snapshot_id), manifest_to_json(manifest), key))
        write_mark(store, make_verification_mark(manifest, "opened", now), key)
        write_mark(store, make_compared_mark(manifest, manifest.started_at + INTERVAL, make_id(age - 1)), key)

    with ThreadPoolExecutor(8) as writers:
        list(writers.map(add_backup, range(1, total - len(entries) + 1)))
