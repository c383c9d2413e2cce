"""Uploads a snapshot to a store, and pauses at every stage until the test continues it; for test_killed_upload.py."""

import hashlib
import os
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import boto3.session  # noqa: F401 - loaded once, by the process that the writers are forked from

from tasks.data.snapshots.stores import directory, s3_bucket
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.data.snapshots.stores.s3_upload import MIN_PART_BYTES
from tests.support.s3.server import User, unreachable_endpoint

DATA = "data/1/snapshot.db"
MANIFEST = "manifests/1.json"
PART = MIN_PART_BYTES


_test: Connection


def pause_at(stage: str) -> None:
    """Send the stage's name to the test, and wait for its reply."""
    _test.send(stage)
    _test.recv()


def pause_around(name: str, inner: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that it pauses before and after each call."""

    def outer(*args: Any, **options: Any) -> Any:
        pause_at(f"before {name}")
        result = inner(*args, **options)
        pause_at(f"after {name}")
        return result

    return outer


def make_pausing_store(target: dict[str, Any]) -> SnapshotStore:
    """Return the store that ``target`` describes, patched to pause around each call that changes it."""
    if "directory" in target:
        # Each relevant system call is a stage.
        os.fsync = pause_around("fsync", os.fsync)
        os.replace = pause_around("rename", os.replace)
        directory.DirectoryUpload._verify_by_reading_back = pause_around(  # type: ignore[method-assign]
            "reading back", directory.DirectoryUpload._verify_by_reading_back
        )
        return DirectoryStore("local", Path(target["directory"]), "prod-a")
    call = s3_bucket.S3Bucket.call

    def stopping(self: s3_bucket.S3Bucket, operation: str, **params: Any) -> dict[str, Any]:
        if operation in ("upload_part", "head_object"):  # these run in parallel, or change nothing
            return call(self, operation, **params)
        response: dict[str, Any] = pause_around(operation, call)(self, operation, **params)
        return response

    s3_bucket.S3Bucket.call = stopping  # type: ignore[method-assign]
    settings = unreachable_endpoint().replace(**target["s3"], **User(*target["keys"]).settings)
    return S3Store("offsite", settings, "prod-a")


def upload_snapshot(test: Connection, target: dict[str, Any]) -> None:
    """Upload the data and then the manifest; runs in a child process."""
    global _test
    _test = test
    store = make_pausing_store(target)
    parts = [bytes([number]) * PART for number in range(3)]
    with store.upload(DATA) as upload:
        for number, part in enumerate(parts, 1):
            upload.write(part)
            pause_at(f"{number} parts written")
        upload.write(b"end")
        upload.commit(hashlib.sha256(b"".join(parts) + b"end").hexdigest())
    pause_at("data complete")
    store.put(MANIFEST, b"{}", only_new=True)
    pause_at("manifest complete")
