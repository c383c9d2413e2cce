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

_CORRUPT = re.compile(r"memberID:(\d+)\s+alarm:CORRUPT")


@dataclass(frozen=True)
class RankedSourceMember:
    """A member to read from, and the reason for its rank."""

    name: str
    why: str


@dataclass(frozen=True)
class SnapshotSources:
    """The members to read from, and how they were found."""

    way: CaptureMethod
    why: str
    choices: tuple[RankedSourceMember, ...]  # members to read from, best first
    statuses: tuple[MemberStatus, ...]
    member_errors: Mapping[str, EtcdFlowsError]  # errors of the members without a status, by name


def rank_snapshot_sources(statuses: Sequence[MemberStatus]) -> tuple[RankedSourceMember, ...]:
    """Rank the members to read from, best first. Pure."""

    def newness(status: MemberStatus) -> int:
        # A member without a leader is the newest only if a restore has raised its revisions.
        return status.revision + (RESTORE_REVISION_BUMP // 2 if _follows(status) else 0)

    current = max(statuses, key=newness).cluster_id if statuses else ""
    statuses = [status for status in statuses if status.cluster_id == current]
    newest = max((status.raft_index for status in statuses), default=0)
    corrupt = find_corrupt_member_ids(statuses)
    voters = [status for status in statuses if not status.learner and status.member_id not in corrupt]
    # Without a leader while others have one, it is cut off. A snapshot of its old data would count as the newest.
    voters = [status for status in voters if _follows(status)] or voters
    ranked = [(_rank(status, newest), status.name, status) for status in voters]
    return tuple(
        RankedSourceMember(name, _why(status, newest)) for _, name, status in sorted(ranked, key=lambda item: item[:2])
    )


def find_corrupt_member_ids(statuses: Iterable[MemberStatus]) -> set[str]:
    """Hexadecimal ids of the members with a CORRUPT alarm, which also stops all writes."""
    return {f"{int(number):x}" for status in statuses for number in _CORRUPT.findall(" ".join(status.errors))}


def _rank(status: MemberStatus, newest: int) -> tuple[int, ...]:
    lag = _lag(status, newest)
    if not _follows(status):
        return (3, -status.raft_term, -status.raft_index)
    if status.is_leader:
        return (1,)
    return (0 if lag <= MAX_FOLLOWER_LAG_ENTRIES else 2, lag)


def _why(status: MemberStatus, newest: int) -> str:
    lag = _lag(status, newest)
    if not _follows(status):
        return f"it has no leader; its log ends at term {status.raft_term}, index {status.raft_index}"
    if status.is_leader:
        return "it is the leader"
    return "a follower, " + (f"{lag} {'entry' if lag == 1 else 'entries'} behind" if lag else "up to date")


def _follows(status: MemberStatus) -> bool:
    return status.leader_id not in ("", "0")


def _lag(status: MemberStatus, newest: int) -> int:
    return newest - (status.raft_applied or status.raft_index)


def get_operator_client_files(cluster: Cluster) -> ClientCertPaths:
    """The operator's client certificate; issued or renewed if needed, and if the CA's key is available.

    Otherwise the existing files are returned: members can still be reached over SSH. If the cluster file has a client
    certificate, that is returned.
    """
    if given := cluster.client_certificate:
        return ClientCertPaths(given.ca, given.cert, given.key)
    try:
        authority = load_ca(cluster.pki)
        if authority is not None and authority.can_issue:
            return ensure_client_certificate(cluster.pki, authority, datetime.now(UTC))
    except EtcdFlowsError as error:
        emit("warning", f"the operator's client certificate could not be renewed: {error.message}")
    return client_cert_paths(cluster.pki)


def find_snapshot_sources(cluster: Cluster, files: ClientCertPaths) -> SnapshotSources:
    """Query all members in parallel: over gRPC, and over SSH if only members without a leader can be read that way.

    These may be cut off from the others, which continue without them.

    Raises:
        SnapshotError: No member can be read either way.
    """
    statuses, troubles = _ask(cluster.members, lambda member: _over_grpc(member, files))
    choices = rank_snapshot_sources(statuses)
    near = SnapshotSources("stream", "etcd's client port is reachable from here", choices, statuses, troubles)
    if choices and (not troubles or any(map(_follows, statuses))):
        return near
    over_ssh, worse = _ask(cluster.hosts, _over_ssh)
    if there := rank_snapshot_sources(over_ssh):
        answered = {status.name for status in statuses}
        if choices and there[0].name in answered:  # it may have a leader now
            return replace(near, choices=tuple(one for one in there if one.name in answered), statuses=over_ssh)
        first = next(iter(troubles.values()), None)
        if not choices:
            reason = first.message if first else "each is a learner or corrupt"
            why = f"no member could be read from here through its client port ({reason})"
        else:
            why = f"{choices[0].name}, which could be read through its client port, has no leader and less data"
        far = SnapshotSources("host", why, there, over_ssh, worse)
        return far if _newest(far) > _newest(near) else near
    if choices:
        return near
    silent = worse if cluster.hosts else troubles
    both = {name: [error.message for error in (troubles.get(name), worse.get(name)) if error] for name in silent}
    lines = [f"{name}: {' / over SSH: '.join(messages)}" for name, messages in both.items()]
    lines += [f"{status.name}: a learner, or corrupt according to etcd" for status in statuses or over_ssh]
    raise SnapshotError(
        f"no member of {cluster.name} can be read: {'; '.join(lines)}",
        state="no snapshot was made; nothing was changed",
        remedy=f"`{format_command('check-cluster')}` shows the next command",
    )


def _newest(sources: SnapshotSources) -> tuple[bool, int, int]:
    """Whether the members that can be read have a leader, and the end of the newest log among them."""
    names = {choice.name for choice in sources.choices}
    found = ((_follows(each), each.raft_term, each.raft_index) for each in sources.statuses if each.name in names)
    return max(found, default=(False, 0, 0))


def _ask(
    members: Sequence[MemberT], question: Callable[[MemberT], T]
) -> tuple[tuple[T, ...], dict[str, EtcdFlowsError]]:
    """Query all members; returns the answers, and the errors of the others by name."""
    answers, errors = run_on_hosts(members, question)
    silent = (member.name for member in members if member.name not in answers)
    return tuple(answers.values()), dict(zip(silent, errors, strict=True))


def _over_grpc(host: Host | MemberEndpoint, files: ClientCertPaths) -> MemberStatus:
    from tasks.etcd.client import connect_etcd

    with connect_etcd(host.client_url, files.ca, files.cert, files.key, host=host.name) as client:
        return client.status()


def _over_ssh(host: Host) -> MemberStatus:
    with open_shell(host) as shell:
        return get_status_via_etcdctl(shell_for_running_member(shell))
