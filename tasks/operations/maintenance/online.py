"""Defragmenting members while they run: if another tool manages them, or if their databases are full.

A member does not respond while it defragments. So only one does that at a time, after the others have shown that they
serve, and the leader last.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size
from tasks.base.polling import poll_for
from tasks.base.run import task
from tasks.data.cluster.state import ClusterState
from tasks.errors import CommandFailed, EtcdFlowsError, Refused, TransientHostError
from tasks.machines.etcd.connect import MemberAddress, connect_member, find_reachable_members
from tasks.machines.etcd.connection import MemberConnection
from tasks.machines.etcd.etcdctl import read_member_facts
from tasks.machines.etcd.failover import REQUEST_RETRY_SECONDS
from tasks.machines.etcd.members import MemberStatus, cluster_with_running_settings
from tasks.machines.etcd.quota import get_running_quota
from tasks.machines.etcd.tasks import get_member_metrics
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.executor import stop_with_state
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Stage, Step
from tasks.machines.plans.phases import MemberPhase
from tasks.machines.ssh.shell import open_shell
from tasks.operations.maintenance.defragment import (
    DEFRAGMENT_TIMEOUT_SECONDS,
    describe_free_space,
    explain_skipped_member,
)
from tasks.operations.shared_steps.member_list import move_leadership


@dataclass(frozen=True)
class DatabaseSurvey:
    """What the voting members report. Mappings are by name, and have those that respond."""

    addresses: Mapping[str, MemberAddress] = field(repr=False)
    statuses: Mapping[str, MemberStatus]  # the leader last
    missing: tuple[str, ...] = ()  # members that do not respond, or are not in the cluster file
    is_full: bool = False  # whether there is a NOSPACE alarm
    quota_bytes: int = 0  # the lowest one; 0 if it is unknown. Matters only if the database is full

    @property
    def sizes(self) -> dict[str, int]:
        """Bytes of each database."""
        return {name: status.db_bytes for name, status in self.statuses.items()}

    def connect(self, name: str, context: RunContext) -> MemberConnection:
        """Return a connection to a member; commands on its host stop if this run loses its lock there."""
        guard = next((context.lock.guard(host) for host in context.lock.hosts if host.name == name), None)
        return connect_member(self.addresses[name], guard=guard)


def survey_from_state(state: ClusterState, *, is_reconfigured: bool = False) -> DatabaseSurvey:
    """The healthy members of a cluster that etcd-flows manages, reached through their hosts. Pure.

    Args:
        is_reconfigured: Whether they will have the settings of the cluster file before the survey is used.
    """
    cluster = state.cluster if is_reconfigured else cluster_with_running_settings(state.cluster, state.facts)
    healthy_names = state.quorum.healthy if state.quorum else ()
    statuses = _sort_leader_last(state.statuses[name] for name in healthy_names)
    running_quotas = [status.quota_bytes or get_running_quota(state.facts[name]) for name, status in statuses.items()]
    alarms = state.quorum.alarms if state.quorum else ()
    return DatabaseSurvey(
        addresses={name: cluster.host(name) for name in statuses},
        statuses=statuses,
        missing=tuple(host.name for host in cluster.hosts if host.name not in statuses),
        is_full=any(kind == "NOSPACE" for kind, _ in alarms),
        quota_bytes=cluster.etcd.quota if is_reconfigured else min(running_quotas, default=0),
    )


@task("measure-databases")
def survey_databases(cluster: Cluster) -> DatabaseSurvey:
    """Ask each member of a cluster that another tool manages for its status.

    Raises:
        Refused: There is no quorum, or a CORRUPT alarm.
        SnapshotError: No member responds.
    """
    members = find_reachable_members(cluster)
    names = {choice.name for choice in members.choices}
    # Members are told apart by id, since two endpoints may lead to one member.
    serving = {status.member_id: status for status in members.statuses if status.name in names and status.has_leader}
    statuses = _sort_leader_last(serving.values())
    alarm_kinds = {alarm.kind for status in statuses.values() for alarm in status.alarms}
    if not statuses or "CORRUPT" in alarm_kinds:
        problem = "the cluster has a CORRUPT alarm" if statuses else "no member has a leader"
        raise Refused(problem, remedy=Command("check-cluster", cluster=cluster))
    with connect_member(members.best_address) as connection:
        entries = connection.list_members()
    missing = tuple(entry.name for entry in entries if not entry.learner and entry.member_id not in serving)
    is_full = "NOSPACE" in alarm_kinds
    quota_bytes = min(_read_quota(cluster, status) for status in statuses.values()) if is_full else 0
    return DatabaseSurvey(members.addresses, statuses, missing, is_full, quota_bytes)


def _sort_leader_last(statuses: Iterable[MemberStatus]) -> dict[str, MemberStatus]:
    return {status.name: status for status in sorted(statuses, key=lambda status: status.is_leader)}


def _read_quota(cluster: Cluster, status: MemberStatus) -> int:
    """Return the member's quota in bytes; 0 if it is unknown.

    etcd 3.5 has it only in its metrics, which k3s does not serve on the client port.
    """
    with suppress(EtcdFlowsError):
        return status.quota_bytes or get_member_metrics(cluster.member(status.name)).quota or 0
    return 0


@dataclass(frozen=True)
class OnlineDefragmentation(PlainAction):
    """Defragment a running member."""

    member_id: str


def plan_online_defragmentation(
    survey: DatabaseSurvey, cluster: Cluster, facts: Mapping[str, HostFacts], every: bool
) -> tuple[list[Phase | Stage], list[str]]:
    """Defragment the members whose databases are mostly free space.

    Args:
        facts: The facts of the hosts that respond; none with ``endpoints``.
        every: Whether to also defragment the members for which that frees little space.

    Returns:
        The phases, and notes for the plan.

    Raises:
        Refused: A member is missing: with a second one blocked, the cluster could lose its quorum.
    """
    phases, notes = list[Phase](), list[str]()
    for name, status in survey.statuses.items():
        free_disk_bytes = facts[name].data_dir.free_bytes if name in facts else None
        if note := explain_skipped_member(status, free_disk_bytes, every):
            notes.append(note)
        else:
            phases.append(plan_member_defragmentation(survey, name, facts))
    if not phases:
        return [], notes
    if survey.missing:
        raise Refused(
            f"members do not respond, or are not in the cluster file: {', '.join(survey.missing)}. A defragmentation "
            "would block another one",
            remedy=Command("check-cluster", cluster=cluster),
        )
    state = "the remaining members were not defragmented; one that has started finishes on its own"
    return [Stage(*phases, on_failure=stop_with_state(state))], notes + online_defragmentation_notes(survey, facts)


def plan_member_defragmentation(
    survey: DatabaseSurvey,
    name: str,
    facts: Mapping[str, HostFacts],
    check_result: Callable[[MemberStatus], None] | None = None,
) -> Phase:
    """The phase that defragments one running member, unless its host lacks the disk space by then.

    Args:
        check_result: Gets the member's status at the end, and raises an error if the run should stop.
    """
    status = survey.statuses[name]
    action = OnlineDefragmentation(status.member_id)
    if survey.is_full:  # the compaction before it frees an unknown amount, and clients can't write anyway
        step = Step(name, "defragment", "free up database space", action)
    else:
        step = Step(
            name, "defragment", "defragment its database", action, describe_free_space(status), destructive=True
        )

    def work(context: RunContext) -> None:
        final_status = _defragment_member(survey, name, context, has_host=name in facts)
        if check_result:
            check_result(final_status)

    return MemberPhase("defragment-member", f"defragment {name}", (step,), work, role="defragment")


def online_defragmentation_notes(survey: DatabaseSurvey, facts: Mapping[str, HostFacts]) -> list[str]:
    """What the defragmentation of running members costs, for the plan."""
    notes = [
        "a member does not respond while it is defragmented, 5 to 10 s per GiB of data: clients that are connected to "
        "it wait, such as the API server on its node"
    ]
    if not facts:
        largest = format_size(max(status.db_in_use_bytes for status in survey.statuses.values()))
        notes.append(f"each member needs up to {largest} of free disk space; with `endpoints`, that is not checked")
    return notes


def _defragment_member(survey: DatabaseSurvey, name: str, context: RunContext, *, has_host: bool) -> MemberStatus:
    """Defragment the member if its disk has space for that, and return its status."""
    for member_name in survey.statuses:
        with survey.connect(member_name, context) as connection:
            wait_until_serving(connection)
    with survey.connect(name, context) as connection:
        before = connection.status()
        free_disk_bytes = _read_free_disk_bytes(context.cluster.host(name)) if has_host else None
        if note := explain_skipped_member(before, free_disk_bytes, every=True):
            emit("warning", note)
            return before
        if before.is_leader:
            successor_ids = [status.member_id for status in survey.statuses.values() if status.name != name]
            move_leadership(connection, successor_ids)
        try:
            connection.defragment(DEFRAGMENT_TIMEOUT_SECONDS)
            wait_until_serving(connection)
            after = connection.status()
        except TransientHostError as error:
            # The member continues without the connection: a retry would block it again as soon as it has finished.
            raise CommandFailed.from_cause(error, host=name) from error
    emit("detail", f"database: {format_size(before.db_bytes)} -> {format_size(after.db_bytes)}", host=name)
    return after


def _read_free_disk_bytes(host: Host) -> int | None:
    with open_shell(host) as shell:
        return read_member_facts(shell).data_dir.free_bytes


def wait_until_serving(connection: MemberConnection) -> None:
    """Wait until a member has a quorum, and has applied all writes.

    Raises:
        HostError: It does not within :data:`~tasks.machines.etcd.failover.REQUEST_RETRY_SECONDS`, or refuses the
            request.
    """
    for _ in poll_for(REQUEST_RETRY_SECONDS, interval=0.2):
        try:
            connection.newest_revision()
        except (TransientHostError, CommandFailed) as error:
            last_error = error
        else:
            return
    raise last_error
