"""A real API server on an etcd member of its own, and the commands of etcd-flows for that member."""

import json
import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.lab.system import wait_until
from tests.support.cli.outputs import invoke
from tests.support.etcd.members import raw_client
from tests.support.keys.seeded_cluster import SeededCluster, create_seeded_cluster
from tests.support.kubernetes.apiserver import ApiServer, run_api_server
from tests.support.snapshots.backup_runner import client_tls_files

#: What the API server logs if Services and the records of its allocators differ (its repair controllers).
_ALLOCATOR_COMPLAINT = re.compile(r"assigned to (?:multiple|other)|is not allocated|leaked|wrong reference|not within")
_MISSING_IP_ADDRESS = re.compile(r"ClusterIP \[IPv.\]: (?P<address>\S+) for Service (?P<service>\S+) is not allocated")


@dataclass
class KubernetesCluster:
    """The member, and the API server with the options that it was started with."""

    etcd: SeededCluster
    api: ApiServer
    options: Sequence[str]

    def read_revision(self) -> int:
        """Return etcd's current revision."""
        with self.etcd.client() as client:
            return client.newest_revision()

    def restore_keys(self, *words: str) -> tuple[int, dict[str, Any]]:
        """Run restore-keys; returns the exit code and the JSON document."""
        result = invoke(["restore-keys", str(self.etcd.file), *words, "--json"])
        assert result.stdout, (result.output, result.exc_info)
        return result.exit_code, json.loads(result.stdout)

    def plan(self, *words: str) -> str:
        """Create a plan that has to be accepted, and return its digest."""
        exit_code, report = self.restore_keys(*words)
        assert exit_code == 0, str(report)
        return str(report["plan"])

    def apply(self, digest: str) -> tuple[int, dict[str, Any]]:
        """Apply a plan; returns the same as :meth:`restore_keys`."""
        return self.restore_keys("--apply", digest, "--confirm", "prod-a")

    def find_allocator_complaints(self) -> list[str]:
        """Return what Kubernetes has reported about node ports and cluster IPs.

        An API server compares Services and reservations when it starts, then every three minutes: so another one is
        started.
        """
        directory = Path(tempfile.mkdtemp(dir=self.api.directory))
        with run_api_server(self.options, directory) as second:
            check = "/readyz/poststarthook/start-service-ip-repair-controllers"
            wait_until("the allocations are compared", lambda: second.client.get(check).is_success, 60)
        first_log, second_log = ((path / "apiserver.log").read_text() for path in (self.api.directory, directory))
        # A value is reserved before its Service is written, so the first one may look in between. If the value stays
        # without a Service, the second one reports it.
        lines = [*(line for line in first_log.splitlines() if "may have leaked" not in line), *second_log.splitlines()]
        complaints = [line for line in lines if _ALLOCATOR_COMPLAINT.search(line)]
        return [line for line in complaints if not self._is_refuted(line)]

    def _is_refuted(self, complaint: str) -> bool:
        """Whether an IPAddress is reported as missing although etcd had it before its Service.

        The API server compares two caches, and that of Services may be ahead. An IPAddress that it has repaired is
        younger than its Service.
        """
        match = _MISSING_IP_ADDRESS.search(complaint)
        if match is None:
            return False
        keys = [f"/registry/ipaddresses/{match['address']}", f"/registry/services/specs/{match['service']}"]
        with self.etcd.client() as client:
            ip_address, service = client.read([key.encode() for key in keys])
        if ip_address is None or service is None:
            return False
        return ip_address.create_revision < service.create_revision


def list_etcd_options(etcd: SeededCluster) -> list[str]:
    """Return the options with which an API server uses this member, and never compacts it."""
    files = client_tls_files(etcd.member)
    options = [f"--etcd-servers={etcd.member.host.client_url}", "--etcd-compaction-interval=0"]
    return [*options, f"--etcd-cafile={files.ca}", f"--etcd-certfile={files.cert}", f"--etcd-keyfile={files.key}"]


@contextmanager
def run_kubernetes(directory: Path, etcd_release_dir: Path, *options: str) -> Iterator[KubernetesCluster]:
    """Run an empty member and an API server with these further options during the block."""
    for name in ("etcd", "api"):
        (directory / name).mkdir()
    etcd = create_seeded_cluster(directory / "etcd", etcd_release_dir)
    try:
        with etcd.client() as client:
            raw_client(client).delete_prefix("/")
        all_options = [*list_etcd_options(etcd), *options]
        with run_api_server(all_options, directory / "api") as api:
            yield KubernetesCluster(etcd, api, all_options)
    finally:
        etcd.member.stop()
