"""What to do about the findings of :mod:`tasks.health.checks.members`, depending on who manages the cluster.

Each function returns the text of a remedy, and names only commands that this cluster supports.
"""

from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Command, Message, Wording
from tasks.data.cluster.hashes import build_deep_check_command
from tasks.machines.etcd.errors import auth_remedy_or
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.hosts.kinds import see_log_remedy


def see_log(cluster: Cluster, name: str) -> str:
    """Return the remedy for a problem that only the log of the member with this name explains."""
    if cluster.endpoints:
        return "etcd's log on that member shows the reason"
    return see_log_remedy(cluster.host(name))


def allow_reads(cluster: Cluster, name: str, refusal: str) -> Wording:
    """Return the remedy for a member that refuses reads with this message."""
    return auth_remedy_or(refusal, see_log(cluster, name))


def upgrade_to(cluster: Cluster, version: str) -> Wording:
    """Return the remedy for a known bug that this version does not have."""
    if cluster.is_externally_managed:
        return f"upgrade to etcd {version} with the tool that manages the cluster"
    return Message(f'set `version: "{version}"` below `etcd` in the cluster file, then run ', finish_upgrade(cluster))


def finish_upgrade(cluster: Cluster) -> Wording:
    """Return the remedy for members that do not all run the expected version."""
    if cluster.is_externally_managed:
        return "finish the upgrade with the tool that manages the cluster"
    return Command("upgrade-cluster", cluster=cluster)


def raise_quota(cluster: Cluster) -> Wording:
    """Return the remedy for a database whose data fills its quota."""
    if cluster.is_externally_managed:
        browse = Command("snapshots browse", "latest", cluster=cluster)
        return Message("raise --quota-backend-bytes on all members, or find out what fills it: ", browse)
    return Message("raise etcd.quota in the cluster file, then run ", Command("bootstrap-cluster", cluster=cluster))


def clear_nospace_alarm() -> str:
    """Return the remedy for a NOSPACE alarm. Only the diagnosis knows whether a compaction would help."""
    return "the database is full: follow the steps at the top of this report"


def repair_corrupt_data(cluster: Cluster) -> Wording:
    """Return the remedy for a CORRUPT alarm."""
    warning = "do not clear the alarm while members have different data"
    if cluster.is_externally_managed:
        return Message(f"{warning}; this shows what to do: ", build_deep_check_command(cluster))
    return f"{warning}: follow the steps at the top of this report"


def add_to_cluster(cluster: Cluster, name: str) -> Wording:
    """Return the remedy for a member of the cluster file that is not in the member list."""
    if cluster.endpoints:
        return "add it with the tool that manages the cluster, or delete it from `endpoints` in the cluster file"
    return build_member_command(cluster, "add-member", name)


def add_to_cluster_file(cluster: Cluster, entry: MemberListEntry) -> str:
    """Return the remedy for an entry of the member list that is not in the cluster file."""
    if cluster.endpoints:
        return (
            f"`endpoints` in the cluster file must include {next(iter(entry.dialable_client_urls), 'its client URL')}"
        )
    if cluster.is_externally_managed:
        return "add it to `hosts` in the cluster file"
    return "add it to the file, even if you want to remove it from the cluster: remove-member needs it there"


def correct_peer_url(cluster: Cluster) -> Wording:
    """Return the remedy for a host whose peer URL in the member list is not that of the cluster file."""
    if cluster.is_externally_managed:
        return "correct peer_address or peer_port of this host in the cluster file: a restore would use them"
    return Message(Command("bootstrap-cluster", cluster=cluster).in_backticks, " updates it")


def promote_learner(cluster: Cluster, entry: MemberListEntry) -> Wording:
    """Return the remedy for a learner."""
    if cluster.endpoints:
        promote = Command("etcdctl", "--", "member", "promote", entry.member_id, cluster=cluster)
        return Message("finish adding it with the tool that manages the cluster, or promote it: ", promote)
    return "finish adding or replacing it"
