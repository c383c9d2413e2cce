"""A new member as a learner: it is added, catches up, and is promoted.

The wait lasts however large the database is, as long as there is progress. First the leader sends the whole database:
only the learner's disk usage shows that progress, its status does not. Then it applies the entries that were written
since. The wait fails if neither makes progress for a while.
"""

import contextlib
import shlex
import time
from collections.abc import Iterable
from dataclasses import dataclass

from tasks.base.config.cluster import Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size
from tasks.base.polling import NO_TIMEOUT, poll_for
from tasks.base.untrusted_input import translate_parse_errors
from tasks.errors import CommandFailed, EtcdFlowsError, HealthCheckFailed, HostError
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.etcdctl import etcdctl_function, parse_member_status, shell_for_running_member
from tasks.machines.etcd.members import MemberListEntry, MemberStatus
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.base import MAX_SERVICE_RESTARTS
from tasks.machines.hosts.service_logs import explain_service_failure
from tasks.machines.install.actions import PROCESS_WORK_SCRIPT
from tasks.machines.install.removal import StopMember
from tasks.machines.plans.model import PlainAction, RunContext, fingerprint
from tasks.machines.ssh.scripts import load_script, shell_assignments, shell_function
from tasks.machines.ssh.shell import Shell
from tasks.operations.shared_steps.member_list import MembershipChange, connect_running_member

#: Entries that a learner may be behind; etcd itself requires nine tenths before it promotes a learner.
MAX_LEARNER_LAG_ENTRIES = 500
_LOGIN_REFUSED = "login-refused"
_LEARNER_PROGRESS_SCRIPT = load_script(__file__, "learner_progress.sh")
_POLL_SECONDS = 0.3
_LOG_INTERVAL_SECONDS = 10.0


@dataclass(frozen=True)
class AddLearner(MembershipChange):
    """Add a member as a learner; does nothing if there is a member with that peer URL."""

    name: str
    peer_url: str

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """See :class:`tasks.operations.shared_steps.member_list.MembershipChange`."""
        if any(self.peer_url in member.peer_urls for member in members):
            return ""
        return shlex.join(["member", "add", self.name, f"--peer-urls={self.peer_url}", "--learner"])


@dataclass(frozen=True)
class RemoveLearner(MembershipChange):
    """Remove the learner with a peer URL; does nothing if there is none, and never removes a voting member."""

    peer_url: str

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """See :class:`tasks.operations.shared_steps.member_list.MembershipChange`."""
        learners = (member for member in members if member.learner and self.peer_url in member.peer_urls)
        return next((f"member remove {learner.member_id}" for learner in learners), "")


@dataclass(frozen=True)
class LearnerProgress:
    """The current state of the new member.

    Args:
        active: The state that the service manager reports, such as ``active`` or ``failed``.
        work: How much its process has done, see :data:`tasks.machines.install.actions.PROCESS_WORK_SCRIPT`.
        status: None if it does not respond yet.
        refuses_login: Whether it serves clients, but its status needs a login, which no learner accepts.
    """

    active: str
    pid: int
    restarts: int
    work: int
    disk_usage_kib: int
    status: MemberStatus | None
    refuses_login: bool = False

    @property
    def has_exited(self) -> bool:
        """Whether etcd has ended, and its manager has given up, or has restarted it in vain."""
        return self.active == "failed" or self.restarts >= MAX_SERVICE_RESTARTS

    def progress_marker(self, idle_seconds: float) -> tuple[float, ...]:
        """Return a value that changes at least every ``idle_seconds`` while etcd copies, loads or applies data."""
        applied_index = self.status.raft_applied if self.status else 0
        return self.disk_usage_kib, self.work // (idle_seconds / 2), applied_index


def learner_progress_script(host: Host, data_dir: str) -> str:
    """Return a script that prints the state of the new member, for :func:`parse_learner_progress`."""
    values = shell_assignments(data_dir=data_dir, login_refused=_LOGIN_REFUSED)
    functions = shell_function("status", get_host_kind(host).status_script()) + etcdctl_function(host, timeout=3)
    return values + PROCESS_WORK_SCRIPT + functions + _LEARNER_PROGRESS_SCRIPT


def parse_learner_progress(host: Host, text: str) -> LearnerProgress:
    """Parse the output of :func:`learner_progress_script`."""
    process_line, _, status_json = text.partition("\n")
    refuses_login = status_json == _LOGIN_REFUSED
    status = parse_member_status(host.name, status_json) if status_json.strip() and not refuses_login else None
    with translate_parse_errors(host.name):
        active, pid, restarts, work, disk_usage_kib = process_line.split(" ")
        return LearnerProgress(
            active, int(pid), int(restarts), int(work), int(disk_usage_kib or 0), status, refuses_login
        )


def has_learner_caught_up(progress: LearnerProgress, peer_status: MemberStatus) -> bool:
    """Whether the new member is at most :data:`MAX_LEARNER_LAG_ENTRIES` behind another one of the same cluster.

    Args:
        peer_status: The status of that other member, read before ``progress``.
    """
    if progress.refuses_login:
        # A member serves clients once it has applied the log up to its own start. etcd checks the rest: it refuses to
        # promote a learner that is behind.
        return True
    status = progress.status
    if status is None or status.cluster_id != peer_status.cluster_id or status.leader_id == "0":
        return False
    return status.raft_applied + MAX_LEARNER_LAG_ENTRIES >= peer_status.raft_index


@dataclass
class StallDetector:
    """Decides from successive observations of a learner when to stop waiting for it.

    Args:
        peer_name: Name of the member that it is compared with.
        idle_seconds: How long it may make no progress.
        last_progress_at: When it has last made progress, in seconds of the monotonic clock.
    """

    peer_name: str
    idle_seconds: float
    last_progress_at: float
    last_marker: tuple[float, ...] = ()

    def observe(self, progress: LearnerProgress, peer_status: MemberStatus | None, now: float) -> str:
        """Record an observation, and return why the wait fails; empty if it continues.

        Args:
            peer_status: None if the other member does not respond.
            now: Seconds of the monotonic clock.
        """
        if progress.has_exited:
            return "etcd does not stay up"
        marker = progress.progress_marker(self.idle_seconds)
        # Applied entries are no progress while it is unknown how many there are.
        if marker != self.last_marker and (peer_status is not None or progress.status is None):
            self.last_marker, self.last_progress_at = marker, now
        if now - self.last_progress_at <= self.idle_seconds:
            return ""
        if peer_status is None:
            return f"{self.peer_name} does not respond, so it is unknown if the learner has caught up"
        return f"the learner is not catching up: no progress for {self.idle_seconds:.0f} s"


@dataclass(frozen=True)
class WaitForLearner(PlainAction):
    """Wait until a new member has caught up with the others, as long as it makes progress.

    Args:
        data_dir: Data directory of the new member; its growth shows progress.
        via: Name of the host whose member it is compared with.
        idle_seconds: Time without progress after which the wait fails.
    """

    data_dir: str
    via: str
    idle_seconds: float

    def fingerprint(self) -> str:
        """See ``Action``. The directory is named after the time of the plan, so it does not count."""
        return fingerprint("catch-up", self.via)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Wait until the member has caught up.

        Raises:
            HealthCheckFailed: etcd does not stay up, or makes no progress.
        """
        last_logged_at = time.monotonic()
        stall_detector = StallDetector(self.via, self.idle_seconds, last_progress_at=time.monotonic())
        peer_shell = shell_for_running_member(Shell(context.cluster.host(self.via)))
        for _ in poll_for(NO_TIMEOUT, interval=_POLL_SECONDS):
            peer_status = _query_peer_status(peer_shell)
            progress = _read_learner_progress(shell, self.data_dir)
            if peer_status is not None and has_learner_caught_up(progress, peer_status):
                return
            now = time.monotonic()
            if reason := stall_detector.observe(progress, peer_status, now):
                raise _learner_failure(shell, reason)
            if now - last_logged_at > _LOG_INTERVAL_SECONDS:
                last_logged_at = now
                emit("progress", _format_progress(progress, peer_status), host=host.name)


def _read_learner_progress(shell: Shell, data_dir: str) -> LearnerProgress:
    output = shell.run(learner_progress_script(shell.host, data_dir), timeout=30, what="checking the new member")
    return parse_learner_progress(shell.host, output.text)


def is_learner_down(shell: Shell, data_dir: str) -> bool:
    """Whether the new member's etcd is seen not to run; not if its host can't be asked."""
    try:
        progress = _read_learner_progress(shell, data_dir)
    except HostError:
        return False
    return progress.has_exited or not progress.pid


def withdraw_learner(shell: Shell, peer_shell: Shell, context: RunContext) -> bool:
    """Stop a host's member and remove it, if it is a learner; return whether it was.

    Args:
        peer_shell: On the host of a member that serves.
    """
    removal = RemoveLearner(shell.host.peer_url)
    if not removal.pending_command(connect_running_member(peer_shell).list_members()):
        return False
    with contextlib.suppress(HostError):  # the others refuse a removed member, and the next run stops it
        StopMember().apply(shell, shell.host, context)
    removal.apply(peer_shell, peer_shell.host, context)
    return True


def _query_peer_status(shell: Shell) -> MemberStatus | None:
    try:
        return connect_member(shell.host, guard=shell.guard).status()
    except EtcdFlowsError as error:
        emit("info", Message("waiting for the others: ", error.message))
        return None


def _format_progress(progress: LearnerProgress, peer_status: MemberStatus | None) -> str:
    if progress.status is None:
        total = f" of {format_size(peer_status.db_bytes)}" if peer_status else ""
        return f"copying the data: {format_size(progress.disk_usage_kib * 1024)}{total} on its disk"
    total = f" of {peer_status.raft_index}" if peer_status else ""
    return f"catching up: entry {progress.status.raft_applied}{total}"


def _learner_failure(shell: Shell, reason: str) -> HealthCheckFailed:
    """Return the error for a learner that does not catch up, with the cause from its log."""
    kind = get_host_kind(shell.host)
    service_report = shell.run(kind.report_failure_script() + "\n", check=False, what="reading the log").text
    return HealthCheckFailed(
        f"{reason}: {explain_service_failure(service_report)}",
        host=shell.host.name,
        state="it is still a learner; the other members keep running",
        remedy=f"{kind.join_log_location} show more; fix the cause, then run it again to resume",
    )


@dataclass(frozen=True)
class PromoteLearner(MembershipChange):
    """Promote a learner; does nothing if it is already a voting member."""

    name: str
    peer_url: str

    def pending_command(self, members: Iterable[MemberListEntry]) -> str:
        """See :class:`tasks.operations.shared_steps.member_list.MembershipChange`."""
        for member in members:
            if self.peer_url in member.peer_urls:
                return f"member promote {member.member_id}" if member.learner else ""
        raise CommandFailed(
            f"{self.name} is no longer a member: it was removed in the meantime",
            host=self.name,
            remedy="run the same command again: it adds the member again",
        )

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Promote it on the leader's host: other members forward the request without the client's identity.

        With etcd's authentication, the leader refuses such a request (source: promoteMemberHTTP).
        """
        leader_id = connect_running_member(shell).status().leader_id
        for candidate in context.lock.hosts:
            candidate_shell = Shell(candidate, context.lock.guard(candidate))
            with contextlib.suppress(EtcdFlowsError):
                if connect_running_member(candidate_shell).status().member_id == leader_id:
                    shell = candidate_shell
                    break
        super().apply(shell, shell.host, context)
