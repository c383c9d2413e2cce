"""Which stored backups verify-snapshots reads, what it records, and how the operator ends its warnings."""

import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.data.copies.change_retention import find_possible_base_snapshot_ids
from tasks.data.snapshots import CatalogEntry, Repository
from tasks.data.snapshots.bundle.recovery_bundle import recovery_bundle_key
from tasks.data.snapshots.format.marks import MISSING_KEY_ID, make_verification_mark, write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.verify import VerificationRun, run
from tasks.data.snapshots.verify.integrity import VerificationResult, verify_snapshot_copy
from tasks.data.snapshots.verify.rotation import assign_segments, select_due_copies
from tasks.data.snapshots.verify.scrub import compare_snapshot_copy, record_intact_snapshot
from tasks.errors import StoreError, StoreUnavailable
from tasks.health.checks.stored_backups import list_overdue_copies
from tests.support.cli.outputs import invoke
from tests.support.snapshots.encrypted_backups import OBJECT_FAULTS, BackupMachine
from tests.support.snapshots.encryption import IDENTITY, KEYS, OTHER_IDENTITY, RECIPIENT
from tests.support.snapshots.repositories import make_repository
from tests.support.snapshots.samples import fake_inspector
from tests.support.snapshots.segments import add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    UNTRUSTED_KEY,
    add_stored_snapshot,
    only_snapshot,
    read_store_catalog,
)

pytestmark = pytest.mark.slow

DAY, HOUR = timedelta(days=1), timedelta(hours=1)
NEW_RECIPIENT = str(OTHER_IDENTITY.to_public())


@pytest.fixture
def machine(tmp_path: Path) -> BackupMachine:
    return BackupMachine(tmp_path)


def list_read_ids(report: Any) -> list[str]:
    return [copy["snapshot"] for copy in report["verified"] if copy["store"] == "local"]


def follow_remedy(finding: Finding, name: str) -> None:
    """Run the command with this name in a remedy, and apply its plan."""
    (command,) = [part for part in Message(finding.remedy).parts if isinstance(part, Command) and part.name == name]
    result = invoke([word for word in command.argv[1:] if word != "--plan"])
    assert result.exit_code == 0, result.output


def test_unverified_copies_of_all_stores_are_opened_first_and_newest_first(machine: BackupMachine) -> None:
    local, offsite = stores = machine.local, machine.offsite
    old = add_stored_snapshot(local, NOW - 3 * DAY, level="stored")
    opened = add_stored_snapshot(local, NOW - 2 * DAY, level="opened")
    offsite_copy = add_stored_snapshot(offsite, NOW - 2 * DAY)
    add_stored_snapshot(local, NOW - DAY, level="restored")
    newest = [add_stored_snapshot(store, NOW).id for store in stores]
    for defect in ({"key": None}, {"key": UNTRUSTED_KEY}, {"failure": "page 7"}, {"cluster": "prod-b"}):
        add_stored_snapshot(offsite, NOW + DAY, len(str(defect)), **defect)
    queue = select_due_copies([read_store_catalog(store) for store in stores], None, NOW)
    assert [(entry.id, entry.store) for entry in queue.chosen] == [
        (newest[0], "local"),
        (newest[1], "offsite"),
        (offsite_copy.id, "offsite"),
        (old.id, "local"),
        (opened.id, "local"),
    ]
    assert [entry.id for entry in queue.to_compare] == [opened.id]


@pytest.mark.parametrize(("error", "verified"), [(StoreError, 2), (StoreUnavailable, 0)])
def test_other_copies_are_verified_after_a_read_error_unless_the_store_is_unavailable(
    machine: BackupMachine, error: type[StoreError], verified: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A bad sector affects only one copy; a store that does not respond would take a minute for each."""
    *_, newest = (add_stored_snapshot(machine.local, NOW - age * DAY) for age in (2, 1, 0))

    def check(repository: Repository, entry: CatalogEntry) -> VerificationResult:
        if entry.id == newest.id:
            raise error("Input/output error")
        return verify_snapshot_copy(repository, entry, inspector=fake_inspector())

    repository = replace(make_repository(machine.local), catalogs=(read_store_catalog(machine.local),))
    queue = select_due_copies(repository.catalogs, None, NOW)
    monkeypatch.setattr(run, "verify_snapshot_copy", lambda repository, entry, **_: check(repository, entry))
    verification = VerificationRun(queue).apply(repository, time.monotonic() + 60)
    assert verification.store_errors or verification.copies[0].has_failed
    assert sum(copy.passed for copy in verification.copies) == verified
    assert VerificationRun(queue).apply(repository, time.monotonic() - 1).remaining_count == 3


@pytest.mark.parametrize("identities", [[IDENTITY], []], ids=["with the age key", "without it"])
def test_a_day_reads_a_seventh_each_run_goes_on_and_no_records_pile_up(
    machine: BackupMachine, identities: list[str]
) -> None:
    machine.configure(RECIPIENT, identities)
    ids = [machine.add_backup(hours).id for hours in range(15, 1, -1)]
    reports = [machine.verify() for _ in range(15)]
    first_run, *later_runs = map(list_read_ids, reports)
    assert first_run == ids[:2]
    assert later_runs == [[snapshot_id] for snapshot_id in (*ids[2:], *ids[:2])]
    assert all(report["ok"] for report in reports)
    entries = read_store_catalog(machine.local).entries
    assert [(entry.level, len(entry.marks)) for entry in entries] == [("opened", 2)] * 14


def test_the_oldest_copy_has_the_first_turn_although_it_was_opened_last(machine: BackupMachine) -> None:
    machine.add_backup(2)
    oldest = machine.add_backup(50, level=None)
    write_mark(machine.local, make_verification_mark(oldest, "opened", machine.now), KEY)
    assert list_read_ids(machine.verify("--store", "local")) == [oldest.id]


def test_a_worker_without_the_key_compares_new_backups_and_does_not_call_them_opened(machine: BackupMachine) -> None:
    machine.configure(RECIPIENT, [])
    ids = [machine.add_backup(hours, level=None).id for hours in (3, 2)]
    report = machine.verify()
    assert (report["ok"], list_read_ids(report)) == (True, ids)
    assert [entry.level for entry in read_store_catalog(machine.local).entries] == ["stored"] * 2
    (warning,) = machine.list_warnings()
    assert "nobody has opened any" in warning.text


@pytest.mark.parametrize("fault", OBJECT_FAULTS)
@pytest.mark.parametrize("command", ["snapshots copy", "snapshots acknowledge", "prune-snapshots"])
def test_one_run_finds_all_damaged_snapshots_and_the_advice_ends_the_warning(
    machine: BackupMachine, fault: str, command: str
) -> None:
    machine.add_backup(2)
    old_backups = [machine.add_backup(hours) for hours in (50, 60, 70)]
    for store in ("local", "offsite") if command == "prune-snapshots" else ("local",):
        for manifest in old_backups:
            OBJECT_FAULTS[fault](machine.get_path(manifest.object, store))
    assert not machine.verify()["ok"]
    assert (
        f"damaged in local: 3 backups ({old_backups[2].id} to {old_backups[0].id})" in machine.list_warnings()[0].text
    )
    assert not machine.verify()["ok"]

    for _ in range({"snapshots copy": 1, "snapshots acknowledge": 3, "prune-snapshots": 2}[command]):
        follow_remedy(machine.list_warnings()[0], command)
    assert machine.list_warnings() == []
    assert machine.verify()["ok"]


def test_accepted_damage_is_reported_again_if_it_returns_after_a_repair(machine: BackupMachine) -> None:
    machine.add_backup(2)
    manifest = machine.add_backup(50)
    machine.get_path(manifest.object).unlink()
    (warning,) = machine.list_warnings()
    follow_remedy(warning, "snapshots acknowledge")
    follow_remedy(warning, "snapshots copy")
    machine.get_path(manifest.object).unlink()
    assert len(machine.list_warnings()) == 1


@pytest.mark.parametrize("ending", ["repair", "acceptance"])
@pytest.mark.parametrize(
    ("part", "fault"), [(part, fault) for part in ("bundle", "changes") for fault in OBJECT_FAULTS]
)
def test_a_damaged_part_is_recorded_once_and_leaves_the_snapshot_valid(
    machine: BackupMachine, part: str, fault: str, ending: str
) -> None:
    manifest = machine.add_backup(5)
    starts = range(1000, 1050, 10)
    times = {start: machine.now - 6 * HOUR + timedelta(minutes=number) for number, start in enumerate(starts)}
    add_segments(machine.local, *(make_changes(start, start + 10, began) for start, began in times.items()))
    segment_key = read_store_catalog(machine.local).segments[2].key
    path = machine.get_path(recovery_bundle_key(manifest.id) if part == "bundle" else segment_key)
    content = path.read_bytes()
    OBJECT_FAULTS[fault](path)
    for _ in range(2):
        report = machine.verify("--store", "local")
        assert (report["ok"], report["verified"][0]["ok"]) == (False, False)
    entry = only_snapshot(machine.local)
    assert (entry.invalid_reason, entry.level, len(entry.marks)) == ("", "opened", 3)
    (warning,) = machine.list_warnings()
    assert part in warning.text
    assert f"damaged {part}" in machine.run("snapshots list").stdout

    if ending == "repair":
        path.write_bytes(content)
    else:
        follow_remedy(warning, "snapshots acknowledge")
    for _ in range(2):
        assert machine.verify()["ok"]
        assert machine.list_warnings() == []


def test_a_missing_bundle_is_found_before_its_turn(machine: BackupMachine) -> None:
    machine.add_backup(50)
    machine.get_path(recovery_bundle_key(machine.add_backup(2).id)).unlink()
    assert not machine.verify()["ok"]


def add_backups_with_changes(store: DirectoryStore) -> list[str]:
    """Store three backups on each of two days, and a file with changes after each; return the ids, oldest first."""
    midnight = datetime.now(UTC).replace(hour=0) - 3 * DAY
    ids, previous_end = [], midnight
    for number, hours in enumerate((1, 7, 13, 25, 31, 37), start=1):
        taken_at = midnight + hours * HOUR
        ids.append(add_base_snapshot(store, taken_at, 10 * number, level="opened"))
        ended = taken_at + HOUR
        add_segments(store, make_changes(10 * number, 10 * number + 10, previous_end, ended=ended.timestamp()))
        previous_end = ended
    return ids


def test_each_segment_is_read_with_the_snapshot_that_retention_keeps_for_it(machine: BackupMachine) -> None:
    ids = add_backups_with_changes(machine.local)
    segments_by_id = assign_segments(read_store_catalog(machine.local))
    revisions = {name: [segment.after for segment in changes.segments] for name, changes in segments_by_id.items()}
    assert revisions == {ids[0]: [10, 20, 30], ids[3]: [40, 50, 60]}


def test_the_next_run_finds_a_forged_file_and_retention_then_keeps_the_snapshots_of_its_day(
    machine: BackupMachine,
) -> None:
    ids = add_backups_with_changes(machine.local)
    for _ in ids:
        assert machine.verify("--store", "local")["ok"]
    catalog = read_store_catalog(machine.local)
    assert find_possible_base_snapshot_ids(catalog) == {ids[0], ids[3]}
    time.sleep(0.02)  # the times of files are coarser than the clock
    machine.local.put(catalog.segments[4].key, bytes(500))
    assert not machine.verify("--store", "local")["ok"]
    assert find_possible_base_snapshot_ids(read_store_catalog(machine.local)) == {ids[0], *ids[3:]}


@pytest.mark.parametrize("name", ["{id}/{pin}", "{id}/x/{pin}.json", "{id}.age/{pin}.json", "{id}/missing-key.json"])
def test_ending_the_warning_about_an_added_record_ends_nothing_else(machine: BackupMachine, name: str) -> None:
    manifest = machine.add_backup(2, pinned=True)
    (pin_id,) = only_snapshot(machine.local).status.pins
    machine.local.put("marks/" + name.format(id=manifest.id, pin=pin_id), b"")
    machine.run("snapshots acknowledge", manifest.id)
    entry = only_snapshot(machine.local)
    assert (entry.status.pins, MISSING_KEY_ID in entry.status.ended_ids) == ((pin_id,), False)


def test_a_damaged_bundle_does_not_keep_snapshots_from_being_copied(machine: BackupMachine) -> None:
    older, newer = machine.add_backup(5), machine.add_backup(2)
    shutil.rmtree(machine.directory / "offsite/prod-a")
    OBJECT_FAULTS["changed"](machine.get_path(recovery_bundle_key(older.id)))
    result = machine.run("snapshots copy", "--from", "local", "--to", "offsite")
    assert f"the bundle of {older.id} in local is not copied" in result.output
    copies = read_store_catalog(machine.offsite).entries
    assert [(entry.id, entry.bundle) for entry in copies] == [(newer.id, True), (older.id, False)]


def test_a_record_that_is_dated_in_the_future_hides_neither_age_nor_damage(machine: BackupMachine) -> None:
    machine.add_backup(2)
    manifest = machine.add_backup(40 * 24)
    write_mark(machine.local, make_verification_mark(manifest, "opened", machine.now + 365 * DAY), KEY)
    assert "not read for more than 30 days in local" in machine.list_warnings()[0].text
    OBJECT_FAULTS["changed"](machine.get_path(manifest.object))
    machine.verify()
    assert read_store_catalog(machine.local).entries[1].invalid_reason


def test_one_run_ends_the_warning_about_backups_that_were_not_read_for_long(machine: BackupMachine) -> None:
    for days in (1, 29, 31, 40, 50):
        machine.add_backup(days * 24)
    warning, _of_other_store = machine.list_warnings()
    assert "not read for more than 30 days in local: 3 backups" in warning.text
    follow_remedy(warning, "verify-snapshots")
    assert machine.list_warnings() == []


def test_a_store_that_deletes_nothing_gets_about_25_records_a_year_and_no_warning(tmp_path: Path) -> None:
    class LockedStore(DirectoryStore):
        def delete(self, key: str) -> None:
            raise StoreError(f"{key} is locked")

    store, start = LockedStore("local", tmp_path, "prod-a"), datetime.now(UTC) - 400 * DAY
    add_stored_snapshot(store, start, level="opened")
    repository = make_repository(store)
    for now in (start + days * DAY for days in range(1, 366)):
        catalog = read_store_catalog(store)
        assert list_overdue_copies(catalog, now) == []
        for entry in select_due_copies([catalog], KEYS, now).chosen:
            record_intact_snapshot(repository, entry, compare_snapshot_copy(repository, entry), {}, now, has_key=True)
    assert 20 < len(only_snapshot(store).marks) < 30


def test_a_machine_does_not_remove_the_records_of_another_one(tmp_path: Path) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_stored_snapshot(store)
    for key in (KEY, UNTRUSTED_KEY):
        repository, entry = make_repository(store, signing_key=key), only_snapshot(store)
        record_intact_snapshot(repository, entry, compare_snapshot_copy(repository, entry), {}, NOW, has_key=True)
    assert only_snapshot(store).verified_at == NOW.timestamp()


@pytest.mark.parametrize(
    ("identities", "is_missing"),
    [([str(OTHER_IDENTITY)], True), ([], True), ([str(OTHER_IDENTITY), IDENTITY], False)],
    ids=["the old key is dropped", "the machine has no key", "the old key is kept"],
)
def test_backups_for_a_replaced_key_are_named_and_not_counted_unless_the_key_is_kept(
    machine: BackupMachine, identities: list[str], is_missing: bool
) -> None:
    oldest, old = machine.add_backup(60, pinned=True), machine.add_backup(50, pinned=True)
    machine.add_backup(2, NEW_RECIPIENT)
    machine.configure(NEW_RECIPIENT, identities)
    machine.verify()
    listing = machine.run("snapshots list").stdout
    assert f" {1 if is_missing else 3} verified on or after 20" in listing
    assert ("2 whose age key is missing" in listing) == is_missing
    warnings = machine.list_warnings()
    assert len(warnings) == is_missing
    for warning in warnings:
        assert f"2 backups ({oldest.id} to {old.id}): {RECIPIENT}" in warning.text
        follow_remedy(warning, "snapshots acknowledge")
    assert machine.list_warnings() == []
    assert [entry.pinned for entry in read_store_catalog(machine.local).entries] == [False, True, True]


def test_a_worker_without_keys_learns_from_another_machine_whether_a_replaced_key_exists(
    machine: BackupMachine,
) -> None:
    old = machine.add_backup(50)
    machine.add_backup(2, NEW_RECIPIENT)
    machine.configure(NEW_RECIPIENT, [str(OTHER_IDENTITY), IDENTITY])
    machine.verify()
    machine.configure(NEW_RECIPIENT, [])
    assert machine.list_warnings() == []

    machine.configure(NEW_RECIPIENT, [str(OTHER_IDENTITY)])
    machine.verify("--snapshot", old.id)
    machine.configure(NEW_RECIPIENT, [])
    (warning,) = machine.list_warnings()
    assert old.id in warning.text


def test_the_run_fails_if_the_keys_of_this_machine_do_not_decrypt_the_newest_backup(machine: BackupMachine) -> None:
    machine.add_backup(2, NEW_RECIPIENT)
    assert not machine.verify()["ok"]


def test_a_named_backup_that_this_machine_can_not_decrypt_fails_the_run(machine: BackupMachine) -> None:
    machine.add_backup(2)
    machine.configure(RECIPIENT, [])
    assert machine.verify()["ok"]
    assert not machine.verify("--snapshot", "latest")["ok"]


def test_a_dropped_key_is_named_although_it_is_still_among_the_recipients(machine: BackupMachine) -> None:
    old = machine.add_backup(50)
    machine.add_backup(2, NEW_RECIPIENT)
    machine.configure(NEW_RECIPIENT, [str(OTHER_IDENTITY)])
    machine.file.write_text(machine.file.read_text().replace(NEW_RECIPIENT, f"{NEW_RECIPIENT}\n    - {RECIPIENT}"))
    (warning,) = machine.list_warnings()
    assert old.id in warning.text


def test_a_snapshot_that_the_store_does_not_return_is_reported_until_it_is_read(machine: BackupMachine) -> None:
    manifest, real_read = machine.add_backup(5), DirectoryStore.read
    machine.configure(RECIPIENT, [])  # with the key, it would be opened again, and it has no real database

    def read_with_bad_sector(store: DirectoryStore, key: str, start: int = 0) -> Iterator[bytes]:
        if (store.name, key) == ("local", manifest.object):
            raise StoreError("Input/output error")
        return real_read(store, key, start)

    with patch.object(DirectoryStore, "read", read_with_bad_sector):
        assert not machine.verify()["ok"]
    (warning,) = machine.list_warnings()
    assert "could not be read" in warning.text
    assert not only_snapshot(machine.local).verified
    machine.verify()
    assert (machine.list_warnings(), only_snapshot(machine.local).verified) == ([], True)
