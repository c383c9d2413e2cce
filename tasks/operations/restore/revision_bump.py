"""Decides by how much a restore raises revisions. Pure.

Clients cache revisions (Kubernetes' informers do). If a restored cluster used revisions again that they have seen
with other data, their caches would be wrong without an error. So the restored data gets a revision above all that the
old cluster can have used, and everything before it is marked as compacted: watches that span the restore get an error
and start from scratch. etcd's documentation: 1e9 is enough for a week at 1500 writes a second.
"""

import math

from tasks.errors import Refused
from tasks.machines.timelines.record import MIN_REVISION_BUMP

WEEK_SECONDS = 7 * 24 * 3600.0
#: Revisions are signed 64-bit numbers; half of them are reserved for new writes.
MAX_BUMPED_REVISION = 1 << 62


def compute_revision_bump(snapshot_revision: int, newest_seen: int, age_seconds: float) -> int:
    """The amount that is added to the snapshot's newest revision, the same on every member.

    Args:
        snapshot_revision: The snapshot's newest revision; the lowest possible one if it is not known exactly.
        newest_seen: The newest known revision, from running members or later snapshots; 0 if there is none.
        age_seconds: Age of the snapshot; each started week counts as a whole one.

    Raises:
        Refused: There would be no revisions left for new writes.
    """
    weeks = max(1, math.ceil(max(0.0, age_seconds) / WEEK_SECONDS))
    bump = max(0, newest_seen - snapshot_revision) + MIN_REVISION_BUMP * weeks
    if snapshot_revision + bump > MAX_BUMPED_REVISION:
        raise Refused(
            f"raising revision {snapshot_revision} by {bump} would leave no revisions for new writes",
            remedy="restore into a new cluster: "
            "bootstrap-cluster NEW-FILE --from-snapshot ID --from-cluster OLD-FILE --clone",
        )
    return bump
