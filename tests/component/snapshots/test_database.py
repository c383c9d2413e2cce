"""Databases read and edited without etcd, compared with the results of etcd itself."""

import random
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.local.scratch import local_scratch_directory
from tasks.data.snapshots.database import DatabaseContents, DatabaseEdits
from tasks.data.snapshots.database.contents import append_checksum, edit_database, read_database_contents
from tasks.data.snapshots.verify.temporary_member import (
    TEMP_MEMBER_RESTORE_FLAGS,
    run_temporary_member,
    serve_snapshot_temporarily,
    verify_database_pages,
)
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.support.etcd.members import Member, raw_client, write_random_changes
from tests.support.snapshots.etcd_tools import etcd_tools, save_snapshot, wait_for_storage_version

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


def assert_counts_after_revision_bump(
    db: Path, tools: LocalEtcdBinaries, directory: Path, expected: DatabaseContents
) -> None:
    """A record without a key, and a compaction that may be unfinished, do not disturb the count."""
    argv: list[str | Path] = [
        tools.etcdutl,
        "snapshot",
        "restore",
        db,
        "--data-dir",
        directory / "raised",
        *TEMP_MEMBER_RESTORE_FLAGS,
    ]
    subprocess.run([*argv, "--bump-revision=1000", "--mark-compacted"], check=True, capture_output=True)
    with run_temporary_member(directory / "raised", tools) as client:
        early_contents = read_database_contents(save_snapshot(client, directory / "early.db"))
        assert (early_contents.last_record, early_contents.keys) == (expected.last_record + 1000, expected.keys)
        client.put(b"/more", b"x")
        raw_client(client).delete(b"/service/none")
        late_contents = read_database_contents(save_snapshot(client, directory / "late.db"))
        assert (late_contents.revision, late_contents.keys) == (client.status().revision, client.count_keys())


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_etcd_agrees_with_the_database_as_read_and_as_edited(version: str, make_members: Make, tmp_path: Path) -> None:
    """Revoking a lease gives the same database as in etcd: the hashes are equal."""
    (member,) = make_members(version)
    member.start()
    rng = random.Random(17)
    with member.client() as client:
        wait_for_storage_version(client, version)
        short_lease, long_lease = (raw_client(client).lease(ttl) for ttl in (600, 90_000))
        write_random_changes(client, rng, 200)
        for number in range(150):
            client.put(f"/service/{'leader' * 30}/{number}".encode(), b"x")
        raw_client(client).compact(150, physical=True)
        for number in range(30):
            raw_client(client).put(f"/short/{number}", "x" * 200, lease=short_lease)
        raw_client(client).put("/long/1", "x", lease=long_lease)
        client.put(b"/short/7", b"without its lease")
        raw_client(client).delete(b"/short/8")
        write_random_changes(client, rng, 100)
        snapshot = save_snapshot(client, tmp_path / "whole.db")
        revision, keys = client.status().revision, client.count_keys()
        contents = read_database_contents(snapshot)
        assert (contents.revision, contents.keys, contents.compact_revision) == (revision, keys, 150)
        leases = [(lease.id, lease.ttl, len(lease.keys)) for lease in contents.leases]
        assert leases == [(f"{long_lease.id:x}", 90_000, 1), (f"{short_lease.id:x}", 600, 28)]
        assert (contents.alarms, contents.auth_enabled, contents.users, len(contents.members)) == ((), False, (), 2)
        assert contents.storage_version == ("" if version.startswith("3.5") else version[:3])

        changes = DatabaseEdits(revoke=contents.leases[1:], revision=revision + 1, clear_alarms=True, disable_auth=True)
        edited_snapshot = Path(shutil.copy(snapshot, tmp_path / "prepared.db"))
        edit_database(edited_snapshot, changes)
        digest = append_checksum(edited_snapshot)
        assert digest.bytes == edited_snapshot.stat().st_size
        after = revision + 1
        expected = replace(contents, revision=after, last_record=after, keys=keys - 28, leases=contents.leases[:1])
        assert read_database_contents(edited_snapshot) == expected
        assert verify_database_pages(edited_snapshot, etcd_tools(version)).revision == revision + 1
        short_lease.revoke()
        live = client.hash_kv()
    member.stop()
    assert_counts_after_revision_bump(edited_snapshot, etcd_tools(version), tmp_path, expected)
    with (
        local_scratch_directory(tmp_path) as directory,
        serve_snapshot_temporarily(edited_snapshot, etcd_tools(version), directory) as restored,
    ):
        assert vars(restored.hash_kv()) == vars(live)
        assert (restored.count_keys(), restored.status().revision) == (expected.keys, expected.revision)
        # etcd keeps working with the pages that were written here: it deletes from them, merges and splits them.
        write_random_changes(restored, rng, 100)
        raw_client(restored).delete_prefix(b"/")
        raw_client(restored).compact(restored.status().revision, physical=True)
        write_random_changes(restored, rng, 50)
        after, count = restored.status().revision, restored.count_keys()
        restored_contents = read_database_contents(save_snapshot(restored, tmp_path / "again.db"))
        assert (restored_contents.revision, restored_contents.keys) == (after, count)
