"""A cluster with a bucket, and a long history of backups in it, made from copies of a real one."""

import http.client
import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

from deployments.cli.commands import demo
from tasks.base.local.state_dir import cluster_state_dir
from tasks.data.copies.marks import make_continuation_mark
from tasks.data.snapshots.bundle.recovery_bundle import recovery_bundle_key
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.catalog.record_cache import RecordCache
from tasks.data.snapshots.format.manifest import manifest_key, snapshot_data_key
from tasks.data.snapshots.format.marks import make_verification_mark
from tasks.data.snapshots.format.signing import load_or_create_signing_key, load_trusted_public_keys, sign_json
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import LoopbackCluster, bare_loopback_hosts
from tests.support.s3.server import REGION, S3Server, User
from tests.support.snapshots.encryption import IDENTITY, RECIPIENT

INTERVAL = timedelta(hours=1)
KEEP_ALL = "last: 10000"
_WRITERS = 4


@contextmanager
def run_cluster_with_bucket(mirror: Path, endpoint: str, bucket: str, user: User) -> Iterator[LoopbackCluster]:
    """Run a cluster with one encrypted backup. Its flows write metrics, and only the rule ``last`` keeps backups."""
    environ = {"S3_ID": user.access_key, "S3_SECRET": user.secret_key, "AGE_KEY": IDENTITY}
    with bare_loopback_hosts(mirror, VERSIONS[0], environ) as members:
        (members.root / "metrics").mkdir()
        members.file.write_text(
            members.file.read_text().partition("\nsnapshots:\n")[0]
            + f"""
monitoring: {{textfile_directory: ./metrics}}
snapshots:
  stores:
    - name: offsite
      s3: {{bucket: {bucket}, endpoint: "{endpoint}", region: {REGION},
           access_key: "env:S3_ID", secret_key: "env:S3_SECRET"}}
  encryption: {{identity: "env:AGE_KEY", copied_keys: [{RECIPIENT}]}}
  retention: {{{KEEP_ALL}, hourly: 0, daily: 0, weekly: 0, monthly: 0}}
"""
        )
        demo.list_signing_key(members.file)
        members.run("bootstrap-cluster")
        members.run("snapshot-backup")
        yield members


def get_cache_file(members: LoopbackCluster) -> Path:
    """Return the file with this machine's copies of the bucket's records."""
    return cluster_state_dir(members.cluster) / "stores" / "offsite.cache"


def extend_history(members: LoopbackCluster, server: S3Server, bucket: str, total: int) -> None:
    """Add hourly backups before the oldest one until there are ``total``, and put their records into the cache.

    Each has a bundle, and the marks of its verification and of its comparison with the next one.
    """
    cluster = members.cluster
    with closing(server.store(bucket, members.name)) as store:
        entries = read_catalog(store, cluster.name, load_trusted_public_keys(cluster)).entries
        oldest, key = entries[-1].manifest, load_or_create_signing_key(cluster)
        data, bundle = b"".join(store.read(oldest.object)), store.get(recovery_bundle_key(oldest.id))
        now, objects, later_id = datetime.now(UTC), dict[str, bytes](), oldest.id
        verified, compared = make_verification_mark(oldest, "opened", now), make_continuation_mark(oldest, now, oldest)
        for age in range(1, total - len(entries) + 1):
            snapshot_id = f"{oldest.started_at - age * INTERVAL:%Y%m%dT%H%M%SZ}-{age:08x}"
            shift = age * INTERVAL.total_seconds()
            manifest = replace(
                oldest,
                id=snapshot_id,
                object=snapshot_data_key(snapshot_id, oldest.compression, oldest.encryption),
                started=oldest.started - shift,
                finished=oldest.finished - shift,
                witness_lease=f"{age:x}",
            )
            marks = (
                replace(verified, snapshot=snapshot_id),
                replace(compared, snapshot=snapshot_id, compared_with=later_id),
            )
            records = {manifest_key(snapshot_id): manifest.to_json()} | {mark.key: mark.to_json() for mark in marks}
            objects |= {manifest.object: data, recovery_bundle_key(snapshot_id): bundle}
            objects |= {name: sign_json(name, record, key) for name, record in records.items()}
            later_id = snapshot_id
        _upload_anonymously(server, bucket, {f"{members.name}/{name}": content for name, content in objects.items()})

        cache, listed = RecordCache(get_cache_file(members), store.where), [*store.list("m")]  # manifests and marks
        for info in listed:
            cache.add(info, objects.get(info.key) or store.get(info.key))
        cache.save(listed)


def _upload_anonymously(server: S3Server, bucket: str, objects: Mapping[str, bytes]) -> None:
    """Without boto3 and signatures, which would take most of the benchmark's time."""
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": f"arn:aws:s3:::{bucket}/*"}
    server.client().put_bucket_policy(
        Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    )

    def upload_share(number: int) -> None:
        with closing(http.client.HTTPConnection(urlsplit(server.endpoint).netloc, timeout=60)) as connection:
            for key in list(objects)[number::_WRITERS]:
                connection.request("PUT", f"/{bucket}/{key}", objects[key])
                response = connection.getresponse()
                assert (response.read(), response.status) == (b"", 200)

    with ThreadPoolExecutor(_WRITERS) as writers:
        list(writers.map(upload_share, range(_WRITERS)))
