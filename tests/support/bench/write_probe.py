"""A client that measures for how long a cluster accepts no writes."""

import ssl
import time
from http.client import HTTPSConnection
from itertools import pairwise
from threading import Event, Thread

from tests.lab.hosts import LabHost
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import ClusterCli
from tests.support.etcd.background_writer import put_key

#: Seconds between two writes to one member, and so the resolution of the measurement.
_PAUSE_SECONDS = 0.1
_REQUEST_SECONDS = 2.0


class WriteProbe:
    """Writes a key through each member during a ``with`` block, and after it until a write has succeeded."""

    def __init__(self, product: ClusterCli, hosts: list[LabHost]) -> None:
        self._tls = ssl.create_default_context(cafile=product.state_dir / "ca.crt")
        self._tls.load_cert_chain(product.state_dir / "client.crt", product.state_dir / "client.key")
        self._threads = [Thread(target=self._keep_writing, args=(host,), daemon=True) for host in hosts]
        self._has_ended = Event()
        self._started_at = 0.0
        self._write_times: list[float] = []
        self._first_write_by_host: dict[str, float] = {}

    def __enter__(self) -> WriteProbe:
        self._started_at = time.monotonic()
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, error_type: object, *_error: object) -> None:
        write_count = len(self._write_times)
        try:
            if error_type is None:
                wait_until("a member accepts a write", lambda: len(self._write_times) > write_count, 60)
        finally:
            self._has_ended.set()
            for thread in self._threads:
                thread.join()

    @property
    def longest_outage(self) -> float:
        """The most seconds in a row in which no member accepted a write, since the start of the block."""
        start, end = self._find_longest_outage()
        return end - start

    @property
    def seconds_until_restored(self) -> float:
        """Seconds from the start of the block until the first write after the longest outage."""
        return self._find_longest_outage()[1] - self._started_at

    @property
    def seconds_until_first_write(self) -> float:
        """Seconds from the start of the block until any member has accepted a write."""
        return min(self._write_times) - self._started_at

    @property
    def seconds_until_all_members_write(self) -> float:
        """Seconds from the start of the block until each member has accepted a write."""
        assert len(self._first_write_by_host) == len(self._threads), "a member has accepted no write"
        return max(self._first_write_by_host.values()) - self._started_at

    def _find_longest_outage(self) -> tuple[float, float]:
        times = sorted([self._started_at, *self._write_times])
        return max(pairwise(times), key=lambda pair: pair[1] - pair[0])

    def _keep_writing(self, host: LabHost) -> None:
        connection = HTTPSConnection(host.address, 2379, timeout=_REQUEST_SECONDS, context=self._tls)
        while not self._has_ended.wait(_PAUSE_SECONDS):
            if put_key(connection, "write-probe"):
                self._write_times.append(time.monotonic())
                self._first_write_by_host.setdefault(host.name, time.monotonic())
        connection.close()
