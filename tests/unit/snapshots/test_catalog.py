"""The catalog and its marks: which snapshots are valid, and how a selector finds one."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.copy_id import new_snapshot_id
from tasks.data.copies import find_snapshot
from tasks.data.copies.latest import find_skipped_newer_snapshots
from tasks.data.retention.snapshot_removal import resolve_snapshot_names
from tasks.data.snapshots import BackupRequest, VerifiedContents
from tasks.data.snapshots.capture.member import SnapshotCapture, build_source_facts
from tasks.data.snapshots.capture.upload import UploadTarget, store_snapshot
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Pin, Unpin, make_verification_mark, write_mark
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.stores.base import MAX_SMALL_OBJECT_BYTES
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import InputError, Refused
from tests.support.config import etcd_specs as specs
from tests.support.snapshots.samples import member_status
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    UNTRUSTED_KEY,
    add_stored_snapshot,
    fake_database,
    only_snapshot,
    read_store_catalog,
)

HOUR = timedelta(hours=1)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path, "prod-a")


@pytest.fixture
def second_store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("offsite", tmp_path / "second", "prod-a")


def test_an_empty_store_has_an_empty_catalog(store: DirectoryStore) -> None:
    catalog = read_store_catalog(store)
    assert (catalog.entries, catalog.ignored, catalog.newest_backup) == ((), (), None)


def test_entries_are_sorted_newest_first_with_their_verification_and_pins(store: DirectoryStore) -> None:
    old = add_stored_snapshot(store, NOW - HOUR)
    new = add_stored_snapshot(store, NOW, level="opened", pinned=True)
    catalog = read_store_catalog(store)
    assert [entry.manifest for entry in catalog.entries] == [new, old]
    first, last = catalog.entries
    assert (first.level, first.verified, first.pinned) == ("opened", True, True)
    assert first.verified_at == (NOW + HOUR).timestamp()
    assert (last.level, last.verified, last.pinned, last.verified_at) == ("stored", False, False, None)
    assert {entry.invalid_reason for entry in catalog.entries} == {""}
    assert catalog.newest_backup == first
    assert not catalog.orphans


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"key": None}, "not signed, or damaged"),
        ({"key": UNTRUSTED_KEY}, f"signed by {format_public_key(UNTRUSTED_KEY)[:30]}, which is not trusted here"),
        ({"cluster": "prod-b"}, "of another cluster, prod-b"),
    ],
)
def test_only_manifests_signed_by_a_trusted_key_for_this_cluster_are_snapshots(
    store: DirectoryStore, changes: dict[str, Any], reason: str
) -> None:
    valid, invalid = add_stored_snapshot(store, NOW - HOUR), add_stored_snapshot(store, NOW, **changes)
    catalog = read_store_catalog(store)
    assert [entry.id for entry in catalog.entries] == [valid.id]
    assert [(ignored.id, ignored.reason) for ignored in catalog.ignored] == [(invalid.id, reason)]
    assert not catalog.orphans, "its data is still of a snapshot"
    with pytest.raises(InputError, match=r"can't be used"):
        find_snapshot([catalog], invalid.id)


def test_a_manifest_under_another_name_is_no_snapshot(store: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store, NOW)
    store.put(manifest_key("20270101T000000Z-00000000"), store.get(manifest_key(manifest.id)))
    store.put("manifests/README.json", b"hello")
    catalog = read_store_catalog(store)
    assert [entry.id for entry in catalog.entries] == [manifest.id]
    assert {ignored.id for ignored in catalog.ignored} == {"20270101T000000Z-00000000", ""}


def test_a_damaged_snapshot_is_listed_with_the_reason(store: DirectoryStore) -> None:
    add_stored_snapshot(store, NOW, failure="its bytes were changed")
    assert only_snapshot(store).invalid_reason == "failed verification: its bytes were changed"
    assert read_store_catalog(store).newest_backup is None


def test_without_a_trusted_key_all_manifests_are_ignored(store: DirectoryStore) -> None:
    add_stored_snapshot(store, NOW, level="opened")
    catalog = read_store_catalog(store, trusted=None)
    assert (catalog.entries, len(catalog.ignored)) == ((), 1)


def test_missing_and_truncated_data_is_detected(store: DirectoryStore) -> None:
    missing, truncated = add_stored_snapshot(store, NOW), add_stored_snapshot(store, NOW, 1)
    store.delete(missing.object)
    store.put(truncated.object, b"short")
    problems = {entry.id: entry.invalid_reason for entry in read_store_catalog(store).entries}
    assert problems == {
        missing.id: "its data is missing",
        truncated.id: f"its data has 5 bytes instead of {truncated.object_bytes}",
    }


def test_data_without_a_manifest_is_an_orphan(store: DirectoryStore) -> None:
    snapshot = add_stored_snapshot(store, NOW, level="opened")
    store.delete(manifest_key(snapshot.id))
    store.put("bundles/notes.txt", b"not ours")
    orphans = read_store_catalog(store).orphans
    assert list(orphans) == [snapshot.id]
    assert {entry.key.partition("/")[0] for entry in orphans[snapshot.id]} == {"data", "marks"}


# Marks


def test_a_pin_is_ended_by_the_unpin_that_names_it_whatever_the_clocks_say(store: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store, NOW)
    write_mark(store, Pin.create(manifest, NOW, "audit"), KEY)
    pins = only_snapshot(store).status.pins
    assert len(pins) == 1
    write_mark(store, Pin.create(manifest, NOW + HOUR, "another one's"), KEY)
    write_mark(store, Unpin.create(manifest, NOW - HOUR, "done", ends=pins), KEY)
    assert only_snapshot(store).pinned, "the second pin is in force"
    write_mark(store, Unpin.create(manifest, NOW - HOUR, "done", ends=only_snapshot(store).status.pins), KEY)
    assert not only_snapshot(store).pinned


def test_untrusted_marks_can_pin_but_not_verify_or_unpin(store: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store, NOW, pinned=True)
    write_mark(store, make_verification_mark(manifest, "restored", NOW), UNTRUSTED_KEY)
    write_mark(store, make_verification_mark(manifest, "opened", NOW, failure="forged alarm"), UNTRUSTED_KEY)
    write_mark(store, Unpin.create(manifest, NOW, "ha", ends=only_snapshot(store).status.pins), UNTRUSTED_KEY)
    entry = only_snapshot(store)
    assert (entry.level, entry.pinned, entry.invalid_reason) == ("stored", True, "")
    assert len([mark for mark in entry.marks if "is not trusted here" in mark.ignored]) == 3
    other_snapshot = add_stored_snapshot(store, NOW + HOUR)
    write_mark(store, Pin.create(other_snapshot, NOW, "keep"), UNTRUSTED_KEY)
    assert read_store_catalog(store).entries[0].pinned


def test_a_mark_moved_to_another_snapshot_is_ignored(store: DirectoryStore) -> None:
    valid, other_snapshot = add_stored_snapshot(store, NOW, level="opened"), add_stored_snapshot(store, NOW + HOUR)
    (stored_object,) = store.list(f"marks/{valid.id}/")
    store.put(stored_object.key.replace(valid.id, other_snapshot.id), store.get(stored_object.key))
    entries = {entry.id: entry for entry in read_store_catalog(store).entries}
    assert entries[valid.id].verified
    assert not entries[other_snapshot.id].verified
    assert [mark.ignored for mark in entries[other_snapshot.id].marks] == ["modified after the trusted key signed it"]


@pytest.mark.parametrize("content", [b"", b"{}", b'{"mark": {"format": "etcd-flows-mark/1"}}'])
def test_an_unreadable_mark_is_listed_and_counts_as_a_pin(store: DirectoryStore, content: bytes) -> None:
    manifest = add_stored_snapshot(store, NOW)
    store.put(f"marks/{manifest.id}/verification-x.json", content)
    assert only_snapshot(store).status.pins == ("verification-x",), "it may have said that a drill has failed"
    assert [bool(mark.ignored) for mark in only_snapshot(store).marks] == [True]
    store.put(f"marks/{manifest.id}/pin-x.json", content)
    assert "pin-x" in only_snapshot(store).status.pins


@pytest.mark.parametrize(
    ("steps", "level", "expected_failure"),
    [
        ([("stored", "")], "stored", ""),
        ([("opened", ""), ("stored", "")], "opened", ""),
        ([("opened", ""), ("stored", "cut")], "stream", "cut"),
        ([("opened", ""), ("stored", "cut"), ("stored", "")], "opened", ""),
        ([("opened", "bbolt"), ("stored", "")], "stream", "bbolt"),
        ([("opened", "bbolt"), ("opened", "")], "opened", ""),
        ([("restored", ""), ("opened", "")], "restored", ""),
        ([("restored", "cut"), ("stored", "")], "stream", "cut"),
        ([("restored", "cut"), ("opened", "")], "opened", ""),
    ],
)
def test_a_failed_verification_is_cleared_only_by_one_at_least_as_thorough(
    store: DirectoryStore, steps: list[tuple[Any, str]], level: str, expected_failure: str
) -> None:
    manifest = add_stored_snapshot(store, NOW)
    for number, (reached, failure) in enumerate(steps):
        contents = VerifiedContents(5, 1, 77, 3) if reached != "stored" else None
        mark = make_verification_mark(
            manifest, reached, NOW + number * HOUR, failure=failure, contents=contents, seconds=1.5
        )
        write_mark(store, mark, KEY)
    entry = only_snapshot(store)
    assert (entry.level, entry.invalid_reason.removeprefix("failed verification: ")) == (level, expected_failure)


# Selecting a snapshot


def test_latest_skips_invalid_safety_and_imported_snapshots_with_a_reason(store: DirectoryStore) -> None:
    valid = add_stored_snapshot(store, NOW - 5 * HOUR)
    safety = add_stored_snapshot(store, NOW - 4 * HOUR, kind="safety")
    imported = add_stored_snapshot(store, NOW - 3 * HOUR, kind="imported")
    salvaged = add_stored_snapshot(store, NOW - 2 * HOUR, kind="salvaged")
    damaged = add_stored_snapshot(store, NOW - HOUR, failure="cut")
    catalogs = [read_store_catalog(store)]
    selection = find_snapshot(catalogs, "latest")
    assert selection.manifest == valid
    assert [(entry.id, reason) for entry, reason in find_skipped_newer_snapshots(catalogs, selection)] == [
        (damaged.id, "failed verification: cut"),
        (salvaged.id, "salvaged from a damaged database; restore it by its id if you need its data"),
        (imported.id, "imported; restore it by its id if you need its data"),
        (safety.id, "taken before data was replaced or discarded; restore it by its id if you need its data"),
    ]


def test_latest_skips_a_snapshot_taken_during_a_corrupt_alarm(store: DirectoryStore) -> None:
    """etcd 3.5 does not say which member has damaged data: it may be the one that was backed up."""
    valid, data = add_stored_snapshot(store, NOW - 5 * HOUR), fake_database("x")
    alarmed = member_status("etcd-02", errors=("alarm:CORRUPT ",))
    facts = build_source_facts("stream", alarmed, alarmed, None, (), ())
    request = BackupRequest(specs.make_cluster(), None, "scheduled", "run")
    target = UploadTarget({"store": store}, None, KEY, lambda _: None)
    backup = store_snapshot(
        request, target, SnapshotCapture(iter([data]), len(data), lambda: facts), new_snapshot_id(NOW), NOW
    ).manifest
    catalogs = [read_store_catalog(store)]
    selection = find_snapshot(catalogs, "latest")
    assert selection.manifest == valid
    ((skipped, reason),) = find_skipped_newer_snapshots(catalogs, selection)
    assert (skipped.id, reason.partition(",")[0]) == (backup.id, "taken during a CORRUPT alarm")
    assert find_snapshot(catalogs, backup.id).manifest == backup


def test_a_snapshot_may_be_copied_while_a_backup_uploads_it(store: DirectoryStore) -> None:
    """The copy is the same snapshot, so the backup is complete."""
    snapshot, data = new_snapshot_id(NOW), fake_database("x")
    facts = build_source_facts("stream", member_status("etcd-02"), member_status("etcd-02"), None, (), ())
    store.put(manifest_key(snapshot), b"the copy's")
    target = UploadTarget({"store": store}, None, KEY, lambda _: None)
    request = BackupRequest(specs.make_cluster(), None, "scheduled", "run")
    result = store_snapshot(request, target, SnapshotCapture(iter([data]), len(data), lambda: facts), snapshot, NOW)
    assert (list(result.manifests), result.failed) == (["store"], {})
    assert store.get(manifest_key(snapshot)) == b"the copy's"


def test_before_a_time_selects_a_snapshot_that_was_complete_by_then(store: DirectoryStore) -> None:
    first, second = add_stored_snapshot(store, NOW - HOUR), add_stored_snapshot(store, NOW)  # each takes four seconds
    catalogs = [read_store_catalog(store)]
    assert find_snapshot(catalogs, "before 2026-11-24T14:30:04").id == second.id
    assert find_snapshot(catalogs, "before 2026-11-24T14:30:03").id == first.id
    assert find_snapshot(catalogs, "before 2026-11-24T15:30:03+01:00").id == first.id
    with pytest.raises(InputError, match="complete before 2026-11-24 13:00:00 UTC") as excinfo:
        find_snapshot(catalogs, "before 2026-11-24 13:00")
    assert "the earliest valid snapshot was complete at 2026-11-24 13:30:04 UTC" in str(excinfo.value)


def test_the_end_of_an_id_finds_the_snapshot_unless_another_id_has_it_too(store: DirectoryStore) -> None:
    older = add_stored_snapshot(store, NOW - HOUR, 0x4F2A9C1E)
    add_stored_snapshot(store, NOW, 1)
    catalogs = [read_store_catalog(store)]
    assert find_snapshot(catalogs, "4f2a9c1e").id == older.id
    assert resolve_snapshot_names(catalogs, ["4f2a9c1e"]) == [older.id]
    with pytest.raises(InputError, match="no snapshot's id"):
        find_snapshot(catalogs, "9c1e")

    add_stored_snapshot(store, NOW, 0x4F2A9C1E)
    catalogs = [read_store_catalog(store)]
    with pytest.raises(InputError, match="matches 2 snapshots"):
        find_snapshot(catalogs, "4f2a9c1e")
    with pytest.raises(InputError, match="matches 2 snapshots"):
        resolve_snapshot_names(catalogs, ["4f2a9c1e"])


def test_a_unique_prefix_of_an_id_finds_the_snapshot(store: DirectoryStore) -> None:
    first, twin = add_stored_snapshot(store, NOW), add_stored_snapshot(store, NOW, 1)
    add_stored_snapshot(store, NOW - HOUR)
    catalogs = [read_store_catalog(store)]
    assert find_snapshot(catalogs, first.id).id == first.id
    assert find_snapshot(catalogs, twin.id[:-1] + "1").id == twin.id
    with pytest.raises(InputError, match="matches 2 snapshots"):
        find_snapshot(catalogs, "20261124T1430")
    assert find_snapshot(catalogs, "20261124T1330").taken_at == NOW - HOUR
    for unknown in ("2025", "", "xyz"):
        with pytest.raises(InputError, match="no snapshot's id starts with"):
            find_snapshot(catalogs, unknown)


def test_a_damaged_snapshot_is_only_found_to_be_shown_or_verified(store: DirectoryStore) -> None:
    broken = add_stored_snapshot(store, NOW, failure="cut")
    catalogs = [read_store_catalog(store)]
    with pytest.raises(
        Refused, match=r"cut(.|\n)*check this one again: etcd-flows verify-snapshots prod-a --snapshot 2026"
    ):
        find_snapshot(catalogs, broken.id)
    assert find_snapshot(catalogs, broken.id, damaged=True).id == broken.id


def test_of_two_copies_the_better_verified_one_is_chosen(store: DirectoryStore, second_store: DirectoryStore) -> None:
    manifest = add_stored_snapshot(store, NOW)
    add_stored_snapshot(second_store, NOW)
    catalogs = [read_store_catalog(store), read_store_catalog(second_store)]
    assert find_snapshot(catalogs, "latest").store == "local"
    write_mark(second_store, make_verification_mark(manifest, "opened", NOW), KEY)
    catalogs = [read_store_catalog(store), read_store_catalog(second_store)]
    assert find_snapshot(catalogs, "latest").store == "offsite"
    store.delete(manifest.object)
    assert find_snapshot([read_store_catalog(store), read_store_catalog(second_store)], manifest.id).store == "offsite"


def test_an_empty_store_gives_a_hint_on_the_cluster_name(store: DirectoryStore) -> None:
    with pytest.raises(InputError, match="no valid snapshot in local") as excinfo:
        find_snapshot([read_store_catalog(store)], "latest")
    assert "cluster's name" in str(excinfo.value)


# Limits on reading


class ReadCountingStore(DirectoryStore):
    """Counts the objects that are read."""

    reads = 0

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        self.reads += 1
        return super().get(key, limit)


def test_oversized_manifests_and_marks_are_listed_but_not_read(tmp_path: Path) -> None:
    store = ReadCountingStore("local", tmp_path, "prod-a")
    valid = add_stored_snapshot(store, NOW)
    store.put(manifest_key("20270101T000000Z-00000000"), b" " * (MAX_SMALL_OBJECT_BYTES + 1))
    store.put(f"marks/{valid.id}/pin-x.json", b" " * (MAX_SMALL_OBJECT_BYTES + 1))
    catalog = read_store_catalog(store)
    assert store.reads == 1
    assert [ignored.id for ignored in catalog.ignored] == ["20270101T000000Z-00000000"]
    assert catalog.entries[0].pinned
