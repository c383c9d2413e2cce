"""The one judgement of the members' health, for all kinds of clusters. Pure.

What is wrong does not depend on who manages the cluster; only the remedies do, and they are in
:mod:`tasks.health.checks.member_remedies`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import mode

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Command
from tasks.base.output.units import format_size, plural
from tasks.errors import EtcdFlowsError
from tasks.health.checks import member_remedies as remedies
from tasks.machines.etcd.errors import QuorumMissing
from tasks.machines.etcd.health import is_fragmented
from tasks.machines.etcd.members import ClusterView, MemberListEntry, MemberStatus, match_hosts_to_members
from tasks.machines.etcd.quota import is_database_full, is_database_nearly_full
from tasks.machines.releases.etcd_versions import (
    NEWEST_ETCD_VERSIONS,
    describe_old_version,
    is_older_than_supported,
    minor_version_of,
    parse_version,
    version_features,
)

#: Entries that the leader keeps for slow followers; a follower that is further behind needs a complete snapshot
#: (etcd's DefaultSnapshotCatchUpEntries).
MAX_RAFT_LAG_ENTRIES = 5000
#: The checks of this module that can fail, and the comparisons of the members' data and of raft's voters.
_HEALTH_CHECKS = ("member", "leader", "database", "membership", "alarms", "access", "data", "voters")
#: This error is in the status of a member that has no quorum (etcd: ErrNoLeader).
_NO_LEADER_ERROR = "etcdserver: no leader"


def member_health_findings(
    cluster: Cluster,
    views: Mapping[str, ClusterView],
    errors: Mapping[str, EtcdFlowsError],
    quotas: Mapping[str, int | None],
) -> list[Finding]:
    """Return findings about responses, leader, versions, lag, database sizes, member list, alarms and access.

    Args:
        views: The views of the members that have responded, by their name in the cluster file.
        errors: The errors of the members that have not.
        quotas: The quotas in bytes, from the members' metrics: etcd 3.5 does not have the quota in its status.
    """
    findings = [_failed_request_finding(name, error) for name, error in errors.items()]
    if not views:
        return findings
    statuses = [view.status for view in views.values()]
    findings += [_leader_finding(statuses), _version_finding(cluster, statuses), _raft_lag_finding(statuses)]
    findings += [_database_finding(cluster, status, quotas.get(status.name)) for status in statuses]
    findings += _membership_findings(cluster, views)
    findings.append(_alarm_finding(cluster, views))
    for name, view in views.items():
        findings += _reported_error_findings(cluster, name, view)
    return findings


def select_health_errors(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Return the errors about members. As long as there is one, nothing may call the cluster healthy."""
    return tuple(finding for finding in findings if finding.level == "error" and finding.check in _HEALTH_CHECKS)


def _failed_request_finding(name: str, error: EtcdFlowsError) -> Finding:
    check = "leader" if isinstance(error, QuorumMissing) else "member"
    return Finding("error", check, error.message, name, error.remedy or "")


def _leader_finding(statuses: Sequence[MemberStatus]) -> Finding:
    """Return a finding on whether the members form one cluster with one leader."""
    clusters = {status.cluster_id for status in statuses}
    if len(clusters) > 1:
        details = ", ".join(f"{status.name} in {status.cluster_id}" for status in statuses)
        remedy = "stop clients from writing; find out which member was restored or rebuilt separately from the others"
        return Finding("error", "leader", f"the members form different clusters: {details}", None, remedy)
    leaders = {status.leader_id for status in statuses}
    if leaders == {"0"} or len(leaders) > 1:
        details = ", ".join(f"{status.name} sees {status.leader_id}" for status in statuses)
        text = f"the members have no common leader (0 means none): {details}"
        remedy = "etcd's log on each host (with systemd: `journalctl -u etcd`) shows the reason"
        return Finding("error", "leader", text, None, remedy)
    name = next((status.name for status in statuses if status.is_leader), leaders.pop())
    return Finding("ok", "leader", f"{name} is the leader, term {max(status.raft_term for status in statuses)}")


def _raft_lag_finding(statuses: Sequence[MemberStatus]) -> Finding:
    """Return a finding on whether a member is more than :data:`MAX_RAFT_LAG_ENTRIES` behind the others."""
    newest = max(status.raft_index for status in statuses)
    slowest = min(statuses, key=lambda status: status.raft_applied)
    behind = newest - slowest.raft_applied
    if behind > MAX_RAFT_LAG_ENTRIES:
        text = f"{behind} entries behind the newest index {newest}"
        return Finding("warning", "raft", text, slowest.name, "check its disk and network")
    return Finding("ok", "raft", f"largest lag in log entries: {behind} (newest index {newest})")


def _version_finding(cluster: Cluster, statuses: Sequence[MemberStatus]) -> Finding:
    """Whether all members run the same version, free of known bugs; that of the cluster file, if it decides."""
    versions = sorted({status.version for status in statuses}, key=parse_version)
    if is_older_than_supported(versions[0]):
        text, upgrade = describe_old_version(versions[0])
        return Finding("warning", "version", text, None, upgrade)
    if unknown := [version for version in versions if minor_version_of(version) not in NEWEST_ETCD_VERSIONS]:
        text = (
            f"etcd {', '.join(unknown)} is unknown to this version of etcd-flows, which supports "
            f"{', '.join(NEWEST_ETCD_VERSIONS)}"
        )
        return Finding("warning", "version", text, None, "upgrade etcd-flows, or use another tool for this cluster")
    if known_bugs := version_features(versions[0]).known_bugs:
        remedy = remedies.upgrade_to(cluster, NEWEST_ETCD_VERSIONS[minor_version_of(versions[0])])
        return Finding("warning", "version", f"etcd {versions[0]}: {known_bugs[0]}", None, remedy)
    expected = versions[-1] if cluster.is_externally_managed else cluster.release.version
    if versions == [expected]:
        return Finding("ok", "version", f"all members run {expected}")
    text = f"running {', '.join(versions)}; expected {expected}"
    return Finding("warning", "version", text, None, remedies.finish_upgrade(cluster))


def _database_finding(cluster: Cluster, status: MemberStatus, quota_from_metrics: int | None) -> Finding:
    quota = status.quota_bytes or quota_from_metrics
    if not quota and not cluster.is_externally_managed:
        quota = cluster.etcd.quota
    of_quota = f"{status.db_bytes / quota:.0%} of the quota" if quota else "quota unknown"
    text = f"{format_size(status.db_bytes)}, {of_quota}, {format_size(status.db_in_use_bytes)} in use"
    defragment = Command("maintain-cluster", cluster=cluster) if is_fragmented(status) else ""
    if quota and is_database_full(status.db_bytes, quota):
        if any(alarm.kind == "NOSPACE" for alarm in status.alarms):  # the alarm has the remedy
            return Finding("error", "database", text, status.name)
        # Deleting keys would not help in time: they use space until the next compaction, hours later.
        return Finding("error", "database", text, status.name, defragment or remedies.raise_quota(cluster))
    if defragment:
        return Finding("warning", "database", text, status.name, defragment)
    if quota and is_database_nearly_full(status.db_bytes, quota):
        show_largest = Command("maintain-cluster", "--largest", cluster=cluster)
        return Finding("warning", "database", text, status.name, show_largest)
    return Finding("ok", "database", text, status.name)


def _membership_findings(cluster: Cluster, views: Mapping[str, ClusterView]) -> list[Finding]:
    """Compare the cluster file with the member list that most members report."""
    entries = mode(view.members for view in views.values())
    ids = {name: view.status.member_id for name, view in views.items()}
    entry_by_name = match_hosts_to_members(cluster.members, entries, ids)
    other_entries = [entry for entry in entries if entry not in entry_by_name.values()]
    findings = list[Finding]()
    has_unidentified_endpoint = False
    for member in cluster.members:
        if member.name in entry_by_name:
            findings += _entry_findings(cluster, member, entry_by_name[member.name])
        elif ids.get(member.name) in {entry.member_id for entry in entries}:
            text = "the same member responds at another address in the cluster file"
            correction = (
                "give each member its own address there; if these are different machines, they were started as "
                "separate clusters with equal ids: save the data of each before you join them"
            )
            findings.append(Finding("error", "membership", text, member.name, correction))
        elif isinstance(member, MemberEndpoint) and member.name not in views and other_entries:
            has_unidentified_endpoint = True  # it may be one of those, under another DNS name or address
        else:
            remedy = remedies.add_to_cluster(cluster, member.name)
            findings.append(
                Finding("error", "membership", "not in the member list of the cluster", member.name, remedy)
            )
    for entry in other_entries:
        text = f"the member {entry.name or entry.member_id} ({', '.join(entry.peer_urls)}) is not in the cluster file"
        if has_unidentified_endpoint:
            text += ", or does not respond at its address there"
        findings.append(Finding("warning", "membership", text, None, remedies.add_to_cluster_file(cluster, entry)))
    return findings or [Finding("ok", "membership", f"{plural(len(entries), 'member')}, as in the cluster file")]


def _entry_findings(cluster: Cluster, member: Host | MemberEndpoint, entry: MemberListEntry) -> Iterator[Finding]:
    """What is wrong with a member's entry in the member list. The cluster file has no peer URL of an endpoint."""
    if isinstance(member, Host) and member.peer_url not in entry.peer_urls:
        text = f"its address in the member list is {', '.join(entry.peer_urls)}, expected {member.peer_url}"
        # Another tool may write the same address differently: as a DNS name, or as localhost.
        level: FindingLevel = "warning" if cluster.is_externally_managed else "error"
        yield Finding(level, "membership", text, member.name, remedies.correct_peer_url(cluster))
    if entry.learner:
        text = "still a learner: it has no vote"
        yield Finding("error", "membership", text, member.name, remedies.promote_learner(cluster, entry))
    elif not entry.client_urls:
        text = "listed, but has never started"
        yield Finding("error", "membership", text, member.name, remedies.see_log(cluster, member.name))


def _is_alarm(status_error: str) -> bool:
    return "alarm:" in status_error


def _alarm_finding(cluster: Cluster, views: Mapping[str, ClusterView]) -> Finding:
    reported = [alarm for view in views.values() for alarm in (*view.alarms, *filter(_is_alarm, view.status.errors))]
    alarms = sorted({" ".join(alarm.split()) for alarm in reported})
    if not alarms:
        return Finding("ok", "alarms", "none")
    if any("CORRUPT" in alarm for alarm in alarms):
        return Finding("error", "alarms", "; ".join(alarms), None, remedies.repair_corrupt_data(cluster))
    return Finding("error", "alarms", "; ".join(alarms), None, remedies.clear_nospace_alarm())


def _reported_error_findings(cluster: Cluster, name: str, view: ClusterView) -> Iterator[Finding]:
    for error in view.status.errors:
        if not _is_alarm(error):
            check = "leader" if error == _NO_LEADER_ERROR else "member"
            yield Finding("error", check, error, name, remedies.see_log(cluster, name))
    if view.refused:
        remedy = remedies.allow_reads(cluster, name, view.refused)
        yield Finding("error", "access", f"it refuses reads: {view.refused}", name, remedy)
