"""Whether etcd's users and roles are those of the cluster file's ``clients``. Passwords are not compared."""

from collections.abc import Iterator
from functools import partial

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.data.clients.live_users import read_user_changes
from tasks.data.cluster.state import ClusterState
from tasks.health.model import Check
from tasks.health.observe import Observation, healthy_state
from tasks.machines.etcd.connect import connect_to_members
from tasks.operations.shared_steps.users import list_user_steps


def _state_with_clients(observation: Observation) -> Iterator[tuple[ClusterState]]:
    if observation.cluster.clients is not None:
        yield from healthy_state(observation)


def user_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield a warning with what bootstrap-cluster would change, and name the users that it leaves alone."""
    cluster = state.cluster
    with connect_to_members(cluster) as members:
        changes = members.call_with_failover(partial(read_user_changes, cluster, state.facts, tries_logins=False))
    remedy = Message("see ", Command("bootstrap-cluster", "--plan", cluster=cluster).in_backticks)
    if changes.enables_auth:
        yield Finding.warning("the cluster file has `clients`, but etcd's authentication is not enabled", remedy)
    elif changes.is_empty:
        yield Finding.ok("authentication is enabled, and each client has its user and its permissions")
    else:
        for step in list_user_steps(cluster, changes):
            yield Finding.warning(f"bootstrap-cluster would {step.summary}", remedy)
    if changes.foreign_users:
        yield Finding.ok(f"users that are not in `clients`: {', '.join(changes.foreign_users)}")


CHECKS = (Check("users", _state_with_clients, user_findings, needs_idle_hosts=True),)
