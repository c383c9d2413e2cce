"""The rebuilt state at any revision, compared with a live member at that revision."""

import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.local.scratch import local_scratch_directory
from tasks.data.snapshots import ChangeWatcher
from tasks.data.snapshots.database.contents import append_checksum
from tasks.data.snapshots.segments.rebuild import replay_changes_to_target, truncate_to_revision, write_compacted_copy
from tasks.data.snapshots.verify.temporary_member import serve_snapshot_temporarily
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.support.etcd.members import Member, raw_client, write_random_changes
from tests.support.snapshots.etcd_tools import etcd_tools, save_snapshot

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


def make_changes(client: EtcdClient, rng: random.Random) -> None:
    """Puts, overwrites, deletes of ranges, leases, and several keys in one revision."""
    write_random_changes(client, rng, 60)
    with_lease = raw_client(client).lease(rng.choice((600, 90_000)))
    raw_client(client).put(f"/leased/{rng.random()}", "x", lease=with_lease)
    raw_client(client).transaction(
        compare=[],
        success=[raw_client(client).transactions.put(f"/many/{number}", rng.randbytes(40)) for number in range(20)],
        failure=[],
    )
    raw_client(client).delete_prefix(b"/many/1")


versions = pytest.mark.parametrize(
    "version",
    [
        NEWEST_ETCD_VERSIONS["3.7"],
        *(pytest.param(NEWEST_ETCD_VERSIONS[minor], marks=pytest.mark.extended) for minor in ("3.5", "3.6")),
    ],
)


@versions
def test_a_live_member_agrees_at_any_revision(version: str, make_members: Make, tmp_path: Path) -> None:
    (member,) = make_members(version)
    member.start()
    tools, rng = etcd_tools(version), random.Random(7)
    with member.client() as client:
        for _ in range(4):
            make_changes(client, rng)
        raw_client(client).compact(client.newest_revision() - 100)
        early_snapshot = save_snapshot(client, tmp_path / "early.db")
        begin = client.newest_revision()
        segments = []
        with ChangeWatcher(client, "1", begin, 0.0) as follower:
            for _ in range(5):
                make_changes(client, rng)
                segment = follower.next_segment()
                assert segment
                segments.append(segment)
        late_snapshot = save_snapshot(client, tmp_path / "late.db")
        newest = client.newest_revision()
        revisions = [begin - 99, begin, begin + 1, newest, *(rng.randrange(begin - 99, newest) for _ in range(12))]
        for revision in revisions:
            path = tmp_path / f"{revision}.db"
            shutil.copyfile(early_snapshot if revision > begin else late_snapshot, path)
            target = RecoveryTarget(revision)
            rebuilt = (
                replay_changes_to_target(path, target, segments[:-1], segments[-1])
                if revision > begin
                else truncate_to_revision(path, revision)
            )
            assert rebuilt.revision == revision
            append_checksum(path)
            with (
                local_scratch_directory(tmp_path) as directory,
                serve_snapshot_temporarily(path, tools, directory) as copy,
            ):
                assert copy.hash_kv(revision) == client.hash_kv(revision), revision
            path.unlink()
        # A manifest may put a snapshot before a revision that it has.
        assert (
            replay_changes_to_target(late_snapshot, RecoveryTarget(begin + 1), segments[:-1], segments[-1]).revision
            == begin + 1
        )


@versions
@pytest.mark.parametrize("last", ["put", "delete"])
def test_a_copy_without_history_equals_etcds_own_compaction(
    version: str, last: str, make_members: Make, tmp_path: Path
) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        for seed in range(4):
            make_changes(client, random.Random(seed))
        key = b"/many/0"
        raw_client(client).delete(b"/many/2") if last == "delete" else client.put(key, b"x")
        path, newest = save_snapshot(client, tmp_path / "db"), client.newest_revision()
        large = path.stat().st_size
        write_compacted_copy(path, path)
        append_checksum(path)
        raw_client(client).compact(newest, physical=True)
        assert path.stat().st_size < large
        with (
            local_scratch_directory(tmp_path) as directory,
            serve_snapshot_temporarily(path, etcd_tools(version), directory) as copy,
        ):
            assert copy.put(key, b"y") == client.put(key, b"y") == newest + 1
            assert copy.get(key) == client.get(key), "with the same version"
            assert copy.hash_kv() == client.hash_kv()
            assert copy.count_keys() == client.count_keys()
