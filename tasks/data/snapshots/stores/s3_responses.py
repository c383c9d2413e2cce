"""What an S3 server's successful response to each request looks like.

A gateway can answer 200 with no body, or with a web page. boto3 accepts that as an empty listing, or a stored object.
"""

import re
from collections.abc import Mapping
from typing import Any

from tasks.data.snapshots.stores.connections import InvalidResponse

#: A pattern in the name of the root element; servers differ in the rest. botocore notices if the XML is incomplete.
_ROOT_ELEMENTS = {
    "ListObjectsV2": "List",
    "ListObjectVersions": "List",
    "ListMultipartUploads": "List",
    "GetBucketLifecycleConfiguration": "Lifecycle|List",  # a server that does not know the query lists the bucket
    "CreateMultipartUpload": "Multipart",
    "CompleteMultipartUpload": "Multipart",
    "DeleteObjects": "Delete",
    "CopyObject": "Copy",
    "UploadPartCopy": "Copy",
}
#: The start of a header's name, for responses without XML. Where any of Amazon's will do, so does status 204.
_HEADERS = {
    "GetObject": "etag",
    "HeadObject": "last-modified",
    "PutObject": "etag",
    "UploadPart": "etag",
    "PutObjectRetention": "x-amz-",
    "DeleteObject": "x-amz-",
    "AbortMultipartUpload": "x-amz-",
}
_FIRST_ELEMENT = re.compile(rb"<([A-Za-z][\w:]*)")


def check_s3_response(operation_model: Any, response_dict: dict[str, Any], **_event: Any) -> None:
    """A handler for botocore's event ``before-parse``; raises :class:`InvalidResponse`."""
    status, body = response_dict["status_code"], response_dict["body"]
    if status < 300 and not _is_answer(operation_model.name, status, response_dict["headers"], body):
        if operation_model.has_streaming_output:
            body.close()
        raise InvalidResponse


def _is_answer(operation: str, status: int, headers: Mapping[str, str], body: bytes) -> bool:
    if pattern := _ROOT_ELEMENTS.get(operation):
        root = _FIRST_ELEMENT.search(body)
        return bool(root and re.search(f"{pattern}|^Error$", root[1].decode()))  # botocore raises the error
    expected_header = _HEADERS.get(operation, "")
    if status == 204 and expected_header == "x-amz-":
        return True
    return any(name.lower().startswith(expected_header) for name in headers) and not _is_web_page(headers)


def _is_web_page(headers: Mapping[str, str]) -> bool:
    """A web server sends a static page with an ETag and a date, like an object, but with no header of a store."""
    has_html = headers.get("content-type", "").startswith("text/html") and headers.get("content-length") != "0"
    return has_html and not any(name.lower().startswith(("x-amz-", "x-goog-")) for name in headers)
