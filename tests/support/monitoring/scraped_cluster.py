"""A cluster on loopback whose members and flow metrics a real Prometheus scrapes."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml

from deployments.cli.commands.monitoring import write_changed_files
from tasks.operations.monitoring.prometheus import render_prometheus_files
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import LoopbackCluster, run_loopback_cluster
from tests.support.monitoring.servers import Prometheus, run_node_exporter, run_prometheus
from tests.support.ports import free_ports
from tests.support.prefect.server import PrefectServer

#: The maximum age of the newest backup.
MAX_BACKUP_AGE_SECONDS = 30


@dataclass
class ScrapedCluster:
    """The cluster, its Prometheus, and the Prefect server that records its runs."""

    members: LoopbackCluster
    prometheus: Prometheus
    folder: Path
    recorder: PrefectServer

    @property
    def file(self) -> Path:
        """The textfile with the flows' metrics."""
        return self.members.root / "textfiles" / "etcd_flows_demo.prom"


@contextmanager
def scraped_loopback_cluster(
    server: PrefectServer,
    release: Path,
    folder: Path,
    extra_lines: str,
    bootstrap_replacements: Mapping[str, str] | None = None,
    settings: Mapping[str, str] | None = None,
    limits: Mapping[str, str] | None = None,
) -> Iterator[ScrapedCluster]:
    """Start the cluster, node_exporter, and Prometheus with the generated rules.

    Args:
        extra_lines: Additional lines of the cluster file, with placeholders for ``port`` and ``age``.
        bootstrap_replacements, settings: See :func:`tests.support.etcd.loopback.run_loopback_cluster`.
        limits: Durations in the alert rules, and the shorter ones that replace them.
    """
    environ = {"PREFECT_API_URL": server.url, "PREFECT_HOME": str(server.home / "client")}
    (port,) = free_ports(1)
    with run_loopback_cluster(
        release,
        VERSIONS[0],
        environ,
        extra_lines.format(port=port, age=MAX_BACKUP_AGE_SECONDS / 60),
        bootstrap_replacements,
        settings,
    ) as members:
        textfiles = members.root / "textfiles"
        textfiles.mkdir()
        write_changed_files(folder / "etcd", render_prometheus_files(members.cluster))
        for rules in (folder / "etcd").glob("*.rules.yml"):
            text = rules.read_text()
            for default_limit, short in (limits or {}).items():
                assert default_limit in text
                text = text.replace(default_limit, short)
            rules.write_text(text)
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["etcd/*.rules.yml"],
            "scrape_config_files": ["etcd/*.scrape.yml"],
        }
        with run_node_exporter(folder, textfiles, port), run_prometheus(folder, yaml.safe_dump(config)) as prometheus:
            yield ScrapedCluster(members, prometheus, folder, server)


def wait_until_firing(scraped: ScrapedCluster, *alerts: str) -> None:
    """Wait up to a minute until all of these alerts fire."""
    scraped.prometheus.wait_until(lambda: {(alert, "firing") for alert in alerts} <= scraped.prometheus.alerts(), 60)


def wait_until_resolved(scraped: ScrapedCluster, *alerts: str) -> None:
    """Wait up to a minute until none of these alerts is active; assert that Prometheus still has data."""
    scraped.prometheus.wait_until(lambda: not {*alerts} & {name for name, _ in scraped.prometheus.alerts()}, 60)
    assert scraped.prometheus.query("up")
