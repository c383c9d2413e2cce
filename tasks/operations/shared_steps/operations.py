"""Single operations on hosts and members, from which users build their own flows.

:mod:`flows.prefect_tasks` publishes them as Prefect tasks. Those that take a member down lock the hosts, and
refuse unless all other members are healthy. No lock is held between two operations.
"""

from contextlib import suppress
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message
from tasks.base.polling import poll_for
from tasks.base.run import task
from tasks.data.cluster.inspect import inspect_cluster
from tasks.data.cluster.locking import cluster_lock, host_lock
from tasks.data.cluster.state import ClusterState
from tasks.errors import (
    EtcdFlowsError,
    HealthCheckFailed,
    HostError,
    HostUnreachable,
    InputError,
    Refused,
    TransientHostError,
    raise_if_errors,
)
from tasks.health.advice.live import require_healthy_cluster
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.kinds.base import SERVICE_STOP_SECONDS
from tasks.machines.hosts.lock import ClusterLock
from tasks.machines.install.actions import StartMember
from tasks.machines.install.host_steps import plan_readiness_check
from tasks.machines.plans.executor import run_stages
from tasks.machines.plans.model import Outcome, PlainAction, RunContext, Step, make_plan
from tasks.machines.plans.phases import HostPhase
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import Shell, open_shell
from tasks.operations.shared_steps.member_list import MOVE_LEADERSHIP_SUMMARY, MoveLeadership
from tasks.operations.shared_steps.rolling import plan_restart_hook, unlisted_quorum_risk_errors

#: Seconds between two polls of a host or cluster that is waited for.
POLL_SECONDS = 2.0
#: Differs after each boot; see random(4).
_READ_BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


def list_members_leader_last(cluster: Cluster) -> list[str]:
    """Return the names of all members, in the order in which restarting them moves the leadership only once."""
    statuses = inspect_cluster(cluster).statuses
    names = [host.name for host in cluster.hosts]
    return sorted(names, key=lambda name: name in statuses and statuses[name].is_leader)


@task("run-command", "run-command {host.name}", is_transient_host_error)
def run_host_command(host: Host, command: str, seconds: float) -> str:
    """Run a shell command on a host, as root, for at most these seconds; returns its output."""
    with open_shell(host) as shell:
        return shell.run(command, timeout=seconds, what="the command").text


@dataclass(frozen=True)
class StopService(PlainAction):
    """Stop the member, without disabling its start at boot."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Stop the member, and wait until its process has ended."""
        shell.run(get_host_kind(host).stop_script(), timeout=SERVICE_STOP_SECONDS + 30, what="stopping etcd")


def stop_one_member(cluster: Cluster, host: Host) -> None:
    """Run ``maintenance.before_restart``, move the leadership away from a member, and stop it.

    Raises:
        Refused: Another member is not healthy, or another run has locked the hosts.
    """
    with cluster_lock(cluster, "stop-member") as locked:
        state = inspect_cluster(cluster)
        check_others_healthy(state, host)
        steps = [*plan_restart_hook(cluster, host, "before_restart"), *_plan_leadership_move(state, host)]
        steps.append(Step(host.name, "stop", "stop etcd", StopService()))
        _apply(cluster, locked.lock, HostPhase("stop-member", f"stop {host.name}", tuple(steps)))


def start_one_member(cluster: Cluster, host: Host) -> None:
    """Start a member unless it runs, wait until it serves reads and writes, and run ``maintenance.after_restart``.

    Raises:
        HealthCheckFailed: It did not become healthy; the message has the reason from its log.
        LockHeld: Another run has locked its host.
    """
    with cluster_lock(cluster.with_only_hosts([host.name]), "start-member") as locked:
        steps = (
            Step(host.name, "start", "start etcd", StartMember(restart=False)),
            plan_readiness_check(cluster, host, locked.facts[host.name]),
            *plan_restart_hook(cluster, host, "after_restart"),
        )
        _apply(cluster, locked.lock, HostPhase("start-member", f"start {host.name}", steps))


def reboot_one_host(cluster: Cluster, host: Host, seconds: float) -> None:
    """Reboot a host, and wait until it accepts logins again. The other hosts are locked meanwhile.

    Raises:
        InputError: The host is the machine that this runs on.
        Refused: Another member is not healthy, or another run has locked the hosts.
        HostUnreachable: It is not back after ``seconds``.
    """
    if host.connection == "local":
        raise InputError(f"{host.name} is this machine (connection: local)", remedy="run the flow on another machine")
    other_hosts = [other for other in cluster.hosts if other != host]
    with host_lock(other_hosts, cluster.name, "reboot-host"):
        check_others_healthy(inspect_cluster(cluster), host)
        boot_id = run_host_command(host, _READ_BOOT_ID, 60)
        with suppress(TransientHostError), open_shell(host) as shell:  # the reboot may cut off its own answer
            shell.run("systemctl --no-block reboot", what="rebooting")
        for _ in poll_for(seconds, interval=POLL_SECONDS):
            if _has_booted_since(host, boot_id):
                return
        raise HostUnreachable(
            f"it has not come back from its reboot within {seconds:.0f} s",
            host=host.name,
            state="the other members were not changed",
            remedy=Message("check its console, then run ", Command("check-cluster", cluster=cluster)),
        )


def _has_booted_since(host: Host, boot_id: str) -> bool:
    try:
        with open_shell(host) as shell:
            return shell.run(_READ_BOOT_ID, timeout=10).text != boot_id
    except HostError:  # also refused logins: there are none while a host shuts down or boots
        return False


def wait_for_healthy_cluster(cluster: Cluster, seconds: float) -> None:
    """Wait until all hosts respond, all members belong to one quorum, and the cluster needs no repair.

    Raises:
        HealthCheckFailed: That is not so after ``seconds``; the error says why, and what to do.
    """
    for _ in poll_for(seconds, interval=POLL_SECONDS):
        try:
            require_healthy_cluster(inspect_cluster(cluster))
        except EtcdFlowsError as error:
            last_error = error
        else:
            return
    on_host = f": {last_error.host}" if last_error.host else ""
    title = f"{cluster.name} is not healthy after {seconds:.0f} s{on_host}"
    raise HealthCheckFailed(title).caused_by(last_error) from last_error


def check_others_healthy(state: ClusterState, host: Host) -> None:
    """Check that the member on ``host`` may be taken down. Pure.

    Raises:
        Refused: Another member is not healthy, or members that are not in the cluster file are needed for the quorum.
    """
    cluster = state.cluster
    healthy = state.quorum.other_healthy_members(host) if state.quorum else ()
    unhealthy = [other.name for other in cluster.hosts if other != host and other.name not in healthy]
    if unhealthy:
        raise Refused(
            f"{host.name} may not be taken down, since not all other members are healthy: {', '.join(unhealthy)}",
            remedy=Message("run ", Command("check-cluster", cluster=cluster), ", which shows how to repair that"),
        )
    if state.quorum:
        raise_if_errors(unlisted_quorum_risk_errors(cluster, state.quorum))


def _plan_leadership_move(state: ClusterState, host: Host) -> tuple[Step, ...]:
    """No step for a member that is already down."""
    if host.name not in state.statuses:
        return ()
    return (Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership()),)


def _apply(cluster: Cluster, lock: ClusterLock, phase: HostPhase) -> None:
    plan = make_plan(phase.task, cluster.name, [phase])
    run_stages(plan.stages, RunContext(cluster, lock, Outcome(plan)))
