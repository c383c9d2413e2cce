"""Upload an object to an S3 server in parallel parts, and verify that the bucket contains what was sent.

Each part is sent with its MD5, so a server that receives different bytes rejects them. At the end the server's ETag,
computed from the MD5s of the parts, is compared with ours (S3 API, "Checking object integrity"). If the server computes
ETags differently, the object is read back and hashed. Every server supports MD5; some reject or ignore newer checksums,
and others combine those of the parts in their own way.
"""

import hashlib
import threading
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any

from tasks.data.snapshots.stores.backend import check_sent_data
from tasks.data.snapshots.stores.base import ObjectUpload
from tasks.data.snapshots.stores.retries import resume_reading, retry_request, retry_upload_request
from tasks.data.snapshots.stores.s3_bucket import S3Bucket, encode_checksum_header, md5_digest, read_s3_object
from tasks.data.snapshots.stores.s3_errors import parse_s3_error_response
from tasks.errors import StoreCorrupt, StoreError
from tasks.machines.parallel import ContextThreadPool

MIN_PART_BYTES = 5 << 20
MAX_UPLOAD_PARTS = 10_000
#: Parts in transfer at a time. More need more memory, and are no faster, since Python can't supply more data.
PARALLEL_UPLOAD_PARTS = 3
_ABORT_GRACE_SECONDS = 20.0  # seconds to wait for parts in transfer when the upload is aborted


def choose_upload_part_size(size_hint: int | None) -> int:
    """Choose the size in bytes of all parts but the last.

    Some servers require equal parts. S3 API: a part has at least 5 MiB, and an upload at most 10,000 parts.

    Args:
        size_hint: Expected bytes of the object, which may grow by a quarter. None if unknown: up to 48 GiB fit.
    """
    return max(MIN_PART_BYTES, -(-(size_hint or 0) * 5 // (4 * MAX_UPLOAD_PARTS)))


def put_single_part_object(bucket: S3Bucket, key: str, data: bytes, *, large: bool) -> dict[str, Any]:
    """Write an object with one request, which includes its MD5, and return the response.

    Args:
        large: Whether the object is a snapshot's data; see :meth:`S3Bucket.new_object_params`.
    """
    params = bucket.new_object_params(data=large)
    md5 = encode_checksum_header(md5_digest(data))
    return bucket.call_on_object("put_object", key, "write", Body=data, ContentMD5=md5, **params)


class S3Upload(ObjectUpload):
    """An upload into a bucket; see :class:`tasks.data.snapshots.stores.base.ObjectUpload`.

    Needs memory for the part that is being filled and at most :data:`PARALLEL_UPLOAD_PARTS` parts in transfer.
    """

    def __init__(self, bucket: S3Bucket, key: str, size_hint: int | None) -> None:
        self._bucket = bucket
        self._key = key
        self._written_bytes = 0
        self._part_bytes = self._free_bytes = choose_upload_part_size(size_hint)
        self._buffer: list[memoryview] = []
        self._upload_id: str | None = None
        self._sent_lock = threading.Lock()
        self._pool = ContextThreadPool(PARALLEL_UPLOAD_PARTS, thread_name_prefix=f"s3-{bucket.store}")
        self._transfer_slots = threading.Semaphore(PARALLEL_UPLOAD_PARTS)
        self._part_futures: list[Future[tuple[str, bytes]]] = []
        self._error: BaseException | None = None
        self._stop = threading.Event()

    def write(self, data: bytes) -> None:
        """Buffer bytes, and send each part as soon as it is full."""
        self._raise_error_of_part()
        self._written_bytes += len(data)
        view = memoryview(data)
        while len(view) > self._free_bytes:  # an object that fits in one part is sent with one request
            self._buffer.append(view[: self._free_bytes])
            view = view[self._free_bytes :]
            self._submit_part()
        self._buffer.append(view)
        self._free_bytes -= len(view)

    def commit(self, sha256: str) -> str:
        """Complete the object and verify it."""
        etag, response = (
            self._put_as_single_part(sha256) if self._upload_id is None else self._complete_multipart_upload()
        )
        if self._bucket.settings.lock != "none":
            # The lock period starts now, at the end of the upload.
            lock = {"Mode": self._bucket.settings.lock.upper(), "RetainUntilDate": self._bucket.object_lock_expiry()}
            self._send("put_object_retention", "lock", Retention=lock)
        return self._verify(sha256, etag, response)

    def abort(self) -> None:
        """Abort the upload on the server."""
        self._stop.set()
        self._pool.shutdown(wait=False, cancel_futures=True)
        if self._upload_id is not None:
            # A part that arrives after the abort would stay (S3 API, AbortMultipartUpload).
            wait([future for future in self._part_futures if not future.cancelled()], timeout=_ABORT_GRACE_SECONDS)
            self._send("abort_multipart_upload", "abort the upload of", UploadId=self._upload_id)

    def _send(self, operation: str, action: str, **params: Any) -> dict[str, Any]:
        return retry_request(partial(self._bucket.call_on_object, operation, self._key, action, **params))

    def _send_patiently(self, operation: str, action: str, **params: Any) -> dict[str, Any]:
        request = partial(self._bucket.call_on_object, operation, self._key, action, **params)
        return retry_upload_request(request, self._stop)

    def _raise_error_of_part(self) -> None:
        if self._error is not None:
            raise self._error

    # --- parts ---

    def _submit_part(self) -> None:
        """Send the buffer as the next part. Blocks while the maximum number of parts is in transfer."""
        data, self._buffer, self._free_bytes = b"".join(self._buffer), [], self._part_bytes
        self._transfer_slots.acquire()
        self._raise_error_of_part()
        if self._upload_id is None:
            params = self._bucket.new_object_params(data=True)
            response = self._send("create_multipart_upload", "start uploading", **params)
            self._upload_id = str(response["UploadId"])
        self._part_futures.append(self._pool.submit(self._send_part, len(self._part_futures) + 1, data))

    def _send_part(self, number: int, data: bytes) -> tuple[str, bytes]:
        """Upload a part and return its ETag and MD5."""
        try:
            md5, action = md5_digest(data), f"upload part {number} of"
            part = {"UploadId": self._upload_id, "PartNumber": number, "ContentMD5": encode_checksum_header(md5)}
            response = self._send_patiently("upload_part", action, Body=data, **part)
            with self._sent_lock:
                self.sent += len(data)
            return str(response["ETag"]), md5
        except BaseException as error:
            self._error = self._error or error
            raise
        finally:
            self._transfer_slots.release()

    # --- completion ---

    def _put_as_single_part(self, sha256: str) -> tuple[str, dict[str, Any]]:
        data = b"".join(self._buffer)
        check_sent_data(self._bucket.store, self._key, hashlib.sha256(data).hexdigest(), sha256)
        response = retry_request(partial(put_single_part_object, self._bucket, self._key, data, large=True))
        self.sent = len(data)
        return md5_digest(data).hex(), response

    def _complete_multipart_upload(self) -> tuple[str, dict[str, Any]]:
        self._submit_part()
        wait(self._part_futures)
        self._raise_error_of_part()
        parts = [future.result() for future in self._part_futures]
        part_list = {"Parts": [{"PartNumber": number, "ETag": etag} for number, (etag, _) in enumerate(parts, 1)]}
        try:
            response = self._send_patiently(
                "complete_multipart_upload", "complete", UploadId=self._upload_id, MultipartUpload=part_list
            )
        except StoreError as error:
            error_response = parse_s3_error_response(error.__cause__)
            if error_response is None or error_response.code != "NoSuchUpload":
                raise
            response = {}  # completed by an attempt whose response was lost, or aborted: _verify() finds out
        self._upload_id = None  # nothing left to abort
        return f"{md5_digest(b''.join(md5 for _, md5 in parts)).hex()}-{len(parts)}", response

    def _verify(self, sha256: str, etag: str, response: dict[str, Any]) -> str:
        """Verify that the bucket contains what was sent, and return how; remove the object if it does not."""
        metadata = self._read_metadata(response)
        if metadata.get("ContentLength", self._written_bytes) != self._written_bytes:
            raise self._discard_damaged_object(
                f"{metadata['ContentLength']} bytes were stored, {self._written_bytes} were sent"
            )
        if str(metadata.get("ETag", "")).strip('"') == etag:
            return "checksum"
        if "kms" in str(metadata.get("ServerSideEncryption", "")) and self._bucket.is_amazon:
            return "checksum"  # Amazon has compared each part's MD5; with a KMS key, the ETag is not an MD5
        if all(retry_request(self._read_back) != sha256 for _ in range(2)):  # one read may be spoiled on the way
            raise self._discard_damaged_object("the stored data has a different SHA-256")
        return "read back"

    def _read_back(self) -> str:
        """Return the SHA-256 of the stored object, in hex."""
        hasher, read_bytes = hashlib.sha256(), 0
        for chunk in resume_reading(partial(read_s3_object, self._bucket, self._key)):
            hasher.update(chunk)
            read_bytes += len(chunk)
            self.progress()
        self._bucket.check_read_is_complete(self._key, read_bytes, self._written_bytes)
        return hasher.hexdigest()

    def _read_metadata(self, response: dict[str, Any]) -> dict[str, Any]:
        try:
            metadata = retry_request(partial(self._bucket.head, self._key))
        except StoreError:
            if "ETag" not in response:
                raise
            return response  # the credentials may only write: the response to the upload has the ETag
        if metadata is None:
            raise StoreError(
                f"store {self._bucket.store}: {self._key} was uploaded, but does not exist",
                remedy="check the bucket's lifecycle rules, and what else writes there; then run the backup again",
            )
        return metadata

    def _discard_damaged_object(self, reason: str) -> StoreCorrupt:
        with suppress(StoreError):
            self._send("delete_object", "remove")
        return StoreCorrupt(
            f"store {self._bucket.store}: {self._bucket.where} has a damaged copy of {self._key}: {reason}",
            state="it was removed",
            remedy="run the backup again; if it persists, the server or a proxy modifies data",
        )
