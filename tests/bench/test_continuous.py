"""What continuous-backup costs: latency of clients' writes, bytes, CPU of the member, and the time to rebuild a moment.

One member on this machine, 1 GB of data, a client that writes 1,000 times a second. Changes are stored every 5 s, the
shortest interval that is meant to work without clients noticing.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from tasks.data.snapshots import CatalogEntry, ChangeWatcher
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.format.codec import SnapshotCodec, compress_and_encrypt
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.client import EtcdClient
from tests.lab.system import wait_until
from tests.support.bench.measure import MEASURING, MIB, _cpu_of
from tests.support.etcd.members import Member, make_members
from tests.support.snapshots.etcd_tools import save_snapshot
from tests.support.snapshots.store_builder import add_stored_snapshot, read_store_catalog

__all__ = ["make_members"]

PAIRS, SECONDS, INTERVAL = (5, 11.0, 5.0) if MEASURING else (1, 0.5, 0.2)
WRITERS, RATE = 10, 1000
#: The cluster's id, and an id that is older than the snapshot's.
LINEAGE = "1.20200101T000000Z-00000000"
#: Stores the changes after a revision, and then new ones at every interval, as the flow does.
FOLLOW = f"""
import sys, time
from pathlib import Path
import flows.continuous_backup  # for its memory
from tasks.machines.etcd.client import connect_etcd
from tasks.data.snapshots.capture.change_watcher import ChangeWatcher
from tasks.data.snapshots.capture.segment_backlog import SegmentWriter
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.snapshots.store_builder import KEY
after, url, folder, ca, cert, key = sys.argv[1:]
stores = {{"local": DirectoryStore("local", Path(folder), "prod-a")}}
writer = SegmentWriter(stores, None, KEY, Path(folder) / "waiting")
with connect_etcd(url, Path(ca), Path(cert), Path(key)) as client:
    with ChangeWatcher(client, "{LINEAGE}", int(after), time.time()) as watcher:
        writer.write(watcher.next_segment())
        while watcher.is_behind:
            writer.write(watcher.next_segment())
        print("ready", flush=True)
        while True:
            time.sleep({INTERVAL})
            if changes := watcher.next_segment():
                writer.write(changes)
"""


def measure_write_latencies(clients: Sequence[EtcdClient]) -> list[float]:
    """Write at a steady rate, or as fast as the member allows, and return the seconds of each write."""
    begin = time.monotonic()

    def measure_client(client: EtcdClient) -> list[float]:
        latencies: list[float] = []
        while (started := time.monotonic()) < begin + SECONDS:
            client.put(b"/bench/%d" % (len(latencies) % 500), os.urandom(500))
            latencies.append(time.monotonic() - started)
            time.sleep(max(0.0, begin + len(latencies) * WRITERS / RATE - time.monotonic()))
        return latencies

    with ThreadPoolExecutor(WRITERS) as pool:
        return [seconds for latencies in pool.map(measure_client, clients) for seconds in latencies]


def cpu_seconds(pid: int) -> float:
    """Return the exact CPU seconds of a running process."""
    return sum(int((task / "schedstat").read_text().split()[0]) for task in Path(f"/proc/{pid}/task").iterdir()) / 1e9


def peak_memory(pid: int) -> int:
    """Return the peak memory of a process, in bytes."""
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM"))
    return int(line.split()[1]) * 1024


def cpu_of_changes(client: EtcdClient, pid: int, count: int) -> float:
    """CPU seconds that a member needs to send that many changes, at 1,000 a second."""
    cpu_used = 0.0
    for _ in range(count // 500):
        begin = client.newest_revision()
        for number in range(500):
            client.put(b"/bench/%d" % number, os.urandom(500))
        before = cpu_seconds(pid)
        with ChangeWatcher(client, LINEAGE, begin, time.time()) as follower:
            follower.next_segment()
        cpu_used += cpu_seconds(pid) - before
    return cpu_used


def stored_revision(store: DirectoryStore) -> int:
    """The revision of the last stored change; 0 if there is none."""
    return max((segment.until for segment in read_store_catalog(store).segments), default=0)


def compress(data: bytes) -> bytes:
    """Compress data as a backup does."""
    return compress_and_encrypt(data, SnapshotCodec("zstd"))


def median_seconds(work: Callable[[], object]) -> tuple[float, float]:
    """Return the wall-clock and CPU seconds of ``work`` in this process: the median of three runs."""
    timings = []
    for _ in range(3):
        wall, cpu = time.monotonic(), time.process_time()
        work()
        timings.append((time.monotonic() - wall, time.process_time() - cpu))
    return median(wall for wall, _ in timings), median(cpu for _, cpu in timings)


def test_costs_of_a_continuous_backup_are_measured(make_members: Callable[..., list[Member]], tmp_path: Path) -> None:
    (member,) = make_members()
    member.start()
    assert member.process
    pki, pid = Path(member.host.paths.pki_dir), member.process.pid
    files = [pki / name for name in ("ca.crt", "etcdctl-etcd-client.crt", "etcdctl-etcd-client.key")]
    p99: dict[bool, list[float]] = {True: [], False: []}
    writes = memory = 0
    store = DirectoryStore("local", tmp_path / "store", "prod-a")
    with ExitStack() as stack:
        clients = [stack.enter_context(member.client(60)) for _ in range(WRITERS)]
        client = clients[0]
        for number in range(MIB * 2):
            client.put(b"/data/%07d" % number, os.urandom(250_000).hex().encode())
        changes = max(500, MIB * 2**20 // 100 // 500)
        for_changes = cpu_of_changes(client, pid, changes)
        before, begin = cpu_seconds(pid), client.newest_revision()
        data = save_snapshot(client, tmp_path / "base.db").read_bytes()
        for_snapshot = cpu_seconds(pid) - before
        facts: dict[str, Any] = {"revision_min": begin, "revision_max": begin, "etcd_cluster_id": "1"}
        add_stored_snapshot(store, datetime.now(UTC), encode=compress, compression="zstd", data=data, **facts)
        size = len(data)
        del data
        follower_cpu = 0.0
        for _ in range(PAIRS):
            for is_followed in (False, True):
                run = None
                if is_followed:
                    argv = [
                        sys.executable,
                        "-c",
                        FOLLOW,
                        str(stored_revision(store) or begin),
                        member.host.client_url,
                        *map(str, (tmp_path / "store", *files)),
                    ]
                    run = subprocess.Popen(argv, stdout=subprocess.PIPE)
                    assert run.stdout
                    assert run.stdout.readline() == b"ready\n"
                before = _cpu_of(run.pid) if run else 0.0
                latencies = measure_write_latencies(clients)
                writes += len(latencies)
                p99[is_followed].append(quantiles(latencies, n=100)[98])
                if run:
                    wait_until("all changes are stored", lambda: stored_revision(store) == client.newest_revision(), 60)
                    follower_cpu += _cpu_of(run.pid) - before
                    memory = max(memory, peak_memory(run.pid))
                    run.kill()
                    run.wait()
    catalog = read_store_catalog(store)
    (entry,), segments = catalog.entries, catalog.segments
    moment = entry.extend_to_last_change(segments)
    assert moment.segment_chain

    def get(catalog_entry: CatalogEntry) -> None:
        download_snapshot(catalog_entry, store, None, tmp_path / "fetched.db").path.unlink()

    fetch_seconds, rebuild_seconds = median_seconds(lambda: get(entry)), median_seconds(lambda: get(moment))
    baseline_p99, followed_p99 = median(p99[False]), median(p99[True])
    stored_bytes, writes_per_second = sum(segment.bytes for segment in segments), writes / 2 / PAIRS / SECONDS
    print(f"\n\ncontinuous backup of {size / 1e9:.2f} GB, {writes_per_second:.0f} writes a second")
    print(
        f"  p99 of a write: {followed_p99 * 1000:.2f} ms, {baseline_p99 * 1000:.2f} ms without:"
        f" {followed_p99 / baseline_p99:.2f} x"
    )
    print(f"  stored: {stored_bytes / 1e6:.1f} MB for {writes * 500 / 1e6:.1f} MB of new values")
    print(f"  CPU of the run: {100 * follower_cpu / (PAIRS * SECONDS):.0f}% of a core")
    print(f"  memory of the run: {memory / 1e6:.0f} MB")
    share = for_changes / for_snapshot
    print(f"  CPU of the member for {changes} changes (1%): {for_changes:.2f} s, {100 * share:.1f}% of a snapshot's")
    longest = max(segment.ended - segment.began for segment in segments)
    print(f"  longest time between two stored pieces: {longest:.1f} s, at an interval of {INTERVAL:g} s")
    print(f"  fetching the snapshot: {fetch_seconds[0]:.1f} s, CPU {fetch_seconds[1]:.1f} s")
    print(
        f"  rebuilding the last moment: {rebuild_seconds[0] / fetch_seconds[0]:.2f} x that,"
        f" CPU {rebuild_seconds[1] / fetch_seconds[1]:.2f} x"
    )
