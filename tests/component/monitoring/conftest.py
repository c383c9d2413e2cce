"""A cluster on loopback, its flows, a node_exporter, and a Prometheus with the generated configuration."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.monitoring.scraped_cluster import ScrapedCluster, scraped_loopback_cluster
from tests.support.prefect.server import PrefectServer

_EXTRA_LINES = """\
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
    """A scraped cluster on which only the bootstrap has run."""
    with scraped_loopback_cluster(
        server, etcd_release_dir, tmp_path_factory.mktemp("prometheus"), _EXTRA_LINES
    ) as scraped_cluster:
        yield scraped_cluster
