"""Fixtures that start a real Prefect server. A conftest imports those that its tests use."""

from collections.abc import Iterator
from importlib.util import find_spec

import pytest

from deployments.server.process import SERVER_SETTINGS
from tests.lab.lab import Lab
from tests.support.prefect.server import IDLE, PrefectServer
from tests.support.skips import NOT_RUN


@pytest.fixture(scope="package")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrefectServer]:
    """A Prefect server for the tests of a package, with the settings of `etcd-flows serve`."""
    if find_spec("supervisor") is None:
        pytest.skip(f"{NOT_RUN}the extra [demo] is not installed")
    # No test here reads task runs, and recording them takes 40% of the server's CPU time.
    disabled_services = {"PREFECT_SERVER_SERVICES_TASK_RUN_RECORDER_ENABLED": "false"}
    running_server = PrefectServer(tmp_path_factory.mktemp("prefect"), **SERVER_SETTINGS, **disabled_services)
    try:
        running_server.wait_ready()
        yield running_server
    finally:
        running_server.stop()


@pytest.fixture(scope="module")
def prefect_server(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrefectServer]:
    """A Prefect server on loopback, in the lab's network namespace."""
    disabled_services = {f"PREFECT_SERVER_SERVICES_{service}_ENABLED": "false" for service in IDLE}
    server = PrefectServer(tmp_path_factory.mktemp("prefect"), **disabled_services)
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop()
