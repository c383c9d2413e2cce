"""Requests to a bucket on an S3 server. boto3 is imported for the first request: that takes a quarter of a second."""

import base64
import hashlib
import os
import re
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

lazy import boto3.session
lazy import botocore.session
lazy from botocore.config import Config
lazy from botocore.exceptions import ClientError
lazy from botocore.loaders import create_loader
lazy from botocore.utils import parse_timestamp

from tasks.base.config.secrets import resolve_secret
from tasks.base.config.snapshots import S3Settings
from tasks.data.snapshots.stores.connections import InvalidResponse, find_ca_bundle
from tasks.data.snapshots.stores.retries import ReadPosition
from tasks.data.snapshots.stores.s3_errors import parse_s3_error_response, translate_s3_errors
from tasks.data.snapshots.stores.s3_responses import check_s3_response

_CONNECT_TIMEOUT = 5.0
_READ_TIMEOUT = 60.0  # seconds without a byte
#: S3 and the services that issue credentials, as botocore's list of endpoints calls them.
_USED_SERVICES = frozenset({"s3", "sts", "sso", "portal.sso", "oidc"})
_MAX_CONNECTIONS = 16  # maximum kept open: three parts of each of several uploads, or the catalog's parallel reads
#: The key under which a response with lifecycle rules has its XML: boto3 drops all elements of Google's rules.
RAW_BODY = "RawBody"
#: Stores are opened at the same time, and each of their threads would create the loader.
_LOADER_LOCK = threading.Lock()


def read_s3_credentials(settings: S3Settings) -> dict[str, str]:
    """Resolve the store's credentials into keyword arguments for boto3.

    Returns:
        Empty if none are configured; boto3 then finds them in the environment, a profile or the instance role.

    Raises:
        InputError: A secret is not available.
    """
    references = {
        "aws_access_key_id": settings.access_key,
        "aws_secret_access_key": settings.secret_key,
        "aws_session_token": settings.session_token,
    }
    return {name: resolve_secret(reference).reveal() for name, reference in references.items() if reference}


def make_s3_client(settings: S3Settings, credentials: dict[str, str]) -> Any:
    """Create a client, which threads may share. Sends no request.

    Args:
        credentials: See :func:`read_s3_credentials`.

    Raises:
        StoreError: The CA file can't be used.
        botocore.exceptions.BotoCoreError: The profile does not exist, or the region is invalid.
    """
    botocore_session = botocore.session.Session(profile=settings.profile)
    botocore_session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=parse_s3_timestamp)
    session = boto3.session.Session(botocore_session=botocore_session, region_name=settings.region)
    with _LOADER_LOCK:
        botocore_session.register_component("data_loader", _create_shared_loader())
    uses_tls = settings.endpoint is None or settings.endpoint.startswith("https")
    config = Config(
        signature_version="s3v4",
        connect_timeout=_CONNECT_TIMEOUT,
        read_timeout=_READ_TIMEOUT,
        max_pool_connections=_MAX_CONNECTIONS,
        tcp_keepalive=True,
        retries={"mode": "standard", "total_max_attempts": 1},  # see .retries
        # Some servers require Content-MD5, and some reject x-amz-checksum-* (boto/s3transfer#327).
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        # With TLS a checksum of the payload is enough; without TLS the payload has to be signed.
        s3={"addressing_style": "path" if settings.path_style else "virtual", "payload_signing_enabled": not uses_tls},
        user_agent_extra="etcd-flows",
    )
    # botocore reads AWS_CA_BUNDLE itself.
    ca = None if settings.ca is None and os.environ.get("AWS_CA_BUNDLE") else find_ca_bundle(settings.ca)
    client = session.client("s3", endpoint_url=settings.endpoint, verify=ca, config=config, **credentials)
    client.meta.events.register("before-sign.s3", _replace_checksums_by_md5)
    client.meta.events.register_first("before-parse.s3.*", check_s3_response)
    client.meta.events.register("after-call.s3.GetBucketLifecycleConfiguration", _keep_raw_body)
    return client


def _keep_raw_body(http_response: Any, parsed: dict[str, Any], **_event: Any) -> None:
    parsed[RAW_BODY] = http_response.content


def _replace_checksums_by_md5(request: Any, **_event: Any) -> None:
    """Send Content-MD5 where boto3 insists on a newer checksum, as it does for locks: every server accepts MD5."""
    checksum_headers = [name for name in request.headers if re.match(r"(?i)x-amz-(sdk-)?checksum-", name)]
    for name in checksum_headers:
        del request.headers[name]
    if checksum_headers and request.data and "Content-MD5" not in request.headers:
        request.headers["Content-MD5"] = encode_checksum_header(md5_digest(request.data))


@cache
def _create_shared_loader() -> Any:
    """The descriptions of the API, for all clients: each session would parse them again, for 0.15 CPU-seconds.

    The endpoints of some 300 other AWS services are dropped, which botocore would keep in memory: 4 MB.
    """
    loader = create_loader()
    for partition in loader.load_data("endpoints")["partitions"]:
        services = partition["services"]
        for name in services.keys() - _USED_SERVICES:
            del services[name]
    return loader


def parse_s3_timestamp(value: Any) -> datetime:
    """Parse a time in a response. botocore's own parser takes two seconds for a listing of 10,000 objects."""
    if isinstance(value, str) and value.endswith("Z") and value[:2] == "20":
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    timestamp: datetime = parse_timestamp(value)
    return timestamp


@dataclass
class S3Bucket:
    """Sends requests to one bucket. Thread-safe."""

    store: str
    settings: S3Settings
    folder: str  # the cluster's name; names in the bucket are PREFIX + FOLDER/ + KEY
    _cached_client: Any = None
    _credentials_hash: int = 0  # hash of the client's credentials
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    @property
    def key_prefix(self) -> str:
        """The prefix of every key in the bucket; ends with a slash."""
        return f"{self.settings.prefix}{self.folder}/"

    @property
    def where(self) -> str:
        """URL of the store, for messages."""
        return f"s3://{self.settings.bucket}/{self.key_prefix.rstrip('/')}"

    @property
    def is_amazon(self) -> bool:
        """Whether the server is Amazon's, through any kind of endpoint: VPC, FIPS, dual-stack."""
        return ".amazonaws." in (urlsplit(self._get_client().meta.endpoint_url).hostname or "")

    def translate_errors(self, action: str) -> AbstractContextManager[None]:
        """Turn boto3's exceptions into a :class:`tasks.errors.StoreError` that names this bucket."""
        bucket, region = self.settings.bucket, self.settings.region
        endpoint = self.settings.endpoint or f"AWS ({region})"
        return translate_s3_errors(dict(store=self.store, bucket=bucket, endpoint=endpoint, region=region), action)

    def check_credentials(self) -> None:
        """Sign a request without sending it, which fails if there are no credentials."""
        with self.translate_errors(f"write to {self.where}"):
            self._get_client().generate_presigned_url("head_bucket", {"Bucket": self.settings.bucket})

    def call(self, operation: str, **params: Any) -> dict[str, Any]:
        """Send a request for this bucket and return the response.

        A rejected request is repeated if the credentials have changed: temporary ones expire during a run.

        Args:
            operation: The operation as boto3 calls it (``put_object``).
        """
        client = self._get_client()
        try:
            response: dict[str, Any] = getattr(client, operation)(Bucket=self.settings.bucket, **params)
            return response
        except ClientError as error:
            error_response = parse_s3_error_response(error)
            if (
                not error_response
                or error_response.status not in (400, 401, 403)
                or self._get_client(rejected_client=client) is client
            ):
                raise
        return self.call(operation, **params)

    def call_on_object(self, operation: str, key: str, action: str, **params: Any) -> dict[str, Any]:
        """Send a request for one of the store's objects and return the response.

        Args:
            action: The operation, as in "can't DOING KEY".
        """
        with self.translate_errors(f"{action} {key}"):
            return self.call(operation, Key=self.full_key(key), **params)

    def copy(self, source: dict[str, str], key: str, params: dict[str, Any]) -> None:
        """Copy an object, or a version of one, to a key of the store: on the server, and in parts if it is large."""
        self._get_client().copy(source, self.settings.bucket, self.full_key(key), ExtraArgs=params)

    def head(self, key: str) -> dict[str, Any] | None:
        """Return the response to HeadObject, or None if the object does not exist."""
        with self.translate_errors(f"check {key}"):
            try:
                return self.call("head_object", Key=self.full_key(key))
            except ClientError as error:
                response = parse_s3_error_response(error)
                if response is None or response.status == 404:
                    return None
                # A response to HEAD has no body, so it gives no reason. A listing with the same credentials does.
                self.call("list_objects_v2", Prefix=self.full_key(key), MaxKeys=1)
                raise

    def check_read_is_complete(self, key: str, read_bytes: int, stored_bytes: int) -> None:
        """Raise ``StoreUnavailable`` if a read has returned another size than the server has reported."""
        with self.translate_errors(f"read {key}"):
            if read_bytes != stored_bytes:
                raise InvalidResponse

    def full_key(self, key: str) -> str:
        """Return an object's name in the bucket: the key with the store's prefix."""
        return f"{self.key_prefix}{key}"

    def new_object_params(self, *, data: bool) -> dict[str, Any]:
        """Return the request parameters for a new object: content type, encryption, storage class, tags and lock.

        Args:
            data: Whether the object is a snapshot's data; only that gets the storage class and the tags.
        """
        settings = self.settings
        params: dict[str, Any] = {"ContentType": "application/octet-stream" if data else "application/json"}
        if settings.server_side_encryption != "none":
            params["ServerSideEncryption"] = settings.server_side_encryption
        if settings.kms_key:
            params["SSEKMSKeyId"] = settings.kms_key
        if data and settings.storage_class:
            params["StorageClass"] = settings.storage_class
        if data and settings.tags:
            params["Tagging"] = urlencode(settings.tags, quote_via=quote)  # only AWS decodes + as a space
        if settings.lock != "none":
            params["ObjectLockMode"] = settings.lock.upper()
            params["ObjectLockRetainUntilDate"] = self.object_lock_expiry()
        return params

    def object_lock_expiry(self) -> datetime:
        """Return when the lock of an object that is completed now will expire, in UTC."""
        return datetime.now(UTC).replace(microsecond=0) + self.settings.lock_for

    def close(self) -> None:
        """Close the connections."""
        with self._lock:
            client, self._cached_client = self._cached_client, None
        if client is not None:
            client.close()

    def _get_client(self, rejected_client: Any = None) -> Any:
        """The client; a new one if the server rejected this one and the credentials have changed since."""
        with self._lock:
            if self._cached_client is None or self._cached_client is rejected_client:
                credentials = read_s3_credentials(self.settings)
                credentials_hash = hash(frozenset(credentials.items()))
                if self._cached_client is None or credentials_hash != self._credentials_hash:
                    self._cached_client, self._credentials_hash = (
                        make_s3_client(self.settings, credentials),
                        credentials_hash,
                    )
            return self._cached_client


def md5_digest(data: bytes) -> bytes:
    """Return the binary MD5 of the data, for Content-MD5 and ETags."""
    return hashlib.md5(data, usedforsecurity=False).digest()


def encode_checksum_header(digest: bytes) -> str:
    """Encode a binary checksum in Base64, as Content-MD5 requires."""
    return base64.b64encode(digest).decode()


S3_READ_CHUNK_BYTES = 1 << 20


def read_s3_object(bucket: S3Bucket, key: str, position: ReadPosition, version: str = "") -> Iterator[bytes]:
    """Yield an object's content in chunks; ``If-Match`` makes sure that a resumed read continues with the same object.

    Args:
        version: Version id; empty for the current version.

    Raises:
        StoreMissing: The object does not exist.
        StoreConflict: The object was replaced while it was read.
    """
    with bucket.translate_errors(f"read {key}"):
        if response := _request_remaining_bytes(bucket, key, position.offset, position.etag, version):
            with closing(response["Body"]) as body:
                if position.offset and not response.get("ContentRange", "").startswith(f"bytes {position.offset}-"):
                    raise InvalidResponse
                position.etag = response["ETag"]
                yield from body.iter_chunks(S3_READ_CHUNK_BYTES)


def _request_remaining_bytes(
    bucket: S3Bucket, key: str, position: int, etag: str, version: str
) -> dict[str, Any] | None:
    """Request the rest of an object; None if nothing is left."""
    params = {"IfMatch": etag} if etag else {}
    if version:
        params["VersionId"] = version
    if position:
        params["Range"] = f"bytes={position}-"
    try:
        return bucket.call("get_object", Key=bucket.full_key(key), **params)
    except ClientError as error:
        response = parse_s3_error_response(error)
        if position and response is not None and response.status == 416:
            return None
        raise
