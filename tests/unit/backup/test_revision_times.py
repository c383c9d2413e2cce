"""A time is exact only if the recorder is known to have been up to date then."""

import json
import random
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.recovery_target import RecoveryTarget
from tasks.data.snapshots import SegmentContents
from tasks.data.snapshots.capture.revision_times import RevisionSample, date_revisions
from tasks.data.snapshots.format.codec import SnapshotCodec, compress_and_encrypt
from tasks.data.snapshots.format.signing import sign_object
from tasks.data.snapshots.segments.chains import SEGMENT_TIME_SLACK_SECONDS
from tasks.data.snapshots.segments.files import encode_segment, read_segment
from tasks.data.snapshots.segments.rebuild import _date_state
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.snapshots.segments import make_changes
from tests.support.snapshots.store_builder import KEY, NOW, read_store_catalog

START = RevisionSample(10, 0.0, 0.0)


@pytest.mark.parametrize(
    ("arrivals", "samples", "marks", "uncertain", "complete_until"),
    [
        pytest.param([(5.1, 11)], [(10, 5.0, 5.0), (11, 9.0, 9.0)], [(5.1, 11)], [], 9.0, id="up to date"),
        pytest.param([(30.0, 31)], [(10, 5.0, 5.0), (31, 30.1, 30.1)], [(30.0, 31)], [(5.0, 30.0)], 30.1, id="frozen"),
        pytest.param([(30.0, 11)], [(10, 5.0, 29.9)], [(30.0, 11)], [(5.0, 30.0)], 5.0, id="frozen in a request"),
        pytest.param([(30.1, 11)], [(10, 30.0, 30.0)], [(30.1, 11)], [], 30.0, id="frozen while nobody wrote"),
        pytest.param(
            [(30.0, 12)],
            [(10, 5.0, 5.0), (11, 5.3, 5.3), (11, 8.0, 8.0), (12, 8.3, 8.3)],
            [(5.3, 11), (8.3, 12)],
            [],
            8.3,
            id="only the watch is late",
        ),
        pytest.param([(60.1, 20)], [(50, 60.0, 60.0)], [(60.0, 20)], [(0.0, 60.0)], 0.0, id="part of a backlog"),
    ],
)
def test_changes_are_dated_by_their_arrivals_and_the_samples(
    arrivals: list[tuple[float, int]],
    samples: list[tuple[int, float, float]],
    marks: list[tuple[float, int]],
    uncertain: list[tuple[float, float]],
    complete_until: float,
) -> None:
    times = date_revisions(10, 0.0, arrivals, [START, *(RevisionSample(*sample) for sample in samples)])
    assert times == (marks, uncertain, complete_until)


@pytest.mark.parametrize("seed", range(20))
def test_an_exact_time_has_all_writes_until_a_second_before_it_and_no_later_one(seed: int) -> None:
    rng = random.Random(seed)
    writes = sorted(rng.uniform(0, 60) for _ in range(rng.choice((3, 200))))

    def revision_at(time: float) -> int:
        return 10 + sum(write <= time for write in writes)

    def draw_delay() -> float:
        return rng.uniform(0, 8) if rng.random() < 0.03 else rng.uniform(0, 0.02)

    arrivals, samples = list[tuple[float, int]](), [START]
    for write in writes:
        arrivals.append((max(write, arrivals[-1][0] if arrivals else 0) + draw_delay(), revision_at(write)))
    while (asked_at := samples[-1].answered_at + 0.25) < 70:
        read_at = asked_at + draw_delay()
        samples.append(RevisionSample(revision_at(read_at), asked_at, read_at + draw_delay()))
    marks, uncertain, _ = date_revisions(10, 0.0, arrivals, samples)
    segment = make_changes(10, 10, NOW, marks=marks)
    exact_times = [tenths / 10 for tenths in range(600) if not any(a < tenths / 10 < b for a, b in uncertain)]
    assert exact_times
    for time in exact_times:
        assert revision_at(time - SEGMENT_TIME_SLACK_SECONDS) <= segment.revision_at(time) <= revision_at(time)


def store_and_read(directory: Path, name: str, data: bytes) -> SegmentContents:
    directory.mkdir(mode=0o700)
    store = DirectoryStore("local", directory, "prod-a")
    store.put(name, data)
    return read_segment(read_store_catalog(store).segments[0], store, None)


def test_a_silence_before_a_change_is_exact_only_if_the_recorder_took_samples(tmp_path: Path) -> None:
    """A segment of 0.2.0 does not show whether nobody wrote, or its recorder stood still."""
    start = NOW.timestamp()
    changes = make_changes(10, 11, NOW, marks=[(start + 30, 11)])
    name, data = encode_segment(changes, None, KEY)
    ((key, value),) = changes.records
    body = json.dumps({"marks": changes.marks, "leases": {}, "unwatched": []}).encode()
    body += b"\n" + bytes([len(key)]) + len(value).to_bytes(4, "big") + key + value
    old_data = sign_object(name, compress_and_encrypt(body, SnapshotCodec("zstd", None)), KEY)
    new, old = store_and_read(tmp_path / "new", name, data), store_and_read(tmp_path / "old", name, old_data)
    assert replace(old, unsampled=()) == new

    def is_exact(segment: SegmentContents, seconds: float) -> bool:
        return _date_state(10, RecoveryTarget(time=start + seconds), segment, 0.0).is_time_exact

    assert (is_exact(new, 20), is_exact(old, 20), is_exact(old, 40)) == (True, False, True)
