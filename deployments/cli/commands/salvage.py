"""``etcd-flows salvage``: write a snapshot from a member's damaged data, and report what may be wrong in it."""

from pathlib import Path

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, json_option
from deployments.cli.output import print_report
from tasks.data.kubernetes.keys import parse_kubernetes_key
from tasks.data.snapshots.database import SalvageReport, salvage_to_file


@click.command(
    "salvage",
    cls=CommandWithProgress,
    examples=("/var/lib/etcd salvaged.db", "etcd-01:/var/lib/etcd salvaged.db --cluster prod-a"),
)
@click.argument("source")
@click.argument("snapshot", metavar="NEW_FILE", type=click.Path(path_type=Path, dir_okay=False))
@click.option(
    "--cluster",
    "cluster_name",
    default="",
    metavar="CLUSTER",
    help="Cluster file with the host, if SOURCE is MEMBER:PATH. The data is then copied to this machine first.",
)
@json_option
def run_salvage(source: str, snapshot: Path, *, cluster_name: str, as_json: bool) -> int:
    """Write a snapshot from a damaged data directory.

    Use it if no member and no backup is intact.

    SOURCE is a data directory, a copy of member/snap/db, or a snapshot file, also a compressed one; it is only read.
    Prefer the data directory: its write-ahead log is replayed, which often recovers everything. That needs a release of
    etcd, which is downloaded. The report says how many keys are certainly right, and what may be wrong.
    """
    cluster = load_cluster_with_secrets(cluster_name) if cluster_name else None
    report: SalvageReport = salvage_to_file(source, snapshot, cluster, _classify_key)
    return print_report(report, as_json=as_json)


def _classify_key(key: bytes) -> tuple[str, str]:
    name = parse_kubernetes_key(key)
    return (name.resource, name.namespace) if name else ("", "")
