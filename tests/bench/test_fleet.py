"""A fleet in real time: default schedules, one server on PostgreSQL, plain workers, and some broken clusters.

``BENCH_CLUSTERS=500 BENCH_WORKERS=10 BENCH_MINUTES=16 pytest -s tests/bench/test_fleet.py`` gives the figures of
docs/sizes.md. All cluster files have the `endpoints` of the same three members, and their own names and stores.
With ``-k deploy``, only the time of ``deploy`` is measured.
"""

import itertools
import json
import os
import socket
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from typing import Any, get_args

import httpx
import pytest
import yaml

from deployments.server.registered import iter_all_pages
from flows.declarations.backups import SnapshotBackup
from flows.declarations.deployments import DEFAULT_WORK_POOL, deployment_name
from flows.runtime.cluster_flow import get_direct_flow
from flows.runtime.overview_line import LinePart, LineSubject
from flows.runtime.prefect.overview import build_line_artifact
from flows.snapshot_backup import snapshot_backup
from tasks.base.output.promises import PROMISE_NAMES
from tasks.machines.pki.client import get_operator_client_files
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.lab.system import wait_until
from tests.support.bench.fleet import Fleet, run_fleet
from tests.support.etcd.loopback import run_loopback_cluster
from tests.support.ports import free_ports
from tests.support.stores.other_disk import link_to_other_disk

pytestmark = pytest.mark.extended  # a server on PostgreSQL, and schedules in real time

CLUSTERS = int(os.environ.get("BENCH_CLUSTERS", "50"))
WORKERS = int(os.environ.get("BENCH_WORKERS", "2"))
MINUTES = int(os.environ.get("BENCH_MINUTES", "8"))
NAMES = [f"c{number:03}" for number in range(CLUSTERS)]

Run = dict[str, Any]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Fleet]:
    with run_fleet(tmp_path) as running_fleet:
        yield running_fleet


def write_cluster_file(site: Fleet, name: str, **settings: Any) -> Path:
    """Write a cluster file, or change these settings in it."""
    file, store = site.root / "clusters" / f"{name}.yaml", site.root / "backups" / name
    store.mkdir(parents=True, exist_ok=True)
    new = {
        "name": name,
        "pki": {"state_dir": str(site.root / "state" / name)},
        "snapshots": {"stores": [{"name": "local", "directory": str(store)}]},
    }
    file.write_text(yaml.safe_dump((yaml.safe_load(file.read_text()) if file.exists() else new) | settings))
    return file


def deploy(site: Fleet) -> None:
    """Time ``deploy``: the first run, and runs after one file has changed."""
    before = site.cpu_seconds() | {"deploy": os.times().children_user + os.times().children_system}
    seconds, output = site.run("deploy", "--json")
    after = site.cpu_seconds() | {"deploy": os.times().children_user + os.times().children_system}
    print(f"\nfirst deploy, {len(json.loads(output)['deployments'])} deployments: {seconds:.0f} s")
    print("CPU seconds:", {name: round(after[name] - before[name]) for name in ("deploy", "server", "PostgreSQL")})
    for day, words in enumerate([(), (NAMES[0],)], 1):
        write_cluster_file(site, NAMES[0], drill={"schedule": f"H H {day} * *"})
        seconds, output = site.run("deploy", *words, "--json")
        changed = [
            deployment["name"] for deployment in json.loads(output)["deployments"] if deployment["change"] != "keep"
        ]
        assert changed == [deployment_name("restore-drill", NAMES[0])]
        print(f"{' '.join(('deploy', *words))} after a change of one file: {seconds:.1f} s")


def query_api(site: Fleet, path: str, **body: Any) -> Any:
    url = site.environ["PREFECT_API_URL"] + path
    return httpx.request("POST" if body else "GET", url, json=body or None, timeout=120).raise_for_status().json()


def set_pool_paused(site: Fleet, paused: bool) -> None:
    """Workers keep polling a paused pool, but get no runs."""
    url = f"{site.environ['PREFECT_API_URL']}/work_pools/{DEFAULT_WORK_POOL}"
    httpx.patch(url, json={"is_paused": paused}, timeout=120).raise_for_status()


def list_due_runs(site: Fleet, start: datetime, end: datetime) -> list[Run]:
    """Return the runs that are scheduled from ``start`` until before ``end``."""
    times = {"after_": start.isoformat(), "before_": (end - timedelta(seconds=1)).isoformat()}
    return [
        *iter_all_pages(
            lambda **page: query_api(site, "/flow_runs/filter", flow_runs={"expected_start_time": times}, **page)
        )
    ]


def cluster_of(run: Run) -> str:
    return str(run["parameters"]["cluster"])


def break_clusters(site: Fleet, runs: Sequence[Run]) -> dict[str, str]:
    """Break every tenth cluster that has one of these runs, and return the fault by cluster name."""
    # The kernel accepts connections that nobody reads, as it does for a frozen etcd.
    silent_servers = [site.stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4096)) for _ in range(3)]
    faults: dict[str, dict[str, Any]] = {
        "hanging": {"endpoints": [f"https://127.0.0.1:{listener.getsockname()[1]}" for listener in silent_servers]},
        "refusing": {"endpoints": [f"https://127.0.0.1:{port}" for port in free_ports(3)]},
        "invalid": {"endpoint": "misspelled"},
    }
    names = sorted({cluster_of(run) for run in runs})[::10]
    broken = {name: [*faults][number % len(faults)] for number, name in enumerate(names)}
    for name, fault in broken.items():
        write_cluster_file(site, name, **faults[fault])
    return broken


def run_schedules(site: Fleet) -> tuple[list[Run], dict[str, str]]:
    """Run the schedules for MINUTES and print the cost; return their runs and the broken clusters."""
    start = (datetime.now(UTC) + timedelta(seconds=90)).replace(second=0, microsecond=0)
    end = start + timedelta(minutes=MINUTES)
    for missed_run in list_due_runs(site, start - timedelta(days=1), start):  # while the fleet was set up
        httpx.delete(f"{site.environ['PREFECT_API_URL']}/flow_runs/{missed_run['id']}", timeout=120)
    broken = break_clusters(site, list_due_runs(site, start, end))
    set_pool_paused(site, False)
    time.sleep(max(0, start.timestamp() - 15 - time.time()))  # workers take runs 10 s early
    before, table_sizes, peaks = site.cpu_seconds(), site.table_sizes_kb(), Counter[str]()
    while time.time() < end.timestamp() - 15:
        peaks |= Counter(site.memory_mb())
        time.sleep(5)
    cpu = {name: seconds - before[name] for name, seconds in site.cpu_seconds().items()}
    growth_kb = site.table_sizes_kb() - table_sizes
    wait_until(
        "all runs end", lambda: all(run["end_time"] for run in list_due_runs(site, start, end)), 600, max_interval=5
    )
    set_pool_paused(site, True)
    runs = list_due_runs(site, start, end)
    print(f"{len(runs)} runs in {MINUTES} minutes, broken: {dict(Counter(broken.values()))}")
    print("CPU seconds:", {name: round(seconds) for name, seconds in cpu.items()})
    print("most memory, MB:", dict(peaks))
    print(
        f"the database had {table_sizes.total()} KB, and grew by {growth_kb.total()} KB:",
        dict(growth_kb.most_common(12)),
    )
    return runs, broken


def measure_idle_minute(site: Fleet) -> None:
    """Print what a minute without runs costs."""
    before = site.cpu_seconds()
    time.sleep(60)
    print(
        "CPU seconds of a minute without runs:",
        {name: round(s - before[name], 1) for name, s in site.cpu_seconds().items()},
    )


def fill_overview_page(site: Fleet) -> None:
    """Give each cluster its line on the overview page, as the checks of the last hour would have."""
    for name, subject in itertools.product(NAMES, get_args(LineSubject)):
        observed_at = datetime.now(UTC)
        part = LinePart(
            cluster=name,
            subject=subject,
            run="",
            observed=observed_at,
            state="healthy",
            attention="",
            cells={},
            promises=tuple((promise, "kept") for promise in PROMISE_NAMES),
        )
        artifact = build_line_artifact(part)
        query_api(site, "/artifacts/", key=artifact.key, type=artifact.type, data=artifact.data)


def is_serving_and_backed_up(status: dict[str, Any]) -> bool:
    """The files of this fleet list no signing keys, so its clusters are never called healthy."""
    return all(
        promise["state"] == "kept" for promise in status["promises"] if promise["name"] in ("serves", "is backed up")
    )


def print_run_statistics(runs: Sequence[Run], broken: dict[str, str], flows: dict[str, str]) -> None:
    print("most runs due in one minute:", max(Counter(run["expected_start_time"] for run in runs).values()))
    kinds = defaultdict(list)
    for run in runs:
        kinds[broken.get(cluster_of(run), "healthy"), flows[run["flow_id"]], run["state_name"]].append(run)
    for kind, kind_runs in sorted(kinds.items()):
        times = ([run[key] for run in kind_runs] for key in ("estimated_start_time_delta", "total_run_time"))
        delay_text, duration_text = (f"{median(seconds):3.0f} s, at most {max(seconds):3.0f} s" for seconds in times)
        print(f"  {len(kind_runs):3} {' '.join(kind):<40} late {delay_text}; took {duration_text}")


def test_deploy_changes_only_the_edited_cluster_of_a_fleet(site: Fleet) -> None:
    """Clusters that etcd-flows has built have all flows."""
    for name in NAMES:
        write_cluster_file(site, name, hosts=[{"name": f"etcd-{n}", "address": f"192.0.2.{n}"} for n in (1, 2, 3)])
    deploy(site)


def test_a_fleet_runs_by_schedule(site: Fleet, etcd_release_dir: Path) -> None:
    etcd = site.stack.enter_context(run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {})).cluster
    login = get_operator_client_files(etcd)
    site.stack.enter_context(link_to_other_disk(site.root / "backups"))
    for name in NAMES:
        file = write_cluster_file(
            site,
            name,
            endpoints=[host.client_url for host in etcd.hosts],
            client_certificate={"ca": str(login.ca), "cert": str(login.cert), "key": str(login.key)},
            etcd={"release": {"source": str(etcd_release_dir), "cache": str(site.root / "releases")}},
        )
        assert get_direct_flow(snapshot_backup)(str(file), SnapshotBackup.from_parameters({})).exit_code == 0
    deploy(site)
    set_pool_paused(site, True)
    fill_overview_page(site)
    limit = ("work-queue", "set-concurrency-limit", "scheduled", str(10 * WORKERS), "--pool", DEFAULT_WORK_POOL)
    subprocess.run(["prefect", *limit], env=site.environ, check=True, capture_output=True)
    workers, before = site.start_workers(WORKERS), site.cpu_seconds()["server"]
    unready = "SELECT count(*) FROM deployment WHERE status = 'NOT_READY'"
    wait_until("all deployments are ready", lambda: site.database.query(unready) == "0", 1800, max_interval=2)
    print(f"CPU seconds of the server until all deployments are ready: {site.cpu_seconds()['server'] - before:.0f}")
    runs, broken = run_schedules(site)
    print_run_statistics(
        runs, broken, {flow["id"]: flow["name"] for flow in query_api(site, "/flows/filter", limit=200)}
    )
    for run in runs:
        assert run["state_type"] == ("FAILED" if cluster_of(run) in broken else "COMPLETED"), run["state"]
    measure_idle_minute(site)

    seconds, output = site.run("status", "--json", code=1)
    assert {
        status["cluster"] for status in json.loads(output)["clusters"] if not is_serving_and_backed_up(status)
    } == broken.keys()
    print(f"status: {seconds:.0f} s")
    lines = query_api(site, "/artifacts/clusters/latest")["data"].split("\n\n")[0].splitlines()[2:]
    assert all("✗" in line or "?" in line for line in lines if line.split()[1] in broken)
    assert len(lines) == CLUSTERS

    for name in workers:
        site.kill(name)
    set_pool_paused(site, False)
    kill_time = time.monotonic()
    site.start("trigger", "etcd-flows", "trigger", "check-cluster", NAMES[0])
    wait_until("trigger says that no worker runs", lambda: "no worker runs" in site.log("trigger"), 300, max_interval=1)
    print(f"trigger says that no worker runs {time.monotonic() - kill_time:.0f} s after all were killed")
