"""Keys in real databases: states of one history never contradict each other, and those of a split one do."""

import random
import shutil
from itertools import combinations
from pathlib import Path

import pytest

from tasks.data.snapshots.database.contradictions import compare_keys
from tasks.data.snapshots.segments.rebuild import write_compacted_copy
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tests.support.etcd.members import raw_client, write_random_changes
from tests.support.snapshots.real_databases import run_etcd, run_restored_etcd

pytestmark = pytest.mark.component


@pytest.fixture(autouse=True)
def _use_several_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tasks.data.snapshots.database.contradictions.PART_BYTES", 100_000)


def save(client: EtcdClient, path: Path) -> Path:
    path.write_bytes(b"".join(client.start_snapshot(0).pieces))
    return path


def apply(client: EtcdClient, changes: str) -> None:
    """``a=1`` writes a key, ``-a`` deletes it, and ``compact`` compacts all history."""
    for change in changes.split():
        if change == "compact":
            raw_client(client).compact(client.newest_revision(), physical=True)
        elif change.startswith("-"):
            raw_client(client).delete(change[1:])
        else:
            client.put(*change.encode().split(b"="))


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_no_two_states_of_one_history_contradict_each_other(version: str, tmp_path: Path) -> None:
    rng, snapshots, compacted = random.Random(1), list[Path](), 0
    slow_compactions = ["--compaction-batch-limit=3"]
    if version.startswith("3.5."):
        slow_compactions = ["--experimental-compaction-batch-limit=3"]
    with run_etcd(version, tmp_path / "data", *slow_compactions) as client:
        client.put(b"long" * 100, b"")
        for number in range(12):
            write_random_changes(client, rng, 20)
            if number % 3:  # not waited for, so snapshots have unfinished ones
                newest = client.newest_revision()
                compacted = rng.choice([newest, rng.randint(compacted + 1, newest)])
                raw_client(client).compact(compacted)
            snapshots.append(save(client, tmp_path / f"{number}.db"))
    write_compacted_copy(snapshots[5], tmp_path / "without-history.db")
    snapshots.append(tmp_path / "without-history.db")
    with run_restored_etcd(version, snapshots[11], "--bump-revision=1000", "--mark-compacted") as client:
        snapshots.append(save(client, tmp_path / "bumped.db"))
        write_random_changes(client, rng, 20)
        snapshots.append(save(client, tmp_path / "after-bump.db"))
    for first, second in combinations(snapshots, 2):
        assert compare_keys(first, second).contradicting_keys == 0, (first.name, second.name)


@pytest.mark.parametrize(
    ("lost", "after_reset", "contradicting_keys"),
    [
        pytest.param("lost=1", "other=1 x=1 compact", 1, id="another key has that revision"),
        pytest.param("a=lost", "a=other x=1 compact", 1, id="another value has that revision"),
        pytest.param("a=lost", "x=1 -x compact", 1, id="a key has its old value"),
        pytest.param("-a", "x=1 -x compact", 1, id="a deleted key is back"),
        pytest.param("lost=1", "x=1 x=2 compact", 1, id="a key that was created then has changed since"),
        pytest.param("a=2 a=3", "x=1 -x a=2 compact", 1, id="a key has too few versions"),
        pytest.param("lost=1 lost=2 compact", "x=1 -x", 1, id="only the backup is compacted"),
        pytest.param("lost=1", "x=1 -x compact", 0, id="a lost key looks like a deleted one"),
    ],
)
def test_a_reset_shows_in_the_keys(lost: str, after_reset: str, contradicting_keys: int, tmp_path: Path) -> None:
    with run_etcd(DEFAULT_ETCD_VERSION, tmp_path / "data") as client:
        apply(client, "a=1 b=1")
        save(client, tmp_path / "unused.db")  # commits
        shutil.copytree(tmp_path / "data", tmp_path / "image")
        apply(client, lost)
        backup, revision = save(client, tmp_path / "backup.db"), client.newest_revision()
    with run_etcd(DEFAULT_ETCD_VERSION, tmp_path / "image") as client:
        apply(client, after_reset)
        later = save(client, tmp_path / "later.db")
    assert compare_keys(backup, later) == (revision, contradicting_keys)
