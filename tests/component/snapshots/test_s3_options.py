"""The S3 settings of the cluster file, verified on the server itself."""

import json
import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.secrets import SecretRef
from tasks.base.config.snapshots import StoreSettings
from tasks.data.snapshots.stores.kinds import create_store_client
from tasks.data.snapshots.stores.probe import probe_store
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.errors import StoreError
from tests.support.s3.proxy import FaultProxy
from tests.support.s3.server import S3Server
from tests.support.stores.fixtures import MakeStore, store_kinds

BIG = os.urandom(9 << 20)


def upload(store: S3Store, data: bytes, key: str = "data/x") -> None:
    with store.upload(key, size_hint=len(data)) as pending_upload:
        pending_upload.write(data)
        pending_upload.commit(sha256(data).hexdigest())


@pytest.mark.parametrize("data", [b"small", BIG])
def test_tags_and_storage_class_apply_only_to_the_data(
    data: bytes, s3_server: S3Server, make_s3_store: Callable[..., S3Store]
) -> None:
    bucket, raw = s3_server.make_bucket(), s3_server.client()
    store = make_s3_store(bucket, tags={"team": "platform & co", "cluster": "prod-a"}, storage_class="STANDARD")
    upload(store, data)
    store.put("manifests/a.json", b"{}")
    tags = raw.get_object_tagging(Bucket=bucket, Key="prod-a/data/x")["TagSet"]
    assert {tag["Key"]: tag["Value"] for tag in tags} == {"team": "platform & co", "cluster": "prod-a"}
    assert raw.get_object_tagging(Bucket=bucket, Key="prod-a/manifests/a.json")["TagSet"] == []


@pytest.mark.parametrize("data", [b"small", BIG])
def test_locked_versions_cannot_be_deleted_for_the_configured_time(
    data: bytes, s3_server: S3Server, make_s3_store: Callable[..., S3Store]
) -> None:
    bucket, raw = s3_server.make_bucket(lock=True), s3_server.client()
    store = make_s3_store(bucket, lock="compliance", lock_for="14d")
    upload(store, data)
    store.put("manifests/a.json", b"{}", only_new=True)
    for key in ("data/x", "manifests/a.json"):
        info = store.head(key)
        assert info is not None
        assert info.locked_until is not None
        assert abs(info.locked_until - datetime.now(UTC) - timedelta(days=14)) < timedelta(minutes=1)
        versions = raw.list_object_versions(Bucket=bucket, Prefix=f"prod-a/{key}")["Versions"]
        with pytest.raises(raw.exceptions.ClientError, match="AccessDenied"):
            raw.delete_object(Bucket=bucket, Key=f"prod-a/{key}", VersionId=versions[0]["VersionId"])
    store.delete("data/x")
    assert store.head("data/x") is None
    assert [info.key for info in store.list("")] == ["manifests/a.json"]


def test_a_legal_hold_never_ends(s3_server: S3Server, make_s3_store: Callable[..., S3Store]) -> None:
    bucket = s3_server.make_bucket(lock=True)
    store = make_s3_store(bucket)
    upload(store, b"small")
    s3_server.client().put_object_legal_hold(Bucket=bucket, Key="prod-a/data/x", LegalHold={"Status": "ON"})
    info = store.head("data/x")
    assert info is not None
    assert info.locked_until is not None
    assert info.locked_until.year == 9999


@pytest.mark.parametrize("data", [b"small", BIG])
def test_server_side_encryption_is_asked_for(
    data: bytes, s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]
) -> None:
    # This server has no key store, so the proxy records the header and then removes it.
    s3_proxy.add(drop=("x-amz-server-side-encryption",))
    store = make_s3_store(endpoint=s3_proxy.endpoint, ca=None, server_side_encryption="AES256")
    upload(store, data)
    store.put("manifests/a.json", b"{}")
    encrypted_keys = {
        request.target.partition("?")[0].rpartition("prod-a/")[2]
        for request in s3_proxy.requests
        if request.headers.get("x-amz-server-side-encryption") == "AES256"
    }
    assert encrypted_keys == {"data/x", "manifests/a.json"}


def test_a_bucket_whose_policy_requires_kms_accepts_uploads_with_that_setting(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store]
) -> None:
    bucket, raw = s3_server.make_bucket(), s3_server.client()
    denial = {
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:PutObject",
        "Resource": f"arn:aws:s3:::{bucket}/*",
        "Condition": {"Null": {"s3:x-amz-server-side-encryption": "true"}},
    }
    raw.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [denial]}))
    assert "server_side_encryption" in str(probe_store(make_s3_store(bucket)).errors["backups"].remedy)
    store = make_s3_store(bucket, server_side_encryption="aws:kms", kms_key="backups")
    upload(store, b"small")
    assert raw.head_object(Bucket=bucket, Key="prod-a/data/x")["SSEKMSKeyId"] == "backups"
    assert store.get("data/x") == b"small"


@pytest.mark.parametrize("kind", store_kinds("ceph", "minio"))
def test_everything_works_with_a_kms_key(kind: str, make_store: MakeStore) -> None:
    probe = probe_store(make_store(kind, server_side_encryption="aws:kms", kms_key="backups", lock="governance"))
    assert (probe.working, probe.errors) == (["backups", "restores", "retention", "undelete"], {})


# --- credentials, from each source that a cluster file offers --


@pytest.fixture
def clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> pytest.MonkeyPatch:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return monkeypatch


def assert_store_works(settings: Any) -> None:
    store = create_store_client(StoreSettings(name="offsite", s3=settings), "prod-a")
    try:
        store.put("a", b"1")
        assert store.get("a") == b"1"
    finally:
        store.close()


def test_credentials_are_read_from_secret_references(
    s3_server: S3Server, clean_environment: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    refs = {"access_key": SecretRef("env", "MY_KEY"), "secret_key": SecretRef("file", str(tmp_path / "secret"))}
    settings = s3_server.settings(s3_server.make_bucket(), **refs)
    with pytest.raises(StoreError, match="env:MY_KEY"):
        assert_store_works(settings)
    clean_environment.setenv("MY_KEY", s3_server.owner.access_key)
    (tmp_path / "secret").write_text(s3_server.owner.secret_key + "\n")
    (tmp_path / "secret").chmod(0o600)
    assert_store_works(settings)


def test_credentials_are_read_from_the_environment(s3_server: S3Server, clean_environment: pytest.MonkeyPatch) -> None:
    settings = s3_server.settings(s3_server.make_bucket())
    with pytest.raises(StoreError, match="no credentials"):
        assert_store_works(settings)
    clean_environment.setenv("AWS_ACCESS_KEY_ID", s3_server.owner.access_key)
    clean_environment.setenv("AWS_SECRET_ACCESS_KEY", s3_server.owner.secret_key)
    assert_store_works(settings)


def test_credentials_are_read_from_a_profile(
    s3_server: S3Server, clean_environment: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    owner = s3_server.owner
    (tmp_path / "credentials").write_text(
        f"[default]\naws_access_key_id = x\naws_secret_access_key = y\n"
        f"[backup]\naws_access_key_id = {owner.access_key}\naws_secret_access_key = {owner.secret_key}\n"
    )
    assert_store_works(s3_server.settings(s3_server.make_bucket(), profile="backup"))


def test_the_ca_is_read_from_ssl_cert_file(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store], clean_environment: Any
) -> None:
    clean_environment.setenv("SSL_CERT_FILE", str(s3_server.ca))
    make_s3_store(ca=None).put("a", b"1")
