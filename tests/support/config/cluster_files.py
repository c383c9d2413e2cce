"""Cluster files for tests, and parsing them without touching the disk."""

from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.load import ClusterFileError, ConfigProblem, LoadedCluster, parse_cluster

EXAMPLES = Path(__file__).parents[3] / "deployments" / "clusters"
FILE = Path("/srv/clusters/prod-a.yaml")
ENVIRON = {"HOME": "/home/ops"}
MINIMAL = """\
name: prod-a
hosts:
  - {name: etcd-01, address: 10.0.0.11}
  - {name: etcd-02, address: 10.0.0.12}
  - {name: etcd-03, address: 10.0.0.13}
"""


def parse_cluster_text(text: str | bytes, environ: dict[str, str] | None = None) -> LoadedCluster:
    """Parse a cluster file's text as if it were :data:`FILE`."""
    data = text.encode() if isinstance(text, str) else text
    return parse_cluster(data, FILE, {**ENVIRON, **(environ or {})})


def load_cluster_text(text: str, environ: dict[str, str] | None = None) -> Cluster:
    """Return the cluster that a file's text describes."""
    return parse_cluster_text(text, environ).cluster


def cluster_file_problems(text: str | bytes, environ: dict[str, str] | None = None) -> tuple[ConfigProblem, ...]:
    """Assert that a cluster file is refused, and return its problems."""
    with pytest.raises(ClusterFileError) as excinfo:
        parse_cluster_text(text, environ)
    return excinfo.value.problems


def cluster_text_with_hosts(*hosts: str, rest: str = "") -> str:
    """Return a cluster file with these hosts, each in YAML's flow style without braces, followed by ``rest``."""
    return "name: prod-a\nhosts:\n" + "".join(f"  - {{{host}}}\n" for host in hosts) + rest


CLUSTER = """\
name: {name}
hosts: [{{name: etcd-01, address: 192.0.2.11}}]
pki: {{state_dir: ./state}}
snapshots: {{stores: [{{name: local, directory: {store}}}]}}
"""
