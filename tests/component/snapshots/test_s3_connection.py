"""The ways to reach a bucket that the cluster file offers, each tried on a real server."""

import os
import socket
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tasks.data.snapshots.stores.s3 import S3Store
from tests.support.s3.server import S3Server
from tests.support.snapshots import store_builder

CONNECTION_VARIANTS = ("plain HTTP", "virtual", "prefix")


def find_subdomains_of_localhost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Names of buckets become host names; RFC 6761 puts them all on this machine, not every resolver does."""
    real = socket.getaddrinfo

    def find(host: Any, *args: Any, **options: Any) -> Any:
        return real("127.0.0.1" if str(host).endswith("localhost") else host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", find)


@pytest.mark.parametrize("variant", CONNECTION_VARIANTS)
def test_the_store_works_over_plain_http_with_virtual_hosts_and_with_a_prefix(
    variant: str, s3_server: S3Server, make_s3_store: Callable[..., S3Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    find_subdomains_of_localhost(monkeypatch)
    http_settings: dict[str, Any] = {"endpoint": s3_server.endpoint, "ca": None}
    changes = {
        "plain HTTP": http_settings,
        "virtual": http_settings
        | {"endpoint": s3_server.endpoint.replace("127.0.0.1", "localhost"), "style": "virtual"},
        "prefix": {"prefix": "clusters/etcd/"},
    }[variant]
    bucket = s3_server.make_bucket()
    store = make_s3_store(bucket, **changes)
    data = os.urandom(9_000_000)
    store.put("manifests/a+b.json", b"{}", only_new=True)
    assert store_builder.upload(store, "data/x", data) == "checksum"
    assert b"".join(store.read("data/x", 17)) == data[17:]
    assert [entry.key for entry in store.list("")] == ["data/x", "manifests/a+b.json"]
    unfinished = store.upload("data/y")
    unfinished.write(data)
    assert store.sweep(datetime.now(UTC) + timedelta(minutes=1)) == ("upload of data/y",)
    unfinished.abort()
    start = "clusters/etcd/prod-a/" if variant == "prefix" else "prod-a/"
    object_keys = [item["Key"] for item in s3_server.client().list_objects_v2(Bucket=bucket)["Contents"]]
    assert object_keys == [f"{start}data/x", f"{start}manifests/a+b.json"]
    assert store.where == f"s3://{bucket}/{start.rstrip('/')}"
