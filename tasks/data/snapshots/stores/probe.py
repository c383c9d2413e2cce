"""Try every kind of request that backups, restores, retention and ``undelete`` send to a store."""

import hashlib
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Literal

from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.errors import StoreCorrupt, StoreError

#: The folder is below ``data/``, so that the objects get the tags and the storage class of snapshots. Catalogs ignore
#: this folder.
_PROBE_FOLDER = "data/probe/"
#: An object of this size is so large that it is uploaded, and recovered, in several parts.
_LARGE_OBJECT_BYTES = (8 << 20) + 1

StoreUse = Literal["backups", "restores", "retention", "undelete"]


@dataclass
class StoreProbe:
    """What works with a store. What depends on something that has failed is in neither field.

    Args:
        working: The uses that work, in the order in which they were tried. ``undelete`` is among them only if the store
            keeps deleted objects.
    """

    working: list[StoreUse] = field(default_factory=list)
    errors: dict[StoreUse, StoreError] = field(default_factory=dict)

    @contextmanager
    def record(self, use: StoreUse) -> Iterator[None]:
        """Note whether the block raises a :class:`tasks.errors.StoreError`, and continue after it in both cases."""
        try:
            yield
        except StoreError as error:
            self.errors[use] = error
        else:
            self.working.append(use)


def probe_store(store: SnapshotStore) -> StoreProbe:
    """Write two objects of 8 MiB in all; list, read, delete and recover them. Delete those of earlier probes, too."""
    folder = f"{_PROBE_FOLDER}{secrets.token_hex(8)}/"
    small_key, large_key = f"{folder}small", f"{folder}large"
    contents = {small_key: os.urandom(64), large_key: os.urandom(_LARGE_OBJECT_BYTES)}
    probe = StoreProbe()
    try:
        with probe.record("backups"):
            store.put(small_key, contents[small_key], only_new=True)
            with store.upload(large_key) as upload:
                upload.write(contents[large_key])
                upload.commit(hashlib.sha256(contents[large_key]).hexdigest())
        if probe.errors:
            return probe
        with probe.record("restores"):
            _check_contents(store, folder, contents)
        with probe.record("retention"):
            _check_lock_is_shown(store, large_key)
            store.delete_all(list(contents))
            _check_contents(store, folder, {})
            store.sweep(datetime.min.replace(tzinfo=UTC))  # lists unfinished uploads; none is so old
        if not probe.errors:
            _try_undelete(store, folder, contents, probe)
    finally:
        with suppress(StoreError):  # it is in the result already
            for leftover in list(store.list(_PROBE_FOLDER)):
                if leftover.key in contents or leftover.modified < datetime.now(UTC) - timedelta(hours=1):
                    store.delete(leftover.key)
    return probe


def write_test_object(store: SnapshotStore) -> None:
    """Write a small object, and delete it if the store allows that; :func:`probe_store` deletes those that are left.

    Raises:
        StoreError: It could not be written.
    """
    key = f"{_PROBE_FOLDER}{secrets.token_hex(8)}"
    store.put(key, os.urandom(64), only_new=True)
    with suppress(StoreError):
        store.delete(key)


def _check_lock_is_shown(store: SnapshotStore, key: str) -> None:
    """Amazon leaves the lock out of its response, without an error, if the credentials may not read it."""
    if store.locks_objects and (stored := store.head(key)) and stored.locked_until is None:
        raise StoreError(
            f"store {store.name} does not show the locks of its objects, so retention would hide locked snapshots",
            remedy="allow s3:GetObjectRetention and s3:GetObjectLegalHold on the objects",
        )


def _try_undelete(store: SnapshotStore, folder: str, contents: dict[str, bytes], probe: StoreProbe) -> None:
    try:
        history = store.originals()
        if history is None or not list(history.list(folder)):
            return
    except StoreError as error:
        probe.errors["undelete"] = error
        return
    with probe.record("undelete"):
        history.get(f"{folder}small")
        for key in contents:
            history.recover(key)
        _check_contents(store, folder, contents)


def _check_contents(store: SnapshotStore, prefix: str, contents: dict[str, bytes]) -> None:
    """Check that exactly these objects are listed, and that they can be read, also from the middle on."""
    listed_sizes = {stored.key: stored.bytes for stored in store.list(prefix)}
    if listed_sizes != {key: len(content) for key, content in contents.items()}:
        raise StoreCorrupt(
            f"store {store.name}: its listing does not show what was just written or deleted",
            remedy="use a server whose listings are consistent, and no cache in front of it",
        )
    for key, content in contents.items():
        for start in (0, len(content) - 10):
            if store.head(key) is None or b"".join(store.read(key, start)) != content[start:]:
                raise StoreCorrupt(
                    f"store {store.name}: {key} was read back with other content, from byte {start} on",
                    remedy="check the server, and any proxy in front of it",
                )
