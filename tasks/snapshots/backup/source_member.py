"""Choose the member to read a snapshot from: over gRPC, or on its host if only SSH is available.

A healthy follower that is up to date is the first choice: it costs the cluster least. The leader is next, then a
follower that is behind. Without quorum there is no leader; then the member with the newest log (raft term, then index)
has the most data. Learners may lack data and are never used; nor are members with a CORRUPT alarm.

After a restore, lost members may come back and serve their old data: only the cluster with the newest revision is used
(restores raise it). The same may happen after a rollback, to members that run on the restored data: hosts record the
ids of these clusters.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Literal, TypeVar

from tasks.config.cluster import Cluster, Host, MemberEndpoint
from tasks.config.commands import format_command
from tasks.errors import EtcdFlowsError, SnapshotError
from tasks.etcd.actions import shell_for_running_member
from tasks.etcd.members import MemberStatus, get_status_via_etcdctl
from tasks.output.progress import emit
from tasks.pki.authority import load_ca
from tasks.pki.client import ClientCertPaths, client_cert_paths, ensure_client_certificate
from tasks.snapshots.catalog.recovery_target import RESTORE_REVISION_BUMP
from tasks.ssh.parallel import MemberT, run_on_hosts
from tasks.ssh.shell import open_shell

T = TypeVar("T")
CaptureMethod = Literal["stream", "host"]

#: Maximum number of log entries by which the preferred follower may be behind: less than a second under load.
MAX_FOLLOWER_LAG_ENTRIES = 1000

_CORRUPT_ALARM = re.compile(r"memberID:(\d+)\s+alarm:CORRUPT")


@dataclass(frozen=True)
class RankedSourceMember:
    """A member to read from, and the reason for its rank."""

    name: str
    why: str


@dataclass(frozen=True)
class SnapshotSources:
    """The members to read from, and how they were found."""

    method: CaptureMethod  # `stream`: over gRPC; `host`: saved on its host, and copied over SSH
    why: str  # the reason for that method
    choices: tuple[RankedSourceMember, ...]  # members to read from, best first
    statuses: tuple[MemberStatus, ...]
    member_errors: Mapping[str, EtcdFlowsError]  # errors of the members without a status, by name


def rank_snapshot_sources(statuses: Sequence[MemberStatus]) -> tuple[RankedSourceMember, ...]:
    """Rank the members to read from, best first. Pure."""

    def newness(status: MemberStatus) -> int:
        # A member without a leader is the newest only if a restore has raised its revisions.
        return status.revision + (RESTORE_REVISION_BUMP // 2 if _has_leader(status) else 0)

    current_cluster_id = max(statuses, key=newness).cluster_id if statuses else ""
    statuses = [status for status in statuses if status.cluster_id == current_cluster_id]
    newest_index = max((status.raft_index for status in statuses), default=0)
    corrupt_ids = find_corrupt_member_ids(statuses)
    voters = [status for status in statuses if not status.learner and status.member_id not in corrupt_ids]
    # Without a leader while others have one, it is cut off. A snapshot of its old data would count as the newest.
    voters = [status for status in voters if _has_leader(status)] or voters
    ranked = [(_sort_key(status, newest_index), status.name, status) for status in voters]
    return tuple(
        RankedSourceMember(name, _explain_rank(status, newest_index))
        for _, name, status in sorted(ranked, key=lambda item: item[:2])
    )


def find_corrupt_member_ids(statuses: Iterable[MemberStatus]) -> set[str]:
    """Hexadecimal ids of the members with a CORRUPT alarm, which also stops all writes."""
    return {f"{int(number):x}" for status in statuses for number in _CORRUPT_ALARM.findall(" ".join(status.errors))}


def _sort_key(status: MemberStatus, newest_index: int) -> tuple[int, ...]:
    lag = _count_entries_behind(status, newest_index)
    if not _has_leader(status):
        return (3, -status.raft_term, -status.raft_index)
    if status.is_leader:
        return (1,)
    return (0 if lag <= MAX_FOLLOWER_LAG_ENTRIES else 2, lag)


def _explain_rank(status: MemberStatus, newest_index: int) -> str:
    lag = _count_entries_behind(status, newest_index)
    if not _has_leader(status):
        return f"it has no leader; its log ends at term {status.raft_term}, index {status.raft_index}"
    if status.is_leader:
        return "it is the leader"
    return "a follower, " + (f"{lag} {'entry' if lag == 1 else 'entries'} behind" if lag else "up to date")


def _has_leader(status: MemberStatus) -> bool:
    return status.leader_id not in ("", "0")


def _count_entries_behind(status: MemberStatus, newest_index: int) -> int:
    return newest_index - (status.raft_applied or status.raft_index)


def get_operator_client_files(cluster: Cluster) -> ClientCertPaths:
    """Return the paths of the operator's client certificate; issue or renew it if needed and the CA's key is there.

    Otherwise the existing files are returned: members can still be reached over SSH. If the cluster file has a client
    certificate, that is returned.
    """
    if certificate := cluster.client_certificate:
        return ClientCertPaths(certificate.ca, certificate.cert, certificate.key)
    try:
        authority = load_ca(cluster.pki)
        if authority is not None and authority.can_issue:
            return ensure_client_certificate(cluster.pki, authority, datetime.now(UTC))
    except EtcdFlowsError as error:
        emit("warning", f"the operator's client certificate could not be renewed: {error.message}")
    return client_cert_paths(cluster.pki)


def find_snapshot_sources(cluster: Cluster, client_files: ClientCertPaths) -> SnapshotSources:
    """Query all members in parallel: over gRPC, and over SSH if only members without a leader can be read that way.

    These may be cut off from the others, which continue without them.

    Raises:
        SnapshotError: No member can be read either way.
    """
    return select_snapshot_sources(
        cluster, lambda member: _get_status_over_grpc(member, client_files), _get_status_over_ssh
    )


def select_snapshot_sources(
    cluster: Cluster,
    query_over_grpc: Callable[[Host | MemberEndpoint], MemberStatus],
    query_over_ssh: Callable[[Host], MemberStatus],
) -> SnapshotSources:
    """The decisions of :func:`find_snapshot_sources`; each query returns a member's status, or raises its error."""
    statuses, grpc_errors = _query_members(cluster.members, query_over_grpc)
    choices = rank_snapshot_sources(statuses)
    grpc_sources = SnapshotSources(
        "stream", "etcd's client port is reachable from here", choices, statuses, grpc_errors
    )
    if choices and (not grpc_errors or any(map(_has_leader, statuses))):
        return grpc_sources
    ssh_statuses, ssh_errors = _query_members(cluster.hosts, query_over_ssh)
    if ssh_choices := rank_snapshot_sources(ssh_statuses):
        grpc_names = {status.name for status in statuses}
        if choices and ssh_choices[0].name in grpc_names:  # it may have a leader now
            return replace(
                grpc_sources,
                choices=tuple(choice for choice in ssh_choices if choice.name in grpc_names),
                statuses=ssh_statuses,
            )
        first_error = next(iter(grpc_errors.values()), None)
        if not choices:
            reason = first_error.message if first_error else "each is a learner or corrupt"
            why = f"no member could be read from here through its client port ({reason})"
        else:
            why = f"{choices[0].name}, which could be read through its client port, has no leader and less data"
        ssh_sources = SnapshotSources("host", why, ssh_choices, ssh_statuses, ssh_errors)
        return ssh_sources if _newest_log_end(ssh_sources) > _newest_log_end(grpc_sources) else grpc_sources
    if choices:
        return grpc_sources
    member_errors = ssh_errors if cluster.hosts else grpc_errors
    messages_by_member = {
        name: [error.message for error in (grpc_errors.get(name), ssh_errors.get(name)) if error]
        for name in member_errors
    }
    lines = [f"{name}: {' / over SSH: '.join(messages)}" for name, messages in messages_by_member.items()]
    lines += [f"{status.name}: a learner, or corrupt according to etcd" for status in statuses or ssh_statuses]
    raise SnapshotError(
        f"no member of {cluster.name} can be read: {'; '.join(lines)}",
        state="no snapshot was made; nothing was changed",
        remedy=f"`{format_command('check-cluster')}` shows the next command",
    )


def _newest_log_end(sources: SnapshotSources) -> tuple[bool, int, int]:
    """Whether the members that can be read have a leader, and the end of the newest log among them."""
    names = {choice.name for choice in sources.choices}
    log_ends = (
        (_has_leader(status), status.raft_term, status.raft_index)
        for status in sources.statuses
        if status.name in names
    )
    return max(log_ends, default=(False, 0, 0))


def _query_members(
    members: Sequence[MemberT], query: Callable[[MemberT], T]
) -> tuple[tuple[T, ...], dict[str, EtcdFlowsError]]:
    """Query all members; returns the answers, and the errors of the others by name."""
    answers, errors = run_on_hosts(members, query)
    failed_names = (member.name for member in members if member.name not in answers)
    return tuple(answers.values()), dict(zip(failed_names, errors, strict=True))


def _get_status_over_grpc(host: Host | MemberEndpoint, client_files: ClientCertPaths) -> MemberStatus:
    from tasks.etcd.client import connect_etcd

    with connect_etcd(host.client_url, client_files.ca, client_files.cert, client_files.key, host=host.name) as client:
        return client.status()


def _get_status_over_ssh(host: Host) -> MemberStatus:
    with open_shell(host) as shell:
        return get_status_via_etcdctl(shell_for_running_member(shell))
