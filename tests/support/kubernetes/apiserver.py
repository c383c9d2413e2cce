"""A Kubernetes API server on a cluster of ours.

It needs the program kube-apiserver in PATH. No package has it: `go build k8s.io/kubernetes/cmd/kube-apiserver` takes an
hour or less in a module that replaces the k8s.io modules at v0.0.0 by their releases.
"""

from __future__ import annotations

import json
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import pytest

from tests.support.etcd.loopback import CLI, LoopbackCluster
from tests.support.ports import free_port
from tests.support.skips import NOT_RUN

MAPS = "/api/v1/namespaces/default/configmaps"
#: What its clients log in with.
TOKEN = "secret"


@dataclass
class ApiServer:
    """A running API server, asked by a client that writes and one that watches."""

    url: str
    client: httpx.Client
    stop: threading.Event = field(default_factory=threading.Event)
    written: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    watched: list[str] = field(default_factory=list)
    longest: float = 0.0

    def create(self, name: str) -> None:
        """Create a ConfigMap."""
        self.client.post(MAPS, json={"metadata": {"name": name}}).raise_for_status()

    def names(self) -> set[str]:
        """All ConfigMaps as etcd has them, not the API server's cache."""
        return {
            config_map["metadata"]["name"] for config_map in self.client.get(MAPS).raise_for_status().json()["items"]
        }

    def write(self) -> None:
        """Create ConfigMaps until :attr:`stop` is set."""
        number = 0
        while not self.stop.is_set():
            name, began = f"n{number}", time.monotonic()
            number += 1
            try:
                self.create(name)
                self.written.append(name)
            except httpx.HTTPError as error:
                self.failed.append(f"{name}: {error}")
            self.longest = max(self.longest, time.monotonic() - began)
            time.sleep(0.02)

    def watch(self) -> None:
        """Record the names from one watch, without reconnecting, until the ConfigMap ``the-end`` appears."""
        with self.client.stream("GET", MAPS, params={"watch": "1"}, timeout=None) as answer:
            for line in answer.iter_lines():
                event = json.loads(line)
                self.watched.append(event["object"]["metadata"].get("name", event["type"]))
                if self.watched[-1] == "the-end":
                    return


@contextmanager
def api_server(members: LoopbackCluster, directory: Path) -> Iterator[ApiServer]:
    """An API server with the options that ``client-certificate`` prints."""
    program = shutil.which("kube-apiserver")
    if program is None:
        pytest.skip(f"{NOT_RUN}kube-apiserver is not in PATH")
    words = ("client-certificate", str(members.file), "kube-apiserver", "--for", "kubernetes", "--dir", str(directory))
    printed = subprocess.run([*CLI, *words], env=members.environment(), check=True, capture_output=True, text=True)
    options = [line.strip() for line in printed.stdout.splitlines() if line.startswith("  --")]
    assert len(options) == 4
    port = free_port()
    key, tokens = directory / "accounts.key", directory / "tokens.csv"
    tokens.write_text(f"{TOKEN},admin,1,system:masters\n")
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    argv = [program, *options, f"--secure-port={port}", "--bind-address=127.0.0.1", f"--cert-dir={directory}"]
    argv += ["--service-account-issuer=https://test", f"--service-account-signing-key-file={key}"]
    argv += [f"--service-account-key-file={key}", "--authorization-mode=AlwaysAllow", f"--token-auth-file={tokens}"]
    argv += ["--service-cluster-ip-range=10.0.0.0/24", "--disable-admission-plugins=ServiceAccount"]
    with (directory / "apiserver.log").open("wb") as log:
        server = subprocess.Popen(argv, stdout=log, stderr=log)
    try:
        trust, login = ssl.create_default_context(), {"authorization": f"Bearer {TOKEN}"}
        trust.check_hostname, trust.verify_mode = False, ssl.CERT_NONE
        with httpx.Client(base_url=f"https://127.0.0.1:{port}", verify=trust, timeout=10, headers=login) as client:
            api = ApiServer(f"https://127.0.0.1:{port}", client)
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
