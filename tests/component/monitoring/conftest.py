"""A cluster on loopback, its flows, a node_exporter, and a Prometheus that is configured by what we write."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.monitoring.scraped_cluster import ScrapedCluster, scraped_loopback_cluster
from tests.support.prefect.server import PrefectServer

_MORE = """\
drill: {{rto: 5m}}
monitoring:
  metrics: {{detail: extensive}}
  textfile_directory: ./textfiles
  textfile_target: 127.0.0.1:{port}
  alerts: {{backup_age: {age}m}}
"""


@pytest.fixture(scope="module")
def scraped(
    server: PrefectServer, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ScrapedCluster]:
    """Nothing has run yet but the bootstrap."""
    with scraped_loopback_cluster(
        server, etcd_release_dir, tmp_path_factory.mktemp("prometheus"), _MORE
    ) as scraped_cluster:
        yield scraped_cluster
