"""Read and change the member list, with etcdctl on one member's host.

The member list is read before each change and after a failed one: a call without a response may have succeeded. etcd
refuses changes that would cost the quorum (strict reconfiguration), also for a few seconds after a member was added or
removed. These refusals are temporary, so the change is retried.
"""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Iterable
from dataclasses import dataclass

from tasks.cluster.quorum import parse_alarms
from tasks.config.cluster import Host
from tasks.config.commands import format_command
from tasks.errors import CommandFailed, EtcdFlowsError, HealthCheckFailed
from tasks.etcd.actions import PROCESS_WORK_SCRIPT, shell_for_running_member
from tasks.etcd.members import (
    MemberListEntry,
    MemberStatus,
    etcdctl_command,
    get_status_via_etcdctl,
    last_error_line,
    parse_member_list,
    parse_member_status,
)
from tasks.hosts.services import MAX_SERVICE_RESTARTS, describe_log_location, get_service_manager
from tasks.output.progress import emit
from tasks.output.units import format_size
from tasks.plans.model import PlainAction, RunContext
from tasks.ssh.errors import explain_service_failure, service_report_script
from tasks.ssh.shell import Shell
from tasks.ssh.validation import translate_parse_errors

#: Seconds for which a refused change is retried. etcd's own rule covers the last 5 s (HealthInterval).
MEMBER_CHANGE_RETRY_SECONDS = 60.0
_POLL = 0.5
#: Temporary errors: etcd's rpctypes, and etcdctl's own messages if there is no response.
_PASSING = (
    "unhealthy cluster",
    "not enough started members",
    "in sync with leader",
    "too many requests",
    "leader changed",
    "no leader",
    "request timed out",
    "deadline exceeded",
)


class MembershipChange(PlainAction):
    """A change of the member list; the flow first verifies again that the others have a quorum."""

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """The etcdctl command that makes this change; empty if the member list already has it."""
        raise NotImplementedError

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Change the member list; retry as long as etcd refuses that for a temporary reason."""
        shell, end, said = shell_for_running_member(shell), time.monotonic() + MEMBER_CHANGE_RETRY_SECONDS, ""
        while command := self.pending_command(read_member_list(shell)):
            if time.monotonic() > end:
                raise _refused(shell, command, said)
            out = shell.run(f"{etcdctl_command(shell.host)} {command}\n", timeout=30, check=False, what=command)
            said = last_error_line(out.stderr)
            if out.code != 0 and not any(passing in out.stderr for passing in _PASSING):
                if self.pending_command(read_member_list(shell)):
                    raise _refused(shell, command, said)
                return
            if out.code != 0:
                time.sleep(_POLL)


def _refused(shell: Shell, command: str, said: str) -> CommandFailed:
    return CommandFailed(
        f"etcd refused `{command}`: {said or 'no reason given'}",
        host=shell.host.name,
        state="the other members keep running; nothing is lost",
        remedy="make sure that they are healthy (check-cluster), then run it again to resume",
    )


@dataclass(frozen=True)
class RemoveFromMemberList(MembershipChange):
    """Remove a member from the cluster by its id; does nothing if there is no such member.

    Args:
        member_id: Hexadecimal.
    """

    member_id: str

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """See :class:`MembershipChange`."""
        return f"member remove {self.member_id}" if any(one.member_id == self.member_id for one in members) else ""


@dataclass(frozen=True)
class AddLearner(MembershipChange):
    """Add a member as a learner; does nothing if there is a member with that peer URL."""

    name: str
    peer_url: str

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """See :class:`MembershipChange`."""
        there = any(self.peer_url in one.peer_urls for one in members)
        return "" if there else shlex.join(["member", "add", self.name, f"--peer-urls={self.peer_url}", "--learner"])


@dataclass(frozen=True)
class PromoteLearner(MembershipChange):
    """Promote a learner; does nothing if it already has a vote."""

    name: str
    peer_url: str

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """See :class:`MembershipChange`."""
        for one in members:
            if self.peer_url in one.peer_urls:
                return f"member promote {one.member_id}" if one.learner else ""
        raise CommandFailed(
            f"{self.name} is no longer a member: it was removed in the meantime",
            host=self.name,
            remedy="run the same command again: it adds the member again",
        )

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Promote it on the leader's host: other members forward the request without the client's identity.

        With etcd's authentication, the leader refuses such a request (source: promoteMemberHTTP).
        """
        leader = get_status_via_etcdctl(shell_for_running_member(shell)).leader_id
        for one in materials.lock.hosts:
            other = Shell(one, materials.lock.guard(one))
            with contextlib.suppress(EtcdFlowsError):
                if get_status_via_etcdctl(shell_for_running_member(other)).member_id == leader:
                    shell = other
                    break
        super().apply(shell, shell.host, materials)


@dataclass(frozen=True)
class UpdatePeerUrl(MembershipChange):
    """Change the peer URL of a member in the member list; does nothing if it already has that one.

    Args:
        member_id: Hexadecimal.
    """

    member_id: str
    peer_url: str

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """See :class:`MembershipChange`."""
        done = any(one.member_id == self.member_id and one.peer_urls == (self.peer_url,) for one in members)
        return "" if done else shlex.join(["member", "update", self.member_id, f"--peer-urls={self.peer_url}"])


#: Summary of the step.
MOVE_LEADERSHIP_SUMMARY = "move the leadership to another member, if it is the leader"


@dataclass(frozen=True)
class MoveLeadership(PlainAction):
    """Move the leadership to another member, if this one is the leader.

    Args:
        avoid: Ids of members that must not become the leader.
    """

    avoid: tuple[str, ...] = ()

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Move the leadership; if no other member can take it, etcd elects one after the removal."""
        shell = shell_for_running_member(shell)
        status = get_status_via_etcdctl(shell)
        if status.is_leader:
            move_leadership(shell, status.member_id, *self.avoid)


def move_leadership(shell: Shell, member_id: str, *avoid: str) -> None:
    """Move the leadership from this member to another voter; it is not an error if none can take it."""
    with contextlib.suppress(CommandFailed):
        for other in read_member_list(shell):
            if not other.learner and other.member_id not in (member_id, *avoid):
                command = f"{etcdctl_command(shell.host)} move-leader {other.member_id}\n"
                if shell.run(command, check=False, what="moving the leadership").code == 0:
                    return


def read_member_list(shell: Shell) -> tuple[MemberListEntry, ...]:
    """Read the member list (linearizable).

    Raises:
        CommandFailed: There is no quorum, or no response.
    """
    out = shell.run(
        f"{etcdctl_command(shell.host)} member list -w json\n", timeout=15, check=False, what="listing the members"
    )
    if out.code != 0:
        raise CommandFailed(
            f"the member did not report the member list (no quorum?): {last_error_line(out.stderr)}",
            host=shell.host.name,
            state="the member list may have changed",
            remedy="run it again",
        )
    return parse_member_list(shell.host.name, out.text)


@dataclass(frozen=True)
class DisarmAlarm(PlainAction):
    """Clear an alarm that blocks writes; refused if there is another alarm, since etcdctl clears all of them.

    NOSPACE is cleared too: etcd raises it again at the next write above the quota (server/etcdserver/apply/quota.go).

    Args:
        state: What clients can do until then, for the error message.
        member_ids: Hexadecimal ids of the members whose alarms may be cleared; None: any member.
    """

    kind: str
    state: str
    member_ids: tuple[str, ...] | None = None

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Clear the alarm."""
        shell = shell_for_running_member(shell)
        ctl = etcdctl_command(shell.host)
        alarms = parse_alarms(tuple(shell.run(f"{ctl} alarm list\n", what="listing the alarms").text.splitlines()))
        others = [
            f"{kind} of member {who}"
            for kind, who in alarms
            if kind != "NOSPACE" and (kind != self.kind or (self.member_ids is not None and who not in self.member_ids))
        ]
        if others:
            raise HealthCheckFailed(
                f"the {self.kind} alarm is not cleared, since there is another alarm: {', '.join(others)}",
                host=shell.host.name,
                state=self.state,
                remedy=f"`{format_command('check-cluster')}` names the member to replace; then run this command again",
            )
        if alarms:
            shell.run(f"{ctl} alarm disarm\n", what="clearing the alarm")


#: Entries that a learner may be behind; etcd itself requires nine tenths before it promotes a learner.
MAX_LEARNER_LAG_ENTRIES = 500
_POLL, _TELL = 0.3, 10.0


# Wait until a new member has caught up, however large the database is, as long as it makes progress.
#
# First the leader sends it the whole database: only the disk usage shows this progress, the member's status does not.
# Then it applies the entries written since. The wait ends with an error if neither has made progress for a while.


@dataclass(frozen=True)
class LearnerProgress:
    """The current state of the new member.

    Args:
        active: The state that systemd reports.
        work: How much its process has done, see :data:`tasks.etcd.actions.PROCESS_WORK_SCRIPT`.
        status: None if it does not respond yet.
    """

    active: str
    pid: int
    restarts: int
    work: int
    disk_usage_kib: int
    status: MemberStatus | None

    def progress_marker(self, idle: float) -> tuple[float, ...]:
        """A value that changes at least every ``idle`` seconds while the member copies, loads or applies data."""
        return self.disk_usage_kib, self.work // (idle / 2), self.status.raft_applied if self.status else 0


def parse_learner_progress(host: Host, text: str) -> LearnerProgress:
    """Parse the output of :func:`learner_progress_script`."""
    first, _, status = text.partition("\n")
    answered = parse_member_status(host.name, status) if status.strip() else None
    with translate_parse_errors(host.name):
        active, pid, restarts, work, kib = first.split(" ")
        return LearnerProgress(active, int(pid), int(restarts), int(work), int(kib or 0), answered)


def has_learner_caught_up(seen: LearnerProgress, ahead: MemberStatus) -> bool:
    """Whether the new member has caught up with another member.

    Args:
        ahead: Status of that other member, read before.
    """
    status = seen.status
    if status is None or status.cluster_id != ahead.cluster_id or status.leader_id == "0":
        return False
    return status.raft_applied + MAX_LEARNER_LAG_ENTRIES >= ahead.raft_index


def learner_progress_script(host: Host, data_dir: str) -> str:
    """A script that prints ``ACTIVE PID RESTARTS WORK KIB``, then the member's status as JSON if it responds."""
    return f"""{PROCESS_WORK_SCRIPT}
status() {{
{get_service_manager(host).status()}}}
set -- $(status)
used=$(du -sk -- {shlex.quote(data_dir)} 2>/dev/null) || :
printf '%s %s %s %s %s\\n' "$1" "$2" "$3" "$(work "$2")" "${{used%%[!0-9]*}}"
if said=$({etcdctl_command(host, timeout=3)} endpoint status -w json 2>/dev/null); then printf '%s\\n' "$said"; fi
"""


@dataclass(frozen=True)
class WaitForLearner(PlainAction):
    """Wait until a new member has caught up with the others, as long as it makes progress.

    Args:
        data_dir: Data directory of the new member; its growth shows progress.
        via: Name of the host whose member it is compared with.
        idle: Seconds without progress after which the wait fails.
    """

    data_dir: str
    via: str
    idle: float

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Wait until the member has caught up."""
        mark, moved, told = tuple[float, ...](), time.monotonic(), time.monotonic()
        via = shell_for_running_member(Shell(materials.cluster.host(self.via)))
        while True:
            ahead = _asked(via)
            out = shell.run(learner_progress_script(host, self.data_dir), timeout=30, what="checking the new member")
            seen = parse_learner_progress(host, out.text)
            if ahead is not None and has_learner_caught_up(seen, ahead):
                return
            if seen.active == "failed" or seen.restarts >= MAX_SERVICE_RESTARTS:
                raise _gave_up(shell, "etcd does not stay up")
            now = time.monotonic()
            # Applied entries are no progress while it is unknown how many there are.
            if seen.progress_marker(self.idle) != mark and (ahead is not None or seen.status is None):
                mark, moved = seen.progress_marker(self.idle), now
            if now - moved > self.idle and ahead is None:
                raise _gave_up(shell, f"{self.via} does not respond, so it is unknown if the learner has caught up")
            if now - moved > self.idle:
                raise _gave_up(shell, f"the learner is not catching up: no progress for {self.idle:.0f} s")
            if now - told > _TELL:
                told = now
                emit("info", _progress(seen, ahead), host=host.name)
            time.sleep(_POLL)


def _asked(shell: Shell) -> MemberStatus | None:
    try:
        return get_status_via_etcdctl(shell)
    except EtcdFlowsError as error:
        emit("info", f"waiting for the others: {error.message}")
        return None


def _progress(seen: LearnerProgress, ahead: MemberStatus | None) -> str:
    of = f" of {format_size(ahead.db_bytes)}" if ahead else ""
    if seen.status is None:
        return f"copying the data: {format_size(seen.disk_usage_kib * 1024)}{of} on its disk"
    return f"catching up: entry {seen.status.raft_applied}" + (f" of {ahead.raft_index}" if ahead else "")


def _gave_up(shell: Shell, what: str) -> HealthCheckFailed:
    report = shell.run(service_report_script(shell.host) + "\n", check=False, what="reading the log").text
    return HealthCheckFailed(
        f"{what}: {explain_service_failure(report)}",
        host=shell.host.name,
        state="it is still a learner; the other members keep running",
        remedy=f"{describe_log_location(shell.host)} show more; fix the cause, then run it again to resume",
    )
