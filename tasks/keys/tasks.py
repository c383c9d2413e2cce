"""Tasks of this package."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from tasks.keys.apply import KeyWriteProgress, MemberClients, TransactionLimits, apply_key_plan
from tasks.keys.compare import KeyComparison, compare_keyspaces
from tasks.keys.keyspace import Keyspace
from tasks.keys.plan import KeyPlanHeader, KeyRestorePolicy, SavedKeyPlan
from tasks.keys.selection import KeySelection
from tasks.keys.undo import ChangesToUndo
from tasks.run import task


class ComparedKeyspaces:
    """The snapshot and the running cluster. Not a dataclass: Prefect inspects those, and this has open connections."""

    __slots__ = ("live", "snapshot")

    def __init__(self, snapshot: Keyspace, live: MemberClients) -> None:
        self.snapshot = snapshot
        self.live = live

    def __repr__(self) -> str:
        return f"<{self.snapshot.name} and the running cluster>"


@task("compare-keys", "compare-keys")
def compare_keys(
    sides: ComparedKeyspaces,
    selection: KeySelection,
    rules: KeyRestorePolicy,
    header: KeyPlanHeader,
    folder: Path,
    undo: ChangesToUndo | None,
    show: int,
) -> KeyComparison:
    """Compare the selected keys and write the plan; the cluster is not changed."""
    snapshot, now, get = sides.snapshot, sides.live.current_keyspace(), sides.live.get
    return compare_keyspaces(snapshot, now, selection, rules, header, folder, get=get, undo=undo, show=show)


@task("write-keys", "write-keys-{plan.short}")
def write_keys(
    plan: SavedKeyPlan,
    sides: ComparedKeyspaces,
    limits: TransactionLimits,
    before_each: Callable[[KeyWriteProgress], None],
) -> KeyWriteProgress:
    """Apply a plan, batch by batch."""
    return apply_key_plan(plan, sides.snapshot, sides.live, limits, before_each=before_each)
