"""Fixtures that give a store of any kind. A conftest imports those that its tests use."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.lab.conda import CondaUnavailable
from tests.lab.system import run_outside_lab
from tests.support.skips import NOT_RUN
from tests.support.stores.azurite import Azurite, AzuriteUnavailable, install_azurite, run_azurite
from tests.support.stores.s3_servers import S3_SERVERS, RunningS3Server, install_s3_servers

#: Takes the kind of store (``directory``, ``ceph``, ``azurite``, or one of ``S3_SERVERS``), and settings of a bucket.
MakeStore = Callable[..., SnapshotStore]


def store_kinds(*kinds: str) -> list[Any]:
    """Return the kinds of stores as test parameters; servers from conda-forge are extended, since Ceph is similar."""
    return [pytest.param(kind, marks=[pytest.mark.extended] if kind in S3_SERVERS else []) for kind in kinds]


@pytest.fixture(scope="package")
def azurite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Azurite]:
    """A running Azurite."""
    try:
        program = run_outside_lab(install_azurite)
    except AzuriteUnavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")
    with run_azurite(program, tmp_path_factory.mktemp("azurite")) as server:
        yield server


@pytest.fixture(scope="module")
def get_s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], RunningS3Server]]:
    """Returns one of ``S3_SERVERS`` by its name, and starts it the first time."""

    @cache
    def get(name: str) -> RunningS3Server:
        try:
            programs = run_outside_lab(install_s3_servers)
        except CondaUnavailable as error:
            pytest.skip(f"{NOT_RUN}{error}")
        return servers.enter_context(S3_SERVERS[name](programs, tmp_path_factory.mktemp(name)))

    with ExitStack() as servers:
        yield get


@pytest.fixture
def make_store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MakeStore]:
    """Creates empty stores, which are closed at the end."""

    def create(kind: str, **changes: Any) -> Any:
        if kind == "directory":
            return DirectoryStore("local", tmp_path / "backups", "prod-a")
        if kind == "azurite":
            return request.getfixturevalue("azurite").store()
        if kind == "ceph":
            ceph = request.getfixturevalue("s3_server")
            return ceph.store(ceph.make_bucket(lock="lock" in changes), **changes)
        return request.getfixturevalue("get_s3_server")(kind).store(**changes)

    with ExitStack() as stores:
        yield lambda kind, **changes: stores.enter_context(closing(create(kind, **changes)))
