"""The fixture that gives end-to-end tests and benchmarks the command line."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import ClusterCli

MakeProduct = Callable[[], ClusterCli]


@pytest.fixture(scope="package")
def make_product(lab: Lab, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MakeProduct]:
    """``make_product()``: an operator with an empty home directory, whose commands run without a Prefect server.

    The hosts are stopped after the last of these tests, because even idle hosts use CPU time.
    """
    cache = tmp_path_factory.mktemp("cache")

    def make() -> ClusterCli:
        home = tmp_path_factory.mktemp("operator")
        return ClusterCli(lab, home, etcd_release_dir, cache, {"PREFECT_HOME": str(home / "prefect")})

    yield make
    lab.boot_fresh_hosts(0)
