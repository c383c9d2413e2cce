"""A client like Kubernetes: it writes, uses leases and compacts. It notes states that backups have to restore."""

import random
import ssl
import time
from base64 import b64decode
from dataclasses import dataclass
from http.client import HTTPSConnection
from threading import Event, Lock, Thread
from typing import Any

from tasks.base.config.cluster import Cluster
from tests.support.etcd.background_writer import encode_fields, send_request

#: As the API server's default: each compaction removes what is older than the previous one.
COMPACTION_SECONDS = 300
#: A moment is noted after this many requests, a tenth of a second apart.
_WRITES_PER_MOMENT = 170
#: Seconds without a write around a moment; more than the stated accuracy of times.
_QUIET_SECONDS = 2.0
_KEY_COUNT = 200


@dataclass(frozen=True)
class Moment:
    """What a cluster has served at a Unix time: each key with its value and the revision of its last change."""

    cluster: str
    time: float
    revision: int
    keys: dict[bytes, tuple[bytes, int]]


class RecordedWriter(Thread):
    """Writes to a cluster during a ``with`` block.

    Attributes:
        cluster_id: etcd's, from the last response; a restore changes it.
    """

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        super().__init__(daemon=True)
        self.moments: list[Moment] = []
        self.cluster_id = ""
        self._cluster, self._rng = cluster, rng
        self._revision = 0
        self._ended, self._request_lock = Event(), Lock()
        state_dir = cluster.pki.state_dir
        trust = ssl.create_default_context(cafile=state_dir / "ca.crt")
        trust.load_cert_chain(state_dir / "client.crt", state_dir / "client.key")
        self._connections = [
            HTTPSConnection(host.address, host.client_port, timeout=5, context=trust) for host in cluster.hosts
        ]

    def __enter__(self) -> RecordedWriter:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._ended.set()
        self.join(60)
        for connection in self._connections:
            connection.close()

    def run(self) -> None:
        compacted_at, revision_at_compaction, write_count = time.monotonic(), 0, 0
        while not self._ended.wait(0.1):
            write_count = write_count + 1 if self._write() else 0
            if write_count == _WRITES_PER_MOMENT:
                self._note_moment()
                write_count = 0
            if time.monotonic() - compacted_at > COMPACTION_SECONDS:
                self._send("kv/compaction", {"revision": revision_at_compaction})
                compacted_at, revision_at_compaction = time.monotonic(), self._revision

    def compact_everything(self) -> None:
        """Make the cluster forget all changes but those of about the last two seconds."""
        assert self._send("kv/compaction", {"revision": self._revision - 20})

    def _write(self) -> bool:
        """Make a random change, and return whether it was acknowledged."""
        put, other_put = (
            encode_fields(key=f"/key/{number}", value=self._rng.randbytes(200).hex())
            for number in self._rng.sample(range(_KEY_COUNT), 2)
        )
        (kind,) = self._rng.choices(["put", "delete", "transaction", "lease"], weights=[80, 10, 8, 2])
        if kind == "delete":
            return bool(self._send("kv/deleterange", {"key": put["key"]}))
        if kind == "transaction":
            return bool(self._send("kv/txn", {"success": [{"requestPut": put}, {"requestPut": other_put}]}))
        if kind == "lease" and (lease := self._send("lease/grant", {"TTL": self._rng.randint(5, 60)})):
            put["lease"] = lease["ID"]
        return bool(self._send("kv/put", put))

    def _note_moment(self) -> None:
        """Read all keys twice. Unless a lease has expired in between, that is the state of the time in between."""
        all_keys = encode_fields(key="/", range_end="0")
        first_response = self._send("kv/range", all_keys)
        first_revision, began = self._revision, time.time()
        time.sleep(_QUIET_SECONDS)
        if first_response and self._send("kv/range", all_keys) and self._revision == first_revision:
            keys = {
                b64decode(item["key"]): (b64decode(item["value"]), int(item["mod_revision"]))
                for item in first_response.get("kvs", [])
            }
            self.moments.append(Moment(self._cluster.name, began + _QUIET_SECONDS / 2, first_revision, keys))

    def _send(self, method: str, body: object) -> dict[str, Any] | None:
        """Send a request to the first member that accepts it; None if none does."""
        with self._request_lock:
            for connection in self._connections:
                if response := send_request(connection, method, body):
                    self.cluster_id = response["header"]["cluster_id"]
                    self._revision = int(response["header"]["revision"])
                    return response
        return None
