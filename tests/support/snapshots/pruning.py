"""Applying single steps of a plan of retention."""

from tasks.data.retention.snapshot_removal import prune_store
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.machines.plans.model import Step


def apply_prune_step(store: SnapshotStore, step: Step) -> bool:
    """Apply one step, and return whether it has removed its objects."""
    return list(prune_store(store, (step,))) == [step.name]
