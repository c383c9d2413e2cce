"""When a database counts as full, and how to raise its quota.

At its quota, etcd raises a NOSPACE alarm and refuses all writes until the alarm is cleared.
"""

import math
from collections.abc import Mapping, Sequence

from tasks.base.config.cluster import Cluster
from tasks.base.config.values import format_size_setting
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import format_size
from tasks.errors import Refused
from tasks.machines.etcd.members import MemberStatus, lost_member_remedy
from tasks.machines.hosts.facts import HostFacts

#: Share of the quota above which space should be freed; the alert EtcdQuotaNearlyUsed starts there.
QUOTA_WARNING_RATIO = 0.75
#: Share of the quota above which a database counts as full: the next writes would raise the alarm.
QUOTA_FULL_RATIO = 0.9


def is_database_nearly_full(db_bytes: int, quota_bytes: int) -> bool:
    """Whether space should be freed in a database of this size."""
    return db_bytes > QUOTA_WARNING_RATIO * quota_bytes


def is_database_full(db_bytes: int, quota_bytes: int) -> bool:
    """Whether a database of this size has reached its quota, or soon will."""
    return db_bytes > QUOTA_FULL_RATIO * quota_bytes


def get_running_quota(facts: HostFacts) -> int:
    """The quota in bytes with which a host's member was started; 0 if that is unknown."""
    return int((facts.service.environ or {}).get("ETCD_QUOTA_BACKEND_BYTES", "0"))


def format_quota_remedy(cluster: Cluster, quota_bytes: float) -> Wording:
    """How to raise the quota of all members to this size, for remedies."""
    if cluster.is_externally_managed:  # with a unit, such as GiB, etcd would not start
        size = str(math.ceil(quota_bytes))
        return f"raise --quota-backend-bytes to {size} or more, on one member at a time, and only while all serve"
    size = format_size_setting(quota_bytes)
    command = Command("bootstrap-cluster", cluster=cluster)
    return Message(f"set etcd.quota to {size} or more in the cluster file, then run: ", command)


def format_larger_quota_remedy(cluster: Cluster, full_bytes: int) -> Wording:
    """Say how a database that is full at this size accepts writes again, with a larger quota."""
    remedy: Wording = format_quota_remedy(cluster, 2 * full_bytes)
    if cluster.is_externally_managed:  # otherwise, the remedy's command also clears the alarm
        remedy += Message(", then run: ", Command("maintain-cluster", cluster=cluster))
    return remedy


def format_still_full_remedy(cluster: Cluster, full_bytes: int, missing_names: Sequence[str]) -> Wording:
    """Say what to do about a database that its current keys fill, so that a compaction does not help.

    Args:
        full_bytes: Its size.
        missing_names: The members that do not respond.
    """
    remedy = format_larger_quota_remedy(cluster, full_bytes)
    if cluster.is_externally_managed:
        largest = Command("maintain-cluster", "--largest", "--plan", cluster=cluster)
        condition = f"first bring {', '.join(missing_names)} back, and then " if missing_names else ""
        return Message("delete keys (", largest.in_backticks, f" lists the largest prefixes), or {condition}", remedy)
    if missing_names:
        name = missing_names[0]
        condition = f". This works only while all members are running. If {name} is permanently lost, "
        return Message(remedy, condition, lost_member_remedy(cluster, name, len(cluster.hosts)))
    return remedy


def quota_too_low_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], statuses: Mapping[str, MemberStatus]
) -> list[Refused]:
    """Refuse a lower quota that a member's database would soon reach: the cluster would refuse all writes."""
    quota = cluster.etcd.quota
    return [
        Refused(
            f"its database is {format_size(status.db_bytes)}: with a quota of {format_size(quota)}, writes "
            "would soon be refused",
            host=name,
            remedy=Message(
                "set etcd.quota back, or make the database smaller first: ",
                Command("maintain-cluster", "--all", cluster=cluster),
            ),
        )
        for name, status in statuses.items()
        if quota < get_running_quota(facts[name]) and is_database_full(status.db_bytes, quota)
    ]
