"""Part sizes, object keys, lifecycle rules and permission errors of stores; none needs a server."""

import subprocess
import sys
from hashlib import sha256
from io import BytesIO
from typing import Any
from unittest.mock import Mock

import pytest
from botocore.client import BaseClient
from botocore.exceptions import ClientError
from botocore.response import StreamingBody
from hypothesis import given
from hypothesis import strategies as st

from tasks.base.config.snapshots import S3Settings
from tasks.data.snapshots.stores import s3_upload
from tasks.data.snapshots.stores.base import require_object_key
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.data.snapshots.stores.s3_bucket import S3Bucket
from tasks.data.snapshots.stores.s3_lifecycle import convert_google_rules, find_lifecycle_problem
from tasks.data.snapshots.stores.s3_upload import MAX_UPLOAD_PARTS, MIN_PART_BYTES, choose_upload_part_size
from tasks.errors import StoreError

TIB = 1 << 40


@given(st.integers(0, 39 * TIB))
def test_parts_suffice_for_an_object_a_quarter_larger_than_the_hint(hint: int) -> None:
    size = choose_upload_part_size(hint)
    assert size * MAX_UPLOAD_PARTS >= hint * 1.25
    assert size == MIN_PART_BYTES or size * MAX_UPLOAD_PARTS <= hint * 1.25 + MAX_UPLOAD_PARTS
    assert size <= 5 << 30, "more is refused"


def test_a_usual_database_needs_little_memory() -> None:
    assert choose_upload_part_size(None) == choose_upload_part_size(8 << 30) == MIN_PART_BYTES == 5 << 20


@given(st.text())
def test_a_key_is_taken_as_it_is_or_refused(key: str) -> None:
    try:
        accepted_key = require_object_key(key)
    except StoreError:
        return
    assert accepted_key == key
    assert not set(key.split("/")) & {"", ".", ".."}
    assert len(key.encode()) <= 700


@pytest.mark.parametrize(
    ("rule", "harm"),
    [
        ({"Expiration": {"Days": 30}, "Filter": {"Prefix": ""}}, "deletes snapshots by age"),
        ({"Expiration": {"Days": 30}, "Prefix": "etcd/prod-a/data/"}, "deletes snapshots by age"),
        ({"Expiration": {"Days": 30}, "Filter": {"Prefix": "logs/"}}, ""),
        ({"Expiration": {"Days": 30}, "Filter": {"And": {"Prefix": "", "Tags": [{"Key": "a", "Value": "b"}]}}}, ""),
        ({"Expiration": {"Days": 30}, "Filter": {"Tag": {"Key": "team", "Value": "platform"}}}, "deletes"),
        ({"Expiration": {"Days": 30}, "Filter": {}, "Status": "Disabled"}, ""),
        ({"Expiration": {"ExpiredObjectDeleteMarker": True}, "NoncurrentVersionExpiration": {"NoncurrentDays": 9}}, ""),
        ({"Transitions": [{"Days": 30, "StorageClass": "STANDARD_IA"}]}, ""),
        ({"Transitions": [{"Days": 30, "StorageClass": "GLACIER"}]}, "archives snapshots"),
    ],
)
def test_lifecycle_rules_that_delete_or_archive_snapshots_are_reported(rule: dict[str, Any], harm: str) -> None:
    rules = [{"ID": "usual", "Status": "Enabled"} | rule]
    problem = find_lifecycle_problem(rules, "etcd/prod-a/", {"team": "platform"}, keeps_versions=False)
    assert harm in problem.text if harm and problem else (harm, problem) == ("", None)


@pytest.mark.parametrize(
    ("action", "condition", "harm"),
    [
        ("<Delete/>", "<Age>30</Age>", "deletes snapshots by age"),
        ("<Delete/>", "<Age>30</Age><NumberOfNewerVersions>0</NumberOfNewerVersions>", "deletes snapshots by age"),
        ("<Delete/>", "<Age>9</Age><MatchesPrefix><Prefix>x</Prefix><Prefix>prod</Prefix></MatchesPrefix>", "deletes"),
        ("<Delete/>", "<Age>9</Age><MatchesPrefix><Prefix>logs/</Prefix></MatchesPrefix>", "take up space"),
        ("<SetStorageClass>ARCHIVE</SetStorageClass>", "<Age>30</Age>", "take up space"),
        ("<Delete/>", "<Age>30</Age><IsLive>false</IsLive>", ""),
        ("<Delete/>", "<DaysSinceNoncurrentTime>7</DaysSinceNoncurrentTime>", ""),
    ],
)
def test_the_lifecycle_rules_of_google_are_understood(action: str, condition: str, harm: str) -> None:
    rule = f"<Rule><Action>{action}</Action><Condition>{condition}</Condition></Rule>"
    rules = list(convert_google_rules(f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>".encode()))
    problem = find_lifecycle_problem(rules, "prod-a/", {}, keeps_versions=True)
    assert harm in problem.text if harm and problem else (harm, problem) == ("", None)


@pytest.fixture
def s3_api(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Gets the operation and parameters of each request of boto3, in place of a server."""
    api = Mock()
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "unused")
    monkeypatch.setattr(BaseClient, "_make_api_call", api)
    return api


def test_a_versioned_bucket_without_an_expiry_rule_is_reported(s3_api: Mock) -> None:
    settings = S3Settings.model_validate({"bucket": "backups", "lock": "governance"})
    store, bucket = S3Store("offsite", settings, "prod-a"), S3Bucket("offsite", settings, "prod-a")
    with pytest.raises(StoreError, match="NoncurrentVersionExpiration"), bucket.translate_errors("write"):
        raise ClientError({"Error": {"Code": "XMinioStorageFull"}}, "PutObject")
    expires = {"Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 9}}
    s3_api.side_effect = [{"Rules": [expires]}, {"Rules": [expires | {"Status": "Disabled"}]}]
    assert [bool(store.find_lifecycle_problem()) for _ in range(2)] == [False, True]
    for code, expected_text in (("NoSuchLifecycleConfiguration", "take up space"), ("AccessDenied", "can't be read")):
        s3_api.side_effect = ClientError({"Error": {"Code": code}}, "GetBucketLifecycleConfiguration")
        assert expected_text in str(store.find_lifecycle_problem())


@pytest.mark.parametrize(
    ("operation", "server_message", "expected_remedy"),
    [
        ("PutObject", "x is not authorized to perform: s3:PutObjectTagging on y", "allow s3:PutObjectTagging on the"),
        ("PutObject", "Access Denied", "with `tags` also s3:PutObjectTagging, with `lock` s3:PutObjectRetention"),
        ("CopyObject", "Access Denied", "allow s3:PutObject"),
        ("GetObject", "Access Denied", "for `snapshots undelete` also s3:GetObjectVersion"),
        ("ListObjectsV2", "Access Denied", "allow s3:ListBucket on the"),
    ],
)
def test_the_permission_that_is_missing_is_named(operation: str, server_message: str, expected_remedy: str) -> None:
    bucket = S3Bucket("offsite", S3Settings(bucket="backups"), "prod-a")
    with pytest.raises(StoreError) as excinfo, bucket.translate_errors("write"):
        raise ClientError({"Error": {"Code": "AccessDenied", "Message": server_message}}, operation)
    assert expected_remedy in str(excinfo.value.remedy)


@pytest.mark.parametrize(
    ("endpoint", "verification"),
    [
        (None, "checksum"),
        ("https://vpce-1a2b.s3.eu-central-1.vpce.amazonaws.com", "checksum"),
        ("https://s3.cn-north-1.amazonaws.com.cn", "checksum"),
        ("https://minio.example.com", "read back"),
    ],
)
def test_a_kms_encrypted_object_is_read_back_except_on_amazon(
    s3_api: Mock, endpoint: str | None, verification: str
) -> None:
    """Credentials that may only write could not read them back."""
    settings = S3Settings.model_validate({"bucket": "backups", "region": "eu-central-1", "endpoint": endpoint})
    metadata = {"ContentLength": 0, "ETag": '"of a key service"', "ServerSideEncryption": "aws:kms"}
    s3_api.side_effect = [metadata, metadata | {"Body": StreamingBody(BytesIO(), 0)}]
    upload = s3_upload.S3Upload(S3Bucket("offsite", settings, "prod-a"), "data/x", None)
    assert upload._verify(sha256(b"").hexdigest(), "an MD5", {}) == verification
    assert ("GetObject" in [call.args[0] for call in s3_api.call_args_list]) == (verification == "read back")


@pytest.mark.parametrize("module", ["tasks.data.snapshots.repository", "deployments.cli.main"])
def test_boto3_is_not_imported_before_it_is_needed(module: str) -> None:
    code = f"import sys, {module}; assert not {{'boto3', 'botocore'}} & set(sys.modules)"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
