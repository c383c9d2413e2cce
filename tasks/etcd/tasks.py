"""Tasks that query a member or download etcd. Queries are retried after transient errors."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import TYPE_CHECKING, TypeVar

from tasks.config.cluster import Cluster, Host, MemberEndpoint
from tasks.contact import get_contact
from tasks.errors import HostUnreachable
from tasks.etcd.endpoints import (
    connect_endpoint,
    get_endpoint_hash,
    get_endpoint_view,
    read_endpoint_cert_expiries,
    scrape_endpoint_metrics,
)
from tasks.etcd.health import MemberMetrics, scrape_host_metrics
from tasks.etcd.members import (
    ClusterView,
    HashKV,
    MemberStatus,
    get_hash_via_etcdctl,
    get_status_via_etcdctl,
    get_view_via_etcdctl,
)
from tasks.etcd.worker_tools import fetch_etcd_release
from tasks.releases.fetch import CachedRelease
from tasks.run import task
from tasks.ssh.errors import is_transient_host_error
from tasks.ssh.shell import Shell, open_shell

if TYPE_CHECKING:
    from tasks.etcd.client import EtcdClient

T = TypeVar("T")


def _query_member(
    member: Host | MemberEndpoint, via_etcdctl: Callable[[Shell], T], via_client: Callable[[EtcdClient], T]
) -> T:
    """Ask a member: with etcdctl on its host, or from here if only its client port can be reached."""
    if isinstance(member, MemberEndpoint):
        contact = get_contact(member.client_url, member.name)
        with contact.watch(lambda error: isinstance(error, HostUnreachable)), connect_endpoint(member) as client:
            return via_client(client)
    with open_shell(member) as shell:
        return via_etcdctl(shell)


@task("get-status", "status {member.name}", is_transient_host_error)
def get_member_status(member: Host | MemberEndpoint) -> MemberStatus:
    """Read a member's status; changes nothing."""
    return _query_member(member, get_status_via_etcdctl, lambda client: client.status())


@task("get-cluster-view", "view {member.name}", is_transient_host_error)
def get_cluster_view(member: Host | MemberEndpoint) -> ClusterView:
    """Read what a member reports about the whole cluster; changes nothing."""
    return _query_member(member, get_view_via_etcdctl, get_endpoint_view)


@task("get-hash", "hash {member.name}", is_transient_host_error)
def get_member_hash(member: Host | MemberEndpoint, revision: int, seconds: float) -> HashKV | None:
    """Read the hash of a member's data at a revision; see :func:`tasks.etcd.members.get_hash_via_etcdctl`."""
    return _query_member(
        member,
        lambda shell: get_hash_via_etcdctl(shell, revision, seconds),
        lambda client: get_endpoint_hash(client, revision),
    )


@task("fetch-release", "fetch {cluster.release.version} {arch}")
def fetch_cluster_release(cluster: Cluster, arch: str) -> CachedRelease:
    """Provide the verified release on the worker, from the cache or from its source; retries automatically."""
    return fetch_etcd_release(cluster.release, arch)


@task("get-metrics", "metrics {member.name}", is_transient_host_error)
def get_member_metrics(member: Host | MemberEndpoint) -> MemberMetrics:
    """Read a member's disk and network latencies, watchers and leases from its metrics; changes nothing."""
    return scrape_endpoint_metrics(member) if isinstance(member, MemberEndpoint) else scrape_host_metrics(member)


@task("get-certificate-expiry", "certificates {member.name}", is_transient_host_error)
def get_endpoint_cert_expiries(member: MemberEndpoint) -> dict[str, datetime]:
    """Read when the "server" and the "client" certificate for a member's client port expire."""
    return read_endpoint_cert_expiries(member)
