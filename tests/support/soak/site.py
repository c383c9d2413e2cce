"""What is soaked: two clusters with encrypted, continuous backups in two stores, two workers, and a person on call."""

import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pyrage
import yaml

from deployments.server.process import WATCHER_LAUNCH_CODE
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.data.snapshots.format.signing import ensure_signing_key, format_public_key
from tests.support.etcd.loopback import CLI
from tests.support.ports import free_ports
from tests.support.prefect.webhooks import Webhook
from tests.support.prefect.worker_site import WorkerSite, run_worker_site
from tests.support.s3.proxy import FaultProxy, fault_proxy
from tests.support.s3.server import S3Server
from tests.support.soak.writer import RecordedWriter

MEMBER_COUNTS = {"north": 3, "south": 1}
WORKER_NAMES = ("first", "second")
STORE_NAMES = ("local", "offsite")
BACKUP_MINUTES = 3
#: Seconds for which a restore keeps the cluster's lock while clients already write.
RESTORE_HOOK_SECONDS = 60
#: The receiver `flaky` is down for the first third of this time, which starts with a message.
FLAKY_PERIOD_SECONDS = 210


class Notification(NamedTuple):
    """A message to the person on call, with the Unix time of its arrival."""

    time: float
    subject: str
    body: str


class PagedIncident(NamedTuple):
    """An incident in PagerDuty, with the Unix times of its first message and of its end, if it has ended."""

    key: str
    opened: float
    resolved: float | None = None


@dataclass
class SoakSite:
    """The running setup.

    Args:
        s3: The way of the flows to the store `offsite`.
        count_objects: Counts those in that store.
        webhook, pager: Two receivers. The second stands in for PagerDuty, which pairs each fault with its end.
        flaky, heartbeat: A receiver that is down a third of the time, and a heartbeat service.
        writers, workers: By the name of the cluster, and of the worker.
    """

    prefect: WorkerSite
    s3: FaultProxy
    count_objects: Callable[[], int]
    webhook: Webhook
    pager: Webhook
    writers: dict[str, RecordedWriter]
    flaky: Webhook = field(default_factory=Webhook)
    heartbeat: Webhook = field(default_factory=Webhook)
    workers: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    @property
    def store_dir(self) -> Path:
        """The store `local`, a file system of its own."""
        return self.prefect.directory / "backups"

    @property
    def temporary_dir(self) -> Path:
        """That of the workers, a file system of its own."""
        return self.prefect.directory / "tmp"

    def cluster_file(self, cluster: str) -> Path:
        """Return the path of a cluster's file."""
        return self.prefect.directory / "clusters" / f"{cluster}.yaml"

    def start_worker(self, name: str) -> None:
        """Start a worker with Prefect's default intervals."""
        self.workers[name] = self.prefect.start_worker(
            name,
            limit=20,
            TMPDIR=str(self.temporary_dir),
            PREFECT_WORKER_QUERY_SECONDS="10",
            PREFECT_FLOWS_HEARTBEAT_FREQUENCY="180",
        )

    def list_notifications(self, since: float = 0.0) -> list[Notification]:
        """Return the messages that have arrived since a Unix time."""
        arrivals = zip(self.webhook.arrival_times, self.webhook.bodies, strict=False)
        return [Notification(at, message["subject"], message["body"]) for at, message in arrivals if at >= since]

    def list_incidents(self) -> list[PagedIncident]:
        """Return all incidents that the pager has had."""
        ended, open_incidents = [], dict[str, PagedIncident]()
        for at, event in zip(self.pager.arrival_times, self.pager.bodies, strict=False):
            key = event["dedup_key"]
            if event["event_action"] == "trigger":
                open_incidents.setdefault(key, PagedIncident(key, at))
            elif key in open_incidents:
                ended.append(open_incidents.pop(key)._replace(resolved=at))
        return [*ended, *open_incidents.values()]

    def list_recorders(self, cluster: str) -> list[dict[str, Any]]:
        """Return a cluster's runs of continuous-backup whose processes live, by what Prefect knows about them."""
        return [
            run
            for run in self.prefect.runs("continuous-backup")
            if run["parameters"]["cluster"] == cluster and run["state_type"] == "RUNNING"
            if Path(f"/proc/{get_run_pid(run)}").exists()
        ]

    def next_handover_time(self) -> float:
        """Return the Unix time at which the schedule starts the next recorder."""
        runs = self.prefect.runs("continuous-backup", started=False)
        return min(
            datetime.fromisoformat(run["expected_start_time"]).timestamp() for run in runs if run["auto_scheduled"]
        )

    def last_stored_time(self, cluster: str) -> float:
        """Return the Unix time at which the local store last got changes of a cluster; 0 if it has none."""
        return max((path.stat().st_mtime for path in (self.store_dir / cluster).rglob("changes/*")), default=0.0)


def get_run_pid(run: dict[str, Any]) -> int:
    """Return the id of a run's process; 0 if Prefect knows none."""
    return int(str(run["infrastructure_pid"] or ":0").rpartition(":")[2])


def note(text: str) -> None:
    """Add a line to the soak's protocol."""
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


@contextmanager
def run_soak_site(mirror: Path, s3_server: S3Server, rng: random.Random) -> Iterator[SoakSite]:
    """Build the clusters, register them, and run writers and workers during the block."""
    with ExitStack() as stack:
        prefect = stack.enter_context(run_worker_site())
        proxy = stack.enter_context(fault_proxy(s3_server.endpoint, s3_server.owner))
        bucket_name = s3_server.make_bucket()
        site = SoakSite(
            prefect, proxy, partial(_count_objects, s3_server, bucket_name), Webhook(), Webhook(), writers={}
        )
        site.flaky.is_down = _Outages().is_down
        for receiver in (site.webhook, site.pager, site.flaky, site.heartbeat):
            stack.callback(receiver.server.shutdown)
        stack.enter_context(_mount_small_disk(site.store_dir))
        stack.enter_context(_mount_small_disk(site.temporary_dir))
        credentials = {name: f"env:{reference.name}" for name, reference in s3_server.owner.settings.items()}
        bucket = {"bucket": bucket_name, "endpoint": proxy.endpoint, **credentials}
        for name in MEMBER_COUNTS:
            _write_cluster_file(site, name, mirror, bucket)
            prefect.run(*CLI, "bootstrap-cluster", name)
            cluster = load_cluster(site.cluster_file(name)).cluster
            _trust_own_key(site.cluster_file(name), cluster)
            site.writers[name] = stack.enter_context(RecordedWriter(cluster, random.Random(rng.random())))
        prefect.run(*CLI, "deploy")
        for name in WORKER_NAMES:
            site.start_worker(name)
        stack.enter_context(_run_watcher(prefect))
        yield site


class _Outages:
    """With fixed times, the few messages of a short soak could all miss them."""

    began = 0.0

    def is_down(self) -> bool:
        if time.time() - self.began > FLAKY_PERIOD_SECONDS:
            self.began = time.time()
        return time.time() - self.began < FLAKY_PERIOD_SECONDS / 3


@contextmanager
def _run_watcher(prefect: WorkerSite) -> Iterator[None]:
    """The child process of ``serve``; the soak has its own server and workers, to kill each of them."""
    words = [sys.executable, "-c", WATCHER_LAUNCH_CODE, "etcd-flows"]
    with subprocess.Popen(words, env=prefect.environ, cwd=prefect.directory) as watcher:
        try:
            yield
            assert watcher.poll() is None, "the watcher has ended"
        finally:
            watcher.kill()


def _trust_own_key(file: Path, cluster: Cluster) -> None:
    """Otherwise, the first check opens an incident that never ends."""
    document = yaml.safe_load(file.read_text())
    document["snapshots"]["signing"] = {"trusted_keys": [format_public_key(ensure_signing_key(cluster))]}
    file.write_text(yaml.safe_dump(document))


def _count_objects(s3_server: S3Server, bucket: str) -> int:
    pages = s3_server.client().get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return sum(page["KeyCount"] for page in pages)


@contextmanager
def _mount_small_disk(directory: Path) -> Iterator[None]:
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m,mode=700", "soak", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def _write_cluster_file(site: SoakSite, name: str, mirror: Path, bucket: dict[str, str]) -> None:
    directory, identity = site.prefect.directory, pyrage.x25519.Identity.generate()
    identity_file = directory / f"{name}.age"
    identity_file.touch(0o600)
    identity_file.write_text(str(identity))
    pager_key_file = directory / "pager.key"
    pager_key_file.touch(0o600)
    pager_key_file.write_text("routing-key")
    hosts = [
        {
            "name": f"etcd-{number:02}",
            "address": "127.0.0.1",
            "prefix": str(directory / "hosts" / name / f"etcd-{number:02}"),
            "connection": "local",
            "service": "supervisor",
            **dict(zip(("client_port", "peer_port", "metrics_port"), free_ports(3), strict=True)),
        }
        for number in range(1, MEMBER_COUNTS[name] + 1)
    ]
    document = {
        "name": name,
        "hosts": hosts,
        "ssh": {"sudo": "none"},
        "etcd": {"release": {"source": str(mirror), "cache": str(directory / "cache")}},
        "pki": {"state_dir": str(directory / f"operator-{name}")},
        "snapshots": {
            "schedule": f"*/{BACKUP_MINUTES} * * * *",
            "continuous": {"interval": "10s"},
            "encryption": {"identity": f"file:{identity_file}", "copied_keys": [str(identity.to_public())]},
            "stores": [{"name": "local", "directory": str(site.store_dir)}, {"name": "offsite", "s3": bucket}],
        },
        "receivers": [
            {"name": "oncall", "webhook": {"url": site.webhook.url}},
            {"name": "pager", "pagerduty": {"key": f"file:{pager_key_file}", "url": site.pager.url}},
            {"name": "flaky", "webhook": {"url": site.flaky.url}},
            {"name": "alive", "heartbeat": True, "webhook": {"url": site.heartbeat.url}},
        ],
        "repair": "automatic",
        "restore": {"after_verification": [{"name": "wait", "command": f"sleep {RESTORE_HOOK_SECONDS}"}]},
    }
    site.cluster_file(name).parent.mkdir(exist_ok=True)
    site.cluster_file(name).write_text(yaml.safe_dump(document))
