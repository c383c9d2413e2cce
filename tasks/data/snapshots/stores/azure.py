"""A container in Azure Blob Storage as a store. Azure's library is optional, and imported for the first request.

Each block is sent with its MD5, so the server rejects any that was modified in transfer. A blob exists only after its
list of blocks is committed; Azure itself discards blocks that are not committed within a week.
Source: Blob service REST API, "Put Block" and "Put Block List".
"""

import hashlib
import io
import re
import secrets
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from datetime import UTC
from pathlib import Path
from typing import Any

lazy import requests
lazy from azure.core import MatchConditions
lazy from azure.core.credentials import TokenCredential
lazy from azure.identity import DefaultAzureCredential
lazy from azure.storage.blob import BlobClient, BlobProperties, ContainerClient
lazy from requests import Response

from tasks.base.config.secrets import resolve_secret
from tasks.base.config.snapshots import AzureSettings
from tasks.data.snapshots.stores.azure_errors import ResponseTooLarge, translate_azure_errors
from tasks.data.snapshots.stores.backend import StoreBackend, check_sent_data, follow_listing_pages
from tasks.data.snapshots.stores.base import ObjectInfo, ObjectUpload, SnapshotStore
from tasks.data.snapshots.stores.connections import InvalidResponse, find_ca_bundle
from tasks.data.snapshots.stores.retries import ReadPosition, retry_request
from tasks.errors import StoreMissing
from tasks.machines.parallel import ContextThreadPool

#: Bytes of each request for data. A blob has at most 50,000 blocks, so 195 GiB fit.
BLOCK_BYTES = 4 << 20
_PARALLEL_BLOCKS = 3
_READ_CHUNK_BYTES = 1 << 20
_BLOBS_PER_PAGE = 1000
_MAX_RESPONSE_BYTES = 16 << 20  # a block, or a page of blobs with 8 KiB of metadata each, the most that Azure allows
_CONNECT_TIMEOUT_SECONDS = 5
_READ_TIMEOUT_SECONDS = 60  # without a byte


class AzureStore(SnapshotStore):
    """A store that keeps objects as block blobs, below the configured prefix and ``folder``, the cluster's name."""

    def __init__(self, name: str, settings: AzureSettings, folder: str, record_file: Path | None = None) -> None:
        super().__init__(name, AzureBackend(name, settings, folder), record_file)


class AzureBackend(StoreBackend):
    """The requests of an :class:`AzureStore`. Deleted blobs are recovered with Azure's own tools."""

    def __init__(self, name: str, settings: AzureSettings, folder: str) -> None:
        self.name = name
        self.where = f"azure://{settings.account}/{settings.container}/{settings.prefix}{folder}"
        self._settings = settings
        self._key_prefix = f"{settings.prefix}{folder}/"
        self._cached_container: ContainerClient | None = None
        self._lock = threading.Lock()

    def translate_errors(self, action: str) -> AbstractContextManager[None]:
        """Turn the exceptions of Azure's library into a :class:`tasks.errors.StoreError`, as in "can't ACTION"."""
        return translate_azure_errors(self.name, self._settings, action)

    def get_blob_client(self, key: str) -> BlobClient:
        """Return the client for one object. Call it within :meth:`translate_errors`."""
        return self._get_container().get_blob_client(self._key_prefix + key)

    def check_can_write(self) -> None:
        """Check the secrets that the cluster file refers to. Whether there is a managed identity shows only later."""
        with self.translate_errors(f"write to {self.where}"):
            self._get_container()

    def upload(self, key: str, size_hint: int | None) -> AzureUpload:
        """Start writing a large object."""
        return AzureUpload(self, key)

    def put(self, key: str, content: bytes) -> None:
        """Write a small object."""
        with self.translate_errors(f"write {key}"):
            self.get_blob_client(key).upload_blob(content, overwrite=True, validate_content=True)

    def read(self, key: str, position: ReadPosition) -> Iterator[bytes]:
        """Yield an object's content in chunks."""
        if position.offset and (stored := self.head(key)) and position.offset >= stored.bytes:
            return
        with self.translate_errors(f"read {key}"):
            same_blob: dict[str, Any] = {"etag": position.etag, "match_condition": MatchConditions.IfNotModified}
            blob = self.get_blob_client(key)
            download = blob.download_blob(offset=position.offset or None, **(same_blob if position.etag else {}))
            position.etag = download.properties.etag or ""
            for block in download.chunks():  # the library makes sure that all are of the same version of the blob
                for offset in range(0, len(block), _READ_CHUNK_BYTES):
                    yield block[offset : offset + _READ_CHUNK_BYTES]

    def head(self, key: str) -> ObjectInfo | None:
        """Return an object's size and time, or None if it does not exist."""
        with suppress(StoreMissing), self.translate_errors(f"check {key}"):
            return _make_object_info(key, self.get_blob_client(key).get_blob_properties())
        return None

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield all objects whose key starts with the prefix."""

        def read_page(marker: str | None) -> tuple[tuple[BlobProperties, ...], str | None]:
            with self.translate_errors(f"list {self.where}"):
                blobs = self._get_container().list_blobs(
                    self._key_prefix + prefix, include=["metadata"], results_per_page=_BLOBS_PER_PAGE
                )
                pages = blobs.by_page(marker)
                return tuple(next(pages, ())), getattr(pages, "continuation_token", None) or None

        for blob in follow_listing_pages(self.name, read_page):
            if "hdi_isfolder" not in (blob.metadata or {}):  # accounts with a hierarchical namespace list directories
                yield _make_object_info(blob.name.removeprefix(self._key_prefix), blob)

    def delete(self, key: str) -> None:
        """Remove an object."""
        with suppress(StoreMissing), self.translate_errors(f"remove {key}"):
            self.get_blob_client(key).delete_blob()

    def close(self) -> None:
        """Close connections."""
        with self._lock:
            container, self._cached_container = self._cached_container, None
        if container is not None:
            container.close()

    def _get_container(self) -> ContainerClient:
        with self._lock:
            if self._cached_container is None:
                self._cached_container = _make_container_client(self._settings)
            return self._cached_container


def _make_container_client(settings: AzureSettings) -> ContainerClient:
    session = requests.Session()
    session.headers["Accept-Encoding"] = "identity"
    session.hooks["response"] += [_read_bounded_body, _check_response]
    return ContainerClient(
        settings.account_url,
        settings.container,
        credential=_load_credential(settings),
        session=session,
        connection_verify=find_ca_bundle(settings.ca) or True,
        connection_timeout=_CONNECT_TIMEOUT_SECONDS,
        read_timeout=_READ_TIMEOUT_SECONDS,
        retry_total=0,
        max_single_get_size=BLOCK_BYTES,
        max_chunk_get_size=BLOCK_BYTES,
        user_agent="etcd-flows",
    )


def _read_bounded_body(response: Response, **_options: object) -> None:
    """A hook for requests. Azure's library reads each body whole, and decompresses it if the blob's writer says so."""
    response.raw.headers.discard("Content-Encoding")
    reader, body = requests.Response(), io.BytesIO()
    reader.raw, response.raw = response.raw, body
    for chunk in reader.iter_content(_READ_CHUNK_BYTES):
        body.write(chunk)
        if body.tell() > _MAX_RESPONSE_BYTES:
            reader.close()
            raise ResponseTooLarge
    body.seek(0)


def _check_response(response: Response, **_options: object) -> None:
    """A hook for requests, after the body was read. Azure's library accepts an empty listing, and too short a block."""
    if response.status_code < 300 and not _is_answer(response, response.raw.getvalue()):
        raise InvalidResponse


def _is_answer(response: Response, body: bytes) -> bool:
    """Whether a successful response is Azure's, and complete."""
    request = response.request
    if request.method in ("PUT", "DELETE"):
        return response.status_code == (201 if request.method == "PUT" else 202)
    if "comp=list" in request.path_url:
        return body.rstrip().endswith(b"</EnumerationResults>")
    if request.method == "GET" and "x-ms-range" in request.headers:
        sent_range = re.match(r"bytes (\d+)-(-?\d+)/", response.headers.get("Content-Range", ""))
        return sent_range is not None and len(body) == int(sent_range[2]) - int(sent_range[1]) + 1
    return "x-ms-blob-type" in response.headers


def _load_credential(settings: AzureSettings) -> dict[str, str] | str | TokenCredential:
    if settings.account_key:
        return {"account_name": settings.account, "account_key": resolve_secret(settings.account_key).reveal()}
    if settings.sas_token:
        return resolve_secret(settings.sas_token).reveal()
    return DefaultAzureCredential()


def _make_object_info(key: str, blob: BlobProperties) -> ObjectInfo:
    return ObjectInfo(key, blob.size, blob.last_modified.astimezone(UTC), etag=blob.etag or "")


class AzureUpload(ObjectUpload):
    """An upload into a container; see :class:`tasks.data.snapshots.stores.base.ObjectUpload`.

    Needs memory for the block that is being filled, and three blocks in transfer.
    """

    def __init__(self, store: AzureBackend, key: str) -> None:
        self._store = store
        self._key = key
        self._buffer = bytearray()
        self._hasher = hashlib.sha256()
        self._block_ids: list[str] = []
        self._blocks_in_transfer = deque[Future[int]]()
        self._pool = ContextThreadPool(_PARALLEL_BLOCKS, thread_name_prefix=f"azure-{store.name}")

    def write(self, data: bytes) -> None:
        """Buffer bytes, and send each block as soon as it is full."""
        self._hasher.update(data)
        self._buffer += data
        while len(self._buffer) >= BLOCK_BYTES:
            self._submit_block()

    def commit(self, sha256: str) -> str:
        """Send the last block, and make the blocks a blob."""
        check_sent_data(self._store.name, self._key, self._hasher.hexdigest(), sha256)
        if self._buffer:
            self._submit_block()
        self._wait_for_blocks(remaining=0)
        self._send("complete", lambda blob: blob.commit_block_list(self._block_ids))  # type: ignore[arg-type]
        return "checksum"

    def abort(self) -> None:
        """Send no more blocks."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _submit_block(self) -> None:
        self._wait_for_blocks(remaining=_PARALLEL_BLOCKS - 1)
        block = bytes(self._buffer[:BLOCK_BYTES])
        del self._buffer[:BLOCK_BYTES]
        block_id = secrets.token_hex(12)  # another upload to the same key must not replace this block
        self._block_ids.append(block_id)
        self._blocks_in_transfer.append(self._pool.submit(self._send_block, block_id, block))

    def _send_block(self, block_id: str, block: bytes) -> int:
        self._send("upload a block of", lambda blob: blob.stage_block(block_id, block, validate_content=True))
        return len(block)

    def _send(self, action: str, request: Callable[[BlobClient], object]) -> None:
        def attempt() -> None:
            with self._store.translate_errors(f"{action} {self._key}"):
                request(self._store.get_blob_client(self._key))

        retry_request(attempt)

    def _wait_for_blocks(self, remaining: int) -> None:
        """Wait until at most ``remaining`` blocks are in transfer."""
        while len(self._blocks_in_transfer) > remaining:
            self.sent += self._blocks_in_transfer.popleft().result()
            self.progress()
