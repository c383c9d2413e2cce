"""All flows on the largest database that etcd recommends, 8 GiB, compared with 1 GiB; one run each.

The hosts share one disk, of which this needs 55 GB. So the cluster grows to three members only after the restore.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count, pairwise
from typing import Any

import pytest

from tasks.base.output.units import format_size
from tasks.machines.etcd.client import connect_etcd
from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.bench.figures import describe_machine, publish_section
from tests.support.bench.manual_restore import REMOVE_OLD_DATA
from tests.support.bench.measure import MIB
from tests.support.bench.values import json_value
from tests.support.cli.cluster_cli import CliResult, ClusterCli, assert_healthy, etcdctl, lose_data
from tests.support.cli.fixtures import MakeProduct

pytestmark = [pytest.mark.extended, pytest.mark.timeout(7200)]  # seven flows, twice

IMAGES = (Image(extra_packages=("zstd",)),)
CONFIRM = ("--confirm", "prod-a")


@dataclass(frozen=True)
class RunCosts:
    """The cost of one run of a flow.

    Args:
        memory_mib: The peak memory of its process.
        silent_seconds: The longest time without a message.
    """

    seconds: float
    memory_mib: float
    silent_seconds: float


def fill(product: ClusterCli, host: LabHost, db_bytes: int) -> None:
    values = [json_value(number) for number in range(200)]
    ca, cert, key = (product.state_dir / name for name in ("ca.crt", "client.crt", "client.key"))
    with connect_etcd(f"https://{host.address}:2379", ca, cert, key, 60.0) as client, ThreadPoolExecutor(8) as pool:
        for batch in count():
            keys = [b"/data/%d/%d" % (batch, number) for number in range(len(values))]
            list(pool.map(client.put, keys, values))
            if client.status().db_bytes >= db_bytes:
                return


def count_keys(host: LabHost) -> int:
    listing = etcdctl(host, "get /data/ --prefix --keys-only --limit 1 -w json --command-timeout 60s")
    return int(json.loads(listing)["count"])


def measure_run(product: ClusterCli, verb: str, *words: str) -> RunCosts:
    log = product.directory / f"{verb}.log"
    program = (sys.executable, "-m", "tests.support.bench.timed_run", str(log))
    process = product.start(*program, verb, str(product.file), *words)
    process.communicate()  # without the time limit of other tests
    result = CliResult.from_process(process)
    assert result.code == 0, result.output
    events = [json.loads(line) for line in log.read_text().splitlines()]
    before, after = max(pairwise(events), key=lambda pair: pair[1]["at"] - pair[0]["at"])
    costs = RunCosts(events[-1]["at"], events[-1]["memory_mib"], after["at"] - before["at"])
    print(f"{verb}: {costs}; the longest silence follows {before['text']!r}", flush=True)
    return costs


def measure_flows(lab: Lab, product: ClusterCli, mib: int) -> dict[str, RunCosts]:
    hosts = lab.boot_fresh_hosts(3, IMAGES)
    settings: dict[str, Any] = {"snapshots": product.snapshot_settings, "etcd": {"quota": "10GiB"}}
    product.write_cluster_file(hosts[:1], **settings)
    product.bootstrap()
    fill(product, hosts[0], mib << 20)
    key_count = count_keys(hosts[0])

    costs = {
        "`snapshot-backup`": measure_run(product, "snapshot-backup"),
        "`restore-drill`": measure_run(product, "restore-drill"),
        "`disaster-restore` of one member": measure_run(product, "disaster-restore", "--snapshot", "latest", *CONFIRM),
    }
    hosts[0].exec(REMOVE_OLD_DATA)
    for member_count in (2, 3):
        product.write_cluster_file(hosts[:member_count], **settings)
        costs["`add-member`"] = measure_run(product, "add-member", hosts[member_count - 1].name, *CONFIRM)
    lose_data(hosts[2])
    costs["`replace-member`"] = measure_run(product, "replace-member", hosts[2].name, *CONFIRM)
    costs["`maintain-cluster --all` of three members"] = measure_run(product, "maintain-cluster", "--all")

    assert_healthy(hosts)
    assert [count_keys(host) for host in hosts] == [key_count] * 3
    return costs


def test_all_flows_succeed_on_the_largest_database(lab: Lab, make_product: MakeProduct) -> None:
    sizes = (MIB, 8 * MIB)
    small, large = (measure_flows(lab, make_product(), mib) for mib in sizes)
    small_size, large_size = (format_size(mib << 20) for mib in sizes)
    lines = [
        f"Kubernetes-like data of {small_size} → {large_size}, one run each; {describe_machine()}.\n",
        "| what | seconds | ratio | memory of etcd-flows, MiB | longest time without a message, seconds |",
        "|---|---|---|---|---|",
    ]
    for name, first in small.items():
        second = large[name]
        lines.append(
            f"| {name} | {first.seconds:.0f} → {second.seconds:.0f} | {second.seconds / first.seconds:.1f} × "
            f"| {first.memory_mib:.0f} → {second.memory_mib:.0f} "
            f"| {first.silent_seconds:.0f} → {second.silent_seconds:.0f} |"
        )
    publish_section("The largest database", lines)
