"""A restore of 1 GB onto three members: ours, the usual runbook by hand, and the fastest one, in turns.

All start with the snapshot in a file or a store on the operator's machine, and an old cluster with as much data. That
either still serves, or is down because most members have lost their data. Ours is the whole command line with
everything that it does: lock, hashes, record, verification. The others end with the first linearizable read on each
member, and verify nothing. For all of them, the same client measures for how long it can't write.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pytest

from tests.lab import releases
from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.bench.figures import Figure, Runs, publish_figure
from tests.support.bench.manual_restore import REMOVE_OLD_DATA, ManualRestore, lose_majority
from tests.support.bench.measure import (
    MEASURING,
    MIB,
    RUNS,
    Meter,
    Timing,
    format_step_timings,
    format_timings,
    read_peak_memory_mib,
    wall_seconds,
)
from tests.support.bench.snapshot_file import create_snapshot
from tests.support.bench.values import DATA_KINDS
from tests.support.bench.write_probe import WriteProbe
from tests.support.cli.cluster_cli import ClusterCli, assert_healthy, etcdctl
from tests.support.cli.fixtures import MakeProduct

#: Like Ubuntu's default installation, which has zstd for its initramfs.
IMAGES = (Image(extra_packages=("zstd",) if MEASURING else ()),)


@dataclass
class RestoreBenchmark:
    """The cluster, the operator, and what has been measured.

    Args:
        is_down: Whether the old cluster has lost its quorum when a restore starts.
        outages: Seconds in which clients could not write, for each run.
        waits: Seconds from the start of each run until clients had the restored data.
    """

    product: ClusterCli
    hosts: list[LabHost]
    directory: Path
    keys: int
    is_down: bool
    timings: dict[str, list[Timing]] = field(default_factory=dict)
    outages: dict[str, list[float]] = field(default_factory=dict)
    waits: dict[str, list[float]] = field(default_factory=dict)
    phases: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    logs: dict[str, list[Path]] = field(default_factory=dict)

    def measure(self, name: str, work: Callable[[], dict[str, float]]) -> None:
        """Run a restore, and record its duration in total and by step; then remove the replaced data."""
        if self.is_down:
            lose_majority(self.hosts)
        step_seconds: dict[str, float] = {}
        with WriteProbe(self.product, self.hosts) as probe:
            timing = Meter(self.hosts).measure(lambda: step_seconds.update(work()))
        self.timings.setdefault(name, []).append(timing)
        self.outages.setdefault(name, []).append(probe.longest_outage)
        self.waits.setdefault(name, []).append(probe.seconds_until_restored)
        for step, seconds in step_seconds.items():
            self.phases.setdefault(name, {}).setdefault(step, []).append(seconds)
        assert_healthy(self.hosts)
        for host in self.hosts:
            host.exec(REMOVE_OLD_DATA)
            assert json.loads(etcdctl(host, "get /data/ --prefix --keys-only --limit 1 -w json"))["count"] == self.keys
        if MEASURING:
            os.sync()

    def measure_ours(self, name: str, *words: str) -> None:
        """Measure ``disaster-restore`` with these further arguments."""
        log = self.directory / f"log-{time.monotonic_ns()}"
        self.logs.setdefault(name, []).append(log)
        program = (sys.executable, "-m", "tests.support.bench.timed_run", str(log))
        options = ("--confirm", "prod-a", "--again", "--accept", "other-cluster", *words)

        def restore() -> dict[str, float]:
            report = self.product.run_ok("disaster-restore", *options, program=program).json
            assert report["restored"]
            return {
                "until clients can write": report["seconds_until_writable"],
                "until it is verified": report["seconds_until_verified"],
            }

        self.measure(name, restore)

    def print_details(self) -> None:
        """Print the CPU time of each method, and the median seconds of its steps."""
        for name, steps in self.phases.items():
            print(format_timings(name, self.timings[name]))
            print("   ", ", ".join(f"{step} {median(seconds):.1f} s" for step, seconds in steps.items()))
            print(*format_step_timings(self.logs.get(name, [])), sep="\n")


ETCD_FLOWS = "`disaster-restore`, with backups of the old and the restored data"
WITHOUT_STORE = "without a store, so without these backups"
MANUAL = "scp and etcdutl, host by host; members are stopped first"
PARALLEL = "scp and etcdutl, on all hosts in parallel; members are stopped last"
STORED = "`disaster-restore`, which compares it with the surviving member"
STORED_PARALLEL = "decompress it, then scp and etcdutl on all hosts in parallel"
RESTART = "only restart one member"


class PreparedCluster(NamedTuple):
    """A cluster, and a snapshot for it with this many keys, of one of the ``DATA_KINDS``."""

    product: ClusterCli
    manual_restore: ManualRestore
    keys: int
    kind: str

    def start_benchmark(self, directory: Path, *, is_down: bool) -> RestoreBenchmark:
        """Return a benchmark without any runs."""
        return RestoreBenchmark(self.product, self.manual_restore.hosts, directory, self.keys, is_down)


@pytest.fixture(scope="module", params=DATA_KINDS)
def prepared(request: pytest.FixtureRequest, lab: Lab, make_product: MakeProduct) -> PreparedCluster:
    product, tools = make_product(), releases.ensure_binaries(releases.VERSIONS[0])
    file, make_value = product.directory / "snap.db", DATA_KINDS[request.param]
    keys = create_snapshot(map(make_value, range((MIB << 20) // len(make_value(0)))), tools, file)
    hosts = lab.boot_fresh_hosts(3 if MEASURING else 1, IMAGES)
    product.write_cluster_file(hosts)
    product.bootstrap()
    return PreparedCluster(product, ManualRestore(lab, hosts, file), keys, request.param)


def test_restore_of_a_serving_cluster_is_compared_with_the_runbook(prepared: PreparedCluster, tmp_path: Path) -> None:
    """All start from a file."""
    product, manual_restore, _, kind = prepared
    benchmark, hosts, file = (
        prepared.start_benchmark(tmp_path, is_down=False),
        manual_restore.hosts,
        manual_restore.file,
    )
    if MEASURING:
        benchmark.measure("a gigabyte to lose, for the first one too", manual_restore.run_in_parallel)
    for _ in range(RUNS):
        benchmark.measure(MANUAL, manual_restore.run_in_sequence)
        benchmark.measure(PARALLEL, manual_restore.run_in_parallel)
        benchmark.measure(RESTART, manual_restore.restart_one_member)
        product.write_cluster_file(hosts)
        benchmark.measure_ours(WITHOUT_STORE, "--file", str(file), "--accept", "no-safety-snapshot")
        product.write_cluster_file(hosts, snapshots=product.snapshot_settings)
        benchmark.measure_ours(ETCD_FLOWS, "--file", str(file))

    setup = f"A snapshot of {file.stat().st_size / 1e9:.2f} GB onto {len(hosts)} members that serve as much"

    def publish(subject: str, seconds: Runs, floors: Runs) -> None:
        product_runs = {name: seconds[name] for name in (ETCD_FLOWS, WITHOUT_STORE)}
        by_hand = {name: seconds[name] for name in (MANUAL, PARALLEL)}
        publish_figure(Figure(f"Restore of {kind} data: {subject}", setup, product_runs, floors, by_hand))

    total = {name: wall_seconds(timings) for name, timings in benchmark.timings.items()}
    steps = (benchmark.phases[PARALLEL][step] for step in ("copy", "unpack"))
    copying = {"only copy and unpack, on all hosts in parallel": [sum(run) for run in zip(*steps, strict=True)]}
    publish("from start to end", total, copying)
    publish("until clients have the restored data", benchmark.waits, copying)
    publish("time without service, if the old cluster still serves", benchmark.outages, {RESTART: total[RESTART]})
    benchmark.print_details()


def test_restore_while_down_is_compared_with_the_runbook(prepared: PreparedCluster, tmp_path: Path) -> None:
    """Both start from the newest backup. For an older one, the plan would also read the newer one that it gives up."""
    product, manual_restore, _, kind = prepared
    benchmark = prepared.start_benchmark(tmp_path, is_down=True)
    product.write_cluster_file(benchmark.hosts, snapshots=product.snapshot_settings)
    if not any(product.store_dir.glob("*/data/*")):  # otherwise, the last restore has taken it
        manual_restore.run_in_parallel()
        for host in benchmark.hosts:
            host.exec(REMOVE_OLD_DATA)
        product.run_ok("snapshot-backup", "--accept", "current-data")
    for _ in range(RUNS):
        stored_file = max(product.store_dir.glob("*/data/*/snapshot.db*"))
        benchmark.measure(STORED_PARALLEL, partial(manual_restore.run_from_store, stored_file))
        benchmark.measure_ours(STORED, "--snapshot", stored_file.parent.name)
    title = f"Restore of {kind} data: time without service, if the old cluster is down"
    setup = (
        f"A snapshot of {manual_restore.file.stat().st_size / 1e9:.2f} GB in a directory store, onto "
        f"{len(benchmark.hosts)} members of which a majority has lost its data. etcd-flows used at most "
        f"{max(map(read_peak_memory_mib, benchmark.logs[STORED])):.0f} MiB of memory"
    )
    product_runs, by_hand = ({name: benchmark.outages[name]} for name in (STORED, STORED_PARALLEL))
    publish_figure(Figure(title, setup, product_runs, {}, by_hand))
    benchmark.print_details()
