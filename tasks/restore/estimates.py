"""What a restore loses, as shown before it is approved, and by how much it raises revisions. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime

from tasks.errors import Refused
from tasks.output.units import plural
from tasks.restore.source import RestoreSource


@dataclass(frozen=True)
class LastKnownState:
    """The last known state of the cluster.

    Args:
        revisions_ahead: Revisions that it is ahead of the restored data.
        description: In words: ``the state of the members``.
        complete: Whether every member was compared.
        unread_members: Names of the members that have data which could not be read.
        has_quorum: Whether it is the state of members that serve, so that they have all writes so far.
    """

    revisions_ahead: int
    description: str
    complete: bool = False
    unread_members: tuple[str, ...] = ()
    has_quorum: bool = False


def describe_data_loss(source: RestoreSource, last_known_state: LastKnownState | None, tense: str = "will be") -> str:
    """What clients lose, in revisions and time. What could not be compared is unknown, never "nothing".

    Args:
        last_known_state: None if nothing newer than the snapshot is known.
    """
    is_file = source.is_file  # its date may be that of a copy
    moment = (
        "the file was saved" if is_file else f"{datetime.fromtimestamp(source.taken_at, UTC):%Y-%m-%d %H:%M:%S} UTC"
    )
    loss = f"everything written after {moment} {tense} lost"
    if last_known_state is None or last_known_state.revisions_ahead < 0:
        return f"{loss}; the amount is unknown"
    if last_known_state.revisions_ahead == 0 and last_known_state.complete:
        return f"nothing {tense} lost, according to {last_known_state.description}"
    if last_known_state.revisions_ahead == 0 and not last_known_state.has_quorum:
        return f"{loss}; the amount is unknown"
    amount = (
        plural(last_known_state.revisions_ahead, "revision")
        if last_known_state.revisions_ahead < MIN_REVISION_BUMP
        else "an unknown number of revisions"
    )
    return f"{loss}: {amount}, compared with {last_known_state.description}"


MIN_REVISION_BUMP = 1_000_000_000
WEEK_SECONDS = 7 * 24 * 3600.0
#: Revisions are signed 64-bit numbers; half of them are reserved for new writes.
MAX_BUMPED_REVISION = 1 << 62


# By how much a restore raises revisions. Pure.
#
# Clients cache revisions (Kubernetes' informers do). If a restored cluster used revisions again that they have seen
# with other data, their caches would be wrong without an error. So the restored data gets a revision above all that the
# old cluster can have used, and everything before it is marked as compacted: watches that span the restore get an error
# and start from scratch. etcd's documentation: 1e9 is enough for a week at 1500 writes a second.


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
