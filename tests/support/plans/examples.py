"""A typical plan of each flow, from its real planning function. Tests pin their phases, and docs/flows/ draws them."""

from __future__ import annotations

from flows.bootstrap_cluster import plan_bootstrap
from flows.bootstrap_from_snapshot import plan_bootstrap_from_snapshot
from flows.disaster_restore import plan_restore
from tasks.members.bootstrap import ClusterIdentity
from tasks.plans.model import Plan
from tests.support.restore.restores import make_restore, make_state


def plan_example_restore() -> Plan:
    """Three running members are restored from a named snapshot. The cluster file has hooks and a store."""
    return plan_restore(make_restore(make_state("runs", "runs", "runs", hooks=True)))


def plan_example_bootstrap() -> Plan:
    """A new cluster is created on three bare hosts."""
    return plan_bootstrap(make_state("new", "new", "new"), None, ClusterIdentity(20261201000000, "uuid-1", "token"))


def plan_example_bootstrap_from_snapshot() -> Plan:
    """With `--from-snapshot`, a cluster is created on three bare hosts with the data of a backup."""
    return plan_bootstrap_from_snapshot(make_restore(make_state("new", "new", "new"), creates_cluster=True))
