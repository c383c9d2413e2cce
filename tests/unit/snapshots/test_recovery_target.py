"""Which snapshot and which segments lead to a recovery target; damaged, missing and packed segments."""

import sys
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.recovery_target import RecoveryTarget, parse_recovery_target
from tasks.base.config.snapshots import RetentionSettings
from tasks.data.copies import find_snapshot
from tasks.data.retention.snapshot_removal import review_retention
from tasks.data.snapshots import CatalogEntry, SegmentWriter
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile
from tasks.data.snapshots.database.contents import append_checksum
from tasks.data.snapshots.download.fetch import describe_rebuilt_state, download_snapshot
from tasks.data.snapshots.segments.chains import iter_current_segments
from tasks.data.snapshots.segments.files import encode_segment, fingerprint_record, parse_record_revision, read_segment
from tasks.data.snapshots.segments.packing import PackingResult, pack_and_verify_segments
from tasks.data.snapshots.segments.rebuild import replay_changes_to_target, truncate_to_revision
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotDamaged
from tasks.operations.backup import resume_point
from tasks.operations.backup.resume_point import ResumePoint, find_outdated_base_snapshot, find_resume_point
from tests.support.snapshots.encryption import KEYS, RECIPIENTS
from tests.support.snapshots.etcd_tools import create_empty_database
from tests.support.snapshots.segments import (
    FIRST,
    LINEAGE,
    MINUTE,
    add_base_snapshot,
    add_segments,
    corrupt_segment,
    make_changes,
)
from tests.support.snapshots.store_builder import KEY, NOW, read_store_catalog


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "store", "prod-a")


def select(store: DirectoryStore, text: str) -> CatalogEntry:
    return find_snapshot([read_store_catalog(store)], text, now=NOW)


def at_time(moment: datetime) -> str:
    return f"at {moment:%Y-%m-%d %H:%M:%S}"


def test_many_changes_need_a_new_snapshot(
    store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only one, also if one store accepts no snapshots, and the other has no space for changes."""
    day, other_store = 24 * 60 * MINUTE, DirectoryStore("other", tmp_path / "other", "prod-a")
    early_base, old = add_base_snapshot(store, NOW - 1.2 * day, 100), add_base_snapshot(store, NOW - 2 * day, 900)
    add_segments(store, make_changes(100, 150, NOW - 1.2 * day), make_changes(150, 300, NOW - 10 * MINUTE))
    add_segments(
        store, make_changes(900, 950, NOW - 2 * day, lineage=f"{LINEAGE}.{old}", ended=(NOW + day).timestamp())
    )

    def outdated_base() -> str:
        return find_outdated_base_snapshot([read_store_catalog(store), read_store_catalog(other_store)], FIRST)

    assert outdated_base() == early_base
    new = add_base_snapshot(other_store, NOW - 8.5 * MINUTE, 310, pages=1)
    add_segments(store, make_changes(300, 340, NOW - 9 * MINUTE))
    assert outdated_base() == ""
    monkeypatch.setattr(resume_point, "MIN_BYTES_FOR_NEW_BASE", 0)
    assert outdated_base() == new


def test_a_quiet_cluster_needs_a_snapshot_each_day(store: DirectoryStore, tmp_path: Path) -> None:
    """Otherwise, the empty files that show that nothing has changed would never be removed."""
    day, other_store = 24 * 60 * MINUTE, DirectoryStore("other", tmp_path / "other", "prod-a")
    first = add_base_snapshot(store, NOW - 1.2 * day, 100)
    add_segments(store, make_changes(100, 100, NOW - 1.2 * day), make_changes(100, 100, NOW - MINUTE))
    assert find_outdated_base_snapshot([read_store_catalog(store), read_store_catalog(other_store)], FIRST) == first
    add_base_snapshot(other_store, NOW, 100)
    add_segments(store, make_changes(100, 100, NOW + MINUTE))
    assert find_outdated_base_snapshot([read_store_catalog(store), read_store_catalog(other_store)], FIRST) == ""


def test_changes_are_replayed_from_the_last_snapshot_before_the_target(store: DirectoryStore) -> None:
    add_base_snapshot(store, NOW - 60 * MINUTE, 50)
    early_base = add_base_snapshot(store, NOW - 20 * MINUTE, 100)
    add_base_snapshot(store, NOW, 400)
    add_segments(store, make_changes(40, 90, NOW - 30 * MINUTE), make_changes(90, 150, NOW - 20 * MINUTE))
    add_segments(store, make_changes(150, 150, NOW - 19 * MINUTE), make_changes(150, 300, NOW - 5 * MINUTE))
    for text in (at_time(NOW - 4.5 * MINUTE), "at revision 200", f"{early_base}@200"):
        entry = select(store, text)
        assert (entry.id, [segment.until for segment in entry.segments]) == (early_base, [150, 300]), text


def test_a_snapshot_of_a_corrupt_cluster_is_the_last_choice(store: DirectoryStore) -> None:
    """The valid snapshot before it also leads to the target, and the next day's changes need it."""
    alarm: dict[str, Any] = {"kind": "safety", "alarm": True}
    damaged = add_base_snapshot(store, NOW - 60 * MINUTE, 100, **alarm)
    add_segments(store, make_changes(100, 400, NOW - 60 * MINUTE), make_changes(400, 500, NOW - 10 * MINUTE))
    texts = (at_time(NOW - 9.5 * MINUTE), "at revision 450")
    assert {select(store, text).id for text in texts} == {damaged}, "better than nothing"
    valid_base = add_base_snapshot(store, NOW - 59.5 * MINUTE, 250)
    add_base_snapshot(store, NOW - 59.2 * MINUTE, 300, **alarm)
    assert {select(store, text).id for text in texts} == {valid_base}
    assert read_store_catalog(store).base_snapshot_ids == {valid_base}
    add_base_snapshot(store, NOW, 600, compacted=500, **alarm)
    later_base = add_base_snapshot(store, NOW + MINUTE, 700, compacted=500)
    assert select(store, "at revision 550").id == later_base


def test_recovery_windows_start_at_base_snapshots_that_retention_keeps(store: DirectoryStore) -> None:
    first = add_base_snapshot(store, NOW - 60 * MINUTE, 50)
    add_base_snapshot(store, NOW - 59.5 * MINUTE, 80)
    second = add_base_snapshot(store, NOW - 20 * MINUTE, 130)
    add_segments(store, make_changes(50, 90, NOW - 60 * MINUTE), make_changes(90, 120, NOW - 59 * MINUTE))
    add_segments(store, make_changes(130, 150, NOW - 20 * MINUTE), make_changes(160, 170, NOW - 10 * MINUTE))
    begin, end = (NOW - 60 * MINUTE).timestamp(), (NOW - 20 * MINUTE).timestamp()
    snapshot_seconds = 4  # seconds for each snapshot
    catalog = read_store_catalog(store)
    assert catalog.recovery_windows == [
        (begin + snapshot_seconds, begin + 120),
        (end + snapshot_seconds, end + 60),
    ]
    assert catalog.base_snapshot_ids == {first, second}
    newest = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0)
    assert set(review_retention(store, catalog, newest, NOW).decisions.ids_to_keep) == {first, second}, (
        "changes begin with them"
    )


def add_changes_from_a_fast_clock(store: DirectoryStore) -> datetime:
    """Changes stored while a clock was two hours ahead, and after it was corrected; when that was."""
    corrected = NOW - 20 * MINUTE
    wrong_time = (corrected + 121 * MINUTE).timestamp()
    add_segments(store, make_changes(100, 110, NOW - 25 * MINUTE, ended=wrong_time, marks=((wrong_time, 110),)))
    add_segments(store, make_changes(110, 110, corrected + 121 * MINUTE))
    add_segments(store, *(make_changes(110 + 10 * n, 120 + 10 * n, corrected + n * MINUTE) for n in range(5)))
    return corrected


def test_changes_are_found_by_time_after_a_clock_was_ahead(store: DirectoryStore, tmp_path: Path) -> None:
    """Later changes are found by their time, and those before them are complete."""
    first = add_base_snapshot(store, NOW - 25 * MINUTE, 100)
    corrected = add_changes_from_a_fast_clock(store)
    for until in (140, 160):  # as stored, then packed
        entry = select(store, at_time(corrected + 2.5 * MINUTE))
        assert (entry.id, entry.segments[-1].until) == (first, until)
        assert entry.recovery_target
        *earlier, last = [read_segment(segment, store, None) for segment in entry.segments]
        path = create_empty_database(tmp_path / "db")
        with BoltEditor(path) as editor:
            editor.replace(b"key", make_changes(90, 100, NOW).records)
            editor.commit()
        assert replay_changes_to_target(path, entry.recovery_target, earlier, last).revision == 136
        with BoltFile(path) as file:
            assert [parse_record_revision(key) for key, _ in file.items(b"key")] == list(range(91, 137))
        path.unlink()
        pack_and_verify_segments(store, read_store_catalog(store), NOW + timedelta(hours=3), KEY)
    with pytest.raises(InputError, match="after the newest"):
        select(store, at_time(corrected + 6 * MINUTE))
    catalog = read_store_catalog(store)
    assert [end for _, end in catalog.recovery_windows] == [(corrected + 5 * MINUTE).timestamp()], (
        "the alert depends on it"
    )
    point = find_resume_point([catalog], LINEAGE, NOW)
    assert point
    assert point.after == 160


def test_a_snapshot_from_the_future_is_not_followed(store: DirectoryStore) -> None:
    add_base_snapshot(store, NOW + 120 * MINUTE, 110)
    assert find_resume_point([read_store_catalog(store)], LINEAGE, NOW) is None
    new = add_base_snapshot(store, NOW, 500)
    for point in (
        find_resume_point([read_store_catalog(store)], LINEAGE, NOW),
        find_resume_point([read_store_catalog(store)], LINEAGE, NOW + 180 * MINUTE, snapshot_id=new),
    ):
        assert point
        assert point.after == 500


def test_a_snapshot_for_other_keys_is_not_followed(store: DirectoryStore) -> None:
    """The previous secret key was lost, so nothing after that snapshot could be restored."""
    add_base_snapshot(store, NOW - MINUTE, 100, encryption="age", recipients=("age1lost",))
    assert find_resume_point([read_store_catalog(store)], LINEAGE, NOW, recipients=RECIPIENTS.recipients) is None
    assert find_resume_point([read_store_catalog(store)], LINEAGE, NOW) is None
    add_base_snapshot(store, NOW, 200, encryption="age", recipients=RECIPIENTS.recipients)
    assert find_resume_point([read_store_catalog(store)], LINEAGE, NOW, recipients=RECIPIENTS.recipients)


def test_a_restore_without_etcd_flows_starts_a_new_lineage(store: DirectoryStore) -> None:
    """Both histories have the revisions 907 to 950, under the same cluster id and within the same hour."""

    def store_next(after: int, until: int, value: int, started: datetime, snapshot: str = "") -> ResumePoint:
        point = find_resume_point([read_store_catalog(store)], LINEAGE, NOW, snapshot_id=snapshot)
        assert point
        assert point.after == after
        contents = make_changes(after, until, started, lineage=point.lineage)
        add_segments(
            store, replace(contents, records=tuple((key, b"\n\1k\x18%c" % value) for key, _ in contents.records))
        )
        return point

    before = add_base_snapshot(store, NOW - 29 * MINUTE, 900)
    store_next(900, 950, 1, NOW - 29 * MINUTE)
    old = store_next(950, 1000, 1, NOW - 28 * MINUTE)
    assert old.fingerprint == fingerprint_record(b"\n\1k\x18\1", KEY)
    after = add_base_snapshot(store, NOW - 20 * MINUTE, 906)
    store_next(906, 930, 2, NOW - 20 * MINUTE, snapshot=after)
    store_next(930, 950, 2, NOW - 19 * MINUTE)

    def replayed_state(text: str) -> tuple[str, int, set[bytes]]:
        entry = select(store, text)
        parts = [read_segment(segment, store, None) for segment in entry.segments]
        return entry.id, parts[-1].until, {record for part in parts for _, record in part.records}

    for _ in range(2):
        assert replayed_state(at_time(NOW - 27.5 * MINUTE)) == (before, 1000, {b"\n\1k\x18\1"})
        assert replayed_state(at_time(NOW - 18.5 * MINUTE)) == (after, 950, {b"\n\1k\x18\2"})
        assert read_store_catalog(store).base_snapshot_ids == {before, after}
        for revision in (906, 940):
            with pytest.raises(Refused, match="more than once"):
                select(store, f"at revision {revision}")
        assert replayed_state("at revision 990")[0] == before
        packing = pack_and_verify_segments(store, read_store_catalog(store), NOW + 60 * MINUTE, KEY)
    assert packing.packed == 0, "all was packed the first time"
    history = [(segment.until, end) for segment, end in iter_current_segments(read_store_catalog(store).segments)]
    assert history == [(950, sys.maxsize), (1000, 906)]


def test_a_lineage_may_start_where_the_previous_one_ended(store: DirectoryStore) -> None:
    """The passphrase was changed, and nothing else: that revision exists only once."""
    for after, started in ((100, NOW), (200, NOW + 2 * MINUTE)):
        new = add_base_snapshot(store, started, after)
        add_segments(store, make_changes(after, after + 100, started, lineage=f"{LINEAGE}.{new}"))
    assert select(store, "at revision 200").id == new


def test_a_later_snapshot_is_truncated_where_changes_are_missing(store: DirectoryStore) -> None:
    first = add_base_snapshot(store, NOW - 60 * MINUTE, 50)
    late_base = add_base_snapshot(store, NOW, 400, compacted=120)
    add_segments(store, make_changes(80, 150, NOW - 30 * MINUTE))
    entry = select(store, "at revision 130")
    assert (entry.id, entry.segments) == (late_base, ())
    with pytest.raises(InputError, match="were not stored"):
        select(store, at_time(NOW - 29.5 * MINUTE))
    add_segments(store, make_changes(50, 70, NOW - 60 * MINUTE))
    with pytest.raises(InputError, match="compacted it") as excinfo:
        select(store, "at revision 75")
    assert f"(2026-11-24 13:31:00 UTC), specify {first}@70" in (excinfo.value.remedy or "")


def test_after_the_last_change_the_newest_state_is_named(store: DirectoryStore) -> None:
    base = add_base_snapshot(store, NOW - 60 * MINUTE, 50)
    for text in (at_time(NOW - MINUTE), "at revision 60"):
        with pytest.raises(
            InputError, match=r"after the newest stored state \(revision 50, 2026-11-24 13:30:00"
        ) as excinfo:
            select(store, text)
        assert f"to use that state, specify {base};" in (excinfo.value.remedy or "")
        assert "snapshot-backup prod-a" in (excinfo.value.remedy or "")
    add_segments(store, make_changes(50, 55, NOW - 5 * MINUTE))
    with pytest.raises(InputError, match=r"\(revision 55, 2026-11-24 14:26:00") as excinfo:
        select(store, at_time(NOW))
    assert f"to use that state, specify {base}@55;" in (excinfo.value.remedy or "")


def test_a_revision_of_two_timelines_needs_a_snapshot(store: DirectoryStore) -> None:
    first = add_base_snapshot(store, NOW - 60 * MINUTE, 200, kind="safety")
    second = add_base_snapshot(store, NOW, 300, etcd_cluster_id="1")
    with pytest.raises(Refused, match="more than once") as excinfo:
        select(store, "at revision 150")
    assert f"{first}@150" in (excinfo.value.remedy or "")
    assert select(store, f"{second}@150").id == second


@pytest.mark.parametrize("text", ["now", "revision", "revision 0", "2026-11-24", "revision -1", "yesterday 14:00"])
def test_an_invalid_recovery_target_is_refused(text: str) -> None:
    with pytest.raises(InputError):
        parse_recovery_target(text)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda segment: replace(segment, records=segment.records[:-1]), "lacks changes after revision 19"),
        (lambda segment: replace(segment, records=segment.records[1:]), "lacks changes after revision 10"),
        (lambda segment: replace(segment, records=segment.records[:3] + segment.records[4:]), "after revision 13"),
    ],
)
def test_an_incomplete_segment_is_refused(store: DirectoryStore, damage: Any, message: str) -> None:
    add_segments(store, damage(make_changes(10, 20, NOW)))
    (segment,) = read_store_catalog(store).segments
    with pytest.raises(SnapshotDamaged, match=message):
        read_segment(segment, store, None)


def test_an_encrypted_segment_is_readable_only_with_the_key(store: DirectoryStore) -> None:
    store.put(*encode_segment(make_changes(10, 20, NOW), RECIPIENTS, KEY))
    (segment,) = read_store_catalog(store).segments
    assert list(read_segment(segment, store, KEYS).records) == list(make_changes(10, 20, NOW).records)
    with pytest.raises(EtcdFlowsError):
        read_segment(segment, store, None)


def test_a_store_that_lags_does_not_hold_the_others_back(store: DirectoryStore, tmp_path: Path) -> None:
    """Otherwise each run would begin before the last compaction, and take a snapshot for it."""
    second = DirectoryStore("offsite", tmp_path / "second", "prod-a")
    add_base_snapshot(store, NOW - 60 * MINUTE, 10)
    add_base_snapshot(second, NOW - 60 * MINUTE, 10)
    add_segments(store, make_changes(10, 20, NOW - 60 * MINUTE))
    point = find_resume_point([read_store_catalog(store), read_store_catalog(second)], LINEAGE, NOW)
    assert point is not None
    assert point.after == 20


def test_past_hours_are_packed(store: DirectoryStore) -> None:
    hour = NOW.replace(minute=0)
    parts = [make_changes(5 + 5 * n, 10 + 5 * n, hour - (50 - n) * MINUTE) for n in range(4)]
    add_segments(store, *parts, make_changes(8, 22, hour - 45 * MINUTE), make_changes(40, 50, hour - 10 * MINUTE))
    add_segments(store, make_changes(50, 60, hour), make_changes(60, 70, hour + MINUTE))

    def run() -> int:
        return pack_and_verify_segments(store, read_store_catalog(store), NOW, KEY).packed

    assert run() == 5
    ranges = [(segment.after, segment.until) for segment in read_store_catalog(store).segments]
    assert ranges == [(5, 25), (40, 50), (50, 60), (60, 70)]
    segment_changes = read_segment(read_store_catalog(store).segments[0], store, None)
    assert list(segment_changes.records) == [record for part in parts for record in part.records]
    assert run() == 0


@pytest.mark.parametrize("revision", [25, 32], ids=["within a middle part", "within the last part"])
def test_the_parts_of_a_catch_up_follow_a_snapshot_from_the_outage_also_after_packing(
    store: DirectoryStore, revision: int
) -> None:
    outage, resumed = NOW - 600 * MINUTE, NOW.replace(minute=0) - 50 * MINUTE
    add_base_snapshot(store, outage, 10)
    snapshot_in_outage = add_base_snapshot(store, outage + 60 * MINUTE, revision)
    add_segments(
        store,
        make_changes(10, 20, outage, ended=resumed.timestamp(), behind_since=outage.timestamp()),
        make_changes(20, 30, resumed, behind_since=outage.timestamp()),
        make_changes(30, 40, resumed + MINUTE),
    )
    pack_and_verify_segments(store, read_store_catalog(store), NOW, KEY)
    assert select(store, "at revision 35").id == snapshot_in_outage


def test_a_damaged_segment_is_left_between_packs_until_a_snapshot_replaces_it(store: DirectoryStore) -> None:
    """Hundreds of small ones would be left otherwise."""
    add_base_snapshot(store, NOW - 200 * MINUTE, 1)
    parts = [make_changes(1 + n, 2 + n, NOW - (200 - n) * MINUTE) for n in range(5)]
    add_segments(store, *parts)
    corrupt_segment(store, parts[2])

    def run() -> PackingResult:
        return pack_and_verify_segments(store, read_store_catalog(store), NOW, KEY)

    packing = run()
    assert (packing.packed, len(packing.problems), packing.damaged) == (4, 1, True)
    assert [segment.until for segment in read_store_catalog(store).segments] == [3, 4, 6]
    add_base_snapshot(store, NOW - 80 * MINUTE, 6)
    assert not run().damaged


def test_encrypted_segments_are_packed_without_the_secret_key_also_after_an_interruption(store: DirectoryStore) -> None:
    parts = [make_changes(1 + 3 * n, 4 + 3 * n, NOW - (200 - n) * MINUTE) for n in range(5)]
    for stored_parts in (parts, parts[3:]):  # the second time, as if the last ones had not been removed
        for part in stored_parts:
            store.put(*encode_segment(part, RECIPIENTS, KEY))
        pack_and_verify_segments(store, read_store_catalog(store), NOW, KEY)
        (pack,) = read_store_catalog(store).segments
        changes = read_segment(pack, store, KEYS)
        assert list(changes.records) == [record for part in parts for record in part.records]
        assert (changes.began, changes.ended) == (pack.began, pack.ended) == (parts[0].began, parts[-1].ended)
        assert pack.fingerprint == fingerprint_record(parts[-1].records[-1][1], KEY)


def test_packed_segments_fit_into_memory(store: DirectoryStore) -> None:
    add_base_snapshot(store, NOW - 100 * MINUTE, 1)
    add_segments(store, *(make_changes(1 + 4000 * n, 4001 + 4000 * n, NOW - (90 - n) * MINUTE) for n in range(5)))
    pack_and_verify_segments(store, read_store_catalog(store), NOW, KEY)
    assert [segment.until for segment in read_store_catalog(store).segments] == [8001, 16001, 20001]


def test_changes_wait_for_an_unavailable_store(store: DirectoryStore, tmp_path: Path) -> None:
    add_base_snapshot(store, NOW, 10)
    writer = SegmentWriter({"local": store}, None, KEY, tmp_path / "waiting")
    assert not writer.write(make_changes(10, 20, NOW))
    folder = tmp_path / "store" / "prod-a"
    folder.rename(tmp_path / "away")
    (tmp_path / "store").chmod(0o500)
    folder.write_text("in the way")
    assert set(writer.write(make_changes(20, 30, NOW + MINUTE))) == {"local"}
    folder.unlink()
    (tmp_path / "away").rename(folder)
    assert [segment.until for segment in read_store_catalog(store).segments] == [20]
    assert not writer.write(make_changes(30, 40, NOW + 2 * MINUTE))
    assert [segment.until for segment in read_store_catalog(store).segments] == [20, 30, 40]
    assert not list((tmp_path / "waiting" / "local").iterdir())
    point = find_resume_point([read_store_catalog(store)], LINEAGE, NOW)
    assert point is not None
    assert (point.after, point.since) == (40, (NOW + 3 * MINUTE).timestamp())
    assert find_resume_point([read_store_catalog(store)], "2", NOW) is None


def test_names_without_a_path_are_not_shown(store: DirectoryStore, tmp_path: Path) -> None:
    """They may be secrets: `session:TOKEN`."""
    add_base_snapshot(store, NOW, 9)
    path = create_empty_database(tmp_path / "db")
    with BoltEditor(path) as editor:
        editor.replace(b"key", make_changes(1, 9, NOW).records)
        editor.commit()
    assert (
        describe_rebuilt_state(select(store, "at revision 5"), truncate_to_revision(path, 5))[-1]
        == "1 key changed after that"
    )


@pytest.mark.parametrize(
    ("revision", "requested", "unwatched_until", "snapshot_time", "expected", "is_exact"),
    [
        pytest.param(130, None, None, -9, 17, True, id="a revision has its own time, not that of its segment"),
        pytest.param(190, None, 50, -9, 53, True, id="a revision after a gap"),
        pytest.param(130, None, 50, -9, -5, False, id="a revision in a gap"),
        pytest.param(151, None, 30, -9, -5, False, id="the revision whose arrival ends a gap"),
        pytest.param(130, None, 50, -2, -2, False, id="a revision is not older than the snapshot before it"),
        pytest.param(0, 55, 50, -9, 55, True, id="a time after a gap"),
        pytest.param(0, 30, 50, -9, -5, False, id="a time in a gap"),
        pytest.param(0, 30, 50, -2, -2, False, id="a time after a snapshot in a gap"),
        pytest.param(0, 30, 50, 30, 30, True, id="the time of a snapshot in a gap"),
        pytest.param(200, 60, 60, -9, 60, True, id="latest, just caught up"),
        pytest.param(200, 60, 61, -9, -5, False, id="latest, still catching up"),
    ],
)
def test_a_rebuilt_state_has_the_time_up_to_which_it_is_complete(
    tmp_path: Path,
    *,
    revision: int,
    requested: int | None,
    unwatched_until: int | None,
    snapshot_time: int,
    expected: int,
    is_exact: bool,
) -> None:
    """Times are seconds after the start of the stored changes; a gap starts 5 s before it."""
    begin, path = NOW.timestamp(), create_empty_database(tmp_path / "db")
    with BoltEditor(path) as editor:
        editor.replace(b"key", make_changes(1, 100, NOW).records)
        editor.commit()
    last = make_changes(100, 200, NOW, unwatched=[(begin - 5, begin + unwatched_until)] if unwatched_until else [])
    target = RecoveryTarget(revision, begin + requested if requested else 0.0)
    rebuilt = replay_changes_to_target(path, target, [], last, begin + snapshot_time)
    assert rebuilt.time == pytest.approx(begin + expected, abs=1)
    assert rebuilt.is_time_exact == is_exact


def test_a_revision_without_a_time_is_newer_than_the_last_state_before_it(store: DirectoryStore) -> None:
    early_base, late_base = add_base_snapshot(store, NOW - 60 * MINUTE, 50), add_base_snapshot(store, NOW, 400)
    for text in ("at revision 130", f"{late_base}@130"):
        assert select(store, text).as_of == select(store, early_base).as_of


def test_a_database_that_no_change_was_replayed_into_is_compared_with_its_manifest(
    store: DirectoryStore, tmp_path: Path
) -> None:
    path = create_empty_database(tmp_path / "db")
    with BoltEditor(path) as editor:
        editor.replace(b"key", make_changes(90, 100, NOW).records)
        editor.commit()
    append_checksum(path)
    add_base_snapshot(store, NOW - 25 * MINUTE, 100, data=path.read_bytes(), db_sha256="0" * 64)
    add_segments(store, make_changes(100, 100, NOW - 25 * MINUTE, ended=NOW.timestamp()))
    entry = select(store, at_time(NOW - 10 * MINUTE))
    assert entry.recovery_target
    with pytest.raises(SnapshotDamaged, match="differs from the database that was captured"):
        download_snapshot(entry, store, None, tmp_path / "back.db")
