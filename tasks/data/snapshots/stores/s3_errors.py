"""Translate errors of boto3 and S3 servers into messages with a remedy.

Codes: the S3 API reference, "Error responses". Messages contain only the code, the status and a few harmless facts of a
response: the rest may repeat the request (key ids, strings that were signed).
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any

lazy from botocore.exceptions import BotoCoreError, ClientError
lazy from botocore.parsers import ResponseParserError
lazy from urllib3.exceptions import HTTPError

from tasks.data.snapshots.stores.connections import (
    CONNECTION_EXPLANATIONS,
    ErrorExplanation,
    build_full_store_remedy,
    find_explanation,
)
from tasks.errors import InputError, StoreConflict, StoreCorrupt, StoreError, StoreMissing, StoreUnavailable

#: Ceph has QuotaExceeded, MinIO XMinioAdminBucketQuotaExceeded and XMinioStorageFull.
_FULL_CODES = re.compile("Quota(Exceeded|Reached)|StorageFull|InsufficientStorage")
#: Garage and Backblaze use the code AccessDenied, so only their message shows it.
_FULL_MESSAGES = re.compile("(?i)quota (is )?(reached|exceeded)|storage cap exceeded|no space left")


@dataclass(frozen=True)
class S3ErrorResponse:
    """A server's error response."""

    code: str  # S3's name for the error, or the status if there is none (responses to HEAD have no body)
    status: int
    operation: str  # as the API calls it (`PutObject`)
    facts: dict[str, Any]
    headers: dict[str, str]

    @property
    def is_store_full(self) -> bool:
        """Whether it says that space or a quota is used up. A quota of requests has status 429 or 503."""
        says_full = _FULL_CODES.search(self.code) or _FULL_MESSAGES.search(str(self.facts.get("Message")))
        return self.status == 507 or (bool(says_full) and self.status not in (429, 503))


_CHECK_KEYS_REMEDY = (
    "check access_key and secret_key of this store (or the profile, environment or role that boto3 takes them from)"
)
_NOT_AN_S3_SERVER = (
    "{endpoint} is not an S3 server, or a proxy has sent an empty, incomplete or other response in its place",
    "check any proxy on the way, and host and port of the endpoint: use the S3 API, not the console or a web site",
)
_STORE_FULL = "bucket {bucket} is full: a quota, or the space on the server's disks, is used up ({code})"
_VERSIONS_HINT = "in a bucket with versions, only a lifecycle rule with NoncurrentVersionExpiration frees space"
_RUN_AGAIN_REMEDY = "run again; if it persists, the data is damaged, or a proxy modifies it"

#: The explanation for a response with status 413, which S3 servers don't use: parts of a snapshot have 5 MiB, stored
#: changes up to 16.
_REQUEST_TOO_LARGE = (
    "a proxy in front of {endpoint} limits the size of requests (HTTP 413)",
    "raise that limit to 32 MiB or more (nginx: client_max_body_size)",
)

#: The explanations, by the codes of error responses. :func:`_response_placeholders` fills in the words in braces.
_RESPONSE_EXPLANATIONS: tuple[ErrorExplanation, ...] = (
    (
        "AccessDenied AllAccessDisabled 403",
        StoreError,
        "these credentials have no permission for that in bucket {bucket}: {permission} is refused",
        "allow {permission}{also} on the bucket and its objects (also in the bucket's policy), or use other "
        "credentials",
    ),
    (
        "NoSuchBucket",
        StoreMissing,
        "there is no bucket {bucket} at {endpoint}",
        "check bucket, endpoint and region in the cluster file; create the bucket if it is new",
    ),
    ("NoSuchKey 404", StoreMissing, "there is no such object in bucket {bucket}", ""),
    ("InvalidAccessKeyId", StoreError, "unknown access key id", _CHECK_KEYS_REMEDY),
    (
        "SignatureDoesNotMatch",
        StoreError,
        "the secret key does not belong to the access key id, or a proxy modifies requests",
        _CHECK_KEYS_REMEDY + "; if they are right, check for a proxy that modifies requests",
    ),
    (
        "ExpiredToken TokenRefreshRequired InvalidToken",
        StoreError,
        "the temporary credentials have expired, or are incomplete",
        "get a new access key, secret key and session token, then run again",
    ),
    (
        "RequestTimeTooSkewed RequestExpired",
        StoreError,
        "this machine's clock {clock} the server's",
        "set the clock (timedatectl; chrony or systemd-timesyncd), here or on the server, then run again",
    ),
    (
        "AuthorizationHeaderMalformed PermanentRedirect TemporaryRedirect IllegalLocationConstraintException 301",
        StoreError,
        "bucket {bucket} is not in the region {region}; it is in {other_region}",
        "set this store's region to {other_region} in the cluster file",
    ),
    (
        "InvalidObjectState",
        StoreError,
        "the object is archived and can't be read immediately",
        "restore it from the archive first; for backups use a storage class with immediate access",
    ),
    (
        "NoSuchUpload",
        StoreError,
        "the upload was removed while it ran",
        "a lifecycle rule of the bucket, or another program, aborts uploads too early: fix that, then run the "
        "backup again",
    ),
    (
        "BadDigest InvalidDigest XAmzContentSHA256Mismatch XAmzContentChecksumMismatch",
        StoreCorrupt,
        "checksum mismatch: data was modified in transfer",
        _RUN_AGAIN_REMEDY,
    ),
    (
        "PreconditionFailed",
        StoreConflict,
        "the object was replaced while it was read",
        "find out what else writes to the bucket, then run again",
    ),
    (
        "NotImplemented InvalidRequest InvalidArgument InvalidStorageClass ObjectLockConfigurationNotFoundError",
        StoreError,
        "the server refuses the request{server_message}",
        "check whether it supports the storage class, tags and server-side encryption, and whether the bucket has "
        "object lock; remove unsupported settings of this store",
    ),
)

#: Without a response: by patterns in the messages and class names of the exceptions; the first match applies.
_EXCEPTION_EXPLANATIONS: tuple[ErrorExplanation, ...] = (
    (
        "CredentialsError|CredentialRetrievalError",
        StoreError,
        "no credentials found",
        "set access_key and secret_key of this store by reference, or a profile; or set AWS_ACCESS_KEY_ID and "
        "AWS_SECRET_ACCESS_KEY for the process that runs the flow",
    ),
    ("ResponseParserError|InvalidResponse", StoreUnavailable, *_NOT_AN_S3_SERVER),
    *CONNECTION_EXPLANATIONS,
)

_PERMISSION_BY_OPERATION = {
    "HeadObject": "s3:GetObject",
    "ListObjectsV2": "s3:ListBucket",
    "ListObjectVersions": "s3:ListBucketVersions",
    "ListMultipartUploads": "s3:ListBucketMultipartUploads",
    "CreateMultipartUpload": "s3:PutObject",
    "UploadPart": "s3:PutObject",
    "CompleteMultipartUpload": "s3:PutObject",
    "CopyObject": "s3:PutObject",
    "UploadPartCopy": "s3:PutObject",
}
#: Permissions that the same operations need in some cases.
_ADDITIONAL_PERMISSIONS = {
    "s3:PutObject": (
        " (with `tags` also s3:PutObjectTagging, with `lock` s3:PutObjectRetention; if the policy requires "
        "encryption, set `server_side_encryption`)"
    ),
    "s3:GetObject": " (for `snapshots undelete` also s3:GetObjectVersion)",
}


@contextmanager
def translate_s3_errors(location: dict[str, str], action: str) -> Iterator[None]:
    """Turn boto3's exceptions, and those of a missing secret, into a :class:`tasks.errors.StoreError`.

    Args:
        location: Values for the placeholders ``store``, ``bucket``, ``endpoint`` and ``region`` in explanations.
        action: The operation, as in "can't DOING".
    """
    try:
        yield
    except InputError as error:
        raise StoreError(f"store {location['store']}: can't {action}").caused_by(error) from error
    except (BotoCoreError, ClientError, ResponseParserError, HTTPError, OSError, ValueError) as error:
        response = parse_s3_error_response(error)
        error_class, reason, remedy = _explain_exception(error) if response is None else _explain_response(response)
        placeholders = location | (_response_placeholders(response) if response else {"error": error})
        is_full = response is not None and response.is_store_full
        raise error_class(
            f"store {location['store']}: can't {action}: {reason.format(**placeholders)}",
            remedy=build_full_store_remedy(_VERSIONS_HINT) if is_full else remedy.format(**placeholders) or None,
        ) from error


def parse_s3_error_response(error: BaseException | None) -> S3ErrorResponse | None:
    """Extract the server's error response from a botocore exception; None if the server did not respond."""
    response = getattr(error, "response", None)
    if not isinstance(response, dict) or "Error" not in response:
        return None
    metadata = response.get("ResponseMetadata", {})
    facts = response["Error"]
    operation = getattr(error, "operation_name", "")
    status = int(metadata.get("HTTPStatusCode", 0))
    return S3ErrorResponse(str(facts.get("Code") or status), status, operation, facts, metadata.get("HTTPHeaders", {}))


def _explain_response(response: S3ErrorResponse) -> tuple[type[StoreError], str, str]:
    """Return the error class, and the templates of reason and remedy, for an error response."""
    if response.status == 413:
        return StoreError, *_REQUEST_TOO_LARGE
    if response.is_store_full:
        return StoreError, _STORE_FULL, ""
    has_s3_code = not response.code.isdigit() or response.operation.startswith("Head")
    # Garage says with a bare 404 that a bucket has no lifecycle rules.
    is_bare_404 = response.status == 404 and response.operation != "GetBucketLifecycleConfiguration"
    is_foreign = is_bare_404 or "xml" not in response.headers.get("content-type", "xml")
    # HTML with one of these three statuses comes from a load balancer whose S3 server is down.
    if not has_s3_code and is_foreign and response.status not in (502, 503, 504):
        return StoreUnavailable, *_NOT_AN_S3_SERVER
    for codes, error_class, reason, remedy in _RESPONSE_EXPLANATIONS:
        if response.code in codes.split():
            return error_class, f"{reason} ({{code}})", remedy
    busy_codes = ("OperationAborted", "RequestTimeout", "Throttling", "ThrottlingException")
    if response.status >= 500 or response.status == 429 or response.code in busy_codes:
        is_throttled = response.code == "SlowDown" or response.status in (429, 503)
        reason = "asks for fewer requests" if is_throttled else "has an internal problem"
        return (
            StoreUnavailable,
            f"{{endpoint}} {reason} ({{code}}, HTTP {response.status}), even after several attempts",
            "try again later; if it persists, contact the administrator of the server",
        )
    return (
        StoreError,
        f"{{endpoint}} answered {{code}} (HTTP {response.status}) to {response.operation}",
        "look the code up in the server's documentation; its log has more",
    )


def _response_placeholders(response: S3ErrorResponse) -> dict[str, str]:
    """Return the values from a response that are safe to put into an explanation, by placeholder."""
    message = str(response.facts.get("Message") or "")
    permission_match = re.search(r"\b(s3|kms):\w+", message)  # Amazon names what is missing
    permission = (
        permission_match[0]
        if permission_match
        else _PERMISSION_BY_OPERATION.get(response.operation, f"s3:{response.operation}")
    )
    return {
        "code": response.code,
        "permission": permission,
        "also": "" if permission_match else _ADDITIONAL_PERMISSIONS.get(permission, ""),
        "other_region": response.facts.get("Region") or response.headers.get("x-amz-bucket-region") or "another one",
        "clock": _describe_clock_skew(response.headers.get("date")),
        "server_message": f": {message[:160]}" if message and "key" not in message.lower() else "",
    }


def _describe_clock_skew(date_header: str | None) -> str:
    """How this machine's clock differs from the server's, by the Date header of a response."""
    try:
        minutes = (datetime.now(UTC) - parsedate_to_datetime(date_header or "")).total_seconds() / 60
    except TypeError, ValueError:
        minutes = 0.0
    if abs(minutes) < 1:
        return "differs too much from"
    return f"is {abs(minutes):.0f} minutes {'ahead of' if minutes > 0 else 'behind'}"


def _explain_exception(error: Exception) -> tuple[type[StoreError], str, str]:
    """Return the error class, and the templates of reason and remedy, for an exception without a response."""
    if explanation := find_explanation(error, _EXCEPTION_EXPLANATIONS):
        return explanation[1:]
    return StoreError, "{error}", "correct this store's settings in the cluster file"
