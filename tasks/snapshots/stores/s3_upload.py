"""Upload an object to an S3 server in parallel parts, and verify that the bucket contains what was sent.

Each part is sent with its MD5, so a server that receives different bytes rejects them. At the end the server's ETag,
computed from the MD5s of the parts, is compared with ours (S3 API, "Checking object integrity"). If the server computes
ETags differently, the object is read back and hashed. Every server supports MD5; some reject or ignore newer checksums,
and others combine those of the parts in their own way.
"""

from __future__ import annotations

import hashlib
import threading
import zlib
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from typing import Any

import tenacity

from tasks.errors import StoreCorrupt, StoreError, StoreUnavailable
from tasks.snapshots.stores.base import ObjectUpload
from tasks.snapshots.stores.s3_bucket import S3Bucket, encode_checksum_header, read_s3_object
from tasks.snapshots.stores.s3_errors import parse_s3_error_response

MIN_PART_BYTES = 5 << 20
MAX_UPLOAD_PARTS = 10_000
PARALLEL_UPLOAD_PARTS = (
    3  # parts in transfer; more need more memory, and are no faster as Python can't supply more data
)
_PATIENCE = 180.0  # seconds to retry a part while the server does not respond, or receives damaged bytes
_ATTEMPTS = 3  # minimum, however long they take
_WAIT = tenacity.wait_exponential_jitter(1, 20)  # seconds between two attempts
_GRACE = 20.0  # seconds to wait for parts in transfer when the upload is aborted


def choose_upload_part_size(hint: int | None) -> int:
    """Size of all parts but the last; some servers require equal parts (S3 API: at least 5 MiB, at most 10,000 parts).

    Args:
        hint: Expected bytes of the object, which may grow by a quarter. None if unknown: up to 48 GiB fit.
    """
    return max(MIN_PART_BYTES, -(-(hint or 0) * 5 // (4 * MAX_UPLOAD_PARTS)))


def md5_digest(data: bytes) -> bytes:
    """MD5 for Content-MD5 and ETags."""
    return hashlib.md5(data, usedforsecurity=False).digest()


def put_single_part_object(bucket: S3Bucket, key: str, data: bytes, *, large: bool) -> dict[str, Any]:
    """Write an object with one request and return the response.

    The object is sent with its CRC32, which the server returns whenever the object is read; with its MD5 if the server
    does not support CRC32.

    Args:
        large: Whether it is one of the large objects; see :meth:`S3Bucket.new_object_params`.
    """
    given = bucket.new_object_params(data=large) | {"Body": data}
    if bucket.supports_checksums is not False:
        # radosgw compares the checksum only if the algorithm is named, too (seen with 20.2).
        checksum = {
            "ChecksumCRC32": encode_checksum_header(zlib.crc32(data).to_bytes(4, "big")),
            "ChecksumAlgorithm": "CRC32",
        }
        try:
            answer = bucket.call_on_object("put_object", key, "write", **given, **checksum)
            bucket.supports_checksums = "ChecksumCRC32" in answer
            return answer
        except StoreError as error:
            refusal = parse_s3_error_response(error.__cause__)
            if bucket.supports_checksums or refusal is None or refusal.status not in (400, 501):
                raise
    answer = bucket.call_on_object(
        "put_object", key, "write", **given, ContentMD5=encode_checksum_header(md5_digest(data))
    )
    bucket.supports_checksums = False
    return answer


class S3Upload(ObjectUpload):
    """See :class:`tasks.snapshots.stores.base.ObjectUpload`.

    Needs memory for the part that is being filled and at most :data:`PARALLEL_UPLOAD_PARTS` parts in transfer.
    """

    def __init__(self, bucket: S3Bucket, key: str, hint: int | None) -> None:
        self._bucket = bucket
        self._key = key
        self._bytes = 0
        self._part_bytes = self._room = choose_upload_part_size(hint)
        self._filling: list[memoryview] = []
        self._id: str | None = None
        self._counting = threading.Lock()
        self._pool = ThreadPoolExecutor(PARALLEL_UPLOAD_PARTS, thread_name_prefix=f"s3-{bucket.store}")
        self._free = threading.Semaphore(PARALLEL_UPLOAD_PARTS)
        self._sent: list[Future[tuple[str, bytes]]] = []
        self._failed: BaseException | None = None
        self._stop = threading.Event()
        self._done = False
        self._patiently = tenacity.Retrying(
            # The network may damage data too, so a checksum mismatch is retried.
            retry=tenacity.retry_if_exception_type((StoreUnavailable, StoreCorrupt)),
            stop=(tenacity.stop_after_delay(_PATIENCE) & tenacity.stop_after_attempt(_ATTEMPTS))
            | tenacity.stop_when_event_set(self._stop),
            wait=_WAIT,
            sleep=tenacity.sleep_using_event(self._stop),
            reraise=True,
        )

    def write(self, data: bytes) -> None:
        """Add bytes."""
        self._check_open()
        self._bytes += len(data)
        view = memoryview(data)
        while len(view) > self._room:  # an object that fits in one part is sent with one request
            self._filling.append(view[: self._room])
            view = view[self._room :]
            self._send()
        self._filling.append(view)
        self._room -= len(view)

    def commit(self, sha256: str) -> str:
        """Complete the object and verify it."""
        self._check_open()
        try:
            etag, answer = self._put_all(sha256) if self._id is None else self._complete()
            if self._bucket.settings.lock != "none":
                # The lock period starts now, at the end of the upload.
                lock = {
                    "Mode": self._bucket.settings.lock.upper(),
                    "RetainUntilDate": self._bucket.object_lock_expiry(),
                }
                self._bucket.call_on_object("put_object_retention", self._key, "lock", Retention=lock)
            return self._verify(sha256, etag, answer)
        finally:
            self.abort()

    def abort(self) -> None:
        """Abort the upload on the server."""
        if self._done:
            return
        self._done = True
        self._stop.set()
        self._pool.shutdown(wait=False, cancel_futures=True)
        if self._id is not None:
            # A part that arrives after the abort would stay (S3 API, AbortMultipartUpload).
            wait(self._sent, timeout=_GRACE)
            with suppress(StoreError):  # if the server does not respond, a later sweep aborts the upload
                self._bucket.call_on_object(
                    "abort_multipart_upload", self._key, "abort the upload of", UploadId=self._id
                )

    def _check_open(self) -> None:
        if self._failed is not None:
            self.abort()
            raise self._failed
        if self._done:
            raise StoreError(f"store {self._bucket.store}: the upload of {self._key} has already ended")

    # --- parts ---

    def _send(self) -> None:
        """Send the collected bytes as the next part, once fewer than :data:`PARALLEL_UPLOAD_PARTS` parts are in
        transfer.
        """
        data, self._filling, self._room = b"".join(self._filling), [], self._part_bytes
        self._free.acquire()
        self._check_open()
        if self._id is None:
            given = self._bucket.new_object_params(data=True)
            try:
                answer = self._bucket.call_on_object("create_multipart_upload", self._key, "start uploading", **given)
            except StoreError as error:
                self._failed = error
                raise
            self._id = str(answer["UploadId"])
        self._sent.append(self._pool.submit(self._send_part, len(self._sent) + 1, data))

    def _send_part(self, number: int, data: bytes) -> tuple[str, bytes]:
        """Upload a part and return its ETag and MD5."""
        try:
            found, what = md5_digest(data), f"upload part {number} of"
            part = {"UploadId": self._id, "PartNumber": number, "ContentMD5": encode_checksum_header(found)}
            answer = self._patiently(self._bucket.call_on_object, "upload_part", self._key, what, Body=data, **part)
            with self._counting:
                self.sent += len(data)
            return str(answer["ETag"]), found
        except BaseException as error:
            self._failed = self._failed or error
            raise
        finally:
            self._free.release()

    # --- the end ---

    def _put_all(self, sha256: str) -> tuple[str, dict[str, Any]]:
        data = b"".join(self._filling)
        if hashlib.sha256(data).hexdigest() != sha256:
            raise StoreCorrupt(
                f"store {self._bucket.store}: {self._key} was modified in this machine's memory",
                state="it was not stored",
                remedy="run the backup again; if it persists, test this machine's memory",
            )
        answer = put_single_part_object(self._bucket, self._key, data, large=True)
        self.sent = len(data)
        return md5_digest(data).hex(), answer

    def _complete(self) -> tuple[str, dict[str, Any]]:
        self._send()
        wait(self._sent)
        self._check_open()
        parts = [sent.result() for sent in self._sent]
        listed = {"Parts": [{"PartNumber": number, "ETag": etag} for number, (etag, _) in enumerate(parts, 1)]}
        asked = ("complete_multipart_upload", self._key, "complete")
        try:
            answer = self._patiently(self._bucket.call_on_object, *asked, UploadId=self._id, MultipartUpload=listed)
        except StoreError as error:
            refusal = parse_s3_error_response(error.__cause__)
            if refusal is None or refusal.code != "NoSuchUpload":
                raise
            answer = {}  # completed by an attempt whose response was lost, or aborted: _verify() finds out
        self._id = None  # nothing left to abort
        return f"{md5_digest(b''.join(found for _, found in parts)).hex()}-{len(parts)}", answer

    def _verify(self, sha256: str, etag: str, answer: dict[str, Any]) -> str:
        """Verify that the bucket contains what was sent, and return how; remove the object if it does not."""
        found = self._look(answer)
        if found.get("ContentLength", self._bytes) != self._bytes:
            raise self._corrupt(f"{found['ContentLength']} bytes were stored, {self._bytes} were sent")
        if str(found.get("ETag", "")).strip('"') == etag:
            return "checksum"
        if "kms" in str(found.get("ServerSideEncryption", "")) and self._bucket.is_amazon:
            return "checksum"  # Amazon has compared each part's MD5; with a KMS key, the ETag is not an MD5
        theirs = hashlib.sha256()
        for piece in read_s3_object(self._bucket, self._key):
            theirs.update(piece)
            self.progress()
        if theirs.hexdigest() != sha256:
            raise self._corrupt("the stored data has a different SHA-256")
        return "read back"

    def _look(self, answer: dict[str, Any]) -> dict[str, Any]:
        try:
            found = self._bucket.head(self._key)
        except StoreError:
            if "ETag" not in answer:
                raise
            return answer  # the credentials may only write: the response to the upload has the ETag
        if found is None:
            raise StoreError(
                f"store {self._bucket.store}: {self._key} was uploaded, but does not exist",
                remedy="check the bucket's lifecycle rules, and what else writes there; then run the backup again",
            )
        return found

    def _corrupt(self, why: str) -> StoreCorrupt:
        with suppress(StoreError):
            self._bucket.call_on_object("delete_object", self._key, "remove")
        return StoreCorrupt(
            f"store {self._bucket.store}: {self._bucket.where} has a damaged copy of {self._key}: {why}",
            state="it was removed",
            remedy="run the backup again; if it persists, the server or a proxy modifies data",
        )
