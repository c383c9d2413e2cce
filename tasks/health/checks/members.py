"""The one judgement of the members' health, for all kinds of clusters.

What is wrong does not depend on who manages the cluster; only the remedies do, and they are in
:mod:`tasks.health.member_remedies`.
"""

from collections.abc import Iterator, Mapping, Sequence
from statistics import mode

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint
from tasks.base.config.etcd_defects import describe_defects
from tasks.base.findings import Finding, FindingLevel
from tasks.base.messages import Command
from tasks.base.output.promises import SERVES, SURVIVES
from tasks.base.output.units import format_size, plural
from tasks.health import member_remedies as remedies
from tasks.health.advice.model import Advice
from tasks.health.checks.latency import read_metrics
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, responding_members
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
)

#: Entries that the leader keeps for slow followers; a follower that is further behind needs a complete snapshot
#: (etcd's DefaultSnapshotCatchUpEntries).
MAX_RAFT_LAG_ENTRIES = 5000
#: This error is in the status of a member that has no quorum (etcd: ErrNoLeader).
_NO_LEADER_ERROR = "etcdserver: no leader"
_REBUILDING_FLOWS = ("add-member", "replace-member", "disaster-restore")


def _response_findings(observation: Observation) -> Iterator[Finding]:
    """Yield the errors of members, except alarms and the lack of a leader."""
    for name, error in observation.member_errors.items():
        if not isinstance(error, QuorumMissing):
            yield Finding.from_error("error", error, host=name)
    for name, view in observation.views.items():
        for text in view.status.errors:
            if not _is_alarm(text) and text != _NO_LEADER_ERROR:
                yield Finding.error(text, remedies.see_log(observation.cluster, name), name)


def _leader_findings(observation: Observation) -> Iterator[Finding]:
    for name, error in observation.member_errors.items():
        if isinstance(error, QuorumMissing):
            yield Finding.from_error("error", error, host=name)
    if observation.views:
        yield _leader_finding([view.status for view in observation.views.values()])
    for name, view in observation.views.items():
        if _NO_LEADER_ERROR in view.status.errors:
            yield Finding.error(_NO_LEADER_ERROR, remedies.see_log(observation.cluster, name), name)


def _leader_finding(statuses: Sequence[MemberStatus]) -> Finding:
    """Return a finding on whether the members form one cluster with one leader."""
    clusters = {status.cluster_id for status in statuses}
    if len(clusters) > 1:
        details = ", ".join(f"{status.name} in {status.cluster_id}" for status in statuses)
        remedy = "stop clients from writing; find out which member was restored or rebuilt separately from the others"
        return Finding.error(f"the members form different clusters: {details}", remedy)
    leaders = {status.leader_id for status in statuses}
    if leaders == {"0"} or len(leaders) > 1:
        details = ", ".join(f"{status.name} sees {status.leader_id}" for status in statuses)
        text = f"the members have no common leader (0 means none): {details}"
        remedy = "etcd's log on each host (with systemd: `journalctl -u etcd`) shows the reason"
        return Finding.error(text, remedy)
    name = next((status.name for status in statuses if status.is_leader), leaders.pop())
    return Finding.ok(f"{name} is the leader, term {max(status.raft_term for status in statuses)}")


def _raft_lag_finding(_cluster: Cluster, views: Mapping[str, ClusterView]) -> Finding:
    """Return a finding on whether a member is more than :data:`MAX_RAFT_LAG_ENTRIES` behind the others."""
    statuses = [view.status for view in views.values()]
    newest = max(status.raft_index for status in statuses)
    slowest = min(statuses, key=lambda status: status.raft_applied)
    behind = newest - slowest.raft_applied
    if behind > MAX_RAFT_LAG_ENTRIES:
        text = f"{behind} entries behind the newest index {newest}"
        return Finding.warning(text, "check its disk and network", host=slowest.name)
    return Finding.ok(f"largest lag in log entries: {behind} (newest index {newest})")


def _version_finding(cluster: Cluster, views: Mapping[str, ClusterView]) -> Finding:
    """Whether all members run the same version, free of known bugs; that of the cluster file, if it decides."""
    versions = sorted({view.status.version for view in views.values()}, key=parse_version)
    if is_older_than_supported(versions[0]):
        text, upgrade = describe_old_version(versions[0])
        return Finding.warning(text, upgrade)
    if unknown := [version for version in versions if minor_version_of(version) not in NEWEST_ETCD_VERSIONS]:
        text = (
            f"etcd {', '.join(unknown)} is unknown to this version of etcd-flows, which supports "
            f"{', '.join(NEWEST_ETCD_VERSIONS)}"
        )
        return Finding.warning(text, "upgrade etcd-flows, or use another tool for this cluster")
    if defects := describe_defects(versions[0]):
        remedy = remedies.upgrade_to(cluster, NEWEST_ETCD_VERSIONS[minor_version_of(versions[0])])
        return Finding.warning(f"etcd {versions[0]}: {defects}", remedy)
    expected = versions[-1] if cluster.is_externally_managed else cluster.release.version
    if versions == [expected]:
        return Finding.ok(f"all members run {expected}")
    text = f"running {', '.join(versions)}; expected {expected}"
    return Finding.warning(text, remedies.finish_upgrade(cluster))


def _each_database(observation: Observation) -> Iterator[tuple[Cluster, MemberStatus, int | None]]:
    """Etcd 3.5 has its quota only in its metrics."""
    metrics, _ = read_metrics(observation)
    for name, view in observation.views.items():
        yield observation.cluster, view.status, metrics[name].quota if name in metrics else None


def _database_finding(cluster: Cluster, status: MemberStatus, quota_from_metrics: int | None) -> Finding:
    quota = status.quota_bytes or quota_from_metrics
    if not quota and not cluster.is_externally_managed:
        quota = cluster.etcd.quota
    of_quota = f"{status.db_bytes / quota:.0%} of the quota" if quota else "quota unknown"
    text = f"{format_size(status.db_bytes)}, {of_quota}, {format_size(status.db_in_use_bytes)} in use"
    defragment = Command("maintain-cluster", cluster=cluster) if is_fragmented(status) else ""
    if quota and is_database_full(status.db_bytes, quota):
        if any(alarm.kind == "NOSPACE" for alarm in status.alarms):  # the alarm has the remedy
            return Finding.error(text, host=status.name)
        # Deleting keys would not help in time: they use space until the next compaction, hours later.
        return Finding.error(text, defragment or remedies.raise_quota(cluster), host=status.name)
    if defragment:
        return Finding.warning(text, defragment, host=status.name)
    if quota and is_database_nearly_full(status.db_bytes, quota):
        show_largest = Command("maintain-cluster", "--largest", cluster=cluster)
        return Finding.warning(text, show_largest, host=status.name)
    return Finding.ok(text, host=status.name)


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
            findings.append(Finding.error(text, correction, host=member.name))
        elif isinstance(member, MemberEndpoint) and member.name not in views and other_entries:
            has_unidentified_endpoint = True  # it may be one of those, under another DNS name or address
        else:
            remedy = remedies.add_to_cluster(cluster, member.name)
            findings.append(Finding.error("not in the member list of the cluster", remedy, host=member.name))
    for entry in other_entries:
        text = f"the member {entry.name or entry.member_id} ({', '.join(entry.peer_urls)}) is not in the cluster file"
        if has_unidentified_endpoint:
            text += ", or does not respond at its address there"
        findings.append(Finding.warning(text, remedies.add_to_cluster_file(cluster, entry)))
    return findings or [Finding.ok(f"{plural(len(entries), 'member')}, as in the cluster file")]


def _entry_findings(cluster: Cluster, member: Host | MemberEndpoint, entry: MemberListEntry) -> Iterator[Finding]:
    """What is wrong with a member's entry in the member list. The cluster file has no peer URL of an endpoint."""
    if isinstance(member, Host) and member.peer_url not in entry.peer_urls:
        text = f"its address in the member list is {', '.join(entry.peer_urls)}, expected {member.peer_url}"
        # Another tool may write the same address differently: as a DNS name, or as localhost.
        level: FindingLevel = "warning" if cluster.is_externally_managed else "error"
        yield Finding.of(level, text, remedies.correct_peer_url(cluster), host=member.name)
    if entry.learner:
        text = "still a learner: it has no vote"
        yield Finding.error(text, remedies.promote_learner(cluster, entry), host=member.name)
    elif not entry.client_urls:
        text = "listed, but has never started"
        yield Finding.error(text, remedies.see_log(cluster, member.name), host=member.name)


def _is_alarm(status_error: str) -> bool:
    return "alarm:" in status_error


def _alarm_finding(cluster: Cluster, views: Mapping[str, ClusterView]) -> Finding:
    reported = [alarm for view in views.values() for alarm in (*view.alarms, *filter(_is_alarm, view.status.errors))]
    alarms = sorted({" ".join(alarm.split()) for alarm in reported})
    if not alarms:
        return Finding.ok("none")
    if any("CORRUPT" in alarm for alarm in alarms):
        return Finding.error("; ".join(alarms), remedies.repair_corrupt_data(cluster))
    return Finding.error("; ".join(alarms), remedies.clear_nospace_alarm())


def _access_findings(cluster: Cluster, views: Mapping[str, ClusterView]) -> Iterator[Finding]:
    for name, view in views.items():
        if view.refused:
            yield Finding.error(
                f"it refuses reads: {view.refused}", remedies.allow_reads(cluster, name, view.refused), name
            )


def ends_with_rebuild(finding: Finding, advice: Advice, _observation: Observation) -> bool:
    """Whether an error ends when the advised command has restored the cluster, or has rebuilt that member."""
    is_covered = advice.flow == "disaster-restore" or finding.host in (None, *advice.members)
    return finding.level == "error" and advice.flow in _REBUILDING_FLOWS and is_covered


def _ends_with_repair(finding: Finding, advice: Advice, observation: Observation) -> bool:
    return (bool(advice.command) and finding.host in advice.members) or ends_with_rebuild(finding, advice, observation)


def _follows_from_other_members(finding: Finding, advice: Advice, observation: Observation) -> bool:
    """While members are down, that is why the others have no leader."""
    return bool(finding.host and advice.members) or ends_with_rebuild(finding, advice, observation)


CHECKS = (
    Check(
        "member",
        everything,
        _response_findings,
        error_breaks=(SURVIVES,),
        is_diagnosed=True,
        repeats_advice=_ends_with_repair,
    ),
    Check(
        "leader",
        everything,
        _leader_findings,
        shows=SERVES,
        is_diagnosed=True,
        repeats_advice=_follows_from_other_members,
    ),
    Check("version", responding_members, _version_finding),
    Check("raft", responding_members, _raft_lag_finding),
    Check("database", _each_database, _database_finding, is_diagnosed=True, warns_independently=True),
    Check(
        "membership",
        responding_members,
        _membership_findings,
        error_breaks=(SURVIVES,),
        is_diagnosed=True,
        repeats_advice=ends_with_rebuild,
    ),
    Check("alarms", responding_members, _alarm_finding, error_breaks=(SERVES,), is_diagnosed=True),
    Check("access", responding_members, _access_findings, error_breaks=(SERVES,), is_diagnosed=True),
)
