"""Plans whose old values were read from the cluster itself, which keeps them only until it compacts."""

from collections.abc import Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RECOVERY_TARGET_PREFIXES
from tasks.base.messages import Message, Wording
from tasks.base.run import task
from tasks.data.cluster.facts import read_current_timeline
from tasks.data.cluster.keyspace import Keyspace
from tasks.data.cluster.locking import capture_lock
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import Catalog, CatalogEntry, open_repository, take_snapshot
from tasks.errors import EtcdFlowsError, InputError, Refused
from tasks.operations.undo.compare import KeyComparison
from tasks.operations.undo.plan import KeyPlanHeader, SavedKeyPlan
from tasks.operations.undo.source import snapshot_expiry_notes


@task("preserve-revision")
def preserve_revision(cluster: Cluster, comparison: KeyComparison) -> KeyComparison:
    """Take a snapshot if the plan needs a revision that only the cluster has.

    Returns:
        The comparison, with further warnings if that fails, if the stored revision may be removed, or if it is
        ambiguous.
    """
    plan = comparison.plan
    revision_name = plan.header.snapshot
    if not revision_name.startswith(RECOVERY_TARGET_PREFIXES):
        return comparison
    warnings = list(plan.warnings)
    try:
        with open_repository(cluster) as repository:
            catalogs = repository.catalogs
        if not plan.header.undo:
            warnings += ambiguous_revision_notes(catalogs, plan.header)
        if not plan.write_count:
            return comparison.with_warnings(warnings)
        if entry := find_stored_revision(catalogs, plan):
            warnings += snapshot_expiry_notes(cluster, entry)
        else:
            store_revision(cluster, revision_name)
    except EtcdFlowsError as error:
        if plan.write_count:
            warnings.append(
                Message(
                    f"apply this plan before the cluster compacts {revision_name}: only the cluster has the old "
                    "values, since no snapshot could be taken (",
                    error.message,
                    ")",
                )
            )
    return comparison.with_warnings(warnings)


def ambiguous_revision_notes(catalogs: Sequence[Catalog], header: KeyPlanHeader) -> tuple[Wording, ...]:
    """Return a note if the plan's revision also exists in stored data from before a restore without etcd-flows."""
    try:
        entry = find_snapshot(catalogs, header.snapshot)
        if entry.manifest.etcd_cluster_id == header.cluster_id:
            return ()
        alternative: Wording = f"specify {entry.name}"
    except Refused as ambiguity:
        alternative = ambiguity.remedy or ""
    except EtcdFlowsError:
        return ()
    return (
        Message(
            f"{header.snapshot} exists more than once, since the cluster was restored. This plan uses the one that "
            "the running cluster has; for the other, ",
            alternative,
        ),
    )


def find_stored_revision(catalogs: Sequence[Catalog], plan: SavedKeyPlan) -> CatalogEntry | None:
    """Find the stored data of the same cluster from which the plan's revision can be read; None if there is none."""
    try:
        entry = find_snapshot(catalogs, plan.header.snapshot)
    except InputError, Refused:
        return None
    snapshot_revision, _ = plan.revisions
    has_revision = entry.segments or entry.manifest.revision_min >= snapshot_revision
    return entry if has_revision and entry.manifest.etcd_cluster_id == plan.header.cluster_id else None


def preserve_refused_state(cluster: Cluster, old: Keyspace) -> str:
    """Keep the old state while the operator removes the cause of a refusal; returns the state for that error."""
    if old.member is not None:
        return "no key was changed"
    try:  # it is read from the cluster, which compacts it within minutes
        store_revision(cluster, old.name)
    except EtcdFlowsError:
        return f"no key was changed; the cluster keeps {old.name} only until its next compaction"
    return f"no key was changed; {old.name} is stored in a snapshot"


def store_revision(cluster: Cluster, revision_name: str) -> None:
    """Take a snapshot, which contains all revisions that the cluster has not compacted yet."""
    with capture_lock(cluster, "restore-keys") as lock:
        timeline = read_current_timeline(cluster, lock)
        take_snapshot(cluster, timeline, "safety", f"{revision_name}, for a plan of restore-keys", lock)
