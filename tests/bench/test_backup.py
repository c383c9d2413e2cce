"""A backup of 1 GB to a real S3 server, compared with the usual tools and with lower bounds.

All methods run on this machine, alternating. The time of etcd-flows is that of the whole command, including lock, hash,
signature and retention. Its store has a previous backup, whose revision is compacted, as with Kubernetes.
"""

import json
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import pyrage
import pytest

from tasks.machines.etcd.client import connect_etcd
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.lab import releases
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import hold_file_lock, run_outside_lab
from tests.support.bench.figures import Figure, publish_figure
from tests.support.bench.measure import MEASURING, MIB, RUNS, read_peak_memory_mib
from tests.support.bench.values import DATA_KINDS
from tests.support.cli.cluster_cli import ROOT, ClusterCli
from tests.support.cli.fixtures import MakeProduct
from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server

__all__ = ["running_s3"]

FLOOR = (sys.executable, "-m", "tests.support.bench.backup_floor")
TIMED = (sys.executable, "-m", "tests.support.bench.timed_run")
ETCD_FLOWS, PLAIN = "`snapshot-backup`, encrypted as by default", "without encryption"
STREAM, UPLOAD = "only read the snapshot, in Python", "only upload it, uncompressed"
SAVE, PACK = "`etcdctl snapshot save`, `aws s3 cp`", "the same, with `zstd -3`"


def aws_cli() -> Path:
    """The AWS CLI, in its own virtual environment."""
    home = releases.cache_dir() / "awscli"
    with hold_file_lock(releases.cache_dir() / "awscli.lock"):
        if not (home / "bin/aws").exists():
            subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
            subprocess.run([home / "bin/pip", "install", "-q", "awscli"], check=True)
    return home / "bin/aws"


@dataclass
class BackupBenchmark:
    """One member with data, a bucket, and the operator."""

    product: ClusterCli
    host: LabHost
    s3: S3Server
    tools: Path
    content: dict[str, Any]
    seconds: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    held: list[float] = field(default_factory=list)
    peak_mib: float = 0.0
    written: int = 0
    stall: float = 0.0

    @property
    def endpoint(self) -> str:
        return f"https://{self.host.address}:2379"

    @property
    def certificate(self) -> list[str]:
        return [str(self.product.state_dir / name) for name in ("ca.crt", "client.crt", "client.key")]

    @property
    def environment(self) -> dict[str, str]:
        owner = self.s3.owner
        aws = {"AWS_ACCESS_KEY_ID": owner.access_key, "AWS_SECRET_ACCESS_KEY": owner.secret_key}
        store_environ = {"KEY_ID": owner.access_key, "KEY_SECRET": owner.secret_key, "PYTHONPATH": str(ROOT)}
        return self.product.environment(AWS_DEFAULT_REGION="us-east-1", **aws, **store_environ)

    def measure(self, name: str, *commands: list[str]) -> None:
        """Run commands in sequence, and record their duration."""
        wall = 0.0
        for argv in commands:
            started = time.monotonic()
            child = subprocess.Popen(argv, env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
            _, stderr = child.communicate()
            assert child.returncode == 0, (argv, stderr.decode()[-2000:])
            wall += time.monotonic() - started
        self.seconds[name].append(wall)

    def run_backup(self, name: str, **snapshots: Any) -> None:
        keys = {"access_key": "env:KEY_ID", "secret_key": "env:KEY_SECRET"}
        bucket = self.bucket()
        store = {
            "name": "s3",
            "s3": {"bucket": bucket, "endpoint": self.s3.tls_endpoint, "ca": str(self.s3.ca), **keys},
        }
        self.product.write(self.content | {"snapshots": {"stores": [store], "encryption": "none", **snapshots}})
        log = self.product.directory / "backup.log"
        argv = [*TIMED, str(log), "snapshot-backup", str(self.product.file), "--json"]
        subprocess.run(argv, env=self.environment, capture_output=True, check=True)
        self.write_and_compact()
        started = time.monotonic()
        with Writer(self) as writer:
            result = subprocess.run(argv, env=self.environment, capture_output=True, text=True, check=False)
        wall = time.monotonic() - started
        self.written += writer.count
        self.stall = max(self.stall, writer.stall)
        assert result.returncode == 0, result.stdout + result.stderr
        self.seconds[name].append(wall)
        self.held.append(json.loads(result.stdout)["held_seconds"])
        self.peak_mib = max(self.peak_mib, read_peak_memory_mib(log))
        self.s3.limit_memory()

    def write_and_compact(self) -> None:
        ca, cert, key = map(Path, self.certificate)
        with connect_etcd(self.endpoint, ca, cert, key, 60.0) as client:
            client.compact(max(client.put(b"/heartbeat", b"x") for _ in range(2)), 60.0)

    def bucket(self) -> str:
        self.s3.limit_memory()
        return self.s3.make_bucket()

    def aws(self, *words: str) -> list[str]:
        url, ca = self.s3.tls_endpoint, str(self.s3.ca)
        return [str(run_outside_lab(aws_cli)), "--endpoint-url", url, "--ca-bundle", ca, "s3", *words]

    def etcdctl(self, file: Path) -> list[str]:
        ca, cert, key = self.certificate
        words = ["--endpoints", self.endpoint, "--cacert", ca, "--cert", cert, "--key", key]
        return [str(self.tools / "etcdctl"), *words, "snapshot", "save", str(file)]


class Writer:
    """A client that writes up to ten times a second; any failed write fails the test."""

    def __init__(self, benchmark: BackupBenchmark) -> None:
        ca, cert, key = (Path(path) for path in benchmark.certificate)
        self._client = connect_etcd(benchmark.endpoint, ca, cert, key, 30.0)
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self._error: Exception | None = None
        self.count, self.stall = 0, 0.0

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()
        self._client.close()
        assert self._error is None, self._error

    def _write(self) -> None:
        try:
            while not self._over.wait(0.1):
                started = time.monotonic()
                self._client.put(b"/written/%d" % self.count, b"x" * 1000)
                self.count, self.stall = self.count + 1, max(self.stall, time.monotonic() - started)
        except Exception as error:  # noqa: BLE001 - raised at the end
            self._error = error


@pytest.mark.parametrize("kind", DATA_KINDS)
def test_backup_time_is_compared_with_stock_tools(
    lab: Lab, make_product: MakeProduct, running_s3: S3Server, tmp_path: Path, kind: str
) -> None:
    product, (host,) = make_product(), lab.boot_fresh_hosts(1)
    content = product.write_cluster_file([host])
    product.bootstrap()
    tools = releases.ensure_binaries(DEFAULT_ETCD_VERSION)
    benchmark = BackupBenchmark(product, host, running_s3, tools, content)
    _fill(benchmark, DATA_KINDS[kind])
    file = tmp_path / "snapshot.db"
    identity, key_file = pyrage.x25519.Identity.generate(), tmp_path / "age.key"
    key_file.touch(0o600)
    key_file.write_text(str(identity))
    for _ in range(RUNS):
        subprocess.run(benchmark.etcdctl(file), check=True, capture_output=True)
        if MEASURING:
            _measure_stock_tools(benchmark, tmp_path / "stock.db")
        stream = [*FLOOR, "stream", benchmark.endpoint, *benchmark.certificate]
        benchmark.measure(STREAM, stream)
        bucket = benchmark.bucket()  # first, since it may restart the server on another port
        upload = [*FLOOR, "upload", benchmark.s3.tls_endpoint, str(benchmark.s3.ca), bucket, str(file)]
        benchmark.measure(UPLOAD, upload)
        benchmark.run_backup(ETCD_FLOWS, encryption={"identity": f"file:{key_file}"})
        benchmark.run_backup(PLAIN)
    _publish(benchmark, kind, file.stat().st_size)


def _measure_stock_tools(benchmark: BackupBenchmark, file: Path) -> None:
    benchmark.measure(SAVE, benchmark.etcdctl(file), benchmark.aws("cp", str(file), _url(benchmark)))
    file.unlink()
    pack = ["zstd", "-q", "-f", "--rm", "-3", "-T0", str(file)]
    benchmark.measure(PACK, benchmark.etcdctl(file), pack, benchmark.aws("cp", f"{file}.zst", _url(benchmark)))


def _url(benchmark: BackupBenchmark) -> str:
    return f"s3://{benchmark.bucket()}/snapshot.db"


def _fill(benchmark: BackupBenchmark, make: Callable[[int], bytes]) -> None:
    ca, cert, key = (Path(path) for path in benchmark.certificate)
    size = len(make(0))
    with connect_etcd(benchmark.endpoint, ca, cert, key, 60.0) as client, ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: client.put(b"/data/%d" % number, make(number)), range((MIB << 20) // size)))


def _publish(benchmark: BackupBenchmark, kind: str, size: int) -> None:
    product_runs, floors, alternatives = (
        {name: benchmark.seconds[name] for name in names}
        for names in ((ETCD_FLOWS, PLAIN), (STREAM, UPLOAD), (SAVE, PACK))
    )
    setup = (
        f"{size / 1e9:.2f} GB to Ceph. etcd-flows used at most {benchmark.peak_mib:.0f} MiB of memory, and read "
        f"from the member for {median(benchmark.held):.1f} s. The slowest of {benchmark.written} writes meanwhile took "
        f"{benchmark.stall * 1000:.0f} ms"
    )
    publish_figure(Figure(f"Backup of {kind} data to S3", setup, product_runs, floors, alternatives))
