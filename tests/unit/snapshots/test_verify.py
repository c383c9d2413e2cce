"""Which failures a verification records as damage; copying snapshots between stores."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import pyrage
import pytest

from flows.restore_drill import drill_selected_state, run_drill
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.secrets import Secret, SecretRef
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.snapshots import Manifest, Repository, VerifiedContents
from tasks.data.snapshots.download.store_copy import copy_snapshot, find_snapshots_to_copy
from tasks.data.snapshots.format.age_keys import DecryptionKeys
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.signing import SIGNING_KEY_FILE
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.verify import Drill
from tasks.data.snapshots.verify.integrity import VerificationResult, record_verification, verify_snapshot_copy
from tasks.data.snapshots.verify.temporary_member import SnapshotInspection
from tasks.errors import (
    DecryptionError,
    EtcdFlowsError,
    ManifestError,
    SnapshotDamaged,
    StoreConflict,
    StoreCorrupt,
    StoreError,
    StoreUnavailable,
)
from tasks.machines.etcd.members import HashKV
from tasks.machines.pki.certificates import private_key_to_pem
from tasks.operations.monitoring.flow_metrics import last_drill_metrics
from tests.lab.releases import VERSIONS
from tests.support.snapshots.disk_faults import unreadable_objects
from tests.support.snapshots.encryption import CODECS, KEYS, make_encoder
from tests.support.snapshots.repositories import make_repository
from tests.support.snapshots.samples import DATABASE_CONTENTS, fake_inspector, sample_cluster
from tests.support.snapshots.segments import LINEAGE, add_segments, make_changes
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    TRUSTED,
    UNTRUSTED_KEY,
    add_stored_snapshot,
    only_snapshot,
    read_store_catalog,
    serialize_manifest,
)

HOUR = timedelta(hours=1)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    (tmp_path / "local").mkdir()
    return DirectoryStore("local", tmp_path / "local", "prod-a")


@pytest.fixture
def offsite(tmp_path: Path) -> DirectoryStore:
    (tmp_path / "offsite").mkdir()
    return DirectoryStore("offsite", tmp_path / "offsite", "prod-a")


def flip_byte(store: DirectoryStore) -> None:
    key = only_snapshot(store).manifest.object
    data = bytearray(store.get(key))
    data[700] ^= 1
    store.put(key, bytes(data))


def verify_and_record(store: DirectoryStore, **options: Any) -> VerificationResult:
    """Verify the only snapshot, record the result in its store, and return that result."""
    verification = verify_snapshot_copy(make_repository(store), only_snapshot(store), **options)
    record_verification(make_repository(store), only_snapshot(store), verification, NOW + HOUR)
    return verification


def test_the_contents_of_an_opened_snapshot_are_recorded(store: DirectoryStore) -> None:
    add_stored_snapshot(store)
    verification = verify_and_record(store, inspector=fake_inspector())
    assert not verification.damage
    assert verification.level == "opened"
    assert only_snapshot(store).level == "opened", "the store has the record"
    assert only_snapshot(store).verified_at == (NOW + HOUR).timestamp()
    assert [mark.contents for mark in only_snapshot(store).passed_verifications if mark.contents] == [
        VerifiedContents(1005, 900, 77, 42)
    ]


def test_modified_bytes_mark_a_copy_as_damaged_until_it_passes_again(store: DirectoryStore) -> None:
    add_stored_snapshot(store)
    flip_byte(store)
    verification = verify_and_record(store, inspector=fake_inspector())
    assert verification.level == "stored", "the damage is found before the database is opened"
    assert "modified, by a failing disk or on purpose" in verification.damage
    assert not only_snapshot(store).verified
    assert "by a failing disk or on purpose" in only_snapshot(store).invalid_reason
    flip_byte(store)
    record_verification(
        make_repository(store),
        only_snapshot(store),
        verify_snapshot_copy(make_repository(store), only_snapshot(store), inspector=fake_inspector()),
        NOW + 2 * HOUR,
    )
    assert only_snapshot(store).invalid_reason == ""


def failing_inspector(_file: Path, _scratch: Path, _manifest: Manifest) -> SnapshotInspection:
    raise SnapshotDamaged("page 7: multiple references")


@pytest.mark.parametrize(
    ("changes", "opener", "reason"),
    [
        ({}, failing_inspector, "page 7"),
        (
            {},
            fake_inspector(replace(DATABASE_CONTENTS, revision=999)),
            "at revision 999, but the manifest has 1000 to 1010",
        ),
        ({"hashkv": HashKV(1005, 900, 78)}, fake_inspector(), "the hash 77, but the member reported 78"),
        ({"db_sha256": "0" * 64}, fake_inspector(), "differs from the database that was captured"),
    ],
)
def test_a_damaged_database_is_recorded(
    store: DirectoryStore, changes: dict[str, Any], opener: Any, reason: str
) -> None:
    add_stored_snapshot(store, **changes)
    verification = verify_and_record(store, inspector=opener)
    assert reason in verification.damage
    assert verification.level == "opened"
    assert only_snapshot(store).level == "stream", "a damaged copy has the lowest level"


@pytest.mark.parametrize("known_hash", [HashKV(1005, 900, 77), HashKV(1005, 800, 1), HashKV(1001, 900, 1), None])
def test_hashes_of_other_revisions_are_not_a_mismatch(store: DirectoryStore, known_hash: HashKV | None) -> None:
    add_stored_snapshot(store, hashkv=known_hash)
    verification = verify_and_record(store, inspector=fake_inspector())
    assert not verification.damage
    assert verification.level == "opened"
    assert only_snapshot(store).level == "opened", "the store has the record"


class UnavailableStore(DirectoryStore):
    def read(self, key: str, start: int = 0) -> Any:
        raise StoreUnavailable("no answer")


def test_a_wrong_key_an_unavailable_store_or_a_missing_directory_is_not_damage(
    store: DirectoryStore, tmp_path: Path
) -> None:
    codec = CODECS["age"]
    add_stored_snapshot(store, encode=make_encoder(codec), encryption="age", recipients=codec.recipients)
    wrong_keys = DecryptionKeys(identity=Secret(str(pyrage.x25519.Identity.generate())))
    entry = only_snapshot(store)
    with pytest.raises(DecryptionError):
        verify_snapshot_copy(make_repository(store, wrong_keys), entry, inspector=fake_inspector())
    with pytest.raises(EtcdFlowsError, match="no answer"):
        verify_snapshot_copy(
            make_repository(UnavailableStore("local", tmp_path / "local", "prod-a"), KEYS),
            entry,
            inspector=fake_inspector(),
        )
    with unreadable_objects(entry.manifest.object), pytest.raises(StoreError, match="Input/output error"):
        verify_snapshot_copy(make_repository(store, KEYS), entry, inspector=fake_inspector())
    assert verify_snapshot_copy(make_repository(store, KEYS), entry, inspector=fake_inspector()).damage == ""
    assert only_snapshot(store).marks == ()


# Copies


def copy_only_snapshot(store: DirectoryStore, offsite: DirectoryStore, **extra: Any) -> Any:
    at = extra.get("at", NOW + 2 * HOUR)
    return copy_snapshot(only_snapshot(store), store, offsite, read_store_catalog(offsite), KEY, lambda: at)


def test_a_copy_has_the_same_bytes_and_verification_level(store: DirectoryStore, offsite: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store, level="opened", pinned=True, bundle_sha256=sha256(b"bundle").hexdigest())
    store.put(f"bundles/{manifest.id}.age", b"bundle")
    outcome = copy_only_snapshot(store, offsite)
    assert (outcome.bytes, outcome.proof, outcome.there_before) == (manifest.object_bytes, "read back", False)
    for key in (manifest.object, manifest_key(manifest.id), f"bundles/{manifest.id}.age"):
        assert store.get(key) == offsite.get(key)
    entry = only_snapshot(offsite)
    assert (entry.level, entry.pinned, entry.invalid_reason) == ("opened", True, "")
    assert copy_only_snapshot(store, offsite).there_before


def test_changed_bytes_are_not_copied(store: DirectoryStore, offsite: DirectoryStore) -> None:
    add_stored_snapshot(store)
    flip_byte(store)
    with pytest.raises(StoreCorrupt):
        copy_only_snapshot(store, offsite)
    assert list(offsite.list("")) == []


def test_copying_again_repairs_a_damaged_copy(store: DirectoryStore, offsite: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store)
    copy_only_snapshot(store, offsite, at=NOW)
    flip_byte(offsite)
    record_verification(
        make_repository(offsite),
        only_snapshot(offsite),
        verify_snapshot_copy(make_repository(offsite), only_snapshot(offsite), inspector=fake_inspector()),
        NOW + HOUR,
    )
    assert only_snapshot(offsite).invalid_reason
    assert find_snapshots_to_copy(read_store_catalog(store), read_store_catalog(offsite)) == [only_snapshot(store)]
    assert not copy_only_snapshot(store, offsite).there_before
    assert only_snapshot(offsite).invalid_reason == ""
    offsite.delete(manifest.object)
    copy_only_snapshot(store, offsite)
    assert only_snapshot(offsite).invalid_reason == ""


@pytest.fixture(scope="module")
def release(etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> ReleaseSpec:
    """For drills, which first fetch etcd's programs; it is unpacked once."""
    cache = tmp_path_factory.mktemp("cache")
    return replace(ReleaseSpec(VERSIONS[0], str(etcd_release_dir), None, cache), version_set=True)


def test_copying_again_repairs_a_copy_that_a_drill_found_damaged(
    store: DirectoryStore, offsite: DirectoryStore, release: ReleaseSpec, tmp_path: Path
) -> None:
    add_stored_snapshot(store)
    copy_only_snapshot(store, offsite, at=NOW)
    flip_byte(offsite)
    cluster = sample_cluster(tmp_path / "state")
    cluster.pki.state_dir.mkdir(mode=0o700)
    key_file = cluster.pki.state_dir / SIGNING_KEY_FILE
    key_file.touch(mode=0o600)
    key_file.write_bytes(private_key_to_pem(KEY.private, None))
    entry = replace(only_snapshot(offsite), recovery_target=RecoveryTarget(1005))
    outcome = run_drill(Drill(make_repository(offsite, release=release), entry))
    assert Drill(Repository(cluster, {"offsite": offsite}).read(TRUSTED), entry).record(outcome)
    assert "modified" in only_snapshot(offsite).invalid_reason
    assert not copy_only_snapshot(store, offsite, at=datetime.now(UTC)).there_before
    assert only_snapshot(offsite).invalid_reason == ""
    drills = last_drill_metrics([read_store_catalog(offsite)])
    assert drills is not None
    assert "drill_success 0" in " ".join(f"{sample.name} {sample.value:.0f}" for sample in drills.samples)


def test_another_snapshot_with_the_same_id_is_not_overwritten(store: DirectoryStore, offsite: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store)
    add_stored_snapshot(offsite, raft_term=99)
    with pytest.raises(StoreConflict):
        copy_only_snapshot(store, offsite)
    offsite.put(manifest_key(manifest.id), serialize_manifest(manifest, UNTRUSTED_KEY))
    with pytest.raises(StoreConflict):
        copy_only_snapshot(store, offsite)
    offsite.put(manifest_key(manifest.id), b"{")
    with pytest.raises(StoreConflict):
        copy_only_snapshot(store, offsite)


def test_a_backup_into_both_stores_is_one_snapshot(store: DirectoryStore, offsite: DirectoryStore) -> None:
    add_stored_snapshot(store)
    add_stored_snapshot(offsite, proof="checksum", finished=NOW.timestamp() + 9)
    assert copy_only_snapshot(store, offsite).there_before


def test_a_snapshot_may_be_copied_twice_in_parallel(store: DirectoryStore, offsite: DirectoryStore) -> None:
    add_stored_snapshot(store)
    before = read_store_catalog(offsite)
    for _ in range(2):
        assert not copy_snapshot(only_snapshot(store), store, offsite, before, KEY, lambda: NOW).there_before
    assert only_snapshot(offsite).manifest == only_snapshot(store).manifest


def test_a_manifest_that_was_replaced_meanwhile_is_not_copied(store: DirectoryStore, offsite: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store)
    entry = only_snapshot(store)
    store.put(
        manifest_key(manifest.id), serialize_manifest(manifest.__class__(**{**vars(manifest), "raft_term": 9}), KEY)
    )
    with pytest.raises(ManifestError, match="was replaced"):
        copy_snapshot(entry, store, offsite, read_store_catalog(offsite), KEY, lambda: datetime.now(NOW.tzinfo))
    assert list(offsite.list("")) == []


def test_only_valid_missing_snapshots_are_copied_by_default(store: DirectoryStore, offsite: DirectoryStore) -> None:
    first, second = add_stored_snapshot(store, NOW - 2 * HOUR), add_stored_snapshot(store, NOW - HOUR)
    add_stored_snapshot(store, NOW, key=None)
    add_stored_snapshot(store, NOW, 1, failure="cut")
    assert [entry.id for entry in find_snapshots_to_copy(read_store_catalog(store), read_store_catalog(offsite))] == [
        first.id,
        second.id,
    ]


def test_a_drill_of_a_point_in_time_that_needs_an_old_key_uses_the_newest_state(
    store: DirectoryStore, release: ReleaseSpec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old changes are kept for a week after a key was replaced."""
    codec, events = CODECS["age"], list[ProgressEvent]()
    with_old_key: dict[str, Any] = {"encode": make_encoder(codec), "encryption": "age", "recipients": codec.recipients}
    old = add_stored_snapshot(store, NOW - HOUR, revision_min=100, revision_max=100, **with_old_key).id
    add_segments(store, make_changes(100, 109, NOW - HOUR, lineage=f"{LINEAGE}.{old}"))
    new = add_stored_snapshot(store, revision_min=500, revision_max=500, **with_old_key).id
    identity = pyrage.x25519.Identity.generate()
    monkeypatch.setenv("NEW_IDENTITY", str(identity))
    encryption = {"recipients": (str(identity.to_public()),), "identity": SecretRef("env", "NEW_IDENTITY")}
    cluster = replace(sample_cluster(tmp_path / "state", encryption=encryption), release=release)
    with subscribe_to_progress(events.append), pytest.raises(DecryptionError):
        drill_selected_state(Repository(cluster, {"local": store}).read(TRUSTED), "random")
    first, second = (event.text for event in events if str(event.text).startswith("restoring "))
    assert str(first).startswith(f"restoring {old}, the state at ")
    assert str(second).startswith(f"restoring {new} from local")
