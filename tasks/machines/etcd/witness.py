"""Witnesses: leases that mark a position in a cluster's log. A cluster that is reset to an earlier image loses them.

A lease is no key: it changes no revision and no hash, needs no permission, and survives compactions.
"""

from tasks.base.run import task
from tasks.errors import HostError
from tasks.machines.etcd.connect import MemberAddress, connect_member
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS
from tasks.machines.ssh.errors import is_transient_host_error


@task("find-lease", "lease {member.name}", is_transient_host_error)
def has_witness(member: MemberAddress, cluster_id: str, lease_id: str) -> bool:
    """Return whether the etcd cluster with this id has a witness; changes nothing.

    Raises:
        EtcdFlowsError: The member has no quorum, does not respond, or belongs to another cluster by now.
    """
    with connect_member(member) as connection:
        lease = connection.read_lease(lease_id)
        if lease.ttl != WITNESS_TTL_SECONDS:
            connection.newest_revision()  # the leader answers for leases, even one that the others have just replaced
            lease = connection.read_lease(lease_id)
    if lease.cluster_id != cluster_id:
        raise HostError(f"it belongs to the etcd cluster {lease.cluster_id} by now", host=member.name)
    return lease.ttl == WITNESS_TTL_SECONDS


def revoke_witness(member: MemberAddress, lease_id: str) -> bool:
    """Revoke a witness; returns False if there is none with this id. A lease with keys stays, since they would go, too.

    Raises:
        EtcdFlowsError: The member has no quorum, or does not respond.
    """
    with connect_member(member) as connection:
        lease = connection.read_lease(lease_id)
        if lease.ttl == WITNESS_TTL_SECONDS and not lease.has_keys:
            connection.revoke_lease(lease_id)
    return lease.ttl == WITNESS_TTL_SECONDS
