"""Verification, copies and pruning with real databases of etcd, a real S3 server, and the real command line."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Literal

import pytest

from flows.reports.prune import PruneReport
from tasks.base.config.snapshots import RetentionSettings
from tasks.base.local.scratch import local_scratch_directory
from tasks.data.copies import find_snapshot
from tasks.data.retention import PruneReview
from tasks.data.retention.snapshot_removal import plan_prune, review_retention
from tasks.data.snapshots import BackupRequest, CatalogEntry, Manifest
from tasks.data.snapshots.capture.importing import import_database
from tasks.data.snapshots.capture.upload import UploadTarget
from tasks.data.snapshots.database import Database
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.download.store_copy import copy_snapshot
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.data.snapshots.verify.integrity import record_verification, verify_snapshot_copy
from tasks.data.snapshots.verify.temporary_member import SnapshotInspection, inspect_snapshot_file
from tasks.errors import InputError, SnapshotError
from tasks.machines.etcd.members import HashKV
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.etcd.members import Member, require_binaries
from tests.support.s3.server import S3Server
from tests.support.snapshots.encryption import CODECS, KEYS, RECIPIENTS, make_encoder
from tests.support.snapshots.pruning import apply_prune_step
from tests.support.snapshots.repositories import make_repository
from tests.support.snapshots.store_builder import KEY, add_stored_snapshot, only_snapshot, read_store_catalog

pytestmark = pytest.mark.component

ROOT = Path(__file__).parents[3]
DAY = timedelta(days=1)
TODAY = datetime.now(UTC).replace(microsecond=0)


def capture_snapshot(member: Member) -> tuple[bytes, HashKV]:
    """The member's database as a snapshot, and its hash at that time."""
    with member.client() as client:
        for number in range(30):
            client.put(b"/keys/%d" % (number % 9), os.urandom(5_000))
        data_hash = client.hash_kv()
        with client.stream_snapshot() as stream:
            return b"".join(stream), HashKV(data_hash.revision, data_hash.compact_revision, data_hash.hash)


def make_inspector(version: str) -> Callable[[Path, Path, Manifest], SnapshotInspection]:
    folder = require_binaries(version)
    tools = LocalEtcdBinaries(version, folder)

    def inspect(db: Path, directory: Path, manifest: Manifest) -> SnapshotInspection:
        revision = manifest.hashkv.revision if manifest.hashkv else 0
        return inspect_snapshot_file(db, tools, directory, at=revision, skip_hash_check=manifest.via == "raw")

    return inspect


def store_real_snapshot(
    store: SnapshotStore, data: bytes, data_hash: HashKV, taken: datetime = TODAY, **fields: Any
) -> Manifest:
    """Store these bytes with a manifest, as a backup would."""
    codec = CODECS["zstd and age"]
    settings = {"compression": "zstd", "encryption": "age", "recipients": codec.recipients, "hashkv": data_hash}
    revisions = {"revision_min": data_hash.revision, "revision_max": data_hash.revision}
    return add_stored_snapshot(
        store, taken, data=data, encode=make_encoder(codec), **{**settings, **revisions, **fields}
    )


def verify_and_record(entry: CatalogEntry, store: SnapshotStore, version: str, scratch_dir: Path) -> str:
    verification = verify_snapshot_copy(
        make_repository(store, KEYS), entry, inspector=make_inspector(version), scratch_parent=scratch_dir
    )
    record_verification(make_repository(store), entry, verification, datetime.now(UTC))
    return verification.damage


def test_a_real_snapshot_is_opened_and_compared_with_its_manifest(
    make_members: Callable[..., list[Member]], directory_store: DirectoryStore, tmp_path: Path
) -> None:
    version = next(iter(NEWEST_ETCD_VERSIONS.values()))
    (member,) = make_members(version)
    member.start()
    data, data_hash = capture_snapshot(member)
    member.stop()
    valid = store_real_snapshot(directory_store, data, data_hash)
    other_hash = replace(data_hash, hash=data_hash.hash ^ 1)
    store_real_snapshot(directory_store, data, other_hash, TODAY - DAY)
    store_real_snapshot(directory_store, data, data_hash, TODAY - 2 * DAY, revision_min=1, revision_max=5)
    broken = bytearray(data[:-32])
    for page in range(2, len(broken) // 4096):
        broken[page * 4096 : page * 4096 + 16] = bytes(16)  # their headers; the two meta pages stay
    store_real_snapshot(directory_store, bytes(broken), data_hash, TODAY - 3 * DAY, via="raw")
    newest, hash_differs, revision_differs, page_broken = read_store_catalog(directory_store).entries
    assert verify_and_record(newest, directory_store, version, tmp_path) == ""
    assert f"hash {data_hash.hash}, but the member reported {other_hash.hash}" in verify_and_record(
        hash_differs, directory_store, version, tmp_path
    )
    assert "but the manifest has 1 to 5" in verify_and_record(revision_differs, directory_store, version, tmp_path)
    assert "not a complete database" in verify_and_record(page_broken, directory_store, version, tmp_path)
    entries = read_store_catalog(directory_store).entries
    assert [entry.verified for entry in entries] == [True, False, False, False]
    (mark,) = entries[0].passed_verifications
    assert mark.contents
    assert (mark.contents.revision, mark.contents.keys) == (valid.revision_max, 9)
    assert [path for path in tmp_path.iterdir() if path.name.startswith("etcd-flows-scratch")] == []


def test_snapshots_can_be_copied_to_fetched_from_and_pruned_in_s3(
    s3_store: S3Store, directory_store: DirectoryStore, tmp_path: Path
) -> None:
    codec = CODECS["zstd and age"]
    settings: dict[str, Any] = {"compression": "zstd", "encryption": "age", "recipients": codec.recipients}
    manifests = [
        add_stored_snapshot(
            directory_store, TODAY - age * DAY, pages=20_000, encode=make_encoder(codec), level="opened", **settings
        )
        for age in (3, 2, 1)
    ]
    for entry in read_store_catalog(directory_store).entries:
        result = copy_snapshot(
            entry, directory_store, s3_store, read_store_catalog(s3_store), KEY, lambda: datetime.now(UTC)
        )
        assert result.proof == "checksum"
    catalog = read_store_catalog(s3_store)
    assert [(entry.manifest, entry.level, entry.invalid_reason) for entry in catalog.entries] == [
        (manifest, "opened", "") for manifest in reversed(manifests)
    ]
    fetched = download_snapshot(catalog.entries[0], s3_store, KEYS, tmp_path / "back.db")
    assert fetched.digest.sha256 == manifests[-1].db_sha256
    plan = plan_prune(
        "prod-a",
        [
            review_retention(
                s3_store,
                catalog,
                RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1),
                TODAY,
            )
        ],
    )
    assert [step.name for step in plan.steps] == [manifests[0].id, manifests[1].id]
    assert all([apply_prune_step(s3_store, step) for step in plan.steps])
    assert only_snapshot(s3_store).manifest == manifests[-1]
    assert not [entry for entry in s3_store.list("") if manifests[-1].id not in entry.key]


def test_in_a_locked_bucket_a_prune_waits_and_then_only_hides(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store]
) -> None:
    bucket, raw = s3_server.make_bucket(lock=True), s3_server.client()
    settings = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)
    seconds = 4
    store = make_s3_store(bucket, lock="governance", lock_for=timedelta(seconds=seconds))
    manifests = [add_stored_snapshot(store, TODAY - age * DAY, level="opened") for age in (2, 1)]
    end = datetime.now(UTC) + timedelta(seconds=seconds + 1)
    locked_reviews = [review_retention(store, read_store_catalog(store), settings, datetime.now(UTC))]
    plan = plan_prune("prod-a", locked_reviews)
    assert plan.empty, "what is locked is not planned to go"
    (decision,) = locked_reviews[0].decisions.with_verdict("later")
    assert decision.id == manifests[0].id
    assert decision.until is not None
    assert decision.until <= end
    assert f"the first until {decision.until:%Y-%m-%d %H:%M} UTC" in " ".join(map(str, plan.notes))
    assert "1 locked, to be removed later" in str(
        PruneReport.from_review(
            PruneReview(make_repository(store), plan, tuple(locked_reviews), {}, TODAY), applied=False
        )
    )
    time.sleep(max(0.0, (end - datetime.now(UTC)).total_seconds()))
    plan = plan_prune("prod-a", [review_retention(store, read_store_catalog(store), settings, datetime.now(UTC))])
    assert [step.name for step in plan.steps] == [manifests[0].id]
    assert all([apply_prune_step(store, step) for step in plan.steps])
    assert only_snapshot(store).id == manifests[1].id
    assert store.head(manifests[0].object) is None
    versions = raw.list_object_versions(Bucket=bucket, Prefix=f"prod-a/{manifests[0].object}")
    assert [version["Size"] for version in versions["Versions"]] == [manifests[0].object_bytes], (
        "hidden, not gone: see README"
    )
    assert len(versions["DeleteMarkers"]) == 1


CLUSTER = """\
name: prod-a
hosts:
  - {name: etcd-01, address: 192.0.2.11}
pki: {state_dir: ./state}
snapshots:
  stores: [{name: local, directory: .}]
  signing: {trusted_keys: ["%s"]}
  retention: {last: 1, hourly: 0, daily: 0, weekly: 0, monthly: 0, min_verified: 1}
"""


def test_prune_snapshots_as_a_flow_shows_and_then_removes_the_same(tmp_path: Path) -> None:
    from tasks.data.snapshots.format.signing import format_public_key

    store = DirectoryStore("local", tmp_path, "prod-a")
    kept_manifests = [
        add_stored_snapshot(store, TODAY - 2 * DAY, level="opened"),
        add_stored_snapshot(store, TODAY - DAY),
    ]
    old_snapshot = add_stored_snapshot(store, TODAY - 3 * DAY)
    unsigned = add_stored_snapshot(store, TODAY - 4 * DAY, key=None)
    file = tmp_path / "prod-a.yaml"
    file.write_text(CLUSTER % format_public_key(KEY))

    # Both in one process, since Prefect's start is what takes the time.
    script = f"""
from deployments.cli.main import main
for words in (["--plan"], ["--remove", {unsigned.id!r}]):
    try:
        main(["prune-snapshots", {str(file)!r}, "--json", *words])
    except SystemExit as end:
        assert end.code == 0, end.code
    print("=====")
"""
    result = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, timeout=240)
    assert result.returncode == 0, result.stderr[-2000:]
    plan_report, prune_report = (
        assert_matches_schema("prune-snapshots", part) for part in result.stdout.split("=====\n")[:2]
    )
    assert not plan_report["applied"]
    assert plan_report["stores"][0]["removed"] == []
    verdicts = {snapshot["id"]: snapshot["verdict"] for snapshot in plan_report["stores"][0]["snapshots"]}
    assert verdicts == {
        kept_manifests[0].id: "keep",
        kept_manifests[1].id: "keep",
        old_snapshot.id: "remove",
        unsigned.id: "keep",
    }
    assert prune_report["stores"][0]["removed"] == [unsigned.id, old_snapshot.id]
    assert {entry.id for entry in read_store_catalog(store).entries} == {manifest.id for manifest in kept_manifests}


@pytest.mark.parametrize("via", ["file", "raw"])
def test_a_file_from_elsewhere_is_opened_stored_and_marked(
    via: Literal["file", "raw"],
    make_members: Callable[..., list[Member]],
    directory_store: DirectoryStore,
    tmp_path: Path,
) -> None:
    version = next(iter(NEWEST_ETCD_VERSIONS.values()))
    (member,) = make_members(version)
    member.start()
    data, data_hash = capture_snapshot(member)
    member.stop()
    file = tmp_path / "old.db"
    file.write_bytes(data if via == "file" else data[:-32])
    target = UploadTarget({"local": directory_store}, RECIPIENTS, KEY, lambda _progress: None)
    request = BackupRequest(
        replace(member.cluster, name="prod-a"), None, "imported", "run-1", "ops@bastion", "from the old site"
    )

    def opener(database: Database) -> SnapshotInspection:
        with local_scratch_directory(tmp_path) as directory:
            folder = require_binaries(version)
            tools = LocalEtcdBinaries(version, folder)
            return inspect_snapshot_file(database.path, tools, directory, skip_hash_check=via == "raw")

    database = Database.from_file(file)
    result = import_database(request, target, database, opener(database))
    entry = only_snapshot(directory_store)
    assert entry.manifest == result.manifest
    assert (entry.kind, entry.level, entry.invalid_reason, entry.manifest.via) == ("imported", "opened", "", via)
    assert entry.manifest.source == "old.db"
    assert ("write-ahead log" if via == "raw" else "its cluster is unknown") in entry.manifest.notes[0]
    assert entry.manifest.revision_min == entry.manifest.revision_max == data_hash.revision
    with pytest.raises(InputError):
        find_snapshot([read_store_catalog(directory_store)], "latest")
    fetched = download_snapshot(entry, directory_store, KEYS, tmp_path / "back.db")
    assert fetched.path.read_bytes() == file.read_bytes()
    assert fetched.digest.has_trailer == (via == "file")
    assert verify_and_record(entry, directory_store, version, tmp_path) == ""

    file.write_bytes(data[: len(data) // 2])
    with pytest.raises(SnapshotError):
        import_database(request, target, database, opener(database))
    assert only_snapshot(directory_store).manifest == entry.manifest


IMPORTING = """\
name: prod-a
hosts: [{name: etcd-01, address: 192.0.2.11}]
etcd: {version: %s, release: {source: %s, cache: ./cache}}
pki: {state_dir: ./state}
snapshots: {stores: [{name: local, directory: .}]}
"""


def test_the_import_command_stores_a_valid_file_and_refuses_a_damaged_one(
    make_members: Callable[..., list[Member]], etcd_release_dir: Path, tmp_path: Path
) -> None:
    version = next(iter(NEWEST_ETCD_VERSIONS.values()))
    (member,) = make_members(version)
    member.start()
    data, data_hash = capture_snapshot(member)
    member.stop()
    file = tmp_path / "snapshot.db"
    file.write_bytes(data)
    cluster = tmp_path / "prod-a.yaml"
    cluster.write_text(IMPORTING % (version, etcd_release_dir))
    result = invoke(["snapshots", "import", str(cluster), str(file), "--reason", "the old site", "--json"])
    assert result.exit_code == 0, result.output
    document = assert_matches_schema("snapshots-import", result.stdout)
    assert (document["revision"], document["stores"]) == (data_hash.revision, ["local"])
    details = invoke(["snapshots", "show", str(cluster), document["snapshot"]]).stdout
    for text in (file.name, "the old site", "opened: passed", "imported: saved by etcdctl"):
        assert text in details
    file.write_bytes(data[:9000] + b"!" + data[9001:])
    refusal = invoke(["snapshots", "import", str(cluster), str(file)])
    assert refusal.exit_code == 1
    assert "is damaged" in refusal.stderr
    assert len(json.loads(invoke(["snapshots", "list", str(cluster), "--json"]).stdout)["snapshots"]) == 1
