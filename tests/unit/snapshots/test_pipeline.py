"""Streaming a snapshot through compression and encryption to several stores."""

import hashlib
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from tasks.data.snapshots.capture import fanout, pipeline
from tasks.data.snapshots.capture.member import SnapshotCapture
from tasks.data.snapshots.capture.pipeline import TransferStats, UploadProgress, stream_snapshot_to_stores
from tasks.data.snapshots.format.codec import MIB, SnapshotCodec, decrypt_and_decompress
from tasks.data.snapshots.stores.base import ObjectUpload
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import SnapshotError, StoreError, StoreUnavailable
from tests.support.snapshots.encryption import KEYS, RECIPIENTS
from tests.support.snapshots.streams import CODECS, InMemoryUpload, fake_snapshot, split_stream

pytestmark = pytest.mark.slow


def failing_upload(at: int, error: Exception) -> InMemoryUpload:
    def before(sent: int) -> None:
        if sent >= at:
            raise error

    return InMemoryUpload(before)


def slow_upload(seconds: float = 0.02) -> InMemoryUpload:
    return InMemoryUpload(lambda _: time.sleep(seconds))


def decode(stored: bytes | bytearray, codec: SnapshotCodec) -> bytes:
    return decrypt_and_decompress(bytes(stored), codec.compression, codec.encryption, KEYS)


def assert_stored(transferred: TransferStats, data: bytes, upload: InMemoryUpload, codec: SnapshotCodec) -> None:
    assert upload.ended == "committed"
    assert decode(upload.data, codec) == data
    assert (transferred.db_bytes, transferred.db_sha256) == (len(data), hashlib.sha256(data).hexdigest())
    assert (transferred.object_bytes, transferred.object_sha256) == (
        len(upload.data),
        hashlib.sha256(upload.data).hexdigest(),
    )


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("piece", [777, 32_768, 3 * MIB])
def test_all_stores_get_the_same_bytes_with_each_codec(codec: SnapshotCodec, piece: int, tmp_path: Path) -> None:
    data, store, memory = fake_snapshot(), DirectoryStore("local", tmp_path, "prod-a"), InMemoryUpload()
    uploads: dict[str, ObjectUpload] = {"local": store.upload("data/x/snapshot.db"), "memory": memory}
    transferred = stream_snapshot_to_stores(split_stream(data, piece), codec, uploads)
    assert_stored(transferred, data, memory, codec)
    assert b"".join(store.read("data/x/snapshot.db")) == bytes(memory.data)
    assert transferred.stored == {"local": "read back", "memory": "checksum"}
    assert not transferred.failed


@pytest.mark.parametrize("at", [0, MIB, 4 * MIB])
def test_a_store_that_fails_drops_out_and_the_others_complete(at: int) -> None:
    data, faulty_upload, working_upload = (
        fake_snapshot(),
        failing_upload(at, StoreError("store bad: no")),
        slow_upload(0.001),
    )
    transferred = stream_snapshot_to_stores(
        split_stream(data), SnapshotCodec("none", RECIPIENTS), {"bad": faulty_upload, "good": working_upload}
    )
    assert_stored(transferred, data, working_upload, SnapshotCodec("none", RECIPIENTS))
    assert transferred.failed["bad"].message == "store bad: no"
    assert transferred.stored.keys() == {"good"}
    assert faulty_upload.ended == "aborted"


def test_an_unexpected_exception_fails_only_its_store() -> None:
    transferred = stream_snapshot_to_stores(
        split_stream(fake_snapshot()),
        SnapshotCodec(),
        {"bad": failing_upload(0, ZeroDivisionError("by 0")), "good": InMemoryUpload()},
    )
    assert transferred.failed["bad"].message == "store bad: ZeroDivisionError: by 0"


@pytest.mark.parametrize("at", [0, MIB, 4 * MIB])
def test_the_error_names_every_store_if_all_fail(at: int) -> None:
    error = StoreUnavailable("store a: no answer")
    with pytest.raises(StoreUnavailable) as excinfo:
        stream_snapshot_to_stores(split_stream(fake_snapshot()), SnapshotCodec(), {"a": failing_upload(at, error)})
    assert excinfo.value is error
    with pytest.raises(StoreError, match=r"no store has the snapshot: store a: no answer; store b: refused") as both:
        stream_snapshot_to_stores(
            split_stream(fake_snapshot()),
            SnapshotCodec(),
            {"a": failing_upload(at, error), "b": failing_upload(0, StoreError("store b: refused"))},
        )
    assert not both.value.transient


def test_reading_stops_when_the_last_store_fails() -> None:
    block = random.Random(3).randbytes(MIB)
    endless = iter(lambda: block, b"")
    with pytest.raises(StoreError, match="full"):
        stream_snapshot_to_stores(
            endless, SnapshotCodec("zstd", RECIPIENTS), {"a": failing_upload(300, StoreError("full"))}
        )


class SourceDied(Exception):
    pass


@pytest.mark.parametrize("after", [0, 100_000, 3 * MIB])
def test_a_source_that_dies_has_all_uploads_aborted(after: int) -> None:
    def dying() -> Iterator[bytes]:
        yield from split_stream(fake_snapshot()[:after])
        raise SourceDied

    uploads = {"a": InMemoryUpload(), "b": slow_upload()}
    with pytest.raises(SourceDied):
        stream_snapshot_to_stores(dying(), SnapshotCodec("zstd", RECIPIENTS), uploads)
    assert {upload.ended for upload in uploads.values()} == {"aborted"}


def test_a_truncated_or_modified_stream_is_never_committed() -> None:
    data = fake_snapshot()
    for invalid_data, reason in (
        (data[:-600], "the stream ended before etcd's checksum"),
        (b"x" + data[1:], "data was lost or modified in transfer"),
    ):
        upload = InMemoryUpload()
        with pytest.raises(SnapshotError, match=reason):
            stream_snapshot_to_stores(split_stream(invalid_data), SnapshotCodec(), {"a": upload})
        assert upload.ended == "aborted"


@pytest.mark.parametrize("end", [b"", bytes(32)], ids=["truncated", "modified"])
def test_a_damaged_stream_is_not_saved_as_a_snapshot(tmp_path: Path, end: bytes) -> None:
    data = fake_snapshot(MIB)[:-32] + end
    with pytest.raises(SnapshotError, match="is incomplete"):
        SnapshotCapture(iter([data]), len(data), facts=Mock()).save(tmp_path / "snapshot.db")


def test_a_raw_database_needs_no_trailer_but_a_wrong_one_is_refused() -> None:
    data, upload = fake_snapshot(), InMemoryUpload()
    stream_snapshot_to_stores(split_stream(data[:-32]), SnapshotCodec(), {"a": upload}, trailer="optional")
    assert upload.data == data[:-32]
    with pytest.raises(SnapshotError, match="data was lost or modified in transfer"):
        stream_snapshot_to_stores(
            split_stream(b"x" + data[1:]), SnapshotCodec(), {"a": InMemoryUpload()}, trailer="optional"
        )


def test_a_store_that_hangs_is_dropped_and_its_upload_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fanout, "UPLOAD_STALL_SECONDS", 2.0)
    data, release = fake_snapshot(40 * MIB), threading.Event()

    def hang(sent: int) -> None:
        if sent >= MIB:
            release.wait(60)

    hanging, working_upload = InMemoryUpload(hang), InMemoryUpload()
    transferred = stream_snapshot_to_stores(
        split_stream(data), SnapshotCodec(), {"hanging": hanging, "good": working_upload}
    )
    assert_stored(transferred, data, working_upload, SnapshotCodec())
    assert "has accepted no data for" in transferred.failed["hanging"].message
    release.set()
    for _ in range(200):
        if hanging.ended:
            break
        time.sleep(0.02)
    assert hanging.ended == "aborted"


def test_the_error_of_a_member_is_raised_although_a_store_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fanout, "_ABORT_TIMEOUT_SECONDS", 2.0)
    hangs, release = threading.Event(), threading.Event()

    def hang(sent: int) -> None:
        hangs.set()
        release.wait(60)

    def dying() -> Iterator[bytes]:
        # Less than what waits for a store, so that the source itself is not held up.
        yield from split_stream(fake_snapshot(MIB))
        hangs.wait(30)
        raise SourceDied

    hanging, working_upload = InMemoryUpload(hang), InMemoryUpload()
    with pytest.raises(SourceDied):
        stream_snapshot_to_stores(dying(), SnapshotCodec(), {"hanging": hanging, "good": working_upload})
    assert (hanging.ended, working_upload.ended) == ("", "aborted")
    release.set()
    for _ in range(200):
        if hanging.ended:
            break
        time.sleep(0.02)
    assert hanging.ended == "aborted"


def test_no_store_is_dropped_because_the_source_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fanout, "UPLOAD_STALL_SECONDS", 2.0)

    def source() -> Iterator[bytes]:
        yield fake_snapshot()[:MIB]
        time.sleep(3)
        yield from split_stream(fake_snapshot()[MIB:])

    assert not stream_snapshot_to_stores(source(), SnapshotCodec(), {"a": slow_upload(0.01)}).failed


@pytest.mark.parametrize("codec", CODECS)
def test_the_member_is_read_completely_while_a_slow_store_waits(
    codec: SnapshotCodec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    data, member_released = fake_snapshot(40 * MIB), threading.Event()

    def source() -> Iterator[bytes]:
        yield from split_stream(data)
        member_released.set()

    def wait_for_release(_sent: int) -> None:
        assert member_released.wait(60), "the member was held for the slow store"

    stores = {"slow": InMemoryUpload(wait_for_release), "quick": InMemoryUpload()}
    transferred = stream_snapshot_to_stores(source(), codec, stores)
    for upload in stores.values():
        assert_stored(transferred, data, upload, codec)
    assert transferred.held_seconds < transferred.seconds
    assert not list(tmp_path.iterdir()), "the file has no name"


def test_the_spool_file_contains_only_encrypted_data(monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[bytes] = []
    pwrite = os.pwrite

    def watched(descriptor: int, data: bytes, at: int) -> int:
        written.append(bytes(data))
        return pwrite(descriptor, data, at)

    monkeypatch.setattr(os, "pwrite", watched)
    data = fake_snapshot()
    transferred = stream_snapshot_to_stores(
        split_stream(data), SnapshotCodec("none", RECIPIENTS), {"a": InMemoryUpload()}
    )
    assert sum(map(len, written)) == transferred.object_bytes
    assert not any(b"registry/web" in block for block in written)
    assert b"registry/web" in data


def test_the_backup_fails_if_the_spool_file_can_not_be_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path / "absent"))
    upload = InMemoryUpload()
    with pytest.raises(SnapshotError, match="absent on this machine: No such file or directory"):
        stream_snapshot_to_stores(split_stream(fake_snapshot()), SnapshotCodec(), {"a": upload})
    assert upload.ended == "aborted"


def test_progress_reports_increase_up_to_the_full_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "_PROGRESS_INTERVAL_SECONDS", 0.01)
    data, reports = fake_snapshot(20 * MIB), list[UploadProgress]()
    transferred = stream_snapshot_to_stores(
        split_stream(data),
        SnapshotCodec("zstd"),
        {"a": slow_upload(0.01)},
        on_progress=reports.append,
        expected_bytes=len(data) + 1,
    )
    assert [report.captured for report in reports] == sorted(report.captured for report in reports)
    first_report, last = reports[0], reports[-1]
    assert first_report.remaining_seconds is not None
    assert first_report.remaining_seconds > 0
    assert first_report.bytes_per_second > 0
    assert (last.captured, last.sent, last.encoded) == (len(data), transferred.object_bytes, transferred.object_bytes)
    assert last.capture_finished
    assert last.remaining_seconds == 0


def test_an_incomplete_capture_is_never_reported_as_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next one has to be read if something is missing."""
    monkeypatch.setattr(pipeline, "_PROGRESS_INTERVAL_SECONDS", 0.01)
    reports = list[UploadProgress]()
    with pytest.raises(SnapshotError, match="incomplete"):
        stream_snapshot_to_stores(
            split_stream(fake_snapshot(4 * MIB)[:-1]),
            SnapshotCodec(),
            {"a": slow_upload(0.02)},
            on_progress=reports.append,
        )
    assert reports
    assert not any(report.capture_finished for report in reports)


def test_an_interrupt_aborts_the_uploads_and_ends_all_threads() -> None:
    def interrupted(progress: UploadProgress) -> None:
        raise KeyboardInterrupt

    upload = slow_upload(0.2)
    with pytest.raises(KeyboardInterrupt):
        stream_snapshot_to_stores(
            split_stream(fake_snapshot(20 * MIB)),
            SnapshotCodec("zstd", RECIPIENTS),
            {"a": upload},
            on_progress=interrupted,
        )
    assert upload.ended == "aborted"
    assert not [thread for thread in threading.enumerate() if thread.name.startswith(("snapshot-", "store-"))]


_IN_A_PROCESS = """
import random, sys
from pathlib import Path
from tasks.data.snapshots.capture.pipeline import stream_snapshot_to_stores
from tasks.data.snapshots.format.codec import MIB, SnapshotCodec
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.snapshots.encryption import RECIPIENTS
block = random.Random(1).randbytes(MIB)
uploads = {name: DirectoryStore(name, Path(sys.argv[1]), "prod-a").upload(name) for name in ("a", "b")}
peak = lambda: Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]  # KiB
initial_peak = peak()
stream_snapshot_to_stores((block for _ in range(160)), SnapshotCodec("zstd", RECIPIENTS), uploads, trailer="optional")
print(initial_peak, peak())
"""


def test_memory_does_not_grow_with_the_snapshot(tmp_path: Path) -> None:
    command = [sys.executable, "-c", _IN_A_PROCESS, str(tmp_path)]
    process = subprocess.run(command, capture_output=True, text=True, check=True, cwd=Path(__file__).parents[3])
    before, peak = (int(word) // 1024 for word in process.stdout.split())
    assert peak < 200, "MiB, of the whole process"
    assert peak - before < 80, "MiB, for 160 MiB to two stores"
