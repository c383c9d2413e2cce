"""A backup from a laptop with a VPN: how long it takes, and how many bytes cross the link.

The store is a directory on the laptop, which reaches SSH and the client ports.
"""

import json
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import median

import pytest

from tasks.machines.etcd.client import connect_etcd
from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.slow_link import RemoteMachine, Traffic, open_slow_link
from tests.support.bench.figures import Figure, Runs, publish_figure
from tests.support.bench.manual_restore import build_ssh_options
from tests.support.bench.measure import MEASURING, MIB, RUNS, read_peak_memory_mib
from tests.support.bench.values import mixed_value
from tests.support.cli.cluster_cli import ClusterCli, etcdctl
from tests.support.cli.fixtures import MakeProduct

#: Each command waits for the link.
pytestmark = [] if MEASURING else [pytest.mark.extended]

IMAGES = (Image(extra_packages=("zstd",) if MEASURING else ()),)
ROUND_TRIP_MS, MBIT_PER_SECOND = 50, 50
#: With the default size, the database gets about 370 MiB.
VALUE_BYTES = (MIB << 20) // 3

BACKUP = "`snapshot-backup`"
SAVE = "`etcdctl snapshot save` and `zstd` over ssh"
SAVE_SCRIPT = (
    f"etcdctl snapshot save /var/lib/by-hand.db >/dev/null 2>&1 && {'zstd -q' if MEASURING else 'gzip'} -c "
    "/var/lib/by-hand.db && rm /var/lib/by-hand.db"
)


@dataclass
class SlowLinkBenchmark:
    """The cluster, the operator's machine, and what has been measured, by method."""

    product: ClusterCli
    hosts: list[LabHost]
    machine: RemoteMachine
    seconds: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    traffic: dict[str, list[Traffic]] = field(default_factory=lambda: defaultdict(list))
    peak_mib: dict[str, float] = field(default_factory=lambda: defaultdict(float))

    @contextmanager
    def count_bytes(self, name: str) -> Iterator[None]:
        """Record what crosses the link during the block."""
        before = self.machine.read_traffic()
        yield
        after = self.machine.read_traffic()
        self.traffic[name].append(Traffic(after.down - before.down, after.up - before.up))

    def measure(self, name: str, work: Callable[[], None]) -> None:
        """Record the duration and the traffic of some work."""
        with self.count_bytes(name):
            started = time.monotonic()
            work()
            self.seconds[name].append(time.monotonic() - started)

    def run_product(self, name: str, *words: str) -> None:
        """Run a command on the operator's machine, and record its memory."""
        log = self.product.directory / "run.log"
        program = (*self.machine.command_prefix, sys.executable, "-m", "tests.support.bench.timed_run", str(log))
        self.product.run_ok(*words, program=program)
        self.peak_mib[name] = max(self.peak_mib[name], read_peak_memory_mib(log))

    def download_output(self, script: str) -> None:
        """Run a script on the last host, with ssh from the operator's machine."""
        login = ("ssh", *build_ssh_options(self.product.lab), f"root@{self.hosts[-1].address}")
        subprocess.run([*self.machine.command_prefix, *login, script], stdout=subprocess.DEVNULL, check=True)

    def measure_backups(self) -> None:
        """Take one backup by hand, and one with etcd-flows."""
        self.measure(SAVE, lambda: self.download_output(SAVE_SCRIPT))
        self.measure(BACKUP, lambda: self.run_product(BACKUP, "snapshot-backup"))

    def describe_runs(self, name: str) -> Runs:
        """Return the runs of a method, with its traffic in its description."""
        down_mib, up_mib = (median(amounts) / (1 << 20) for amounts in zip(*self.traffic[name], strict=True))
        return {f"{name}: {down_mib:.0f} MiB down, {up_mib:.0f} MiB up": self.seconds[name]}

    def describe_setup(self, name: str) -> str:
        """Return the size of the data, the link, and the memory of one of our commands."""
        (status,) = json.loads(etcdctl(self.hosts[-1], "endpoint status -w json"))
        return (
            f"{status['Status']['dbSize'] >> 20} MiB behind {ROUND_TRIP_MS} ms and {MBIT_PER_SECOND} Mbit/s. "
            f"etcd-flows used at most {self.peak_mib[name]:.0f} MiB of memory"
        )


def fill_cluster(product: ClusterCli, host: LabHost) -> None:
    """Write values until the database has its size."""
    ca, cert, key = (product.state_dir / name for name in ("ca.crt", "client.crt", "client.key"))
    count = written_bytes = 0
    with connect_etcd(f"https://{host.address}:2379", ca, cert, key, 60.0) as client:
        while written_bytes < VALUE_BYTES:
            value = mixed_value(count)
            client.put(b"/data/%d" % count, value)
            count, written_bytes = count + 1, written_bytes + len(value)


def test_time_and_bytes_on_a_slow_link_are_compared_with_ssh(lab: Lab, make_product: MakeProduct) -> None:
    product, hosts = make_product(), lab.boot_fresh_hosts(3, IMAGES)
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings)
    product.bootstrap()
    fill_cluster(product, hosts[0])
    with open_slow_link(lab, ROUND_TRIP_MS, MBIT_PER_SECOND) as machine:
        benchmark = SlowLinkBenchmark(product, hosts, machine)
        for _ in range(RUNS):
            benchmark.measure_backups()

    backups, manual_backups = benchmark.describe_runs(BACKUP), benchmark.describe_runs(SAVE)
    publish_figure(Figure("Slow link: backup", benchmark.describe_setup(BACKUP), backups, {}, manual_backups))
