"""Which witnesses of the backups in a real store are needed, and what retention keeps without them."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.snapshots import RetentionSettings
from tasks.data.copies.marks import make_continuation_mark
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.copies.witness_removal import select_unseen_witnesses
from tasks.data.copies.witnesses import list_continuation_marks, list_witnesses
from tasks.data.retention.snapshot_removal import review_retention
from tasks.data.snapshots import Manifest
from tasks.data.snapshots.capture.witness_records import WitnessRecord
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Equal, write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.members import HashKV
from tasks.machines.timelines.record import TimelineSource, new_timeline
from tests.support.config.etcd_specs import make_cluster
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, read_store_catalog


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "store", "prod-a")


def add_backups(store: DirectoryStore, *changes: dict[str, Any]) -> list[Manifest]:
    """One each hour, with the revisions 100, 200, and so on, and the leases 1, 2, and so on."""
    manifests = []
    for number, own_fields in enumerate(changes, 1):
        fields: dict[str, Any] = {
            "revision_min": 100 * number,
            "revision_max": 100 * number,
            "keys": 1,
            "witness_lease": f"{number}",
            "db_sha256": f"{number:064}",
            **own_fields,
        }
        manifests.append(add_stored_snapshot(store, NOW - timedelta(hours=10 - number), **fields))
    return manifests


def list_lease_ids(store: DirectoryStore, newest: Manifest) -> str:
    stored = list_stored_copies([read_store_catalog(store)])
    inventory = stored.take_inventory(NOW)
    return " ".join(witness.lease_id for witness in list_witnesses(inventory, stored, inventory.get(newest.id)))


def list_kept(store: DirectoryStore, manifests: list[Manifest], days_later: int = 0, **rules: Any) -> list[int]:
    """The numbers of the backups that are kept, although the rules keep only the last one."""
    settings = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, **rules)
    now = NOW + timedelta(days=days_later)
    decisions = review_retention(store, read_store_catalog(store), settings, now, allows_mass_removal=True).decisions
    return [number for number, manifest in enumerate(manifests, 1) if manifest.id in decisions.ids_to_keep]


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        pytest.param({}, "3 2 1", id="a backup"),
        pytest.param({"witness_lease": ""}, "3 1", id="without a lease"),
        pytest.param({"is_confirmed": True}, "3 2", id="confirmed"),
        pytest.param({"kind": "safety"}, "3 1", id="a safety snapshot"),
        pytest.param({"failure": "damaged"}, "3 1", id="invalid"),
        pytest.param({"etcd_cluster_id": "c10e"}, "3 1", id="of another etcd cluster"),
    ],
)
def test_the_witnesses_of_backups_that_are_not_continued_are_needed(
    store: DirectoryStore, second: dict[str, Any], expected: str
) -> None:
    assert list_lease_ids(store, add_backups(store, {}, second, {})[-1]) == expected


def test_a_witness_of_another_timeline_does_not_count_even_with_one_cluster_id(store: DirectoryStore) -> None:
    numbers = (20200101000000, 20200102000000)
    timelines = [new_timeline(make_cluster(), number, "uuid", "token", TimelineSource("adopted")) for number in numbers]
    *_, newest = add_backups(store, {"timeline": timelines[0]}, {"timeline": timelines[1]}, {"timeline": timelines[1]})
    assert list_lease_ids(store, newest) == "3 2"


@pytest.mark.parametrize("fate", ["intact", "damaged", "lost"])
def test_the_later_witness_stands_for_a_continued_backup_also_if_its_own_backup_is_gone(
    store: DirectoryStore, fate: str
) -> None:
    first, second, newest = add_backups(store, {}, {"failure": "damaged"} if fate == "damaged" else {}, {})
    write_mark(store, make_continuation_mark(first, NOW, second), KEY)
    if fate == "lost":
        store.delete(manifest_key(second.id))
    assert list_lease_ids(store, newest) == "3 2"


def test_a_backup_that_is_dated_in_the_future_is_continued_like_any_other(store: DirectoryStore) -> None:
    future = add_stored_snapshot(store, NOW + timedelta(days=365), revision_min=50, revision_max=50, witness_lease="f")
    first, newest = add_backups(store, {}, {})
    stored = list_stored_copies([read_store_catalog(store)])
    marks = list_continuation_marks(stored.take_inventory(NOW), stored, stored.entries, NOW)
    continued = {mark.snapshot: mark.compared_with for mark in marks if isinstance(mark, Equal)}
    assert continued == {future.id: newest.id, first.id: newest.id}


NO_LEASE, EARLIER_RELEASE = {"witness_lease": ""}, {"witness_lease": None}
IDLE = NO_LEASE | {"revision_min": 100, "revision_max": 100, "hashkv": HashKV(100, -1, 7)}


@pytest.mark.parametrize(
    ("backups", "kept", "kept_later"),
    [
        pytest.param([{}, {}, {}], [1, 2, 3], [1, 2, 3], id="the cluster has not answered"),
        pytest.param([NO_LEASE, NO_LEASE, NO_LEASE, {}], [1, 2, 3, 4], [3, 4], id="a gap"),
        pytest.param([NO_LEASE, NO_LEASE, NO_LEASE], [1, 2, 3], [3], id="a cluster that grants none"),
        pytest.param([IDLE, IDLE, IDLE, {}], [3, 4], [3, 4], id="a gap without writes"),
        pytest.param([EARLIER_RELEASE] * 3, [3], [3], id="an earlier release"),
        pytest.param([EARLIER_RELEASE] * 3 + [{}], [3, 4], [3, 4], id="an upgrade"),
        pytest.param([EARLIER_RELEASE | {"is_comparable": True}] * 2, [1, 2], [2], id="keys were not compared"),
        pytest.param([NO_LEASE, {"is_confirmed": True}], [2], [2], id="a confirmation"),
    ],
)
def test_retention_keeps_the_last_backup_before_a_gap_until_it_is_asked_and_others_for_a_month(
    store: DirectoryStore, backups: list[dict[str, Any]], kept: list[int], kept_later: list[int]
) -> None:
    manifests = add_backups(store, *backups)
    assert (list_kept(store, manifests), list_kept(store, manifests, days_later=31)) == (kept, kept_later)
    assert list_kept(store, manifests, max_age=timedelta(hours=1)) == [len(manifests)]


@pytest.mark.parametrize(
    ("holders", "is_running", "leases_by_store", "stays"),
    [
        pytest.param("s3 disk", False, {"s3": "a", "disk": "a"}, False, id="all stores show it"),
        pytest.param("s3 disk", False, {"disk": "a"}, True, id="one of its stores is down"),
        pytest.param("disk", False, {"disk": "a"}, False, id="a store is down that never got it"),
        pytest.param("s3 disk", False, {"s3": "", "disk": "a"}, False, id="removed from a bucket"),
        pytest.param("s3", False, {"s3": "", "disk": ""}, True, id="it may be undeleted"),
        pytest.param("s3 disk", False, {"s3": "a", "disk": ""}, True, id="on another disk"),
        pytest.param("", False, {"s3": "", "disk": ""}, False, id="its run was killed"),
        pytest.param("", False, {"disk": ""}, True, id="its run was killed, and a store is down"),
        pytest.param("", True, {"s3": "a", "disk": ""}, True, id="its run still uploads"),
        pytest.param("gone", False, {"s3": "", "disk": ""}, True, id="its store is no longer listed"),
    ],
)
def test_a_witness_stays_while_a_store_may_lack_the_mark(
    holders: str, is_running: bool, leases_by_store: dict[str, str], stays: bool
) -> None:
    records = {"a": WitnessRecord(Path("a"), frozenset(holders.split()), is_running)}
    listed = {name: leases.split() for name, leases in leases_by_store.items()}
    assert list(select_unseen_witnesses(records, listed, ["s3", "disk"], ["disk"])) == ["a"] * stays
