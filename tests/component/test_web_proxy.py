"""With a web proxy in the worker's environment, downloads and stores use it, and nothing else does."""

import json
import os
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from deployments.server.api import PrefectApi
from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tasks.base.proxy import PROXY_VARIABLES, exempt_from_proxy
from tasks.operations.monitoring.prometheus import render_prometheus_files
from tests.lab import releases
from tests.lab.system import wait_until
from tests.support.cli.checks import has_no_error
from tests.support.cli.cluster_cli import ROOT
from tests.support.config.cluster_files import load_cluster_text
from tests.support.etcd.loopback import CLI
from tests.support.existing_clusters.secured_etcd import SecuredEtcd, run_secured_etcd
from tests.support.monitoring.servers import run_prometheus
from tests.support.ports import free_port
from tests.support.prefect.scripted_api import scripted_api

pytestmark = pytest.mark.component

#: On loopback, but not by a name for which Go makes an exception. Linux connects to this machine for it.
ANY_ADDRESS = "0.0.0.0"


@dataclass
class WebProxy:
    """A proxy that refuses every request, and records its first line."""

    url: str
    requests: list[str]

    @property
    def variables(self) -> dict[str, str]:
        return dict.fromkeys(PROXY_VARIABLES, self.url)


@pytest.fixture
def proxy() -> Iterator[WebProxy]:
    requests: list[str] = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            requests.append(self.rfile.readline().decode())
            while self.rfile.readline().strip():
                pass
            self.wfile.write(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield WebProxy(f"http://127.0.0.1:{server.server_address[1]}", requests)
        server.shutdown()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredEtcd]:
    with run_secured_etcd(tmp_path_factory.mktemp("etcd"), DEFAULT_ETCD_VERSION, "http") as member:
        yield member


def start(directory: Path, proxy: WebProxy, command: str, **settings: Any) -> subprocess.Popen[bytes]:
    """Write a cluster file with these settings, and start a command with the proxy's variables."""
    (directory / "k.yaml").write_text(yaml.safe_dump({"name": "k", **settings}))
    environ = {"HOME": str(directory), "PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "KEY": "c2VjcmV0"}
    return subprocess.Popen([*CLI, *command.split()], cwd=directory, env=environ | proxy.variables)


def test_members_and_temporary_members_are_reached_directly(
    tmp_path: Path, proxy: WebProxy, etcd: SecuredEtcd, capfd: pytest.CaptureFixture[str]
) -> None:
    mirror = releases.ensure_mirror([DEFAULT_ETCD_VERSION])
    (tmp_path / "backups").mkdir()
    settings = {
        "endpoints": [etcd.variables["ETCDCTL_ENDPOINTS"]],
        "etcd": {"release": {"source": str(mirror)}},
        "snapshots": {"stores": [{"name": "local", "directory": "backups"}]},
    }
    etcd.etcdctl("put", "key", "value")
    other_name = etcd.variables["ETCDCTL_ENDPOINTS"].replace("127.0.0.1", ANY_ADDRESS)
    etcdctl = f"etcdctl k -- --endpoints={other_name} get key"
    for command in ("snapshot-backup k", "restore-drill k", etcdctl):
        assert (start(tmp_path, proxy, command, **settings).wait(120), proxy.requests) == (0, [])
    capfd.readouterr()
    start(tmp_path, proxy, "check-cluster k --json", **settings).wait(120)
    assert proxy.requests == []
    assert has_no_error(json.loads(capfd.readouterr().out))


@pytest.mark.parametrize("kind", ["download", "s3", "azure"])
def test_downloads_and_stores_use_it(tmp_path: Path, proxy: WebProxy, etcd: SecuredEtcd, kind: str) -> None:
    server = f"127.0.0.1:{free_port()}"
    url = f"https://{server}"
    stores = {
        "s3": {"bucket": "backups", "region": "us-east-1", "access_key": "env:KEY", "secret_key": "env:KEY"},
        "azure": {"account": "acme", "container": "backups", "account_key": "env:KEY"},
    }
    command, settings = "etcdctl k -- version", dict[str, Any](etcd={"release": {"source": url}})
    if kind in stores:
        command = "snapshots list k"
        settings = {"snapshots": {"stores": [{"name": "remote", kind: {**stores[kind], "endpoint": url}}]}}
    with start(tmp_path, proxy, command, endpoints=[etcd.variables["ETCDCTL_ENDPOINTS"]], **settings) as process:
        try:
            wait_until("the proxy has a request", lambda: any(server in request for request in proxy.requests), 60)
        finally:
            process.kill()  # it would try again for a while


def test_prefects_clients_reach_a_server_on_loopback_directly(tmp_path: Path, proxy: WebProxy) -> None:
    code = (
        "from deployments.server.api import configure_prefect_client; configure_prefect_client()\n"
        "from prefect import get_client; get_client(sync_client=True).hello().raise_for_status()"
    )
    with scripted_api({"GET /": (200, "hello")}) as url:
        environ = {"HOME": str(tmp_path), "PREFECT_API_URL": url, "NO_PROXY": "store.example.com", **proxy.variables}
        subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=environ, check=True, timeout=120)
    assert proxy.requests == []


@pytest.fixture
def environ(monkeypatch: pytest.MonkeyPatch, proxy: WebProxy) -> dict[str, str]:
    """The whole environment of this process: the proxy's variables."""
    variables = proxy.variables
    monkeypatch.setattr(os, "environ", variables)
    return variables


@pytest.mark.parametrize(
    "exceptions", [{}, {"NO_PROXY": "a.example"}, {"no_proxy": "a.example", "NO_PROXY": "b.example"}, {"no_proxy": ""}]
)
def test_only_that_server_is_added_to_the_exceptions(
    proxy: WebProxy, environ: dict[str, str], exceptions: dict[str, str]
) -> None:
    environ |= exceptions
    with scripted_api({"GET /": (200, True)}) as url:
        assert PrefectApi(url).probe_problem(10) == ""
        exempt_from_proxy("http://[::1]:4200/api")
        assert httpx.get(f"{url}/health").status_code == 200
        assert httpx.get(f"http://127.0.0.1:{free_port()}").status_code == 403
        assert all(environ[name].startswith(value) for name, value in exceptions.items())
    assert len(proxy.requests) == 1


@pytest.mark.parametrize("variables", [{"NO_PROXY": "10.0.0.0/8,fd00::/8"}, {"all_proxy": "socks://127.0.0.1:1"}])
def test_a_variable_that_prefects_client_can_not_read_is_not_blamed_on_the_server(
    environ: dict[str, str], variables: dict[str, str]
) -> None:
    environ |= variables
    with scripted_api({"GET /": (200, True)}) as url:
        assert "can't read the proxy variables" in PrefectApi(url).probe_problem(10)


def test_prometheus_scrapes_directly(
    tmp_path: Path, proxy: WebProxy, etcd: SecuredEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = load_cluster_text(f"name: k\nendpoints: [{etcd.variables['ETCDCTL_ENDPOINTS']}]\nmonitoring: {{}}\n")
    for name, text in render_prometheus_files(cluster).items():
        (tmp_path / name).write_text(text.replace("127.0.0.1", ANY_ADDRESS))
    for name, value in (proxy.variables | {"no_proxy": "127.0.0.1"}).items():  # for the queries below
        monkeypatch.setenv(name, value)
    config = "global: {scrape_interval: 1s}\nscrape_config_files: ['*.scrape.yml']\n"
    with run_prometheus(tmp_path, config) as prometheus:
        prometheus.wait_until(lambda: bool(prometheus.query("up == 1")))
    assert proxy.requests == []
