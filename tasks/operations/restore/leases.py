"""Up to which TTL a restore drops leases. Pure; :mod:`.contents` says why it drops any."""

from collections.abc import Iterable

from tasks.data.copies import RestoreSource
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.timelines.host_timelines import get_data_dir_timeline
from tasks.machines.timelines.record import Timeline
from tasks.operations.restore.contents import REVOKED_TTL_BY_LEASE_OPTION

#: Seconds: a member's data is fresh if it was last written within this time.
FRESH_DATA_SECONDS = 15 * 60
#: Seconds: of fresh data, leases up to this TTL are revoked by default. Longer ones are mostly still valid,
#: and locks and leader keys have shorter ones.
FRESH_DATA_REVOKED_TTL = 30 * 60 - 1
_DEFAULT_REVOKED_TTLS = (FRESH_DATA_REVOKED_TTL, REVOKED_TTL_BY_LEASE_OPTION[""])


def choose_revoked_ttl(option: str, source: RestoreSource, hosts: Iterable[HostFacts], planned_at: float) -> int:
    """Return the TTL in seconds up to which leases are not restored.

    A restore that was interrupted has decided already: time has passed since, or its rollback has touched the files.

    Args:
        option: Value of ``--leases``.
        planned_at: Unix time at which the plan was first shown.
    """
    if option:
        return REVOKED_TTL_BY_LEASE_OPTION[option]
    prepared = [
        get_data_dir_timeline(directory) for facts in hosts for directory in facts.data_dir.all if directory.prepared
    ]
    if attempts := [timeline for timeline in prepared if timeline and _has_decided_for(timeline, source)]:
        return max(attempts, key=lambda timeline: timeline.number).revoked_ttl
    is_fresh = source.original.host and planned_at - source.original.taken_at <= FRESH_DATA_SECONDS
    return FRESH_DATA_REVOKED_TTL if is_fresh else REVOKED_TTL_BY_LEASE_OPTION[""]


def _has_decided_for(timeline: Timeline, source: RestoreSource) -> bool:
    """Whether a restore has chosen a default for this data as a member's; by now, a snapshot may have it instead."""
    was_members_data = timeline.source.kind == "directory" or timeline.revoked_ttl == FRESH_DATA_REVOKED_TTL
    has_same_data = source.revision in (timeline.source.revision, timeline.first_revision or timeline.source.revision)
    return was_members_data and has_same_data and timeline.revoked_ttl in _DEFAULT_REVOKED_TTLS


def get_repeated_revoked_ttl(option: str, timeline: Timeline) -> int:
    """Return the TTL that a repeated request means: without ``--leases``, the default that its restore has chosen."""
    if not option and timeline.revoked_ttl in _DEFAULT_REVOKED_TTLS:
        return timeline.revoked_ttl
    return REVOKED_TTL_BY_LEASE_OPTION[option]
