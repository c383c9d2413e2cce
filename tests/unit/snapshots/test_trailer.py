import hashlib
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from tasks.data.snapshots.database.contents import SnapshotHasher


def _hash_in_chunks(data: bytes, cuts: list[int] | None = None) -> SnapshotHasher:
    hasher, edges = SnapshotHasher(), sorted({0, len(data), *(min(cut, len(data)) for cut in cuts or [])})
    for start, end in pairwise(edges):
        hasher.feed(data[start:end])
    return hasher


def _snapshot(pages: int) -> bytes:
    db = bytes(range(256)) * 2 * pages
    return db + hashlib.sha256(db).digest()


@given(st.integers(1, 6), st.lists(st.integers(0, 3200), max_size=30))
def test_a_complete_snapshot_is_valid_in_chunks_of_any_size(pages: int, cuts: list[int]) -> None:
    data = _snapshot(pages)
    digest = _hash_in_chunks(data, cuts).finish()
    assert (digest.bytes, digest.sha256) == (len(data), hashlib.sha256(data).hexdigest())
    assert digest.has_trailer
    assert digest.trailer_matches


@given(st.integers(1, 4), st.integers(0, 10_000), st.integers(1, 255))
def test_any_changed_byte_is_detected(pages: int, position: int, mask: int) -> None:
    data = bytearray(_snapshot(pages))
    data[position % len(data)] ^= mask
    digest = _hash_in_chunks(bytes(data), [100, 1000]).finish()
    assert digest.has_trailer
    assert not digest.trailer_matches


@given(st.integers(1, 4), st.integers(1, 5000))
def test_a_truncated_snapshot_is_detected(pages: int, missing: int) -> None:
    data = _snapshot(pages)
    assert not _hash_in_chunks(data[: max(0, len(data) - missing)]).finish().trailer_matches


def test_a_raw_database_has_no_trailer() -> None:
    digest = _hash_in_chunks(_snapshot(3)[:-32]).finish()
    assert not digest.has_trailer
    assert not digest.trailer_matches


def test_the_hash_of_nothing_is_no_snapshot() -> None:
    empty = hashlib.sha256(b"").digest()
    digest = _hash_in_chunks(empty).finish()
    assert not digest.trailer_matches
    assert _hash_in_chunks(b"").finish().sha256 == empty.hex()
