"""Fixtures that give a real S3 server. A conftest imports those that its tests use."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tasks.data.snapshots.stores.s3 import S3Store
from tests.lab.system import run_outside_lab
from tests.support.s3.packages import S3Unavailable, ensure_ceph
from tests.support.s3.proxy import FaultProxy, fault_proxy
from tests.support.s3.server import S3Server
from tests.support.skips import NOT_RUN


def _run_s3_server() -> Iterator[S3Server]:
    try:
        run_outside_lab(ensure_ceph)
        server = S3Server()
        server.start()
    except S3Unavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")
    yield server
    server.stop()


@pytest.fixture(scope="module")
def running_s3() -> Iterator[S3Server]:
    """An S3 server for the tests of a module, in the network namespace of the test session."""
    yield from _run_s3_server()


@pytest.fixture(scope="package")
def shared_s3() -> Iterator[S3Server]:
    """The same for a package. Only for a conftest: imported by a test module, it would run until the session ends."""
    yield from _run_s3_server()


@pytest.fixture
def s3_server(shared_s3: S3Server) -> S3Server:
    """A real S3 server (radosgw) with TLS: its endpoints, CA and credentials, ``make_bucket()``, ``store()``."""
    shared_s3.limit_memory()
    return shared_s3


@pytest.fixture
def make_s3_store(s3_server: S3Server) -> Iterator[Callable[..., S3Store]]:
    """``make_s3_store(bucket=..., user=..., storage_class=...)``: stores that are closed at the end."""
    stores: list[S3Store] = []

    def make(bucket: str | None = None, **options: Any) -> S3Store:
        store = s3_server.store(bucket, **options)
        stores.append(store)
        return store

    yield make
    for store in stores:
        store.close()


@pytest.fixture
def s3_store(make_s3_store: Callable[..., S3Store]) -> S3Store:
    """A store in an empty bucket, over TLS."""
    return make_s3_store()


@pytest.fixture
def s3_proxy(s3_server: S3Server) -> Iterator[FaultProxy]:
    """A proxy in front of the server that injects the faults that a test adds."""
    with fault_proxy(s3_server.endpoint, s3_server.owner) as proxy:
        yield proxy


@pytest.fixture
def proxied_store(s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]) -> S3Store:
    """A store in an empty bucket, accessed through :func:`s3_proxy`."""
    return make_s3_store(endpoint=s3_proxy.endpoint, ca=None)
