"""Which names of segments are believed, and how much is read for that."""

import tempfile
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.data.copies import find_snapshot
from tasks.data.copies.change_retention import find_possible_base_snapshot_ids
from tasks.data.copies.latest import list_unusable_newer_data
from tasks.data.snapshots import SegmentContents
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.segments.files import encode_segment
from tasks.data.snapshots.segments.listing import read_segment_listing
from tasks.data.snapshots.segments.packing import PackingResult, pack_and_verify_segments
from tasks.data.snapshots.stores.base import MAX_SMALL_OBJECT_BYTES
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import StoreError
from tasks.operations.backup.resume_point import find_resume_point
from tests.support.snapshots.segments import FIRST, LINEAGE, MINUTE, add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, NOW, TRUSTED, UNTRUSTED_KEY, read_store_catalog

#: The last revision of each genuine segment; each takes a minute, and some have no changes.
LAST_REVISIONS = (2, 4, 4, 4, 5, 7)


class SegmentReadCounter(DirectoryStore):
    """Counts the segments that are read."""

    reads = 0

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        self.reads += key.startswith("changes/")
        return super().get(key, limit)


def make_run(count: int) -> list[SegmentContents]:
    return [make_changes(10 + number, 11 + number, NOW + number * MINUTE) for number in range(count)]


#: Runs of names, as points of a revision and a minute. The few values make most of them touch the genuine ones.
FORGED_RUNS = st.lists(
    st.tuples(
        st.sampled_from([FIRST, FIRST, f"{LINEAGE}.20260102T000000Z-00000000"]),
        st.lists(st.tuples(st.integers(0, 9), st.integers(-1, 8)), min_size=2, max_size=5),
    ),
    max_size=4,
)


@given(forged_runs=FORGED_RUNS, is_ordered=st.booleans(), content=st.sampled_from([b"", bytes(1000), bytes(1000)]))
def test_no_added_name_is_believed_and_none_hides_a_signed_one(
    forged_runs: list[tuple[str, list[tuple[int, int]]]], content: bytes, *, is_ordered: bool
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        store = DirectoryStore("local", Path(directory), "prod-a")
        for minute, (after, until) in enumerate(zip((1, *LAST_REVISIONS), LAST_REVISIONS, strict=False)):
            add_segments(store, make_changes(after, until, NOW + minute * MINUTE))
        genuine_keys = {info.key for info in store.list("changes/")}
        for lineage, points in forged_runs:
            revisions, minutes = (sorted(values) if is_ordered else values for values in zip(*points, strict=True))
            for number in range(len(points) - 1):
                began, ended = (NOW + minute * MINUTE for minute in minutes[number : number + 2])
                after, until = revisions[number : number + 2]
                changes = make_changes(after, until, began, lineage=lineage, ended=ended.timestamp())
                key, _ = encode_segment(changes, None, KEY)
                if key not in genuine_keys:
                    store.put(key, content)
        assert {segment.key for segment in read_segment_listing(store, TRUSTED).segments} == genuine_keys


def test_only_the_ends_of_an_undisturbed_lineage_are_read(tmp_path: Path) -> None:
    store = SegmentReadCounter("local", tmp_path, "prod-a")
    add_segments(store, *make_run(100))
    assert (len(read_store_catalog(store).segments), store.reads) == (100, 2)
    pack_and_verify_segments(store, read_store_catalog(store), NOW + timedelta(hours=1.6), KEY)
    store.reads = 0
    assert (len(read_store_catalog(store).segments), store.reads) == (12, 2)


def test_too_many_segments_leave_snapshots_usable_and_are_packed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tasks.data.snapshots.segments.listing.MAX_LISTED_OBJECTS", 10)
    store = DirectoryStore("local", tmp_path, "prod-a")
    add_base_snapshot(store, NOW, 10)
    later_base = add_base_snapshot(store, NOW + timedelta(days=1), 25)
    add_segments(store, *make_run(15))

    catalog = read_store_catalog(store)
    assert find_snapshot([catalog], "latest").id == later_base
    assert later_base in find_possible_base_snapshot_ids(catalog), "unknown changes may need it"
    assert ["its newest ones are unknown" in str(error) for error in list_unusable_newer_data([catalog])] == [True]

    point = find_resume_point([catalog], LINEAGE, NOW + timedelta(days=2))
    assert (point and point.after) == 25, "not after the last segment that is listed"

    pack_and_verify_segments(store, catalog, NOW + timedelta(days=2), KEY)
    assert list_unusable_newer_data([read_store_catalog(store)]) == []


class AppendOnlyStore(SegmentReadCounter):
    """Refuses to delete or overwrite segments, as Azure does with an immutability policy."""

    is_locked = True

    def put(self, key: str, data: bytes, *, only_new: bool = False) -> None:
        super().put(key, data, only_new=True)

    def delete(self, key: str) -> None:
        if self.is_locked:
            raise StoreError(f"{key} is locked")
        super().delete(key)


def test_a_store_that_deletes_nothing_gets_only_a_few_packs_until_it_does(tmp_path: Path) -> None:
    store, hours = AppendOnlyStore("local", tmp_path, "prod-a"), 6
    for hour in range(hours):
        start = NOW.replace(minute=0) + timedelta(hours=hour)
        add_segments(store, *(make_changes(10 * hour + n, 10 * hour + n + 1, start + n * MINUTE) for n in range(10)))

    def pack() -> PackingResult:
        return pack_and_verify_segments(store, read_store_catalog(store), NOW + timedelta(days=1), KEY)

    for _ in range(3):
        result = pack()
        assert (result.problems, len(result.refusals)) == ((), 3)
        assert len(read_store_catalog(store).segments) == 10 * hours + 3
    store.is_locked = False
    assert pack().refusals == ()
    assert len(read_store_catalog(store).segments) == hours


def test_a_key_that_others_do_not_trust_packs_only_its_own_segments(tmp_path: Path) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    for number, changes in enumerate(make_run(6)):
        store.put(*encode_segment(changes, None, KEY if number < 3 else UNTRUSTED_KEY))
    catalog = read_store_catalog(store, f"{TRUSTED} {format_public_key(UNTRUSTED_KEY)}")
    result = pack_and_verify_segments(store, catalog, NOW + timedelta(days=1), UNTRUSTED_KEY, is_key_listed=False)
    assert result.packed == 3
    assert [segment.until for segment in read_store_catalog(store).segments] == [11, 12, 13]
