"""A client like Kubernetes: it writes, uses leases and compacts. It records which writes were acknowledged."""

import contextlib
import http.client
import ssl
import time
from threading import Event, Thread

from tests.lab.system import LabError, wait_until
from tests.support.etcd.background_writer import encode_fields, send_request
from tests.support.robustness.observations import LEASED_PREFIX, MARKER_PREFIX, Write, WriteTimes, get_change
from tests.support.robustness.site import Site, has_started

_PAUSE_SECONDS = 0.2
_REQUEST_SECONDS = 2.0
#: Enough for etcd to elect a leader.
_ELECTION_SECONDS = 3.0
#: Kubernetes has five minutes. With this, compactions fall between the events of a history, and into its flows.
_COMPACTION_SECONDS = 4.0
_COMPACTION_KEY = "compact_rev_key"
#: The TTL in seconds of the lease that a write gets, by its number modulo 20. The first kind expires during a history,
#: like the leases of API servers; the second is dropped even from fresh data; only the third is restored by default.
_LEASE_TTLS = {1: 5, 6: 1500, 11: 5, 16: 86400}


class RecordingClient:
    """Creates, overwrites or deletes a key through each member five times a second, during a ``with`` block.

    Each member has its own connection, so that both halves of a split cluster get writes. Every fifth write also
    creates a key with a new lease.

    Args:
        compacts: Whether it compacts the history periodically.
    """

    def __init__(self, site: Site, *, compacts: bool) -> None:
        self._site = site
        self._writes_by_host: dict[str, dict[Write, WriteTimes]] = {name: {} for name in site.addresses}
        self._has_ended = Event()
        self._threads = [Thread(target=self._keep_writing, args=(name,), daemon=True) for name in site.addresses]
        if compacts:
            self._threads += [
                Thread(target=self._keep_compacting, args=(name,), daemon=True) for name in site.addresses
            ]
        pki = site.client_pki_dir
        self._tls = ssl.create_default_context(cafile=pki / "ca.crt")
        self._tls.load_cert_chain(pki / "client.crt", pki / "client.key")

    def __enter__(self) -> RecordingClient:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._has_ended.set()
        for thread in self._threads:
            thread.join()

    @property
    def acknowledged(self) -> dict[Write, WriteTimes]:
        """The writes that were acknowledged so far."""
        return {write: times for writes in self._writes_by_host.values() for write, times in writes.copy().items()}

    def wait_for_writes(self) -> None:
        """Wait until each running member has acknowledged more writes, or until an election would have ended."""
        goals = {host.name: len(self._writes_by_host[host.name]) + 2 for host in self._site.hosts if has_started(host)}

        def have_all_written() -> bool:
            return all(len(self._writes_by_host[name]) >= goal for name, goal in goals.items())

        with contextlib.suppress(LabError):
            wait_until("all members accept writes", have_all_written, _ELECTION_SECONDS)

    def _keep_writing(self, name: str) -> None:
        connection = self._connect(name)
        number = 0
        while not self._has_ended.wait(_PAUSE_SECONDS):
            number += 1
            write, sent = f"{name}/{number:06d}", time.monotonic() - self._site.started
            if _send_write(connection, write, _LEASE_TTLS.get(number % 20)):
                self._writes_by_host[name][write] = WriteTimes(sent, time.monotonic() - self._site.started)
            else:
                connection.close()
                connection = self._connect(name)
        connection.close()

    def _keep_compacting(self, name: str) -> None:
        """Compact up to the revision of one interval ago, as kube-apiserver does (etcd3/compact.go).

        Of the threads whose members are one cluster, only the one that increases the version of a key does it.
        """
        version, previous_revision = 0, 0
        while not self._has_ended.is_set():
            with contextlib.closing(self._connect(name)) as connection:
                if response := send_request(connection, "kv/txn", _build_compaction_claim(version, previous_revision)):
                    if response.get("succeeded") and previous_revision:
                        send_request(connection, "kv/compaction", {"revision": previous_revision})
                    records = response["responses"][-1]["response_range"].get("kvs", [])
                    version = int(records[0]["version"]) if records else 0
                    previous_revision = int(response["header"]["revision"])
            self._has_ended.wait(_COMPACTION_SECONDS)

    def _connect(self, name: str) -> http.client.HTTPSConnection:
        address = self._site.addresses[name]
        return http.client.HTTPSConnection(address, 2379, timeout=_REQUEST_SECONDS, context=self._tls)


def _send_write(connection: http.client.HTTPSConnection, write: Write, lease_ttl: int | None) -> bool:
    """Send a write as one transaction, and return whether it was acknowledged."""
    requests: list[object] = [{"request_put": encode_fields(key=MARKER_PREFIX + write)}, _build_change(write)]
    if lease_ttl:
        lease = send_request(connection, "lease/grant", {"TTL": lease_ttl})
        if lease is None:
            return False
        leased_key = encode_fields(key=f"{LEASED_PREFIX}{lease_ttl}/{write}")
        requests.append({"request_put": leased_key | {"lease": lease["ID"]}})
    return send_request(connection, "kv/txn", {"success": requests}) is not None


def _build_change(write: Write) -> dict[str, object]:
    key, value = get_change(write)
    if value is None:
        return {"request_delete_range": encode_fields(key=key)}
    return {"request_put": encode_fields(key=key, value=value)}


def _build_compaction_claim(version: int, revision: int) -> dict[str, object]:
    """The transaction that succeeds if no other thread has compacted since it saw this version of the key."""
    key = encode_fields(key=_COMPACTION_KEY)
    return {
        "compare": [key | {"target": "VERSION", "version": str(version)}],
        "success": [{"request_put": key | encode_fields(value=str(revision))}, {"request_range": key}],
        "failure": [{"request_range": key}],
    }
