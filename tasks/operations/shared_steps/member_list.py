"""Read and change the member list, with etcdctl on one member's host.

The member list is read before each change and after a failed one: a call without a response may have succeeded. etcd
refuses changes that would cost the quorum (strict reconfiguration), also for a few seconds after a member was added or
removed. These refusals are temporary, so the change is retried.

Learners are added and promoted in :mod:`tasks.operations.membership.learner`.
"""

import contextlib
import shlex
from collections.abc import Iterable
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.base.messages import Command, Message
from tasks.base.polling import poll_for
from tasks.errors import AccessDenied, CommandFailed, HealthCheckFailed, HostError, LockLost
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.connection import MemberConnection
from tasks.machines.etcd.errors import auth_remedy_or
from tasks.machines.etcd.etcdctl import etcdctl_function, shell_for_running_member
from tasks.machines.etcd.members import MemberListEntry, last_error_line
from tasks.machines.plans.model import PlainAction, RunContext
from tasks.machines.ssh.shell import Shell

#: Seconds for which a refused change is retried. etcd's own rule covers the last 5 s (HealthInterval).
MEMBER_CHANGE_RETRY_SECONDS = 60.0
_RETRY_PAUSE_SECONDS = 0.5
#: Temporary errors: etcd's rpctypes, and etcdctl's own messages if there is no response.
_TEMPORARY_ERRORS = (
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
    """A change of the member list; does nothing if the list already has it."""

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """Return the etcdctl command that makes this change; empty if the member list already has it."""
        raise NotImplementedError

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Change the member list; retry as long as etcd refuses that for a temporary reason.

        Raises:
            CommandFailed: etcd refuses it for another reason, or for :data:`MEMBER_CHANGE_RETRY_SECONDS`.
        """
        shell = shell_for_running_member(shell)
        for _ in poll_for(MEMBER_CHANGE_RETRY_SECONDS, interval=_RETRY_PAUSE_SECONDS):
            command = self.pending_command(_read_member_list(shell))
            if not command:
                return
            script = f"{etcdctl_function(shell.host)}run_etcdctl {command}\n"
            output = shell.run(script, timeout=30, check=False, what=command)
            last_error = last_error_line(output.stderr)
            if output.code == 0:
                if not self.pending_command(_read_member_list(shell)):
                    return
            elif not any(text in output.stderr for text in _TEMPORARY_ERRORS):
                break
        # A command that has failed may still have had its effect.
        if self.pending_command(_read_member_list(shell)):
            raise _refusal_error(shell, command, last_error)


def _read_member_list(shell: Shell) -> tuple[MemberListEntry, ...]:
    """Read the member list during a change, which this attempt or an earlier one may have made."""
    try:
        return connect_member(shell.host, guard=shell.guard).list_members()
    except CommandFailed as error:
        error.state, error.remedy = "the member list may have changed", "run the same command again to resume"
        raise


def _refusal_error(shell: Shell, command: str, reason: str) -> CommandFailed:
    return CommandFailed(
        f"etcd refused `{command}`: {reason or 'no reason given'}",
        host=shell.host.name,
        state="the other members keep running; nothing is lost",
        remedy=auth_remedy_or(reason, "make sure that they are healthy (check-cluster), then run it again to resume"),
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
        if any(member.member_id == self.member_id for member in members):
            return f"member remove {self.member_id}"
        return ""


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
        if any(member.member_id == self.member_id and member.peer_urls == (self.peer_url,) for member in members):
            return ""
        return shlex.join(["member", "update", self.member_id, f"--peer-urls={self.peer_url}"])


#: Summary of the steps with :class:`MoveLeadership`.
MOVE_LEADERSHIP_SUMMARY = "move the leadership to another member, if it is the leader"


@dataclass(frozen=True)
class MoveLeadership(PlainAction):
    """Move the leadership to another member, if this one is the leader.

    Args:
        avoid: Ids of members that must not become the leader.
    """

    avoid: tuple[str, ...] = ()

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Move the leadership; if no other member can take it, etcd elects one after the removal."""
        connection = connect_running_member(shell)
        status = connection.status()
        if not status.is_leader:
            return
        with contextlib.suppress(AccessDenied, CommandFailed):
            voter_ids = [member.member_id for member in connection.list_members() if not member.learner]
            excluded_ids = (status.member_id, *self.avoid)
            move_leadership(connection, [voter_id for voter_id in voter_ids if voter_id not in excluded_ids])


def move_leadership(connection: MemberConnection, successor_ids: Iterable[str]) -> None:
    """Move the leadership to the first of these members that takes it; it is not an error if none does.

    Args:
        connection: A connection to the leader.
        successor_ids: Hexadecimal ids of other voters.
    """
    for successor_id in successor_ids:
        try:
            connection.move_leader(successor_id)
        except LockLost:
            raise
        except HostError:
            continue
        return


def connect_running_member(shell: Shell) -> MemberConnection:
    """Connect to the member on the shell's host, which may still run with the cluster file's previous settings."""
    return connect_member(shell_for_running_member(shell).host, guard=shell.guard)


@dataclass(frozen=True)
class DisarmAlarm(PlainAction):
    """Clear an alarm that blocks writes; refused if there is another alarm, since etcdctl clears all of them.

    NOSPACE is cleared too: etcd raises it again at the next write above the quota (server/etcdserver/apply/quota.go).

    Args:
        kind: ``CORRUPT`` or ``NOSPACE``.
        state: What clients can do until then, for the error message.
        member_ids: Hexadecimal ids of the members whose alarms may be cleared; None: any member.
    """

    kind: str
    state: str
    member_ids: tuple[str, ...] | None = None

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Clear the alarm.

        Raises:
            HealthCheckFailed: There is another alarm; none was cleared.
        """
        self.clear(connect_running_member(shell), host.name)

    def clear(self, connection: MemberConnection, member_name: str) -> None:
        """As :meth:`apply`, through any connection to the member of this name."""
        alarms = connection.list_alarms()
        other_alarms = [
            f"{kind} of member {member_id}" for kind, member_id in alarms if not self._may_clear(kind, member_id)
        ]
        if other_alarms:
            raise HealthCheckFailed(
                f"the {self.kind} alarm is not cleared, since there is another alarm: {', '.join(other_alarms)}",
                host=member_name,
                state=self.state,
                remedy=Message(
                    Command("check-cluster").in_backticks, " names the member to replace; then run this command again"
                ),
            )
        if alarms:
            connection.clear_alarms()

    def _may_clear(self, kind: str, member_id: str) -> bool:
        if kind == "NOSPACE":
            return True
        return kind == self.kind and (self.member_ids is None or member_id in self.member_ids)
