"""The two runs of restore-keys.

The first compares the keys and saves a plan, without changing the cluster. The second writes the keys of that plan,
under the cluster's lock.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

from tasks.base.config.cluster import Cluster
from tasks.base.local.durable import fsync_directory
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.keys import format_key, format_key_argument
from tasks.base.output.progress import emit, report_phase
from tasks.base.output.units import plural
from tasks.base.run import task
from tasks.data.cluster.keyspace import current_keyspace
from tasks.data.cluster.locking import Locked, cluster_lock
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.keys import parse_kubernetes_metadata
from tasks.errors import Refused, raise_if_errors
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.model import Step
from tasks.machines.plans.phases import ClusterPhase
from tasks.operations.undo.apply import KeyWriteProgress, apply_key_plan, transaction_limits
from tasks.operations.undo.cascade import add_deleted_dependents
from tasks.operations.undo.compare import KeyComparison, compare_keyspaces
from tasks.operations.undo.omissions import RelatedKeys
from tasks.operations.undo.plan import KeyPlanHeader, KeyRestorePolicy, SavedKeyPlan, key_plans_dir
from tasks.operations.undo.prerequisites import StillTerminating
from tasks.operations.undo.quota import check_quota
from tasks.operations.undo.revisions import preserve_refused_state
from tasks.operations.undo.selection import KeySelection
from tasks.operations.undo.source import ComparedKeyspaces
from tasks.operations.undo.terminating import still_terminating_error
from tasks.operations.undo.undo import ChangesToUndo, read_changes_to_undo

#: This task reads which keys were changed in a range of revisions, for ``--undo``.
find_changes = task("find-changes")(read_changes_to_undo)


@task("compare-keys")
def compare_keys(
    cluster: Cluster,
    keyspaces: ComparedKeyspaces,
    selection: KeySelection,
    policy: KeyRestorePolicy,
    undo: ChangesToUndo | None = None,
    show: int = 20,
    related: RelatedKeys | None = None,
) -> KeyComparison:
    """Compare the selected keys, and save the plan in the state directory.

    For parameters and errors, see :func:`tasks.operations.undo.compare.compare_keyspaces`. If the keys would fill the
    database, the plan has a warning. It names those of the ``related`` keys that it does not restore.
    """
    keyspaces, selection = add_deleted_dependents(keyspaces, selection, policy, undo)
    snapshot, live = keyspaces
    words = (*selection.words, *format_policy_options(policy))
    undo_range = str(undo) if undo else ""
    omitted = tuple(map(format_key_argument, related.list_omitted(selection))) if related else ()
    header = KeyPlanHeader(
        cluster.name,
        live.cluster_id,
        snapshot.name,
        words,
        selection.ranges_to_read,
        undo_range,
        omitted,
        selection.registry,
    )
    plans_dir = key_plans_dir(cluster.pki)
    current, limits = current_keyspace(live), transaction_limits(cluster.etcd)
    try:
        with report_phase(f"compare {snapshot.name} with the running cluster"):
            comparison = compare_keyspaces(
                snapshot,
                current,
                selection,
                policy,
                header,
                plans_dir,
                get=live.get,
                undo=undo,
                show=show,
                limits=limits,
            )
    except StillTerminating as error:
        raise still_terminating_error(
            cluster, keyspaces, error.key, selection.registry, header.build_command()
        ) from None
    except Refused as refusal:  # the remedy needs the old state, which the cluster may compact meanwhile
        refusal.state = preserve_refused_state(cluster, snapshot)
        raise
    warnings: list[Wording] = [*(undo.notes if undo else ()), *comparison.plan.warnings]
    try:
        check_quota(cluster, live, comparison.plan)
    except Refused as refusal:
        warnings.append(Message(refusal.message, "; before ", Options("--apply"), ", ", refusal.remedy or ""))
    return comparison.with_warnings(warnings)


def format_policy_options(policy: KeyRestorePolicy) -> list[str]:
    """The options of restore-keys that set a policy."""
    words = list[str]()
    if policy.on_conflict != "skip":
        words += ["--on-conflict", policy.on_conflict]
    if policy.delete_extra:
        words.append("--delete-extra")
    if policy.with_leased:
        words.append("--with-leased")
    for check in policy.accept:
        words += ["--accept", check]
    return words


def check_conflicts(comparison: KeyComparison, policy: KeyRestorePolicy) -> None:
    """Refuse, with ``--on-conflict fail``, if a selected key has a different value now."""
    conflict_count, _ = comparison.plan.counts["conflict"]
    if not conflict_count or policy.on_conflict != "fail":
        return
    examples = ", ".join(
        format_key(listed.change.key) for listed in comparison.listed_changes if listed.what == "conflict"
    )
    snapshot_name = comparison.plan.header.snapshot
    raise Refused(
        f"{plural(conflict_count, 'selected key')} with a different value than in {snapshot_name}: {examples}",
        remedy=Message(
            "select other keys, keep the current values with ",
            Options("--on-conflict", "skip"),
            ", or restore the old ones with ",
            Options("--on-conflict", "overwrite"),
        ),
    )


#: The milestone of the phase that writes the keys.
WRITE_KEYS = "write-keys"
#: Seconds between two lines of progress.
_PROGRESS_INTERVAL_SECONDS = 2.0


@dataclass
class KeyRestore:
    """A saved plan that is being applied; ``progress`` has the result once the keys are written."""

    cluster: Cluster
    plan: SavedKeyPlan
    keyspaces: ComparedKeyspaces
    progress: KeyWriteProgress = field(default_factory=KeyWriteProgress)


def lock_majority(state: ClusterState, flow: str) -> AbstractContextManager[Locked[dict[str, HostFacts]]]:
    """Return the cluster's lock, not yet acquired. A majority of the hosts is enough for it.

    Raises:
        EtcdFlowsError: No majority is reachable, so another run may be working on the other hosts.
    """
    cluster = state.cluster
    if len(state.facts) < cluster.quorum:
        raise_if_errors(list(state.host_errors.values()))
    return cluster_lock(cluster.with_only_hosts(state.facts), flow, cluster.quorum)


def check_key_restore_allowed(state: ClusterState, restore: KeyRestore) -> None:
    """Check, under the lock, that the plan can still be applied.

    Raises:
        Refused: A restore of the whole cluster is unfinished, or has happened since the plan was created; the keys
            would fill the database; or an object that they rely on was deleted.
    """
    cluster, plan, live = restore.cluster, restore.plan, restore.keyspaces.live
    if any(host.held for host in state.observed.hosts):
        raise Refused("a restore of this cluster is unfinished", remedy=Command("check-cluster", cluster=cluster))
    if live.cluster_id != plan.header.cluster_id:
        raise Refused(
            f"the cluster was restored or re-created after plan {plan.short}, so revisions can't be compared",
            remedy=Message("create a new plan: run the command without ", Options("--apply")),
        )
    for key, uid in plan.prerequisites.items():
        value = live.get(key)
        metadata = parse_kubernetes_metadata(value or b"")
        if value is None or metadata.uid != uid or metadata.terminating:
            raise Refused(
                f"{format_key(key)} was deleted after plan {plan.short}, and the restored objects need it",
                remedy=Message("create a new plan: ", plan.header.build_command()),
            )
    if not plan.started_marker.exists():  # otherwise the keys that are already written would count twice
        check_quota(cluster, live, plan)


def plan_key_writes(restore: KeyRestore) -> ClusterPhase:
    """Create the phase that runs :func:`write_keys`."""
    summary = f"write {plural(restore.plan.write_count, 'key')}"
    return ClusterPhase(
        "write-keys",
        summary,
        (Step("", "write-keys", summary),),
        lambda context: write_keys(restore, context.lock.check_held),
        reports_steps=True,  # each batch
        milestone=WRITE_KEYS,
    )


def write_keys(restore: KeyRestore, check_lock_held: Callable[[], None]) -> None:
    """Write the plan's keys in batches, and record the result in ``restore.progress``.

    Args:
        check_lock_held: Called before each batch; raises if the lock is lost.

    Raises:
        EtcdFlowsError: The cluster has failed or is nearly full, or the lock is lost; ``state`` reports the progress.
    """
    cluster, plan = restore.cluster, restore.plan
    snapshot, live = restore.keyspaces
    last_reported = time.monotonic()

    def start_batch(progress: KeyWriteProgress) -> None:
        nonlocal last_reported
        check_lock_held()
        check_quota(cluster, live, plan, is_writing=True)
        emit("start", "the next batch", step=f"batch after {progress.processed}")
        if time.monotonic() - last_reported > _PROGRESS_INTERVAL_SECONDS:
            last_reported = time.monotonic()
            emit("progress", f"{progress.processed} of {plural(plan.write_count, 'key')}")

    plan.started_marker.touch()
    fsync_directory(plan.started_marker.parent)
    restore.progress = apply_key_plan(plan, snapshot, live, transaction_limits(cluster.etcd), before_each=start_batch)
