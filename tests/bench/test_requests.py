"""The requests and the time of commands with few and with many snapshots, in a bucket that responds after 30 ms.

Target: at most 40 requests for each command. Before retention removes anything, it also reads each record from the
store itself.
"""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pytest

from tests.support.bench.backup_history import (
    KEEP_ALL,
    extend_history,
    get_cache_file,
    run_cluster_with_bucket,
)
from tests.support.bench.figures import describe_machine, publish_section
from tests.support.bench.measure import MEASURING, RUNS, Meter
from tests.support.bench.situations import lose_data
from tests.support.cli.checks import assert_no_error
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster
from tests.support.s3.fixtures import running_s3
from tests.support.s3.proxy import FaultProxy, fault_proxy
from tests.support.s3.server import S3Server

__all__ = ["running_s3"]

SNAPSHOT_COUNTS = (30, 3000) if MEASURING else (8,)
DELAY_SECONDS = 0.03
MAX_REQUESTS = 40
RECORDS_PER_SNAPSHOT = 3
REMOVING_BACKUP = "`snapshot-backup` that removes a snapshot"


class Measurement(NamedTuple):
    """The most requests of a command's runs, and their median seconds."""

    requests: int
    wall: float
    cpu: float


def measure_commands(
    members: LoopbackCluster, proxy: FaultProxy, snapshot_id: str
) -> Iterator[tuple[str, Measurement]]:
    """Yield the description and the figures of each command; the cluster has lost its data afterwards."""

    def measure(command: str, *, runs: int = RUNS, has_cache: bool = True) -> Measurement:
        verb, *options = command.split()
        argv, counts, timings = [*CLI, verb, str(members.file), *options], [], []

        def run() -> None:
            result = subprocess.run(argv, cwd=members.root, env=members.environment(), capture_output=True, check=False)
            if verb == "check-cluster":  # with a long history, a drill is overdue
                assert_no_error(json.loads(result.stdout), result.returncode)
            else:
                assert result.returncode == 0, (result.stdout + result.stderr).decode()

        for _ in range(runs):
            if verb == "snapshot-backup":
                members.etcdctl(NAMES[0], "put key value")  # otherwise, it has nothing to compare
            if not has_cache:
                get_cache_file(members).unlink()
            proxy.clear()
            proxy.add(delay=DELAY_SECONDS)
            timings.append(Meter([]).measure(run))
            counts.append(len(proxy.requests))
        return Measurement(
            max(counts), median(timing.wall for timing in timings), median(timing.cpu for timing in timings)
        )

    yield "`snapshot-backup`", measure("snapshot-backup")
    yield "`check-cluster`", measure("check-cluster --json")
    yield "`disaster-restore --snapshot ID --plan`", measure(f"disaster-restore --snapshot {snapshot_id} --plan")
    latest = "disaster-restore --snapshot latest --plan"
    yield f"`{latest}`", measure(latest)
    kept_count = len(members.run("list", program=(*CLI, "snapshots"))["snapshots"])
    members.file.write_text(members.file.read_text().replace(KEEP_ALL, f"last: {kept_count}"))
    yield REMOVING_BACKUP, measure("snapshot-backup", runs=1)
    assert proxy.find_requests("DELETE"), "retention has removed a snapshot"
    lose_data(members)
    yield "`disaster-restore --plan`, after all data is lost", measure("disaster-restore --plan")
    yield f"`{latest}`, without the cache", measure(latest, has_cache=False)


@pytest.mark.timeout(3600)
def test_commands_need_few_requests_however_many_snapshots_there_are(
    etcd_release_dir: Path, running_s3: S3Server
) -> None:
    results = dict[tuple[str, int], Measurement]()
    for snapshot_count in SNAPSHOT_COUNTS:
        bucket = running_s3.make_bucket()
        with (
            fault_proxy(running_s3.endpoint, running_s3.owner) as proxy,
            run_cluster_with_bucket(etcd_release_dir, proxy.endpoint, bucket, running_s3.owner) as members,
        ):
            extend_history(members, running_s3, bucket, snapshot_count - 1)
            snapshot_id = members.run("snapshot-backup")["snapshot"]
            for command, measurement in measure_commands(members, proxy, snapshot_id):
                results[command, snapshot_count] = measurement
    publish_section(
        "Commands with many snapshots",
        [
            "Encrypted backups, each with a bundle and two marks, in a bucket that responds after "
            f"{DELAY_SECONDS * 1000:.0f} ms. Flows write metrics, and the machine has read the bucket before. Before "
            f"retention removes anything, it reads each record again; {describe_machine()}.\n",
            "| command | snapshots | requests | seconds, median | CPU seconds |",
            "|---|---|---|---|---|",
            *(
                f"| {command} | {count:,} | {result.requests:,} | {result.wall:.1f} | {result.cpu:.1f} |"
                for (command, count), result in sorted(results.items())
            ),
        ],
    )
    for (command, count), result in results.items():
        # Retention also lists the bucket again, which takes a request for each 1,000 objects.
        reading_again = 2 * MAX_REQUESTS + RECORDS_PER_SNAPSHOT * count if command == REMOVING_BACKUP else 0
        assert 0 < result.requests <= MAX_REQUESTS + reading_again, (command, count)
