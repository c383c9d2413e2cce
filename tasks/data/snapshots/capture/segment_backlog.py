"""Write segments to the stores. Those that a store does not accept wait on this machine, in its *backlog*."""

import math
import shutil
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.local.durable import fsync_directory
from tasks.base.local.state_dir import cluster_state_dir, make_private_dir, write_file_atomically
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size
from tasks.data.snapshots.capture.withheld_uploads import check_store_gets_data, find_withheld_stores
from tasks.data.snapshots.format.age_keys import EncryptionKeys, load_encryption_keys
from tasks.data.snapshots.format.codec import SnapshotCodec, compress_and_encrypt
from tasks.data.snapshots.format.signing import (
    SigningKey,
    ensure_signing_key,
    format_public_key,
    sign_object,
    verify_signed_object,
)
from tasks.data.snapshots.segments.files import (
    ChangeSegment,
    SegmentContents,
    encode_segment,
    fingerprint_record,
    parse_segment_key,
    short_signer_id,
)
from tasks.data.snapshots.stores.base import SnapshotStore, unresponsive_store_error
from tasks.errors import ManifestError, PkiError, StoreError, StoreUnavailable, UploadWithheld
from tasks.machines.parallel import start_in_daemon_thread

#: Holds a segment while it is copied to the backlog of each store. If the run is killed, the next one finishes that.
ALL_STORES_BACKLOG_DIR = "+all"


def prepare_segment_backlog_dir(cluster: Cluster) -> Path:
    """Return the directory of the backlog: segments that wait on this machine, in a subdirectory per store.

    Changes in :data:`ALL_STORES_BACKLOG_DIR`, and those for a store that was removed from the cluster file, are moved
    to the subdirectories of all stores.
    """
    folder, stores = cluster_state_dir(cluster) / "changes", [store.name for store in cluster.snapshots.stores]
    for path in folder.glob("*/[!.]*") if stores else ():
        if path.parent.name not in stores:
            for store in stores:
                make_private_dir(folder / store)
                target = folder / store / path.name
                with suppress(FileExistsError, FileNotFoundError):  # another run does the same
                    try:
                        target.hardlink_to(path)
                        fsync_directory(target.parent)
                    except FileExistsError, FileNotFoundError:
                        raise
                    except OSError:  # the filesystem has no hard links
                        write_file_atomically(target, path.read_bytes(), 0o600)
            path.unlink(missing_ok=True)
    return folder


#: Maximum bytes of changes that wait on this machine for an unavailable store.
MAX_BACKLOG_BYTES = 1 << 30
#: Bytes to leave free on the disk where they wait; at most 2% of its size.
BACKLOG_DISK_RESERVE_BYTES = 256 << 20
#: Seconds to spend on one store's backlog at a time, so that the other stores get new changes in time.
BACKLOG_UPLOAD_SECONDS = 5.0


def upload_segment_backlog(store: SnapshotStore, backlog_dir: Path, time_limit: float = math.inf) -> bool:
    """Upload a store's backlog, oldest first; return whether all of it was uploaded.

    Args:
        time_limit: Seconds after which no other file is started; at least two are stored, or the backlog would never
            end.

    Raises:
        StoreError: The store failed.
    """
    deadline = time.monotonic() + time_limit
    for number, path in enumerate(list_backlog_files(backlog_dir, store.name)):
        if number > 1 and time.monotonic() > deadline:
            return False
        with suppress(FileNotFoundError):  # another run has just stored it
            store.put(path.name.replace("+", "/"), path.read_bytes())
            path.unlink()
    return True


def upload_permitted_backlog(cluster: Cluster, store: SnapshotStore, time_limit: float | None = None) -> None:
    """Like :func:`upload_segment_backlog`, under the encryption that the cluster file has now.

    Raises:
        StoreError: The store failed, or gets no new data.
        InputError, PkiError: Plain segments could not be encrypted.
    """
    backlog_dir = prepare_segment_backlog_dir(cluster)
    if list_backlog_files(backlog_dir, store.name):
        check_store_gets_data(cluster, store)
        _encrypt_plain_backlog(cluster, backlog_dir, store.name)
        upload_segment_backlog(store, backlog_dir, BACKLOG_UPLOAD_SECONDS if time_limit is None else time_limit)


def _encrypt_plain_backlog(cluster: Cluster, backlog_dir: Path, store: str) -> None:
    """Encrypt the segments from before encryption was turned on, or from a directory that this store has replaced."""
    paths = [path for path in list_backlog_files(backlog_dir, store) if path.suffix != ".age"]
    encryption_keys = load_encryption_keys(cluster.snapshots) if paths else None
    if encryption_keys is None:
        return
    key = ensure_signing_key(cluster)
    for path in paths:
        name = path.name.replace("+", "/")
        with suppress(FileNotFoundError):  # another run does the same
            try:
                compressed = verify_signed_object(name, path.read_bytes(), format_public_key(key))
            except ManifestError:  # its name stands for its signer, so only that key could sign it again
                hidden = path.rename(path.with_name(f".{path.name}"))
                emit("warning", f"{hidden} is not uploaded: it is plain, and was not signed with this machine's key")
                continue
            content = compress_and_encrypt(compressed, SnapshotCodec("none", encryption_keys))
            write_file_atomically(path.with_name(f"{path.name}.age"), sign_object(f"{name}.age", content, key), 0o600)
            path.unlink()


#: Seconds for which other stores wait for one that does not respond; only once, however long it hangs.
STORE_PATIENCE_SECONDS = 10.0
#: After a failed upload, a store is skipped for this many times as long as the upload took, up to a maximum.
_BACKOFF_FACTOR, _MAX_BACKOFF_SECONDS = 10.0, 900.0


class SegmentWriter:
    """Stores segments. If a store fails, they wait for it in ``backlog_dir``, encrypted as in the store.

    Args:
        withheld: The errors of the stores that get no segments, now or later, by name.
    """

    def __init__(
        self,
        stores: Mapping[str, SnapshotStore],
        encryption_keys: EncryptionKeys | None,
        key: SigningKey,
        backlog_dir: Path,
        withheld: Mapping[str, StoreError] | None = None,
    ) -> None:
        self._withheld = dict(withheld or {})
        self._stores = {name: store for name, store in stores.items() if name not in self._withheld}
        self._encryption_keys, self._key, self._backlog_dir = encryption_keys, key, backlog_dir
        self._backoff_by_store = dict[str, tuple[float, StoreError]]()  # when to try again, and why it failed
        self._unfinished_uploads = dict[str, Future[StoreError | None]]()
        #: Whether a working store may still have a backlog; if so, write the next segment immediately.
        self.has_backlog = True

    @classmethod
    def for_cluster(cls, cluster: Cluster, stores: Mapping[str, SnapshotStore], key: SigningKey) -> SegmentWriter:
        """Use the encryption that the cluster file sets, and this machine's backlog.

        Raises:
            UploadWithheld: No store may get segments that are encrypted like that.
        """
        encryption_keys = load_encryption_keys(cluster.snapshots)
        withheld = find_withheld_stores(cluster, stores, STORE_PATIENCE_SECONDS)
        if len(withheld) == len(stores):
            raise UploadWithheld("").caused_by(*withheld.values())
        backlog_dir = prepare_segment_backlog_dir(cluster)
        for name in stores.keys() - withheld:
            _encrypt_plain_backlog(cluster, backlog_dir, name)
        return cls(stores, encryption_keys, key, backlog_dir, withheld)

    def make_record_matcher(self, fingerprint: str, signer: str) -> Callable[[bytes], bool] | None:
        """Return what recognizes the last record of a segment; None if that has no fingerprint, or another signer."""
        if not fingerprint or signer not in ("", short_signer_id(format_public_key(self._key))):
            return None
        return lambda record: fingerprint_record(record, self._key) == fingerprint

    def write(self, changes: SegmentContents) -> dict[str, StoreError]:
        """Store a segment, after those that are waiting.

        With several stores, the segment is first written to this machine's disk for each of them. The next run resumes
        after the newest change in any store, so an interrupted run would otherwise leave a gap in the others.

        Returns:
            Errors by store. These stores get the segment later, unless it could not be kept on this machine.

        Raises:
            StoreError: No store has the segment, and it could not be kept for any: these changes have to be read again.
        """
        name, data = encode_segment(changes, self._encryption_keys, self._key)
        has_several_stores = len(self._stores) > 1
        if has_several_stores:
            self._add_to_backlog(ALL_STORES_BACKLOG_DIR, name, data)
        backlogged_stores = {
            store for store in self._stores if has_several_stores and not self._add_to_backlog(store, name, data)
        }
        with suppress(OSError):  # there is none if the disk is full or read-only
            (self._backlog_dir / ALL_STORES_BACKLOG_DIR / name.replace("/", "+")).unlink()
        failed, dropped, self.has_backlog = dict[str, StoreError](), 0, False
        for store in self._stores:
            error = (
                self._upload_in_background(store) if store in backlogged_stores else self._upload(store, (name, data))
            )
            if error:
                problem = "" if store in backlogged_stores else self._add_to_backlog(store, name, data)
                failed[store] = _backlog_error(store, error, problem)
                dropped += bool(problem)
        if dropped == len(self._stores):
            raise next(iter(failed.values()))
        return failed | self._withheld

    def _upload_in_background(self, store: str) -> StoreError | None:
        """Upload a store's backlog. If that takes long, it continues in its thread, and the other stores go on."""
        upload = self._unfinished_uploads.pop(store, None)
        if upload is None or upload.done():
            upload = start_in_daemon_thread(lambda: self._upload(store, None), f"changes-{store}")
            wait([upload], STORE_PATIENCE_SECONDS)
        if upload.done():
            return upload.result()
        self._unfinished_uploads[store] = upload
        return unresponsive_store_error(store)

    def _upload(self, store: str, new_segment: tuple[str, bytes] | None) -> StoreError | None:
        """Upload a store's backlog, then a new segment that is not in it; return an error if some are still missing.

        A store that hangs, or gets the changes of a whole day, must not keep new changes from the others: the cluster
        compacts what is not read in time.
        """
        began, (retry_at, last_error) = time.monotonic(), self._backoff_by_store.get(store, (0.0, None))
        if last_error and began < retry_at and len(self._backoff_by_store) < len(self._stores):
            return last_error
        try:
            if not upload_segment_backlog(self._stores[store], self._backlog_dir, BACKLOG_UPLOAD_SECONDS):
                self.has_backlog = True
                return StoreUnavailable(f"store {store} is still getting earlier changes", remedy="wait for it")
            if new_segment:
                self._stores[store].put(*new_segment)
        except StoreError as error:
            self._backoff_by_store[store] = (
                time.monotonic() + min(_BACKOFF_FACTOR * (time.monotonic() - began), _MAX_BACKOFF_SECONDS),
                error,
            )
            return error
        self._backoff_by_store.pop(store, None)
        return None

    def _add_to_backlog(self, store: str, name: str, data: bytes) -> Wording:
        """Keep a segment on this machine until a store accepts it; returns why that failed, or an empty text.

        The size is limited: a store that never recovers must not fill the disk and so block the others. With many
        clusters, the disk may be almost full before that. It often has the database of Prefect's server, too.
        """
        folder = self._backlog_dir / store
        try:
            backlog_bytes = len(data)
            for path in list_backlog_files(self._backlog_dir, store):
                with suppress(FileNotFoundError):  # a restore has just stored it
                    backlog_bytes += path.stat().st_size
            if backlog_bytes > MAX_BACKLOG_BYTES:
                return f"{format_size(MAX_BACKLOG_BYTES)} is already waiting"
            make_private_dir(folder)
            disk = shutil.disk_usage(folder)
            if disk.free < min(BACKLOG_DISK_RESERVE_BYTES, disk.total // 50):
                return f"only {format_size(disk.free)} is free on its disk"
            write_file_atomically(folder / name.replace("/", "+"), data, 0o600)
        except PkiError as error:
            return error.message
        except OSError as error:
            return f"{folder} can't be used: {error.strerror}"
        return ""


def _backlog_error(store: str, error: StoreError, problem: Wording) -> StoreError:
    if not problem:
        return StoreError("changes wait on this machine").caused_by(error)
    return StoreError(
        Message("changes can't be kept on this machine (", problem, ")"),
        state=f"store {store} lacks them until its next snapshot",
        remedy=Message(
            "repair the store, and check the disk space here; then take a snapshot: ", Command("snapshot-backup")
        ),
    ).caused_by(error)


def list_backlog_segments(
    backlog_dir: Path, stores: Iterable[str], trusted: str | None = None
) -> tuple[ChangeSegment, ...]:
    """List the segments that wait on this machine for these stores.

    Args:
        trusted: The public keys that may have signed them, if they are to be read.
    """
    segments = list[ChangeSegment]()
    for store in stores:
        for path in list_backlog_files(backlog_dir, store):
            with suppress(FileNotFoundError):  # it was uploaded since
                if segment := parse_segment_key(store, path.name.replace("+", "/"), path.stat().st_size, trusted):
                    segments.append(replace(segment, backlog_file=path))
    return tuple(segments)


def list_backlog_files(backlog_dir: Path, store: str) -> list[Path]:
    """List the files in a store's backlog, oldest first."""
    return sorted((backlog_dir / store).glob("[!.]*"))  # hidden files are incomplete: their run was interrupted
