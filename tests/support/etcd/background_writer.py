"""A client that writes continuously while a flow works on the cluster."""

import json
import ssl
import time
from base64 import b64encode
from http.client import OK, HTTPException, HTTPSConnection
from threading import Event, Thread
from typing import Any

from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import ClusterCli, etcdctl


def put_key(connection: HTTPSConnection, key: str) -> bool:
    """Write a key, and return whether that was acknowledged."""
    return send_request(connection, "kv/put", encode_fields(key=key, value="x")) is not None


def encode_fields(**fields: str) -> dict[str, str]:
    """Encode keys and values for etcd's HTTP gateway."""
    return {name: b64encode(text.encode()).decode() for name, text in fields.items()}


def send_request(connection: HTTPSConnection, method: str, body: object) -> dict[str, Any] | None:
    """Send a request such as ``kv/txn``, and return the response; None if it has failed. The next one reconnects."""
    try:
        connection.request("POST", f"/v3/{method}", json.dumps(body))
        response = connection.getresponse()
        content = response.read()
    except OSError, HTTPException:
        connection.close()
        return None
    return json.loads(content) if response.status == OK else None


class BackgroundWriter(Thread):
    """Writes keys during a ``with`` block, each through the first host that accepts it.

    At the end it asserts that no write failed on all hosts twice, and that all keys are stored.

    Args:
        hosts: The members to write to; may be changed at any time.
    """

    def __init__(self, product: ClusterCli, hosts: list[LabHost]) -> None:
        super().__init__(daemon=True)
        self.hosts, self.ended = hosts, Event()
        self.written, self.most_rounds, self.longest = 0, 0, 0.0
        self.trust = ssl.create_default_context(cafile=product.state_dir / "ca.crt")
        self.trust.load_cert_chain(product.state_dir / "client.crt", product.state_dir / "client.key")
        self._connections: dict[str, HTTPSConnection] = {}  # by address; a TLS handshake costs more than a write

    def run(self) -> None:
        while not self.ended.is_set():
            rounds, started = 1, time.monotonic()
            while not any(self._put(host) for host in self.hosts):
                rounds += 1
                time.sleep(0.1)
            self.written += 1
            self.most_rounds = max(self.most_rounds, rounds)
            self.longest = max(self.longest, time.monotonic() - started)
            time.sleep(0.05)
        for connection in self._connections.values():
            connection.close()

    def _put(self, host: LabHost) -> bool:
        if host.address not in self._connections:
            self._connections[host.address] = HTTPSConnection(host.address, 2379, timeout=5, context=self.trust)
        return put_key(self._connections[host.address], f"stream/{self.written}")

    def __enter__(self) -> BackgroundWriter:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.ended.set()
        self.join(60)
        if error[0] is None:
            print(f"{self.written} keys written; the longest write took {self.longest:.2f} s")
            assert self.written > 20, "it hardly wrote"
            assert self.most_rounds <= 2, "a write failed more than once"
            count = etcdctl(self.hosts[-1], "get stream/ --prefix --count-only -w fields")
            assert f'"Count" : {self.written}\n' in count
            etcdctl(self.hosts[-1], "del stream/ --prefix")
