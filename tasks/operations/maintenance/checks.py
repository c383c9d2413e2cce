"""What maintain-cluster checks, locks and measures."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Wording
from tasks.base.run import task
from tasks.data.cluster.locking import Locked, cluster_lock
from tasks.data.cluster.member_status import get_member_statuses
from tasks.data.cluster.state import ClusterState
from tasks.errors import raise_if_errors
from tasks.health.advice.live import host_errors_with_remedies
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.parallel import ErrorsByHost
from tasks.machines.plans.model import Plan


def skipped_defragmentation_notes(state: ClusterState) -> list[Wording]:
    """Return, for each unreachable host, a note that no member is defragmented because of it."""
    return [
        Message("no member is defragmented: ", error.message, "; ", error.remedy or "")
        for error in host_errors_with_remedies(state).values()
    ]


def get_healthy_statuses(state: ClusterState) -> dict[str, MemberStatus]:
    """Status of each healthy member by name, in the order of the cluster file."""
    healthy_members = state.quorum.healthy if state.quorum else ()
    return {host.name: state.statuses[host.name] for host in state.cluster.hosts if host.name in healthy_members}


@contextmanager
def lock_for_maintenance(state: ClusterState, plan: Plan) -> Iterator[Locked[dict[str, HostFacts]]]:
    """Lock the reachable hosts. To clear the NOSPACE alarm, a majority is enough: a host's disk may be full, too.

    Raises:
        LockHeld: Another run is working on these hosts.
        EtcdFlowsError: Too few hosts can be locked, or not the host of a member to defragment: as long as its database
            is full, the alarm returns.
    """
    enough_hosts = state.cluster.quorum if plan.has_role("clear-alarm") else None
    required_hosts = {name for phase in plan.phases if phase.role == "defragment" for name in phase.hosts}
    lock_errors: ErrorsByHost = {}
    with cluster_lock(state.cluster.with_only_hosts(state.facts), plan.flow, enough_hosts, lock_errors) as locked:
        raise_if_errors([error for name, error in lock_errors.items() if name in required_hosts])
        yield locked


@task("measure-databases")
def measure_databases(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, int]:
    """Size in bytes of the database of each member that responds, by name."""
    return {name: status.db_bytes for name, status in get_member_statuses(cluster, facts).items()}
