"""The IAM policy in the manual allows exactly what our requests need.

Source of the tables: Amazon S3 user guide, "Required permissions for Amazon S3 API operations".
"""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from botocore.client import BaseClient

from tasks.data.snapshots.stores.probe import probe_store
from tasks.data.snapshots.stores.s3 import S3Store
from tests.support.s3.server import S3Server

pytestmark = pytest.mark.component

ROOT = Path(__file__).parents[3]
BUCKET_ACTIONS = {
    "ListObjectsV2": "ListBucket",
    "ListObjectVersions": "ListBucketVersions",
    "ListMultipartUploads": "ListBucketMultipartUploads",
    "GetBucketLifecycleConfiguration": "GetLifecycleConfiguration",
}
OBJECT_ACTIONS = {
    "GetObject": ["GetObject"],
    "HeadObject": ["GetObject", "GetObjectRetention", "GetObjectLegalHold"],  # without them, it shows no lock
    "PutObject": ["PutObject"],
    "CreateMultipartUpload": ["PutObject"],
    "UploadPart": ["PutObject"],
    "CompleteMultipartUpload": ["PutObject"],
    "CopyObject": ["PutObject", "GetObjectVersion"],
    "UploadPartCopy": ["PutObject", "GetObjectVersion"],
    "AbortMultipartUpload": ["AbortMultipartUpload"],
    "PutObjectRetention": ["PutObjectRetention"],
    "PutObjectTagging": ["PutObjectTagging"],
    "DeleteObject": ["DeleteObject"],
    "DeleteObjects": ["DeleteObject"],
}
VERSION_ACTIONS = {
    "GetObject": "GetObjectVersion",
    "DeleteObject": "DeleteObjectVersion",
    "PutObjectTagging": "PutObjectVersionTagging",
}
PARAMETER_ACTIONS = {"Tagging": "PutObjectTagging", "ObjectLockMode": "PutObjectRetention"}


def list_permissions(operation: str, params: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each action that a request needs, with its resource."""
    if operation in BUCKET_ACTIONS:
        yield f"s3:{BUCKET_ACTIONS[operation]}", "arn:aws:s3:::etcd-backups"
        return
    for action in (
        *OBJECT_ACTIONS[operation],
        *(PARAMETER_ACTIONS[name] for name in params & PARAMETER_ACTIONS.keys()),
    ):
        needed_action = VERSION_ACTIONS.get(action, action) if "VersionId" in params else action
        yield f"s3:{needed_action}", "arn:aws:s3:::etcd-backups/*"


def test_the_policy_has_what_all_requests_need_and_nothing_else(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    (policy_text,) = re.findall(r"```json\n(.*?)```", (ROOT / "docs/stores.md").read_text(), re.DOTALL)
    bucket, user = s3_server.make_bucket(lock=True), s3_server.make_user()
    bucket_policy = json.loads(policy_text.replace("etcd-backups", bucket))
    for statement in bucket_policy["Statement"]:
        statement["Principal"] = {"AWS": [f"arn:aws:iam:::user/{user.uid}"]}
    s3_server.client().put_bucket_policy(Bucket=bucket, Policy=json.dumps(bucket_policy))
    store = make_s3_store(bucket, user=user, lock="governance", tags={"team": "platform"})
    requests, send = list[tuple[str, dict[str, Any]]](), BaseClient._make_api_call

    def record(client: BaseClient, operation: str, params: dict[str, Any]) -> Any:
        requests.append((operation, params))
        return send(client, operation, params)

    monkeypatch.setattr(BaseClient, "_make_api_call", record)
    probe = probe_store(store)
    assert (probe.working, probe.errors) == (["backups", "restores", "retention", "undelete"], {})
    assert "no lifecycle rule" in str(store.find_lifecycle_problem())
    with store.upload("data/interrupted") as upload:
        upload.write(bytes(6 << 20))

    needed = {permission for request in requests for permission in list_permissions(*request)}
    statements = json.loads(policy_text)["Statement"]
    assert {(action, statement["Resource"]) for statement in statements for action in statement["Action"]} == needed
    code = "".join(path.read_text() for path in (ROOT / "tasks/data/snapshots/stores").glob("s3*.py"))
    operations = s3_server.client().meta.method_to_api_mapping
    assert {operations[name] for name in re.findall(r'"(\w+)"', code) if name in operations} <= {
        "HeadBucket",  # it is signed, but not sent
        *(operation for operation, _ in requests),
    }, "the code has a request that was not tried here"
