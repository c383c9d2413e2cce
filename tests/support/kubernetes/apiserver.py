"""A Kubernetes API server and its controllers on a test cluster. The programs come from conda-forge."""

import json
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.lab import kubernetes
from tests.lab.system import run_outside_lab, wait_until
from tests.support.etcd.loopback import CLI, LoopbackCluster
from tests.support.ports import free_port
from tests.support.skips import NOT_RUN

CONFIG_MAPS_PATH = "/api/v1/namespaces/default/configmaps"
#: The bearer token of the API server's clients.
TOKEN = "secret"
#: As in tests/e2e/test_kubeadm.py, so that it is downloaded only once.
VERSION = "1.34.3"


def kubernetes_program(name: str) -> Path:
    """Return the path of a program of Kubernetes; the test is not run if it can't be downloaded."""
    try:
        return run_outside_lab(lambda: kubernetes.install_release(VERSION)) / name
    except kubernetes.KubernetesUnavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")


@dataclass
class ApiServer:
    """A running API server, with a client that writes and one that watches."""

    url: str
    client: httpx.Client
    directory: Path  # with its keys, its log and a kubeconfig
    stop: threading.Event = field(default_factory=threading.Event)
    written: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    watched: list[str] = field(default_factory=list)
    longest: float = 0.0

    @property
    def kubeconfig(self) -> Path:
        """The file with which programs log in as an administrator."""
        return self.directory / "kubeconfig"

    def kubectl(self, *words: str, stdin: str = "") -> str:
        """Run kubectl, and return its output."""
        argv: list[str | Path] = [kubernetes_program("kubectl"), f"--kubeconfig={self.kubeconfig}", *words]
        environ = {"HOME": str(self.directory)}
        result = subprocess.run(argv, input=stdin, env=environ, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def list_objects(self, namespace: str = "") -> list[dict[str, Any]]:
        """Return all objects of a namespace or of the cluster, each in the preferred version of its group."""
        groups = self.client.get("/apis").raise_for_status().json()["groups"]
        objects = []
        for version in ("v1", *(group["preferredVersion"]["groupVersion"] for group in groups)):
            base = "/api/v1" if version == "v1" else f"/apis/{version}"
            for resource in self.client.get(base).raise_for_status().json()["resources"]:
                if "watch" not in resource["verbs"] or (namespace and not resource["namespaced"]):
                    continue
                path = (
                    f"{base}/namespaces/{namespace}/{resource['name']}" if namespace else f"{base}/{resource['name']}"
                )
                items = self.client.get(path).raise_for_status().json()["items"]
                objects += [{**item, "apiVersion": version, "kind": resource["kind"]} for item in items]
        return objects

    def create(self, name: str) -> None:
        """Create a ConfigMap."""
        self.client.post(CONFIG_MAPS_PATH, json={"metadata": {"name": name}}).raise_for_status()

    def names(self) -> set[str]:
        """Return the names of all ConfigMaps, read from etcd instead of the API server's cache."""
        return {
            config_map["metadata"]["name"]
            for config_map in self.client.get(CONFIG_MAPS_PATH).raise_for_status().json()["items"]
        }

    def write(self) -> None:
        """Create ConfigMaps until :attr:`stop` is set."""
        number = 0
        while not self.stop.is_set():
            name, started = f"n{number}", time.monotonic()
            number += 1
            try:
                self.create(name)
                self.written.append(name)
            except httpx.HTTPError as error:
                self.failed.append(f"{name}: {error}")
            self.longest = max(self.longest, time.monotonic() - started)
            time.sleep(0.02)

    def watch(self) -> None:
        """Record the names from one watch, without reconnecting, until the ConfigMap ``the-end`` appears."""
        with self.client.stream("GET", CONFIG_MAPS_PATH, params={"watch": "1"}, timeout=None) as answer:
            for line in answer.iter_lines():
                event = json.loads(line)
                self.watched.append(event["object"]["metadata"].get("name", event["type"]))
                if self.watched[-1] == "the-end":
                    return


@contextmanager
def api_server(members: LoopbackCluster, directory: Path) -> Iterator[ApiServer]:
    """Run an API server during the block, with the options that ``client-certificate`` prints."""
    words = ("client-certificate", str(members.file), "kube-apiserver", "--for", "kubernetes", "--dir", str(directory))
    result = subprocess.run([*CLI, *words], env=members.environment(), check=True, capture_output=True, text=True)
    options = [line.strip() for line in result.stdout.splitlines() if line.startswith("  --")]
    assert len(options) == 4
    with run_api_server(options, directory) as api:
        yield api


@contextmanager
def run_api_server(options: Sequence[str], directory: Path) -> Iterator[ApiServer]:
    """Run an API server during the block; ``options`` connect it to etcd."""
    program = kubernetes_program("kube-apiserver")
    port = free_port()
    key, tokens = directory / "accounts.key", directory / "tokens.csv"
    tokens.write_text(f"{TOKEN},admin,1,system:masters\n")
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    argv: list[str | Path] = [
        program,
        *options,
        f"--secure-port={port}",
        "--bind-address=127.0.0.1",
        f"--cert-dir={directory}",
    ]
    argv += ["--service-account-issuer=https://test", f"--service-account-signing-key-file={key}"]
    argv += [f"--service-account-key-file={key}", "--authorization-mode=AlwaysAllow", f"--token-auth-file={tokens}"]
    argv += ["--service-cluster-ip-range=10.0.0.0/24,fd00::/112", "--disable-admission-plugins=ServiceAccount"]
    argv += ["--advertise-address=192.0.2.1"]  # unused, but the default would need a default route, which the lab lacks
    with (directory / "apiserver.log").open("wb") as log:
        server = subprocess.Popen(argv, stdout=log, stderr=log)
    try:
        trust, login = ssl.create_default_context(), {"authorization": f"Bearer {TOKEN}"}
        trust.check_hostname, trust.verify_mode = False, ssl.CERT_NONE
        with httpx.Client(base_url=f"https://127.0.0.1:{port}", verify=trust, timeout=10, headers=login) as client:
            api = ApiServer(f"https://127.0.0.1:{port}", client, directory)
            _write_kubeconfig(api)
            for _ in range(600):
                assert server.poll() is None, (directory / "apiserver.log").read_text()[-3000:]
                try:
                    if client.get("/api/v1/namespaces/default").is_success:
                        break
                except httpx.HTTPError:
                    pass
                time.sleep(0.2)
            yield api
            assert server.poll() is None, "the API server has ended"
    finally:
        server.kill()
        server.wait()


def _write_kubeconfig(api: ApiServer) -> None:
    config = {
        "clusters": [{"name": "test", "cluster": {"server": api.url, "insecure-skip-tls-verify": True}}],
        "users": [{"name": "test", "user": {"token": TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    api.kubeconfig.write_text(json.dumps(config))


@contextmanager
def controller_manager(api: ApiServer) -> Iterator[None]:
    """Run all controllers during the block. There is neither a scheduler nor a node, so Pods stay pending."""
    argv: list[str | Path] = [kubernetes_program("kube-controller-manager"), f"--kubeconfig={api.kubeconfig}"]
    argv += ["--leader-elect=false", "--secure-port=0", "--kube-api-qps=200", "--kube-api-burst=400"]
    argv += [f"--service-account-private-key-file={api.directory / 'accounts.key'}"]
    argv += [f"--flex-volume-plugin-dir={api.directory / 'plugins'}"]
    with (api.directory / "controllers.log").open("ab") as log:
        process = subprocess.Popen(argv, stdout=log, stderr=log)
    try:
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        wait_until("the controllers work", lambda: api.client.get(account).is_success, 120)
        yield
        assert process.poll() is None, "kube-controller-manager has ended"
    finally:
        process.kill()
        process.wait()
