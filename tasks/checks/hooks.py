"""Hooks that should have started the cluster's clients again, and have not."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.control_plane.record import advise_on_unfinished_nodes
from tasks.findings import Finding
from tasks.hosts.facts import HostFacts
from tasks.hosts.lock import BACKUP_FLOW_NAMES, LockOwner, read_lock_owners
from tasks.install.host_steps import drained_marker_path
from tasks.messages import Command, Message
from tasks.restore.hooks import pending_hook_names
from tasks.shared_steps.rolling import plan_pending_restart_hooks


def restart_hook_findings(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[Finding]:
    """Report members whose clients may still be stopped after an interrupted restart."""
    reachable_cluster = cluster.with_only_hosts(facts)
    host_names = [step.host for step in plan_pending_restart_hooks(reachable_cluster, facts).steps]
    if not host_names:
        return []
    lock_owners, _ = read_lock_owners(reachable_cluster.hosts)
    return list(drained_member_findings(cluster, host_names, lock_owners.values()))


def drained_member_findings(
    cluster: Cluster, host_names: Iterable[str], lock_owners: Iterable[LockOwner | None]
) -> Iterator[Finding]:
    """Yield an error for each of these hosts, unless a run holds the lock that may still start their clients."""
    if any(owner and owner.flow not in BACKUP_FLOW_NAMES for owner in lock_owners):
        return
    for name in host_names:
        text = "maintenance.after_restart did not run, or failed: clients of this member may be stopped"
        manual_command = f"{cluster.maintenance.after_restart} && rm {drained_marker_path(cluster.host(name))}"
        remedy = Message(Command("maintain-cluster", cluster=cluster), f"; or run this on the host: `{manual_command}`")
        yield Finding("error", "maintenance", text, name, remedy)


def restore_hook_findings(state: ClusterState) -> Iterator[Finding]:
    """Yield an error if hooks that start the clients after a restore have not run, or new nodes are not registered."""
    if advice := advise_on_unfinished_nodes(state):
        text = f"the restore of the control plane is unfinished on {', '.join(advice.members)}"
        yield Finding("error", "kubernetes", text, None, advice.command)
    if hook_names := pending_hook_names(state.facts, state.cluster):
        text = f"after a restore, hooks did not run, or failed: {', '.join(hook_names)}; clients may be stopped"
        yield Finding("error", "hooks", text, None, Command("bootstrap-cluster", cluster=state.cluster))
