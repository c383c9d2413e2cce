"""Restored keys must not fill the database: at its quota, etcd refuses the writes of all clients."""

from tasks.base.config.cluster import Cluster
from tasks.base.output.units import format_size
from tasks.errors import Refused
from tasks.machines.etcd.endpoints import get_quota_bytes
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.quota import QUOTA_WARNING_RATIO, format_quota_remedy, is_database_full
from tasks.operations.undo.plan import SavedKeyPlan

#: Bytes that a key takes in the database in addition to its value.
_KEY_OVERHEAD_BYTES = 200
#: If a plan adds at most this many bytes, the quota is not checked.
_NEGLIGIBLE_BYTES = 1 << 20


def check_quota(cluster: Cluster, members: MemberClients, plan: SavedKeyPlan, *, is_writing: bool = False) -> None:
    """Refuse if the plan's keys would fill the database.

    Args:
        is_writing: Whether some keys may be written already, so that only the current size counts.

    Raises:
        Refused: The database would be nearly full.
    """
    # Overwritten keys count in full, since etcd keeps their current values until it compacts them.
    written_counts = (plan.counts["add"], plan.counts["overwrite"])
    added_bytes = sum(value_bytes + _KEY_OVERHEAD_BYTES * key_count for key_count, value_bytes in written_counts)
    if added_bytes <= _NEGLIGIBLE_BYTES:
        return
    status = members.call_with_failover(lambda client: client.status())
    quota_bytes = get_quota_bytes(cluster, status)
    needed_bytes = status.db_in_use_bytes + added_bytes
    if not is_database_full(status.db_in_use_bytes if is_writing else needed_bytes, quota_bytes):
        return
    raise Refused(
        f"the restored keys would fill the database: {format_size(needed_bytes)} of {format_size(quota_bytes)}. All "
        "clients would soon lose write access",
        remedy=format_quota_remedy(cluster, needed_bytes / QUOTA_WARNING_RATIO),
    )
