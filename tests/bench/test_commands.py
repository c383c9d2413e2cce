"""The cost of commands on three local members, with and without a Prefect server.

Figures of a busy machine are too high; the ratios are not. Targets, in CPU seconds with all children: 1.5 for a check,
2.5 for a plan and the backup of 132 MB, 0.6 for a refusal that needs no host. The backup may take 1.2 times as long as
the usual tools.
"""

from __future__ import annotations

import resource
import subprocess
import time
from collections.abc import Mapping
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from tasks.machines.etcd.client import connect_etcd
from tasks.machines.etcd.etcdctl import etcdctl_command_line
from tests.lab.releases import VERSIONS
from tests.support.bench.figures import Figure, publish_figure
from tests.support.bench.measure import MEASURING, RUNS, Timing, format_timings, wall_seconds
from tests.support.bench.values import json_value
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.prefect.fixtures import server

__all__ = ["server"]

BYTES = 132_000_000 if MEASURING else 1
SAVE, USUAL = "`etcdctl snapshot save`", "`etcdctl snapshot save`, `zstd -3`"
WITH_SERVER = ", with a Prefect server"
OTHER_COMMANDS = (
    ("check-cluster",),
    ("bootstrap-cluster", "--plan"),
    ("disaster-restore", "--plan"),
    ("disaster-restore", "--confirm", "another"),
    ("replace-member", "none"),
)
COMMANDS = (*(OTHER_COMMANDS if MEASURING else ()), ("snapshot-backup",))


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
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    before, started = cpu(), time.monotonic()
    result = subprocess.run(argv, cwd=directory, env=environ, capture_output=True, text=True, check=False)
    assert result.returncode in (0, 2, 3), result.stderr
    return Timing(time.monotonic() - started, cpu() - before)


def test_command_costs_are_measured_with_and_without_a_server(
    request: pytest.FixtureRequest, etcd_release_dir: Path, tmp_path: Path
) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {"PREFECT_HOME": str(tmp_path)}) as members:
        fill(members)
        if MEASURING:
            members.run("snapshot-backup")  # for the plan of a restore
        serverless_environ = members.environment()
        environs = {"": serverless_environ}
        if MEASURING:
            environs[WITH_SERVER] = serverless_environ | {"PREFECT_API_URL": request.getfixturevalue("server").url}
        file = members.root / "stock.db"
        save = f"{etcdctl_command_line(members.cluster.host(NAMES[0]), timeout=60)} snapshot save {file}"
        scripts = {SAVE: save, USUAL: f"{save} && zstd -q -f -3 {file}"}
        work = {
            name: partial(time_command, ["sh", "-c", script], members.root, serverless_environ)
            for name, script in scripts.items()
        }
        for words, (suffix, environ) in product(COMMANDS, environs.items()):
            argv = [*CLI, words[0], str(members.file), *words[1:]]
            work[" ".join(words) + suffix] = partial(time_command, argv, members.root, environ)
        timings: dict[str, list[Timing]] = {name: [] for name in work}
        for _ in range(RUNS):
            for name, run in work.items():
                timings[name].append(run())
        size = file.stat().st_size
    for name, values in timings.items():
        print(format_timings(name, values))
    product_runs, floor, alternatives = (
        {name: wall_seconds(timings[name]) for name in names}
        for names in ([f"snapshot-backup{suffix}" for suffix in environs], [SAVE], [USUAL])
    )
    publish_figure(
        Figure("Backup of a small cluster to a directory", f"{size / 1e6:.0f} MB", product_runs, floor, alternatives)
    )
