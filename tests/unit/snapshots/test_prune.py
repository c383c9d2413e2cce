"""Pruning a real store removes exactly what the plan lists, in the right order."""

import os
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.snapshots import ContinuousBackupSettings, RetentionSettings, SigningSettings
from tasks.data.copies import find_snapshot
from tasks.data.retention import PruneReview
from tasks.data.retention.object_removal import RemoveStoreObjects, remove_objects
from tasks.data.retention.snapshot_removal import (
    MAX_CAPTURE_DURATION,
    RetentionReview,
    plan_prune,
    resolve_snapshot_names,
    review_retention,
)
from tasks.data.snapshots import Repository
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Pin, Unpin, write_mark
from tasks.data.snapshots.stores.base import ObjectInfo
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import InputError, Refused, StoreMissing, StoreUnavailable
from tasks.health.checks.stored_backups import unverified_mark_findings
from tasks.machines.plans.model import Plan
from tasks.operations.backup.snapshot_tables import summarize_catalog
from tests.support.config import etcd_specs
from tests.support.snapshots.disk_faults import unreadable_objects
from tests.support.snapshots.pruning import apply_prune_step
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, NOW, TRUSTED, add_stored_snapshot, read_store_catalog

DAY = timedelta(days=1)
LATER = datetime.now(NOW.tzinfo) + MAX_CAPTURE_DURATION + DAY  # as seen from files that are written now
KEEP_TWO = RetentionSettings(last=2, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path, "prod-a")


def review_store(
    store: DirectoryStore, settings: RetentionSettings = KEEP_TWO, now: datetime = NOW, **options: Any
) -> RetentionReview:
    return review_retention(store, read_store_catalog(store), settings, now, **options)


def plan_for(store: DirectoryStore, **options: Any) -> Plan:
    return plan_prune("prod-a", [review_store(store, **options)])


def list_keys(store: DirectoryStore) -> set[str]:
    return {entry.key for entry in store.list("")}


def test_a_snapshot_that_no_rule_keeps_is_removed_with_all_its_objects(store: DirectoryStore) -> None:
    old = add_stored_snapshot(store, NOW - 3 * DAY, level="stored")
    store.put(f"bundles/{old.id}.age", b"bundle")
    kept_manifests = [add_stored_snapshot(store, NOW - age * DAY) for age in (2, 1)]
    plan = plan_for(store)
    assert [step.key for step in plan.steps] == [f"local/{old.id}"]
    assert plan.steps[0].why == "no rule keeps it"
    before = list_keys(store)
    assert apply_prune_step(store, plan.steps[0])
    assert before - list_keys(store) == {key for key in before if old.id in key}
    assert {entry.id for entry in read_store_catalog(store).entries} == {manifest.id for manifest in kept_manifests}
    assert plan_for(store).empty
    assert apply_prune_step(store, plan.steps[0]), "again does no harm"


def test_the_oldest_snapshot_is_removed_first(store: DirectoryStore) -> None:
    manifests = [add_stored_snapshot(store, NOW - age * DAY) for age in (5, 4, 3, 2, 1)]
    assert [step.name for step in plan_for(store).steps] == [manifest.id for manifest in manifests[:3]]


class FailingDeleteStore(DirectoryStore):
    """Fails at a certain removal, as a killed process would."""

    def __init__(self, path: Path, removals: int) -> None:
        super().__init__("local", path, "prod-a")
        self.left = removals
        self.order: list[str] = []

    def delete(self, key: str) -> None:
        if not self.left:
            raise StoreUnavailable("gone")
        self.left -= 1
        self.order.append(key)
        super().delete(key)


@pytest.mark.parametrize("removals", range(6))
def test_an_interrupted_removal_is_finished_by_a_later_prune(
    store: DirectoryStore, tmp_path: Path, removals: int
) -> None:
    old = add_stored_snapshot(store, NOW - 3 * DAY, level="stored")
    pin = Pin.create(old, NOW, "audit")
    pin_key = write_mark(store, pin, KEY)
    write_mark(store, Unpin.create(old, NOW, ends=(pin.id,)), KEY)
    store.put(f"bundles/{old.id}.age", b"bundle")
    kept_manifests = [add_stored_snapshot(store, NOW - age * DAY) for age in (2, 1)]
    plan = plan_for(store)
    dying = FailingDeleteStore(tmp_path, removals)
    with pytest.raises(StoreUnavailable):
        apply_prune_step(dying, plan.steps[0])
    assert dying.order[:2] == [pin_key, manifest_key(old.id)][:removals], "the manifest before the data"
    catalog = read_store_catalog(store)
    assert len(catalog.entries) == (2 if removals > 1 else 3)
    assert not catalog.ignored
    for step in plan_for(store, now=LATER).steps:
        assert apply_prune_step(store, step)
    assert {key for key in list_keys(store) if old.id in key} == set()
    assert {entry.id for entry in read_store_catalog(store).entries} == {manifest.id for manifest in kept_manifests}


def test_recent_orphans_are_kept_since_a_capture_may_be_running(store: DirectoryStore) -> None:
    add_stored_snapshot(store, NOW)
    store.put("data/20200101T000000Z-00000000/snapshot.db", b"an old snapshot is being copied in")
    os.utime(Path(store.where, "data/20200101T000000Z-00000000/snapshot.db"), (0, 0))  # with its times: `rsync -a`
    store.put("data/notes.txt", b"somebody else's")
    assert plan_for(store).empty
    plan = plan_for(store, now=LATER)
    assert [step.name for step in plan.steps] == ["20200101T000000Z-00000000"]
    assert plan.steps[0].why == "it has no manifest, so it is not a snapshot"
    store.put(manifest_key("20200101T000000Z-00000000"), b"it came after the plan was made")
    assert not apply_prune_step(store, plan.steps[0])
    assert "data/20200101T000000Z-00000000/snapshot.db" in list_keys(store)


def test_no_added_name_makes_retention_remove_pinned_data_without_a_manifest(store: DirectoryStore) -> None:
    pinned = add_stored_snapshot(store, NOW - 3 * DAY, pinned=True)
    add_stored_snapshot(store, NOW - DAY)
    store.delete(manifest_key(pinned.id))
    store.put(f"marks/{pinned.id}/unpin-x.json", b"")
    assert plan_for(store, now=LATER).empty


def test_an_added_manifest_can_not_take_the_id_of_a_snapshot(store: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store, NOW - DAY)
    store.put(f"manifests/{manifest.id}", b"")
    assert [ignored.id for ignored in read_store_catalog(store).ignored] == [""]


def test_a_pin_that_came_after_the_plan_saves_the_snapshot(store: DirectoryStore) -> None:
    old = add_stored_snapshot(store, NOW - 3 * DAY)
    for age in (2, 1):
        add_stored_snapshot(store, NOW - age * DAY)
    plan = plan_for(store)
    write_mark(store, Pin.create(old, NOW, "wait!"), KEY)
    assert not apply_prune_step(store, plan.steps[0])
    assert old.id in {entry.id for entry in read_store_catalog(store).entries}


@pytest.mark.parametrize("position", [0, 4, 8])
def test_a_late_pin_also_saves_one_of_many_snapshots(store: DirectoryStore, position: int) -> None:
    """Their marks are then read with one listing."""
    manifests = [add_stored_snapshot(store, NOW - age * DAY) for age in range(9, 0, -1)]
    removals = [RemoveStoreObjects(manifest.id, (manifest_key(manifest.id),), 0) for manifest in manifests]
    pinned = manifests.pop(position)
    write_mark(store, Pin.create(pinned, NOW, "wait!"), KEY)
    assert set(remove_objects(store, removals)) == {manifest.id for manifest in manifests}
    assert [entry.id for entry in read_store_catalog(store).entries] == [pinned.id]


def test_different_plans_have_different_digests(store: DirectoryStore) -> None:
    for age in (4, 3, 2, 1):
        add_stored_snapshot(store, NOW - age * DAY)
    keep_three = KEEP_TWO.replace(last=3)
    digests = {plan_for(store).digest, plan_for(store).digest, plan_for(store, settings=keep_three).digest}
    assert len(digests) == 2


class ObjectLockStore(DirectoryStore):
    """A directory that reports retention dates like a bucket with object lock."""

    until: datetime | None = None

    def head(self, key: str) -> ObjectInfo | None:
        info = super().head(key)
        return replace(info, locked_until=self.until) if info and key.startswith("data/") else info


def test_locked_snapshots_are_postponed_with_a_note(tmp_path: Path) -> None:
    store = ObjectLockStore("vault", tmp_path, "prod-a")
    store.until = NOW + 2 * DAY
    for age in (4, 3, 2, 1):
        add_stored_snapshot(store, NOW - age * DAY)
    plan = plan_for(store)
    assert plan.empty
    assert any("vault: 2 snapshots should be removed, but the store has locked them" in note for note in plan.notes)
    assert len(plan_for(store, now=NOW + 3 * DAY).steps) == 2


def test_locked_orphans_are_postponed(tmp_path: Path) -> None:
    store = ObjectLockStore("vault", tmp_path, "prod-a")
    add_stored_snapshot(store, NOW)
    old_snapshot = add_stored_snapshot(store, NOW - 9 * DAY)
    store.delete(manifest_key(old_snapshot.id))
    store.until = LATER + DAY
    assert plan_for(store, now=LATER).empty
    assert len(plan_for(store, now=LATER + 2 * DAY).steps) == 1


def test_invalid_snapshots_are_reported_and_removed_only_by_id(store: DirectoryStore) -> None:
    unsigned = add_stored_snapshot(store, NOW - 9 * DAY, key=None)
    truncated = add_stored_snapshot(store, NOW - 8 * DAY)
    store.put(manifest_key(truncated.id), b"{")
    for age in (2, 1):
        add_stored_snapshot(store, NOW - age * DAY)
    plan = plan_for(store)
    assert plan.empty
    assert any("2 snapshots invalid, neither counted nor removed" in note for note in plan.notes)
    assert any("checked yet; to do that now: etcd-flows verify-snapshots prod-a" in note for note in plan.notes)
    named = plan_for(store, named=[unsigned.id, truncated.id])
    assert [step.name for step in named.steps] == [unsigned.id, truncated.id]
    assert all(apply_prune_step(store, step) for step in named.steps)
    assert not [key for key in list_keys(store) if unsigned.id in key or truncated.id in key]


@pytest.mark.parametrize("failure", ["", "its data was modified"])
def test_an_unreadable_mark_causes_no_removal(store: DirectoryStore, failure: str) -> None:
    """It may record that the newest snapshot has failed verification, or that an old one is the only valid one."""
    verified, newest = (
        add_stored_snapshot(store, NOW - 40 * DAY, level="opened"),
        add_stored_snapshot(store, NOW - DAY, 1, failure=failure),
    )
    last = KEEP_TWO.replace(last=1)
    assert review_store(store, last).decisions.ids_to_remove == ()
    marked = newest if failure else verified
    with unreadable_objects(*(info.key for info in store.list(f"marks/{marked.id}/"))):
        review = review_store(store, last)
    assert review.decisions.ids_to_remove == ()
    (finding,) = unverified_mark_findings(cluster_without_hosts(last), [review.catalog])
    assert f"a record about {marked.id} " in str(finding.text)
    assert "Input/output error" in str(finding.text)


def cluster_without_hosts(retention: RetentionSettings) -> Cluster:
    """A cluster that trusts the snapshots of these tests, and has no host to ask for the time."""
    cluster = etcd_specs.make_cluster()
    settings = cluster.snapshots.replace(retention=retention, signing=SigningSettings(trusted_keys=(TRUSTED,)))
    return replace(cluster, hosts=(), snapshots=settings)


def test_the_name_of_a_damaged_copy_does_not_remove_the_valid_one(store: DirectoryStore, tmp_path: Path) -> None:
    offsite = DirectoryStore("offsite", tmp_path / "offsite", "prod-a")
    for destination, damage in ((store, "bit rot"), (offsite, "")):
        named = add_stored_snapshot(destination, NOW - 3 * DAY, failure=damage)
        for age in (2, 1):
            add_stored_snapshot(destination, NOW - age * DAY)
    cluster = cluster_without_hosts(RetentionSettings(last=10))

    def ids_to_remove(*stores: DirectoryStore) -> dict[str, tuple[str, ...]]:
        reviews = PruneReview.of_stores(
            Repository(cluster, {store.name: store for store in stores}), [named.id]
        ).store_reviews
        return {review.store: review.decisions.ids_to_remove for review in reviews}

    assert ids_to_remove(store, offsite) == {"local": (named.id,), "offsite": ()}
    assert ids_to_remove(offsite) == {"offsite": (named.id,)}, "with --store"


@pytest.mark.parametrize(
    ("kind", "for_changes", "applied"),
    [("scheduled", False, False), ("manual", False, True), ("scheduled", True, True)],
)
def test_a_manual_backup_leaves_removals_to_scheduled_ones(
    store: DirectoryStore, kind: str, for_changes: bool, applied: bool
) -> None:
    """Whoever runs it may have an old cluster file, and their clock may be wrong."""
    for age in (3, 2, 1):
        add_stored_snapshot(store, datetime.now(NOW.tzinfo) - age * DAY, kind=kind, for_changes=for_changes)
    PruneReview.of_stores(Repository(cluster_without_hosts(KEEP_TWO), {"local": store}), is_manual=True).apply()
    assert len(read_store_catalog(store).entries) == (2 if applied else 3)


def test_the_newest_the_last_verified_and_pinned_snapshots_cannot_be_removed_by_name(store: DirectoryStore) -> None:
    pinned = add_stored_snapshot(store, NOW - 4 * DAY, pinned=True)
    verified = add_stored_snapshot(store, NOW - 3 * DAY, level="opened")
    damaged = add_stored_snapshot(store, NOW - 2 * DAY, pinned=True)
    store.put(manifest_key(damaged.id), b"{")
    newest = add_stored_snapshot(store, NOW - DAY)
    for manifest, reason in (
        (pinned, "pinned"),
        (verified, "the newest verified"),
        (newest, "the newest"),
        (damaged, "pin"),
    ):
        with pytest.raises(Refused, match=reason):
            review_store(store, named=[manifest.id])
    with pytest.raises(InputError, match="no store that answered has a snapshot '2026'"):
        resolve_snapshot_names([read_store_catalog(store)], ["2026"])


def test_without_a_trusted_key_nothing_is_removed_and_a_note_says_why(store: DirectoryStore) -> None:
    for age in range(5):
        add_stored_snapshot(store, NOW - age * DAY)
    plan = plan_prune("prod-a", [review_retention(store, read_store_catalog(store, None), KEEP_TWO, NOW)])
    assert plan.empty
    assert "snapshots.signing.trusted_keys" in plan.notes[0]


def test_deleted_manifests_are_reported_and_their_data_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "is_mount", lambda path: path.name == "backups")
    store = DirectoryStore("local", tmp_path / "backups", "prod-a", record_file=tmp_path / "state/stores/local")
    with pytest.raises(StoreMissing, match="backups does not exist"):
        read_store_catalog(store)
    (tmp_path / "backups").mkdir()
    (tmp_path / "state").mkdir()
    assert read_store_catalog(store).state == "empty"
    old_snapshot = add_stored_snapshot(store, NOW - 9 * DAY)
    assert read_store_catalog(store).state == "present", "as each backup looks"
    store.delete(manifest_key(old_snapshot.id))
    with pytest.raises(StoreMissing, match=f"earlier snapshots are missing.*{old_snapshot.id}"):
        read_store_catalog(store)
    manifests = Path(store.where, "manifests")
    manifests.mkdir(exist_ok=True)
    (manifests / ".keep").touch()  # so the disk is mounted; then it is not refused, like a bucket
    catalog = read_store_catalog(store)
    assert catalog.state == "missing"
    assert "all snapshots that were stored there are missing" in summarize_catalog(catalog)
    assert plan_for(store, now=LATER + 9 * DAY).empty, "its data may be the only copy"
    with pytest.raises(InputError, match="there is no valid snapshot") as error:
        find_snapshot([catalog], "latest")
    assert "all snapshots that were stored there are missing" in str(error.value.remedy)


def test_old_changes_are_in_the_plan(store: DirectoryStore) -> None:
    """With another `keep`, a run would delete what the cluster file keeps, and `--plan` would say: nothing to do."""
    add_stored_snapshot(store, NOW)
    add_segments(
        store, make_changes(10, 20, NOW - 9 * DAY), make_changes(20, 30, NOW - 8 * DAY), make_changes(30, 40, NOW - DAY)
    )
    plan = plan_for(store, changes=ContinuousBackupSettings())
    assert [step.summary.partition(" (")[0] for step in plan.steps] == [
        "remove 2 files with changes until 2026-11-16 14:31:00 UTC"
    ]
    assert apply_prune_step(store, plan.steps[0])
    assert [segment.until for segment in read_store_catalog(store).segments] == [40]
    assert plan_prune("prod-a", [review_store(store)]).empty
