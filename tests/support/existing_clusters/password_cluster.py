"""A cluster on lab hosts that was built by hand, with etcd's authentication enabled."""

from pathlib import Path

from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import ClusterCli
from tests.support.existing_clusters.external_cluster import ExternalCluster
from tests.support.existing_clusters.other_units import Layout, install_cluster

#: The password of the user root, which only the tests use.
ROOT_PASSWORD = "for-the-tests"


def build_password_cluster(
    layout: Layout, hosts: list[LabHost], programs: Path, product: ClusterCli, password: str
) -> ExternalCluster:
    """Start the cluster, and have ``init`` write its file; etcd-flows logs in as ``backup`` with this password."""
    install_cluster(layout, hosts, programs)
    etcdctl = layout.etcdctl_command.format(name=hosts[0].name, address=hosts[0].address)
    for user, user_password in {"root": ROOT_PASSWORD, "backup": password}.items():
        hosts[0].exec(f"{etcdctl} user add {user} --interactive=false", stdin=f"{user_password}\n")
        hosts[0].exec(f"{etcdctl} user grant-role {user} root")
    hosts[0].exec(f"{etcdctl} auth enable")
    product.environ |= {"ETCDCTL_USER": "backup", "ETCDCTL_PASSWORD": password}
    return ExternalCluster.discover(
        product, hosts, f"{layout.etcdctl_command} --user=root:{ROOT_PASSWORD}", *layout.setup
    )


def lose_member(layout: Layout, host: LabHost) -> None:
    """Kill a member, and delete its data."""
    host.exec(f"systemctl kill -s KILL {layout.unit}; systemctl stop {layout.unit}")
    host.exec(f"find {layout.data} -mindepth 1 -delete")
