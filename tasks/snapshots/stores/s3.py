"""A bucket on an S3-compatible server as a store, with access to the first versions of its objects.

A versioned bucket keeps earlier versions behind delete markers and overwritten objects. All objects of a store are
written once, so the oldest version of a key is the original.
Deleting an object without naming a version only adds a delete marker, which every writer may do, also with object lock.

An object is recovered by copying its first version over the marker, not by removing the marker: that needs
``s3:DeleteObjectVersion``, which would also allow a writer to destroy backups. The copy has a new lock of full length.
Source: Amazon S3 user guide, "Working with delete markers" and "Restoring previous versions".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

from tasks.config.snapshots import S3_ARCHIVE_CLASSES, S3Settings
from tasks.errors import StoreConflict, StoreError, StoreMissing, StoreUnavailable
from tasks.snapshots.stores.base import (
    MAX_SMALL_OBJECT_BYTES,
    LastSeenRecord,
    ObjectInfo,
    check_object_key,
    is_valid_object_key,
    join_object_chunks,
)
from tasks.snapshots.stores.s3_bucket import S3Bucket, read_s3_object
from tasks.snapshots.stores.s3_errors import parse_s3_error_response
from tasks.snapshots.stores.s3_upload import S3Upload, put_single_part_object

T = TypeVar("T")

#: Entries of a listing: operation, element of the answer, prefix, parameters that continue the listing.
S3Paginator = Callable[..., Iterator[dict[str, Any]]]


class OriginalObjectVersions:
    """The objects of a store as they were first written, deleted and overwritten ones included. Read-only except for
    :meth:`recover`, which deletes nothing.

    Args:
        entry: Converts an element of a listing; returns None for objects that no store has written.
    """

    def __init__(
        self, bucket: S3Bucket, pages: S3Paginator, entry: Callable[[dict[str, Any]], ObjectInfo | None]
    ) -> None:
        self._bucket, self._pages, self._entry = bucket, pages, entry
        self._versions: dict[str, str] = {}
        self.name, self.where = bucket.store, bucket.where

    def list(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """All objects whose key starts with the prefix, in order of their keys; with ``after``, only those after that
        key.
        """
        following = {"KeyMarker": "NextKeyMarker", "VersionIdMarker": "NextVersionIdMarker"}
        oldest: dict[str, dict[str, Any]] = {}
        for found in self._pages("list_object_versions", "Versions", prefix, after, **following):
            known = oldest.get(found["Key"])
            # Listings start with the latest version; if two have the same time, the one listed later is older.
            if known is None or found["LastModified"] <= known["LastModified"]:
                oldest[found["Key"]] = found
        for found in oldest.values():
            entry = self._entry(found)
            if entry is not None:
                self._versions[entry.key] = found["VersionId"]
                yield entry

    def get(self, key: str) -> bytes:
        """Return a small object; raises :class:`tasks.errors.StoreMissing` if no version of it is left."""
        return join_object_chunks(
            key, read_s3_object(self._bucket, key, version=self._version(key)), MAX_SMALL_OBJECT_BYTES
        )

    def in_time(self, work: Callable[[], T]) -> T:
        """Run work; each request has its own time limit."""
        return work()

    def recover(self, key: str) -> None:
        """Make the first version of an object the current one again. May be repeated."""
        given = self._bucket.new_object_params(data=key.startswith("data/"))
        if "Tagging" in given:
            given["TaggingDirective"] = "REPLACE"
        source = {
            "Bucket": self._bucket.settings.bucket,
            "Key": self._bucket.full_key(key),
            "VersionId": self._version(key),
        }
        with self._bucket.translate_errors(f"recover {key}"):
            self._bucket.copy(source, key, given)

    def _version(self, key: str) -> str:
        if key not in self._versions and not any(entry.key == key for entry in self.list(key)):
            raise StoreMissing(f"store {self.name}: no version of {key} is left")
        return self._versions[key]


class S3Store:
    """Objects in a bucket, below the prefix and the cluster's name.

    In a versioned bucket a deleted object is only hidden: its data stays until a lifecycle rule of the bucket removes
    noncurrent versions. With object lock, versions can't be removed before the lock ends.

    Args:
        used: File of the :class:`tasks.snapshots.stores.base.LastSeenRecord`; None to keep no record.
    """

    def __init__(self, name: str, settings: S3Settings, folder: str, used: Path | None = None) -> None:
        self.name = name
        self._bucket = S3Bucket(name, settings, folder)
        self.where = self._bucket.where
        self.record = LastSeenRecord(used, name, self.where)

    def upload(self, key: str, *, size_hint: int | None = None) -> S3Upload:
        """Start writing a large object; see :class:`tasks.snapshots.stores.base.SnapshotStore`."""
        return S3Upload(self._bucket, check_object_key(key), size_hint)

    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        """Write a small object; see :class:`tasks.snapshots.stores.base.SnapshotStore`."""
        if only_new and self._exists(key):
            raise StoreConflict(f"store {self.name}: {key} exists already", state="the existing object is unchanged")
        put_single_part_object(self._bucket, check_object_key(key), content, large=False)

    def _exists(self, key: str) -> bool:
        """Whether the object exists. False if the credentials can't read; names are unique anyway (design rule 49)."""
        try:
            return self.head(key) is not None
        except StoreUnavailable:
            raise
        except StoreError:
            return False

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Return an object of limited size."""
        return join_object_chunks(key, self.read(key), limit)

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        """The bytes of an object from an offset on."""
        return read_s3_object(self._bucket, check_object_key(key), start)

    def head(self, key: str) -> ObjectInfo | None:
        """The object's size, its time and, if these credentials may read that, the end of its lock."""
        found = self._bucket.head(check_object_key(key))
        if found is None:
            return None
        return ObjectInfo(key, found["ContentLength"], _utc(found["LastModified"]), _locked_until(found))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """All objects whose key starts with the prefix, in order of their keys."""
        for found in self._pages("list_objects_v2", "Contents", prefix, ContinuationToken="NextContinuationToken"):
            entry = self._listed(found)
            if entry is not None:
                yield entry

    def _listed(self, found: dict[str, Any]) -> ObjectInfo | None:
        key = found["Key"].removeprefix(self._bucket.key_prefix)
        if not is_valid_object_key(key):
            return None
        return ObjectInfo(key, found["Size"], _utc(found["LastModified"]))

    def delete(self, key: str) -> None:
        """Remove an object."""
        self._bucket.call_on_object("delete_object", check_object_key(key), "remove")

    def sweep(self, older_than: datetime) -> tuple[str, ...]:
        """Abort uploads that were started before that time."""
        swept = []
        following = {"KeyMarker": "NextKeyMarker", "UploadIdMarker": "NextUploadIdMarker"}
        for found in list(self._pages("list_multipart_uploads", "Uploads", "", **following)):
            upload = found["UploadId"]
            if found["Initiated"] < older_than:
                key = found["Key"].removeprefix(self._bucket.key_prefix)
                self._bucket.call_on_object("abort_multipart_upload", key, "abort the upload of", UploadId=upload)
                swept.append(f"upload of {key}")
        return tuple(sorted(swept))

    def describe_lifecycle_problem(self) -> str:
        """See :func:`find_lifecycle_problem`; empty also if these credentials can't read the rules."""
        try:
            with self._bucket.translate_errors("read the lifecycle rules"):
                rules = self._bucket.call("get_bucket_lifecycle_configuration").get("Rules", ())
        except StoreError as error:
            answer = parse_s3_error_response(error.__cause__)
            if answer is None or answer.code != "NoSuchLifecycleConfiguration":
                return ""
            rules = ()
        settings = self._bucket.settings
        return find_lifecycle_problem(rules, self._bucket.key_prefix, settings.tags, versions=settings.lock != "none")

    def originals(self) -> OriginalObjectVersions:
        """The first version of every object."""
        return OriginalObjectVersions(self._bucket, self._pages, self._listed)

    def in_time(self, work: Callable[[], T]) -> T:
        """Run work; each request has its own time limit."""
        return work()

    def close(self) -> None:
        """Close connections."""
        self._bucket.close()

    def _pages(
        self, operation: str, part: str, prefix: str, after: str = "", **following: str
    ) -> Iterator[dict[str, Any]]:
        """The elements of all pages of a listing.

        Args:
            following: For each parameter that continues the listing, the element of the response with its value.
        """
        params: dict[str, Any] = {"KeyMarker": self._bucket.full_key(after)} if after else {}
        while True:
            with self._bucket.translate_errors(f"list {self.where}"):
                answer = self._bucket.call(operation, Prefix=self._bucket.full_key(prefix), **params)
            yield from answer.get(part, ())
            if not answer.get("IsTruncated"):
                return
            params = {ours: answer[theirs] for ours, theirs in following.items() if answer.get(theirs)}
            if not params:
                raise StoreError(
                    f"store {self.name}: the server returned an incomplete listing",
                    remedy="check whether it is an S3 server, and its version",
                )


def _locked_until(found: dict[str, Any]) -> datetime | None:
    if found.get("ObjectLockLegalHoldStatus") == "ON":
        return datetime.max.replace(tzinfo=UTC)
    until = found.get("ObjectLockRetainUntilDate")
    return _utc(until) if isinstance(until, datetime) else None


def _utc(when: datetime) -> datetime:
    return when.astimezone(UTC)


def find_lifecycle_problem(
    rules: Iterable[dict[str, Any]], top: str, tags: Mapping[str, str], *, versions: bool = False
) -> str:
    """Describe the first of a bucket's lifecycle rules that removes or archives current objects below a prefix.

    With ``versions``, also report that no rule removes noncurrent versions. Empty if there is no problem.
    Source: Amazon S3 API, "LifecycleRule".
    """
    for rule in rules:
        given = rule.get("Filter", {})
        given = given.get("And", given)
        prefix = given.get("Prefix", rule.get("Prefix", ""))
        wanted = [*given.get("Tags", ()), *([given["Tag"]] if "Tag" in given else [])]
        if rule["Status"] != "Enabled" or not (top.startswith(prefix) or prefix.startswith(top)):
            continue
        if any(tags.get(tag["Key"]) != tag["Value"] for tag in wanted):
            continue
        if rule.get("Expiration", {}).keys() & {"Days", "Date"}:
            return f"its lifecycle rule {rule.get('ID', '')!r} deletes snapshots by age, even those that must be kept"
        if any(one.get("StorageClass") in S3_ARCHIVE_CLASSES for one in rule.get("Transitions", ())):
            return f"its lifecycle rule {rule.get('ID', '')!r} archives snapshots, so that restores take hours longer"
        versions = versions and "NoncurrentVersionExpiration" not in rule
    return "no lifecycle rule removes noncurrent versions: deleted snapshots take up space forever" if versions else ""
