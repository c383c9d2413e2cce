"""A bucket on an S3-compatible server as a store, with access to the first versions of its objects.

A versioned bucket keeps earlier versions behind delete markers and overwritten objects. An object of a store is
written once, so the oldest version of a key is the original. Only its signature may be replaced later
(:mod:`~.repository.sign_again`): of a signed object, the first version that a trusted key has signed is
used. Deleting an object without naming a version only adds a delete marker, which every writer may do, also with object
lock.

An object is recovered by copying its first version over the marker, not by removing the marker: that needs
``s3:DeleteObjectVersion``, which would also allow a writer to destroy backups. The copy has a new lock of full length.
Source: Amazon S3 user guide, "Working with delete markers" and "Restoring previous versions".
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from tasks.base.config.snapshots import S3Settings
from tasks.data.snapshots.format.signing import is_signed_by
from tasks.data.snapshots.stores.backend import LifecycleProblem, StoreBackend, follow_listing_pages
from tasks.data.snapshots.stores.base import MAX_SMALL_OBJECT_BYTES, ObjectInfo, SnapshotStore, join_object_chunks
from tasks.data.snapshots.stores.retries import ReadPosition, retry_request
from tasks.data.snapshots.stores.s3_bucket import S3Bucket, read_s3_object
from tasks.data.snapshots.stores.s3_errors import parse_s3_error_response
from tasks.data.snapshots.stores.s3_lifecycle import find_lifecycle_problem, read_lifecycle_rules
from tasks.data.snapshots.stores.s3_upload import S3Upload, put_single_part_object
from tasks.errors import StoreError, StoreMissing

#: Yields the items of all pages of a listing; see ``S3Backend._paginate`` for its arguments.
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
        trusted: See :meth:`tasks.data.snapshots.stores.base.SnapshotStore.originals`.
    """

    def __init__(self, bucket: S3Bucket, paginate: S3Paginator, trusted: str | None) -> None:
        self._bucket, self._paginate, self._trusted = bucket, paginate, trusted
        self._versions_by_key: dict[str, tuple[_ObjectVersion, ...]] = {}  # the oldest first

    def list(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """Yield the first version of each object whose key starts with the prefix, sorted by key.

        Args:
            after: Skip keys up to and including this one.
        """
        continuation = {"KeyMarker": "NextKeyMarker", "VersionIdMarker": "NextVersionIdMarker"}
        listed_by_key: dict[str, list[_ObjectVersion]] = {}
        for item in self._paginate("list_object_versions", "Versions", prefix, after, **continuation):
            if "VersionId" not in item:  # Google names versions by generation, which S3's requests can't ask for
                return
            info = _parse_listing_item(self._bucket, item)
            listed_by_key.setdefault(info.key, []).append(_ObjectVersion(item["VersionId"], info))
        for key, listed in listed_by_key.items():
            # Listings start with the latest version; if two have the same time, the one listed later is older.
            self._versions_by_key[key] = tuple(sorted(reversed(listed), key=lambda version: version.info.modified))
            yield self._versions_by_key[key][0].info

    def read(self, key: str) -> Iterator[bytes]:
        """Yield the content of an object's first version in chunks.

        Raises:
            StoreMissing: No version of the object is left.
        """
        return read_s3_object(self._bucket, key, ReadPosition(), self._first_version_id(key))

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

    def _first_version_id(self, key: str) -> str:
        """The id of the first version that a trusted key has signed; if there is none, of the very first."""
        if key not in self._versions_by_key and not any(entry.key == key for entry in self.list(key)):
            raise StoreMissing(f"store {self._bucket.store}: no version of {key} is left")
        versions = self._versions_by_key[key]
        if self._trusted and len(versions) > 1:
            for version_id, info in versions:
                if info.bytes <= MAX_SMALL_OBJECT_BYTES and self._is_trusted_version(info, version_id):
                    return version_id
        return versions[0].id

    def _is_trusted_version(self, info: ObjectInfo, version_id: str) -> bool:
        chunks = read_s3_object(self._bucket, info.key, ReadPosition(), version_id)
        data = join_object_chunks(info.key, chunks, MAX_SMALL_OBJECT_BYTES)
        self._bucket.check_read_is_complete(info.key, len(data), info.bytes)
        return is_signed_by(info.key, data, self._trusted)


class S3Store(SnapshotStore):
    """A store that keeps objects in a bucket, below the configured prefix and ``folder``, the cluster's name.

    In a versioned bucket a deleted object is only hidden: its data stays until a lifecycle rule of the bucket removes
    noncurrent versions. With object lock, versions can't be removed before the lock ends.
    """

    def __init__(self, name: str, settings: S3Settings, folder: str, record_file: Path | None = None) -> None:
        super().__init__(name, S3Backend(S3Bucket(name, settings, folder)), record_file)


class S3Backend(StoreBackend):
    """The requests of an :class:`S3Store`."""

    def __init__(self, bucket: S3Bucket) -> None:
        self._bucket, self.where, self.locks_objects = bucket, bucket.where, bucket.settings.lock != "none"

    def check_can_write(self) -> None:
        """Check that there are credentials."""
        self._bucket.check_credentials()

    def upload(self, key: str, size_hint: int | None) -> S3Upload:
        """Start writing a large object."""
        return S3Upload(self._bucket, key, size_hint)

    def put(self, key: str, content: bytes) -> None:
        """Write a small object."""
        put_single_part_object(self._bucket, key, content, large=False)

    def read(self, key: str, position: ReadPosition) -> Iterator[bytes]:
        """Yield an object's content in chunks."""
        return read_s3_object(self._bucket, key, position)

    def head(self, key: str) -> ObjectInfo | None:
        """Return an object's size, time and (if the credentials may read it) lock expiry; None if it is missing."""
        response = self._bucket.head(key)
        if response is None:
            return None
        return ObjectInfo(
            key, response["ContentLength"], _to_utc(response["LastModified"]), _parse_lock_expiry(response)
        )

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield all objects whose key starts with the prefix."""
        items = self._paginate("list_objects_v2", "Contents", prefix, ContinuationToken="NextContinuationToken")
        return (_parse_listing_item(self._bucket, item) for item in items)

    def delete(self, key: str) -> None:
        """Remove an object. Amazon does not mind if it is missing, but other servers answer NoSuchKey."""
        try:
            self._bucket.call_on_object("delete_object", key, "remove")
        except StoreMissing as error:
            response = parse_s3_error_response(error.__cause__)
            if response is None or response.code != "NoSuchKey":
                raise

    def delete_batch(self, keys: Sequence[str]) -> Iterator[str]:
        """Yield the keys whose removal the server confirms. No version is named, so none is destroyed.

        A server that rejects the whole request confirms none: Google's lacks it, and servers say so in different ways.
        """
        objects = [{"Key": self._bucket.full_key(key)} for key in keys]
        try:
            with self._bucket.translate_errors(f"remove objects from {self.where}"):
                result = self._bucket.call("delete_objects", Delete={"Objects": objects})
        except StoreError as error:
            response = parse_s3_error_response(error.__cause__)
            if error.transient and (response is None or response.status not in (400, 403, 404, 405, 501)):
                raise
            return
        for item in result.get("Deleted", ()):
            yield item.get("Key", "").removeprefix(self._bucket.key_prefix)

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
        return tuple(aborted)

    def find_lifecycle_problem(self) -> LifecycleProblem | None:
        """Read the bucket's lifecycle rules, and return what is wrong with them."""
        rules = read_lifecycle_rules(self._bucket)
        keeps_versions = self.locks_objects or self._shows_versions()
        return find_lifecycle_problem(rules, self._bucket.key_prefix, self._bucket.settings.tags, keeps_versions)

    def _shows_versions(self) -> bool:
        """Whether a listing shows that the bucket keeps versions; to ask for its setting needs another permission."""
        with suppress(StoreError):  # the catalog reports that
            response = retry_request(lambda: self._request_listing("list_object_versions", "", {}))
            items = (*response.get("Versions", ()), *response.get("DeleteMarkers", ()))
            return any(item.get("VersionId", "null") != "null" or item.get("IsLatest") is False for item in items)
        return False

    def open_first_versions(self, trusted: str | None) -> OriginalObjectVersions:
        """Return a view of the first version of every object."""
        return OriginalObjectVersions(self._bucket, self._paginate, trusted)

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

        return follow_listing_pages(self._bucket.store, read_page)

    def _request_listing(self, operation: str, prefix: str, params: dict[str, str]) -> dict[str, Any]:
        try:
            with self._bucket.translate_errors(f"list {self.where}"):
                return self._bucket.call(operation, Prefix=self._bucket.full_key(prefix), **params)
        except StoreError as error:
            response = parse_s3_error_response(error.__cause__)
            if response and response.code == _EMPTY_LISTING_ERRORS.get(operation):
                return {}
            raise


def _parse_listing_item(bucket: S3Bucket, item: dict[str, Any]) -> ObjectInfo:
    key = item["Key"].removeprefix(bucket.key_prefix)
    return ObjectInfo(key, item["Size"], _to_utc(item["LastModified"]), etag=item.get("ETag", ""))


def _parse_lock_expiry(response: dict[str, Any]) -> datetime | None:
    if response.get("ObjectLockLegalHoldStatus") == "ON":
        return datetime.max.replace(tzinfo=UTC)
    until = response.get("ObjectLockRetainUntilDate")
    return _to_utc(until) if isinstance(until, datetime) else None


def _to_utc(timestamp: datetime) -> datetime:
    return timestamp.astimezone(UTC)
