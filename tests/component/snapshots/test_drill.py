"""Restore drills from the store and the key alone, in every supported line of etcd."""

import os
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pyrage
import pytest

from flows.restore_drill import run_drill
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.secrets import Secret
from tasks.base.output.progress import subscribe_to_progress
from tasks.data.snapshots import CatalogEntry
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.verify import Drill, DrillOutcome
from tasks.data.snapshots.verify.integrity import record_verification
from tasks.errors import DecryptionError, EtcdFlowsError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tests.support.etcd.members import Member, raw_client
from tests.support.snapshots.backup_runner import list_entries, run_backup
from tests.support.snapshots.repositories import make_repository

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


@pytest.mark.parametrize(
    "version",
    [
        *(pytest.param(NEWEST_ETCD_VERSIONS[minor], marks=pytest.mark.extended) for minor in ("3.5", "3.6")),
        NEWEST_ETCD_VERSIONS["3.7"],
    ],
)
def test_a_drill_needs_only_the_store_and_the_key_and_finds_damage(
    version: str, make_members: Make, etcd_release_dir: Path, tmp_path: Path
) -> None:
    store = DirectoryStore("local", tmp_path / "backups", "prod-a")
    identity = pyrage.x25519.Identity.generate()
    entry, last = back_up_and_stop_member(
        make_members, version, store, EncryptionKeys(recipients=(str(identity.to_public()),))
    )
    release = ReleaseSpec(DEFAULT_ETCD_VERSION, str(etcd_release_dir), None, tmp_path / "cache")
    scratch_parent = tmp_path / "scratch"
    reported_phases: list[str] = []

    def drill_with(keys: DecryptionKeys) -> DrillOutcome:
        reported_phases.clear()
        with subscribe_to_progress(
            lambda event: reported_phases.append(str(event.text)) if event.kind == "phase-done" else None
        ):
            return run_drill(Drill(make_repository(store, keys, release=release), entry, scratch_parent))

    keys = DecryptionKeys(identity=Secret(str(identity)))
    outcome = drill_with(keys)
    assert (outcome.damage, outcome.keys_read) == ("", 41)
    assert outcome.contents is not None
    assert (outcome.contents.revision, outcome.contents.keys) == (last, 41)
    assert entry.manifest.hashkv is not None
    assert outcome.contents.hash == entry.manifest.hashkv.hash
    assert reported_phases == [name for name, _ in outcome.phases]
    assert outcome.seconds > 0
    assert [path.name for path in scratch_parent.iterdir()] == [], "nothing in clear is left"
    record_verification(make_repository(store), entry, outcome, datetime.now(UTC))
    (after,) = list_entries(store)
    assert (after.level, after.verified) == ("restored", True)

    with pytest.raises(DecryptionError):
        drill_with(DecryptionKeys(identity=Secret(str(pyrage.x25519.Identity.generate()))))
    (data,) = (path for path in (tmp_path / "backups").rglob("snapshot.db*") if path.is_file())
    content = bytearray(data.read_bytes())
    content[len(content) // 2] ^= 1
    data.write_bytes(content)
    failed_outcome = drill_with(keys)
    assert "modified" in failed_outcome.damage
    assert failed_outcome.remedy
    record_verification(make_repository(store), entry, failed_outcome, datetime.now(UTC))
    (damaged_entry,) = list_entries(store)
    assert (damaged_entry.verified, damaged_entry.invalid_reason != "") == (False, True)


def back_up_and_stop_member(
    make_members: Make, version: str, store: DirectoryStore, locks: EncryptionKeys
) -> tuple[CatalogEntry, int]:
    """Store a snapshot of 41 keys, some changed and one deleted, and stop the member; also return its revision."""
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        for number in range(42):
            client.put(b"/key/%02d" % number, os.urandom(2000))
        client.put(b"/key/00", b"again")
        raw_client(client).delete(b"/key/41")
        last = client.status().revision
    run_backup([member], store, recipients=locks)
    member.stop()
    (entry,) = list_entries(store)
    return entry, last


def fill(client: EtcdClient) -> None:
    """Write until the quota is reached."""
    for number in range(40):
        client.put(b"/key/%02d" % number, os.urandom(1 << 20))


def test_a_drill_passes_despite_authentication_and_a_full_quota(
    make_members: Make, etcd_release_dir: Path, tmp_path: Path
) -> None:
    """Authentication and a full quota make the temporary member refuse requests, but the snapshot is valid."""
    (member,) = make_members(quota=16 << 20)
    member.start()
    with member.client() as client, pytest.raises(EtcdFlowsError, match="space exceeded"):
        fill(client)
    for words in ("user add root:pw", "role add root", "user grant-role root root"):
        assert member.etcdctl(*words.split()).returncode == 0
    for words in (
        "user add etcdctl-etcd-client --no-password",
        "user grant-role etcdctl-etcd-client root",
        "auth enable",
    ):
        assert member.etcdctl(*words.split()).returncode == 0
    store = DirectoryStore("local", tmp_path / "backups", "prod-a")
    run_backup([member], store)
    member.stop()
    (entry,) = list_entries(store)
    release = ReleaseSpec(DEFAULT_ETCD_VERSION, str(etcd_release_dir), None, tmp_path / "cache")
    outcome = run_drill(Drill(make_repository(store, release=release), entry, tmp_path / "scratch"))
    assert outcome.damage == ""
    assert outcome.contents is not None
    assert outcome.contents.keys
    assert outcome.keys_read
