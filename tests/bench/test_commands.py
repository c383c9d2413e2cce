"""What commands cost on three members of this machine: alone, and if a Prefect server shows their runs.

Figures of a busy machine are too high; the ratios are not. Bars, in CPU seconds with all children: 2.5 for a check, a
plan and the backup of 132 MB, 0.6 for a refusal that needs no host. The backup may take 1.3 times as long as the usual
tools.
"""

from __future__ import annotations

import resource
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median

from tasks.etcd.client import connect_etcd
from tasks.etcd.members import etcdctl_command_line
from tests.lab.releases import VERSIONS
from tests.support.bench.measure import RUNS, Timing
from tests.support.bench.values import json_value
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, loopback
from tests.support.prefect.fixtures import server
from tests.support.prefect.server import PrefectServer

__all__ = ["server"]

BYTES = 132_000_000
COMMANDS = (
    ("check-cluster",),
    ("bootstrap-cluster", "--plan"),
    ("disaster-restore", "--plan"),
    ("disaster-restore", "--confirm", "another"),
    ("replace-member", "none"),
    ("snapshot-backup",),
)


def fill(members: LoopbackCluster) -> None:
    pki = members.root / "operator"
    url = members.cluster.host(NAMES[0]).client_url
    with connect_etcd(url, pki / "ca.crt", pki / "client.crt", pki / "client.key", 30.0) as client:
        number = 0
        while number % 100 or client.status().db_bytes < BYTES:
            client.put(b"/registry/pods/%06d" % number, json_value(number))
            number += 1


def time_command(argv: list[str], directory: Path, environ: Mapping[str, str]) -> Timing:
    def cpu() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    before, began = cpu(), time.monotonic()
    result = subprocess.run(argv, cwd=directory, env=environ, capture_output=True, text=True, check=False)
    assert result.returncode in (0, 2, 3), result.stderr
    return Timing(time.monotonic() - began, cpu() - before)


def test_command_costs_are_measured_with_and_without_a_server(
    server: PrefectServer, etcd_release_dir: Path, tmp_path: Path
) -> None:
    with loopback(etcd_release_dir, VERSIONS[0], {"PREFECT_HOME": str(tmp_path)}) as members:
        fill(members)
        members.run("snapshot-backup")
        alone = members.environment()
        server_environ = alone | {"PREFECT_API_URL": server.url}
        file = members.root / "stock.db"
        stock = (
            f"{etcdctl_command_line(members.cluster.host(NAMES[0]), timeout=60)} snapshot save {file} && zstd -q -f -3 "
            f"{file}"
        )
        usual = "etcdctl snapshot save; zstd -3"
        work: dict[str, Callable[[], Timing]] = {usual: lambda: time_command(["sh", "-c", stock], members.root, alone)}
        for words in COMMANDS:
            argv = [*CLI, words[0], str(members.file), *words[1:]]
            work[" ".join(words)] = lambda argv=argv: time_command(argv, members.root, alone)  # type: ignore[misc]
            work[f"{' '.join(words)}, with a server"] = lambda argv=argv: time_command(
                argv, members.root, server_environ
            )  # type: ignore[misc]
        timings: dict[str, list[Timing]] = {name: [] for name in work}
        for _ in range(RUNS):
            for name, run in work.items():
                timings[name].append(run())
    cpu = {name: median(timing.cpu for timing in values) for name, values in timings.items()}
    wall = {name: median(timing.wall for timing in values) for name, values in timings.items()}
    print("\n\ncommand                                      CPU s   wall s   with a server: CPU    wall")
    for words in COMMANDS:
        name = " ".join(words)
        more = cpu[f"{name}, with a server"] / cpu[name], wall[f"{name}, with a server"] / wall[name]
        print(f"{name:<43} {cpu[name]:6.2f}   {wall[name]:6.2f}            {more[0]:8.1f} x {more[1]:5.1f} x")
    print(f"{usual:<43} {cpu[usual]:6.2f}   {wall[usual]:6.2f}")
    print(f"a backup takes {wall['snapshot-backup'] / wall[usual]:.2f} times as long as the usual tools")
