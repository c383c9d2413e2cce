"""A bucket on an S3-compatible server as a store, with access to the first versions of its objects.

A versioned bucket keeps earlier versions behind delete markers and overwritten objects. An object of a store is
written once, so the oldest version of a key is the original. Only its signature may be replaced later
(:mod:`tasks.backup.sign_again`): of a signed object, the first version that a trusted key has signed is used.
Deleting an object without naming a version only adds a delete marker, which every writer may do, also with object lock.

An object is recovered by copying its first version over the marker, not by removing the marker: that needs
``s3:DeleteObjectVersion``, which would also allow a writer to destroy backups. The copy has a new lock of full length.
Source: Amazon S3 user guide, "Working with delete markers" and "Restoring previous versions".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from tasks.config.snapshots import S3_ARCHIVE_CLASSES, S3Settings
from tasks.errors import StoreError, StoreMissing
from tasks.snapshots.format.signing import is_signed_by
from tasks.snapshots.stores.base import (
    MAX_LISTED_OBJECTS,
    MAX_SMALL_OBJECT_BYTES,
    LastSeenRecord,
    ObjectInfo,
    check_key_unused,
    follow_listing_pages,
    is_valid_object_key,
    join_object_chunks,
    note_object_change,
    require_object_key,
)
from tasks.snapshots.stores.s3_bucket import S3Bucket, read_s3_object
from tasks.snapshots.stores.s3_errors import parse_s3_error_response
from tasks.snapshots.stores.s3_upload import S3Upload, put_single_part_object

T = TypeVar("T")

#: Yields the items of all pages of a listing; see ``S3Store._paginate`` for its arguments.
S3Paginator = Callable[..., Iterator[dict[str, Any]]]
#: Names and values of the parameters that select a page of a listing.
_PageParameters = tuple[tuple[str, str], ...]

#: Errors that mean that there is nothing to list: Garage and rclone have no versions, and rclone says so of uploads.
_EMPTY_LISTING_ERRORS = {"list_object_versions": "NotImplemented", "list_multipart_uploads": "NoSuchUpload"}


class _ObjectVersion(NamedTuple):
    id: str
    info: ObjectInfo


class OriginalObjectVersions:
    """A view of a store's objects as they were first written, including deleted and overwritten ones.

    It is read-only except for :meth:`recover`, which deletes nothing.

    Args:
        parse_item: Converts an element of a listing; returns None for objects that no store has written.
        trusted: See :meth:`tasks.snapshots.stores.base.SnapshotStore.originals`.
    """

    def __init__(
        self,
        bucket: S3Bucket,
        paginate: S3Paginator,
        parse_item: Callable[[dict[str, Any]], ObjectInfo | None],
        trusted: str | None,
    ) -> None:
        self._bucket, self._paginate, self._parse_item, self._trusted = bucket, paginate, parse_item, trusted
        self._versions_by_key: dict[str, tuple[_ObjectVersion, ...]] = {}  # the oldest first
        self.name, self.where = bucket.store, bucket.where

    def list(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """Yield the first version of each object whose key starts with the prefix, sorted by key.

        Args:
            after: Skip keys up to and including this one.
        """
        continuation = {"KeyMarker": "NextKeyMarker", "VersionIdMarker": "NextVersionIdMarker"}
        listed_by_key: dict[str, list[_ObjectVersion]] = {}
        for item in self._paginate("list_object_versions", "Versions", prefix, after, **continuation):
            if info := self._parse_item(item):
                listed_by_key.setdefault(info.key, []).append(_ObjectVersion(item["VersionId"], info))
        for key, listed in listed_by_key.items():
            # Listings start with the latest version; if two have the same time, the one listed later is older.
            self._versions_by_key[key] = tuple(sorted(reversed(listed), key=lambda version: version.info.modified))
            yield self._versions_by_key[key][0].info

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read the first version of an object of at most ``limit`` bytes.

        Raises:
            StoreMissing: No version of the object is left.
        """
        return self._read_version(key, self._first_version_id(key), limit)

    def in_time(self, work: Callable[[], T]) -> T:
        """Call the function directly: each request has its own timeout."""
        return work()

    def recover(self, key: str) -> None:
        """Make the first version of an object the current one again. May be repeated."""
        params = self._bucket.new_object_params(data=key.startswith("data/"))
        params["MetadataDirective"] = "REPLACE"  # otherwise SeaweedFS refuses to copy a version to its own key
        if "Tagging" in params:
            params["TaggingDirective"] = "REPLACE"
        source = {
            "Bucket": self._bucket.settings.bucket,
            "Key": self._bucket.full_key(key),
            "VersionId": self._first_version_id(key),
        }
        with self._bucket.translate_errors(f"recover {key}"):
            self._bucket.copy(source, key, params)
        note_object_change(key)

    def _first_version_id(self, key: str) -> str:
        """The id of the first version that a trusted key has signed; if there is none, of the very first."""
        if key not in self._versions_by_key and not any(entry.key == key for entry in self.list(key)):
            raise StoreMissing(f"store {self.name}: no version of {key} is left")
        versions = self._versions_by_key[key]
        if self._trusted and len(versions) > 1:
            for version_id, info in versions:
                is_small = info.bytes <= MAX_SMALL_OBJECT_BYTES
                if is_small and is_signed_by(key, self._read_version(key, version_id), self._trusted):
                    return version_id
        return versions[0].id

    def _read_version(self, key: str, version_id: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        return join_object_chunks(key, read_s3_object(self._bucket, key, version=version_id), limit)


class S3Store:
    """A store that keeps objects in a bucket, below the configured prefix and ``folder``, the cluster's name.

    In a versioned bucket a deleted object is only hidden: its data stays until a lifecycle rule of the bucket removes
    noncurrent versions. With object lock, versions can't be removed before the lock ends.

    Args:
        record_file: File of the :class:`tasks.snapshots.stores.base.LastSeenRecord`; None to keep no record.
    """

    def __init__(self, name: str, settings: S3Settings, folder: str, record_file: Path | None = None) -> None:
        self.name = name
        self._bucket = S3Bucket(name, settings, folder)
        self.where = self._bucket.where
        self.record = LastSeenRecord(record_file, name, self.where)

    def check_can_write(self) -> None:
        """Check that there are credentials."""
        self._bucket.check_credentials()

    def upload(self, key: str, *, size_hint: int | None = None) -> S3Upload:
        """Start writing a large object; see :class:`tasks.snapshots.stores.base.SnapshotStore`."""
        return S3Upload(self._bucket, require_object_key(key), size_hint)

    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        """Write a small object; see :class:`tasks.snapshots.stores.base.SnapshotStore`."""
        if only_new:
            check_key_unused(self, key)
        put_single_part_object(self._bucket, require_object_key(key), content, large=False)
        note_object_change(key)

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read an object of at most ``limit`` bytes into memory."""
        return join_object_chunks(key, self.read(key), limit)

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        """Yield an object's content in chunks, from byte offset ``start`` on."""
        return read_s3_object(self._bucket, require_object_key(key), start)

    def head(self, key: str) -> ObjectInfo | None:
        """Return an object's size, time and (if the credentials may read it) lock expiry; None if it is missing."""
        response = self._bucket.head(require_object_key(key))
        if response is None:
            return None
        return ObjectInfo(
            key, response["ContentLength"], _to_utc(response["LastModified"]), _parse_lock_expiry(response)
        )

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield all objects whose key starts with the prefix, sorted by key."""
        items = self._paginate("list_objects_v2", "Contents", prefix, ContinuationToken="NextContinuationToken")
        listed = filter(None, map(self._parse_listing_item, items))
        matching = (entry for entry in listed if entry.key.startswith(prefix))  # rclone resolves ..
        entries = list(islice(matching, MAX_LISTED_OBJECTS + 1))
        yield from sorted(entries, key=lambda entry: entry.key)  # SeaweedFS and rclone have an order of their own

    def _parse_listing_item(self, item: dict[str, Any]) -> ObjectInfo | None:
        key = item["Key"].removeprefix(self._bucket.key_prefix)
        if not is_valid_object_key(key):
            return None
        return ObjectInfo(key, item["Size"], _to_utc(item["LastModified"]))

    def delete(self, key: str) -> None:
        """Remove an object. Amazon does not mind if it is missing, but other servers answer NoSuchKey."""
        try:
            self._bucket.call_on_object("delete_object", require_object_key(key), "remove")
        except StoreMissing as error:
            response = parse_s3_error_response(error.__cause__)
            if response is None or response.code != "NoSuchKey":
                raise
        note_object_change(key)

    def sweep(self, older_than: datetime) -> tuple[str, ...]:
        """Abort multipart uploads that started before ``older_than``, and return a description of each."""
        aborted = []
        continuation = {"KeyMarker": "NextKeyMarker", "UploadIdMarker": "NextUploadIdMarker"}
        for item in list(self._paginate("list_multipart_uploads", "Uploads", "", **continuation)):
            upload_id = item["UploadId"]
            if "Initiated" in item and item["Initiated"] < older_than:  # SeaweedFS does not say; it may still run
                key = item["Key"].removeprefix(self._bucket.key_prefix)
                self._bucket.call_on_object("abort_multipart_upload", key, "abort the upload of", UploadId=upload_id)
                aborted.append(f"upload of {key}")
        return tuple(sorted(aborted))

    def describe_lifecycle_problem(self) -> str:
        """Describe a problem with the bucket's lifecycle rules; see :func:`find_lifecycle_problem`.

        Returns:
            Empty if there is no problem, or if the credentials can't read the rules.
        """
        try:
            with self._bucket.translate_errors("read the lifecycle rules"):
                rules = self._bucket.call("get_bucket_lifecycle_configuration").get("Rules", ())
        except StoreError as error:
            response = parse_s3_error_response(error.__cause__)
            if response is None or response.code != "NoSuchLifecycleConfiguration":
                return ""
            rules = ()
        settings = self._bucket.settings
        return find_lifecycle_problem(rules, self._bucket.key_prefix, settings.tags, versions=settings.lock != "none")

    def originals(self, trusted: str | None = None) -> OriginalObjectVersions:
        """Return a view of the first version of every object."""
        return OriginalObjectVersions(self._bucket, self._paginate, self._parse_listing_item, trusted)

    def in_time(self, work: Callable[[], T]) -> T:
        """Call the function directly: each request has its own timeout."""
        return work()

    def close(self) -> None:
        """Close connections."""
        self._bucket.close()

    def _paginate(
        self, operation: str, result_key: str, prefix: str, after: str = "", **continuation: str
    ) -> Iterator[dict[str, Any]]:
        """Yield the items of all pages of a listing.

        Args:
            result_key: The element of the response that contains the items, such as ``Contents``.
            continuation: For each parameter that continues the listing, the element of the response with its value.
        """
        first_page = (("KeyMarker", self._bucket.full_key(after)),) if after else ()

        def read_page(page: _PageParameters | None) -> tuple[list[dict[str, Any]], _PageParameters | None]:
            response = self._request_listing(operation, prefix, dict(page or first_page))
            next_page = tuple(
                (name, response[element]) for name, element in continuation.items() if response.get(element)
            )
            return response.get(result_key, []), next_page if response.get("IsTruncated") else None

        return follow_listing_pages(self.name, read_page)

    def _request_listing(self, operation: str, prefix: str, params: dict[str, str]) -> dict[str, Any]:
        try:
            with self._bucket.translate_errors(f"list {self.where}"):
                return self._bucket.call(operation, Prefix=self._bucket.full_key(prefix), **params)
        except StoreError as error:
            response = parse_s3_error_response(error.__cause__)
            if response and response.code == _EMPTY_LISTING_ERRORS.get(operation):
                return {}
            raise


def _parse_lock_expiry(response: dict[str, Any]) -> datetime | None:
    if response.get("ObjectLockLegalHoldStatus") == "ON":
        return datetime.max.replace(tzinfo=UTC)
    until = response.get("ObjectLockRetainUntilDate")
    return _to_utc(until) if isinstance(until, datetime) else None


def _to_utc(timestamp: datetime) -> datetime:
    return timestamp.astimezone(UTC)


def find_lifecycle_problem(
    rules: Iterable[dict[str, Any]], key_prefix: str, tags: Mapping[str, str], *, versions: bool = False
) -> str:
    """Describe the first of a bucket's lifecycle rules that removes or archives current objects below a prefix.

    With ``versions``, also report that no rule removes noncurrent versions. Empty if there is no problem.
    Source: Amazon S3 API, "LifecycleRule".
    """
    for rule in rules:
        rule_filter = rule.get("Filter", {})
        rule_filter = rule_filter.get("And", rule_filter)
        prefix = rule_filter.get("Prefix", rule.get("Prefix", ""))
        rule_tags = list(rule_filter.get("Tags", ()))
        if "Tag" in rule_filter:
            rule_tags.append(rule_filter["Tag"])
        if rule["Status"] != "Enabled" or not (key_prefix.startswith(prefix) or prefix.startswith(key_prefix)):
            continue
        if any(tags.get(tag["Key"]) != tag["Value"] for tag in rule_tags):
            continue
        if rule.get("Expiration", {}).keys() & {"Days", "Date"}:
            return f"its lifecycle rule {rule.get('ID', '')!r} deletes snapshots by age, even those that must be kept"
        if any(transition.get("StorageClass") in S3_ARCHIVE_CLASSES for transition in rule.get("Transitions", ())):
            return f"its lifecycle rule {rule.get('ID', '')!r} archives snapshots, so that restores take hours longer"
        versions = versions and "NoncurrentVersionExpiration" not in rule
    return "no lifecycle rule removes noncurrent versions: deleted snapshots take up space forever" if versions else ""
