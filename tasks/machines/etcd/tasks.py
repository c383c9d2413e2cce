"""Tasks that query a member. They are retried after transient errors."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime

from tasks.base.config.cluster import Host, MemberEndpoint
from tasks.base.contact import get_contact
from tasks.base.run import task
from tasks.errors import HostError, HostUnreachable
from tasks.machines.etcd.client_port import scrape_client_port_metrics
from tasks.machines.etcd.connect import MemberAddress, connect_member
from tasks.machines.etcd.connection import REQUEST_TIMEOUT_SECONDS, MemberConnection
from tasks.machines.etcd.endpoints import (
    read_endpoint_cert_expiries,
    scrape_endpoint_metrics,
)
from tasks.machines.etcd.errors import FutureRevision, HistoryCompacted, QuorumMissing
from tasks.machines.etcd.health import MemberMetrics, scrape_host_metrics
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS, ClusterView, HashKV, MemberStatus
from tasks.machines.hosts.kinds import describe_log_location, get_host_kind
from tasks.machines.ssh.errors import is_transient_host_error

#: CRC-32C of the name of etcd's bucket, `key`.
_HASH_OF_NO_KEYS = 1084519789


@contextmanager
def _connect_with_outage_tracking(
    member: MemberAddress, timeout: float = REQUEST_TIMEOUT_SECONDS
) -> Iterator[MemberConnection]:
    """Record whether a client port responds, which decides how long tasks are retried; SSH does that for hosts."""
    with ExitStack() as stack:
        if isinstance(member, MemberEndpoint):
            contact = get_contact(member.client_url, member.name)
            stack.enter_context(contact.watch(lambda error: isinstance(error, HostUnreachable)))
        yield stack.enter_context(connect_member(member, timeout))


@task("get-status", "status {member.name}", is_transient_host_error)
def get_member_status(member: MemberAddress, timeout: float = REQUEST_TIMEOUT_SECONDS) -> MemberStatus:
    """Read a member's status, with a timeout in seconds; changes nothing."""
    with _connect_with_outage_tracking(member, timeout) as connection:
        return connection.status()


@task("get-cluster-view", "view {member.name}", is_transient_host_error)
def get_cluster_view(member: MemberAddress) -> ClusterView:
    """Read what a member reports about the whole cluster; changes nothing."""
    with _connect_with_outage_tracking(member) as connection:
        return connection.view()


@task("get-cluster-view", "view {host.name}", is_transient_host_error)
def get_cluster_view_if_leader_known(host: Host, status_timeout: float) -> ClusterView:
    """Like :func:`get_cluster_view`, but does not wait for an election.

    Args:
        status_timeout: Seconds for the member to say whether it knows a leader.

    Raises:
        QuorumMissing: The member knows no leader.
    """
    with connect_member(host, status_timeout) as connection:
        status = connection.status()
    if not status.has_leader:
        remedy = f"{describe_log_location(host)} show the reason"
        raise QuorumMissing(f"the member at {host.client_url} has no leader", host=host.name, remedy=remedy)
    with connect_member(host) as connection:
        return connection.view()


@task("get-revision", "revision {member.name}", is_transient_host_error)
def get_cluster_revision(member: MemberAddress) -> int:
    """Read the cluster's newest revision through a member, with a linearizable read; changes nothing."""
    with _connect_with_outage_tracking(member) as connection:
        return connection.newest_revision()


@task("find-lease", "lease {member.name}", is_transient_host_error)
def has_witness(member: MemberAddress, cluster_id: str, lease_id: str) -> bool:
    """Return whether the etcd cluster with this id has the lease of a backup; changes nothing.

    Raises:
        EtcdFlowsError: The member has no quorum, does not respond, or belongs to another cluster by now.
    """
    with _connect_with_outage_tracking(member) as connection:
        lease = connection.read_lease(lease_id)
        if lease.ttl != WITNESS_TTL_SECONDS:
            connection.newest_revision()  # the leader answers for leases, even one that the others have just replaced
            lease = connection.read_lease(lease_id)
    if lease.cluster_id != cluster_id:
        raise HostError(f"its cluster id has changed to {lease.cluster_id}", host=member.name, remedy="run it again")
    return lease.ttl == WITNESS_TTL_SECONDS


@task("find-revision", "history {member.name}", is_transient_host_error)
def has_revision(member: MemberAddress, revision: int) -> bool:
    """Return whether a past revision can still be read, or was compacted; changes nothing."""
    with _connect_with_outage_tracking(member) as connection:
        try:
            connection.count_keys(revision)
        except HistoryCompacted:
            return False
    return True


@task("get-hash", "hash {member.name}", is_transient_host_error)
def get_member_hash(member: MemberAddress, revision: int, seconds: float) -> HashKV | None:
    """Read the hash of a member's data at a revision, with a timeout in seconds; None if it lacks that revision."""
    with _connect_with_outage_tracking(member) as connection:
        try:
            member_hash = connection.hash_kv(revision, seconds)
            # After `etcdctl compact 0`, a member answers for 0 with the hash that it has kept of that compaction.
            if not revision and member_hash.hash == _HASH_OF_NO_KEYS:
                return connection.hash_kv(member_hash.revision, seconds)
            return member_hash
        except HistoryCompacted, FutureRevision:
            return None


@task("get-metrics", "metrics {member.name}", is_transient_host_error)
def get_member_metrics(member: Host | MemberEndpoint) -> MemberMetrics:
    """Read a member's disk latency, watchers and leases from its metrics; changes nothing."""
    if isinstance(member, MemberEndpoint):
        return scrape_endpoint_metrics(member)
    return read_host_metrics(member)


def read_host_metrics(host: Host) -> MemberMetrics:
    """Read a member's metrics at their own port; if another tool has enabled none, at the client port.

    Raises:
        HostError: The member does not serve them, or its host is unreachable or does not allow forwarding.
    """
    try:
        return scrape_host_metrics(host)
    except HostError:
        if get_host_kind(host).guarantees_metrics_port:
            raise
    return scrape_client_port_metrics(host)


@task("get-certificate-expiry", "certificates {member.name}", is_transient_host_error)
def get_endpoint_cert_expiries(member: MemberEndpoint) -> dict[str, datetime]:
    """Read when the "server" and the "client" certificate for a member's client port expire."""
    return read_endpoint_cert_expiries(member)
