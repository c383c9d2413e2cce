"""Hooks that should have started the cluster's clients again, and have not."""

import shlex
from collections.abc import Iterable, Iterator, Mapping

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.health.model import Check
from tasks.health.observe import Observation, everything
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.lock import BACKUP_FLOW_NAMES, LockOwner, read_lock_owners
from tasks.machines.install.host_steps import drained_marker_path
from tasks.operations.shared_steps.rolling import plan_pending_restart_hooks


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
        hook = (cluster.maintenance.after_restart or "").strip()
        remove_marker = f"rm {drained_marker_path(cluster.host(name))}"
        by_hand = f"run this on the host: `sh -ec {shlex.quote(hook)} && {remove_marker}`"
        if "\n" in hook:  # a remedy is one line
            by_hand = f"run that script on the host, and then `{remove_marker}`"
        remedy = Message(Command("maintain-cluster", cluster=cluster), f"; or {by_hand}")
        yield Finding.error(text, remedy, host=name)


def _drained_findings(observation: Observation) -> tuple[Finding, ...]:
    return observation.restart_hook_findings


def _unfinished_node_findings(observation: Observation) -> Iterator[Finding]:
    if names := observation.evidence.unfinished_nodes:
        text = f"the restore of the control plane is unfinished on {', '.join(names)}"
        command = Command("bootstrap-cluster", cluster=observation.cluster)
        yield Finding.error(text, command if observation.evidence.state.has_used_data else "")


def _restore_hook_findings(observation: Observation) -> Iterator[Finding]:
    if hook_names := observation.evidence.pending_hooks:
        text = f"after a restore, hooks did not run, or failed: {', '.join(hook_names)}; clients may be stopped"
        yield Finding.error(text, Command("bootstrap-cluster", cluster=observation.cluster))


CHECKS = (
    Check("maintenance", everything, _drained_findings),
    Check("kubernetes/restore", everything, _unfinished_node_findings),
    Check("hooks", everything, _restore_hook_findings),
)
