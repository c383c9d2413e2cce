"""A cluster on lab hosts with a snapshot and later writes, and what must be true after a restore."""

import json
from dataclasses import dataclass
from pathlib import Path

from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import (
    CliResult,
    ClusterCli,
    assert_healthy,
    assert_member_is_clean,
    cluster_id,
    etcdctl,
    read_timeline,
)

#: The keys when the snapshot is taken, and after the later writes.
BEFORE = {"kept": "before", "doomed": "1"} | {f"filler/{n}": str(n) for n in range(20)}
AFTER = {"kept": "after", "later": "1"} | {f"filler/{n}": str(n) for n in range(20)}


@dataclass
class RestoreScenario:
    """A cluster, a snapshot of it in a file, and later writes.

    Args:
        file: The snapshot on the operator's machine, made with plain etcdctl.
    """

    product: ClusterCli
    hosts: list[LabHost]
    file: Path

    @property
    def arguments(self) -> tuple[str, ...]:
        """The arguments for a confirmed ``disaster-restore`` of the file."""
        return ("--file", str(self.file), "--confirm", "prod-a", "--again")

    def restore(self, *words: str, code: int = 0, **options: object) -> CliResult:
        """Run ``disaster-restore --file``, and assert the exit code."""
        result = self.product.run("disaster-restore", *self.arguments, *words, **options)  # type: ignore[arg-type]
        assert result.code == code, result.output
        return result

    def write_later_changes(self) -> None:
        """Make the changes that a restore undoes: change a value, add a key, delete a key."""
        etcdctl(self.hosts[0], "put kept after")
        etcdctl(self.hosts[0], "put later 1")
        etcdctl(self.hosts[0], "del doomed")


def read_revision(host: LabHost) -> int:
    """Return the member's newest revision."""
    (status,) = json.loads(etcdctl(host, "endpoint status -w json"))
    return int(status["Status"]["header"]["revision"])


def read_all_keys(host: LabHost) -> dict[str, str]:
    """Return the member's keys and values, except the key ``probe`` that health checks write."""
    lines = iter(etcdctl(host, "get '' --prefix").splitlines())
    return {key: value for key, value in zip(lines, lines, strict=True) if key != "probe"}


def read_hashes(hosts: list[LabHost]) -> set[int]:
    """Return the hash of each member's data, at the newest revision that all members have."""
    at = min(map(read_revision, hosts))
    responses = [json.loads(etcdctl(host, f"endpoint hashkv --rev {at} -w json")) for host in hosts]
    return {response[0]["HashKV"]["hash"] for response in responses}


def fetch_snapshot(host: LabHost, directory: Path) -> Path:
    """Take a snapshot of a member with etcdctl, and copy it to the operator's machine."""
    host.exec("rm -f /root/snap.db; etcdctl snapshot save /root/snap.db")
    file = directory / "snap.db"
    file.write_bytes((host.root / "root/snap.db").read_bytes())
    return file


def prepare_scenario(product: ClusterCli, hosts: list[LabHost], **keys: object) -> RestoreScenario:
    """Bootstrap the hosts, write :data:`BEFORE`, take a snapshot with etcdctl, then write :data:`AFTER`."""
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings, **keys)  # type: ignore[arg-type]
    product.bootstrap()
    hosts[0].exec(
        "etcdctl put kept before; etcdctl put doomed 1; for i in $(seq 0 19); do etcdctl put filler/$i $i; done"
    )
    scenario = RestoreScenario(product, hosts, fetch_snapshot(hosts[0], product.directory))
    scenario.write_later_changes()
    return scenario


def assert_one_cluster(hosts: list[LabHost], expected_data: dict[str, str]) -> None:
    """Assert that the hosts form one healthy cluster with exactly this data, and that no run is unfinished."""
    assert_healthy(hosts)
    for host in hosts:
        assert read_all_keys(host) == expected_data, host.name
        assert_member_is_clean(host)
    assert len(read_hashes(hosts)) == 1
    assert len({cluster_id(host) for host in hosts}) == 1
    assert len({read_timeline(host)["number"] for host in hosts}) == 1


def assert_restored(scenario: RestoreScenario) -> None:
    """Assert that the cluster serves the snapshot's data."""
    assert_one_cluster(scenario.hosts, BEFORE)
    assert all(read_revision(host) > 1_000_000_000 for host in scenario.hosts)
    rerun = scenario.product.bootstrap().json
    assert rerun["plan"]["empty"], rerun["plan"]
