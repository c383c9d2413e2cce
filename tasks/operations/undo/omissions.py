"""Find what went with the keys of a plan, so that the plan can name what it leaves out."""

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.output.progress import emit
from tasks.base.run import task
from tasks.data.cluster.keyspace import current_keyspace
from tasks.operations.undo.bursts import find_namespace
from tasks.operations.undo.change_log import ChangeLog, read_change_log
from tasks.operations.undo.changes import NEARBY_REVISIONS
from tasks.operations.undo.differences import find_differences
from tasks.operations.undo.incidents import Incident, find_incidents
from tasks.operations.undo.selection import KeySelection
from tasks.operations.undo.source import ComparedKeyspaces
from tasks.operations.undo.undo_options import can_be_undone


@dataclass(frozen=True)
class RelatedKeys:
    """The keys of the incidents that a plan undoes, and the cluster-wide ones that may belong to them."""

    keys: frozenset[bytes] = frozenset()
    # The keys among them that were already changed in the plan's old state.
    earlier_keys: frozenset[bytes] = frozenset()

    def list_omitted(self, selection: KeySelection) -> list[bytes]:
        """Return the keys that a plan with this selection does not restore."""
        return sorted(key for key in self.keys if key in self.earlier_keys or key not in selection)


@task("find-related-keys")
def find_related_keys(
    cluster: Cluster, keyspaces: ComparedKeyspaces, selection: KeySelection, last: int = sys.maxsize
) -> RelatedKeys:
    """Find the incidents that have changed the selected objects since the old state.

    Args:
        cluster: Its stores have the changes that the members have compacted.
        keyspaces: The old state and the cluster; their difference is used if the changes are unknown.
        selection: The keys whose changes are undone.
        last: The last revision that is undone.

    Returns:
        Their keys, without deleted ones that exist again; none if only plain keys are selected.

    Raises:
        EtcdFlowsError: No member responds, or the old state can't be read.
    """
    if not selection.has_objects:
        return RelatedKeys()
    old, live = keyspaces
    since = RecoveryTarget(max(1, old.revision - NEARBY_REVISIONS))
    log = read_change_log(cluster, live, selection, since, partial(emit, "warning"), last + NEARBY_REVISIONS)
    incidents = [
        incident
        for incident in find_incidents(log.changes, selection)
        if can_be_undone(incident) and any(old.revision < change.revision <= last for change in incident.changes)
    ]
    if incidents:
        return collect_related_keys(incidents, log, old.revision, selection.registry)
    differences = find_differences(old, current_keyspace(live), selection)
    deletions = [incident for incident in differences.incidents if "deleted" in incident.effects.values()]
    return RelatedKeys(collect_related_keys(deletions, log, old.revision, selection.registry).keys)


def collect_related_keys(
    incidents: Iterable[Incident], log: ChangeLog, old_revision: int, registry: str
) -> RelatedKeys:
    """The keys that a plan for these incidents has to restore or name.

    Doubtful namespaces and their objects are mostly someone else's work, so only ``history`` names them. Cluster-wide
    objects count, since ``--undelete`` may be run without it, and nothing else would show that they are missing.
    """
    keys, earlier_keys = set[bytes](), set[bytes]()
    for incident in incidents:
        deleted_keys = {key for key, effect in incident.effects.items() if effect == "deleted"}
        keys |= (incident.effects.keys() - deleted_keys) | log.list_gone_keys(deleted_keys)
        keys |= {key for key in incident.doubtful_keys if not find_namespace(key, registry)}
        earlier_keys |= {change.key for change in incident.changes if change.revision <= old_revision}
    return RelatedKeys(frozenset(keys), frozenset(earlier_keys))
