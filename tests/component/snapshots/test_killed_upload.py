"""An upload killed at every stage: no incomplete object is listed, and the sweep removes the leftovers."""

import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest

from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.s3.server import S3Server
from tests.support.snapshots import paused_upload
from tests.support.snapshots.paused_upload import DATA, MANIFEST, PART

COMPLETE_DATA = b"".join(bytes([number]) * PART for number in range(3)) + b"end"


_fork = multiprocessing.get_context("forkserver")
_fork.set_forkserver_preload([paused_upload.__name__])


@contextmanager
def writer(store_settings: dict[str, Any]) -> Iterator[tuple[Connection, Any]]:
    test_end, child_end = _fork.Pipe()
    process = _fork.Process(target=paused_upload.upload_snapshot, args=(child_end, store_settings))
    process.start()
    child_end.close()
    try:
        yield test_end, process
    finally:
        process.kill()
        process.join()


def list_stages(store_settings: dict[str, Any]) -> list[str]:
    """Run an upload to its end, and return its stages in order."""
    stages = []
    with writer(store_settings) as (connection, process):
        with suppress(EOFError):
            while True:
                stages.append(connection.recv())
                connection.send("go on")
        process.join()
        assert process.exitcode == 0
    return stages


def kill_at_stage(store_settings: dict[str, Any], number: int) -> str:
    """Kill an upload (SIGKILL) at the stage with this number, and return the stage's name."""
    with writer(store_settings) as (connection, _):
        for _ in range(number):
            connection.recv()
            connection.send("go on")
        return str(connection.recv())


def assert_only_complete_objects(store: SnapshotStore, stage: str) -> None:
    """Assert that only complete objects are listed after a kill, in the order in which they are written."""
    sizes_by_key = {entry.key: entry.bytes for entry in store.list("")}
    assert set(sizes_by_key) <= {DATA, MANIFEST}, stage
    if DATA in sizes_by_key:
        assert b"".join(store.read(DATA)) == COMPLETE_DATA, stage
    if MANIFEST in sizes_by_key:
        assert store.get(MANIFEST) == b"{}", stage
        assert DATA in sizes_by_key, stage
    assert store.sweep(datetime.now(UTC) - timedelta(hours=1)) == (), stage
    store.sweep(datetime.now(UTC) + timedelta(hours=1))
    assert store.sweep(datetime.now(UTC) + timedelta(hours=1)) == (), stage
    assert {entry.key: entry.bytes for entry in store.list("")} == sizes_by_key, stage


def test_a_killed_upload_to_a_directory_leaves_only_complete_objects(tmp_path: Path) -> None:
    def store_settings(name: str) -> dict[str, Any]:
        return {"directory": str(tmp_path / name)}

    stages = list_stages(store_settings("whole"))
    assert {"before rename", "after rename", "before fsync", "after reading back"} <= set(stages)
    killed_stages = []
    for number in range(len(stages)):
        killed_stages.append(kill_at_stage(store_settings(f"killed-{number}"), number))
        assert_only_complete_objects(
            DirectoryStore("local", tmp_path / f"killed-{number}", "prod-a"), f"{number}: {killed_stages[-1]}"
        )
        leftovers = [path for path in (tmp_path / f"killed-{number}").rglob("*") if path.is_file()]
        assert all(path.name in ("snapshot.db", "1.json") for path in leftovers), (killed_stages[-1], leftovers)
    assert killed_stages == stages


@pytest.mark.extended  # the test with a directory is the quick one
def test_a_killed_upload_to_s3_leaves_only_complete_objects(s3_server: S3Server) -> None:
    def store_settings(bucket: str) -> dict[str, Any]:
        s3 = {"bucket": bucket, "endpoint": s3_server.tls_endpoint, "ca": s3_server.ca}
        return {"s3": s3, "keys": (s3_server.owner.access_key, s3_server.owner.secret_key)}

    stages = list_stages(store_settings(s3_server.make_bucket()))
    assert {"after create_multipart_upload", "before complete_multipart_upload", "after put_object"} <= set(stages)
    killed_stages = []
    for number in range(len(stages)):
        bucket = s3_server.make_bucket()
        killed_stages.append(kill_at_stage(store_settings(bucket), number))
        assert_only_complete_objects(s3_server.store(bucket), f"{number}: {killed_stages[-1]}")
        raw = s3_server.client()
        assert "Uploads" not in raw.list_multipart_uploads(Bucket=bucket), killed_stages[-1]
        names = {item["Key"] for item in raw.list_objects_v2(Bucket=bucket).get("Contents", ())}
        assert names <= {f"prod-a/{DATA}", f"prod-a/{MANIFEST}"}, killed_stages[-1]
    assert killed_stages == stages
