"""Restart members and replace their certificates, one at a time, while the cluster serves."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message
from tasks.base.output.units import plural
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.errors import CommandFailed, Refused, raise_if_errors
from tasks.machines.etcd.members import lost_member_remedy
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install import host_steps
from tasks.machines.install.host_steps import drained_marker_path
from tasks.machines.install.unmanaged import user_change_errors
from tasks.machines.pki.renewal import host_cert_path
from tasks.machines.pki.served_certificates import VerifyServedCertificates
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Step
from tasks.machines.plans.phases import HostPhase, host_phase
from tasks.machines.ssh.scripts import EXPORT_PROXY_SCRIPT, create_marker_script, remove_files_script
from tasks.machines.ssh.shell import Shell
from tasks.operations.shared_steps.member_list import MOVE_LEADERSHIP_SUMMARY, MoveLeadership

#: Timeout in seconds for a command in the cluster file; a kube-apiserver with open watches takes a minute or more to
#: stop.
RESTART_HOOK_TIMEOUT_SECONDS = 300.0


@dataclass(frozen=True)
class RunRestartHook(PlainAction):
    """Run a command from the cluster file's ``maintenance`` section on a member's host.

    Args:
        key: ``before_restart`` or ``after_restart``.
    """

    key: str
    command: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Run the command. Between the two hooks, a marker file tells later runs that ``after_restart`` is due."""
        marker, command = drained_marker_path(host), f"{EXPORT_PROXY_SCRIPT}sh -ec {shlex.quote(self.command)}\n"
        if self.key == "before_restart":
            script = create_marker_script(marker) + command
        else:
            script = command + remove_files_script([marker])
        output = shell.run(
            f"set -e\n{script}", timeout=RESTART_HOOK_TIMEOUT_SECONDS, check=False, what=f"maintenance.{self.key}"
        )
        if output.code != 0:
            raise CommandFailed(
                f"maintenance.{self.key} failed with exit code {output.code}: "
                f"{output.stderr.strip()[-500:] or 'no output'}",
                host=host.name,
                state="this member is running, but its clients on this host may be stopped; the remaining members were "
                "not changed",
                remedy="correct the command in the cluster file, then run this again",
            )


def wrap_in_restart_hooks(
    cluster: Cluster, host: Host, steps: Sequence[Step], *, after: bool = False
) -> tuple[Step, ...]:
    """Surround the steps that restart a member with ``maintenance.before_restart`` and ``after_restart``, if set.

    These commands are for clients that know only the member on their own host.

    Args:
        after: Whether ``before_restart`` has already run, and is left out.
    """
    before = () if after else plan_restart_hook(cluster, host, "before_restart")
    return (*before, *steps, *plan_restart_hook(cluster, host, "after_restart"))


def plan_restart_hook(
    cluster: Cluster, host: Host, key: Literal["before_restart", "after_restart"]
) -> tuple[Step, ...]:
    """The step that runs a command of the section ``maintenance``; none if it is not set."""
    command = getattr(cluster.maintenance, key)
    if not command:
        return ()
    return (Step(host.name, key, f"run maintenance.{key}", RunRestartHook(key, command), changes=(command,)),)


def plan_pending_restart_hooks(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Phase:
    """Run ``after_restart`` where an interrupted run did not."""
    steps = [
        wrap_in_restart_hooks(cluster, host, (), after=True)[0]
        for host in cluster.with_only_hosts(facts).hosts
        if cluster.maintenance.after_restart and facts[host.name].file(drained_marker_path(host)).present
    ]
    return HostPhase("run-hooks", "finish an interrupted restart: run maintenance.after_restart", tuple(steps))


def plan_rolling_restart(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    quorum: Quorum,
    leader: str,
    steps: Mapping[str, Sequence[Step]],
    undo: Mapping[str, Sequence[Step]] | None = None,
) -> list[Phase]:
    """One phase per member; the leader comes last, and first moves the leadership.

    A member is only restarted once the previous one serves reads and writes again.

    Args:
        leader: Name of the leader; empty if it is unknown.
        steps: By host name: the steps that restart the member, and those that belong to them.
        undo: For an upgrade or new settings, by host name: the steps that roll the member back if it does not become
            healthy.

    Raises:
        Refused: A member is not healthy: the restart of another one might cost the quorum.
    """
    pending_hooks = plan_pending_restart_hooks(cluster, facts)
    if not steps:
        return [pending_hooks]
    raise_if_errors(
        (
            *_unhealthy_member_errors(cluster, quorum),
            *(
                error
                for name in steps
                for error in host_steps.force_new_cluster_errors(cluster.host(name), facts[name])
            ),
            *unlisted_quorum_risk_errors(cluster, quorum),
            *(() if undo else unintended_upgrade_errors(cluster, facts, quorum, steps)),
        )
    )
    hosts = sorted((host for host in cluster.hosts if host.name in steps), key=lambda host: host.name == leader)
    phases = [
        pending_hooks,
        HostPhase(
            "check-member",
            "verify that all members are healthy",
            tuple(host_steps.plan_readiness_check(cluster, host, facts[host.name]) for host in cluster.hosts),
        ),
    ]
    for host in hosts:
        move_leadership = Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership())
        gate = host_steps.plan_readiness_check(cluster, host, facts[host.name], after_restart=True)
        restart = wrap_in_restart_hooks(cluster, host, (move_leadership, *steps[host.name], gate))
        undo_steps = (*undo[host.name], *wrap_in_restart_hooks(cluster, host, (), after=True)) if undo else ()
        phases.append(
            HostPhase("restart-member", f"restart {host.name}", restart, undo=undo_steps, role="rolling-restart")
        )
    return phases


def _unhealthy_member_errors(cluster: Cluster, quorum: Quorum) -> list[Refused]:
    return [
        Refused(
            f"{host.name} is not healthy, so no other member may be restarted",
            host=host.name,
            remedy=Message("run ", Command("check-cluster", cluster=cluster), ", which shows how to repair it"),
        )
        for host in cluster.hosts
        if host.name not in quorum.healthy
    ]


def plan_certificate_rollout(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    steps: Sequence[Step],
    *,
    has_quorum: bool,
    restores_quorum: bool = True,
) -> list[Phase]:
    """Issue certificates on one host after the other, so that an invalid one stops the run at the first member.

    Args:
        has_quorum: Whether the members have a quorum. Without one, certificates are issued on all hosts first: no
            member completes a TLS handshake with clients (observed after a restart), and most members need new
            certificates if the old ones have expired.
        restores_quorum: Whether the members will have a quorum after that.

    Raises:
        Refused: A member runs as another user than the cluster file's, so it could not read its new keys.
    """
    raise_if_errors(user_change_errors(cluster, facts))

    def plan_verification(name: str) -> Step:
        summary = "check that etcd serves the certificates on its disk"
        return Step(name, "verify", summary, VerifyServedCertificates(serves_clients=has_quorum))

    running_members = [step.host for step in steps if facts[step.host].service.running]
    if not has_quorum:
        if restores_quorum:
            checks = [
                host_steps.plan_readiness_check(cluster, cluster.host(name), facts[name]) for name in running_members
            ]
        else:
            checks = [plan_verification(name) for name in running_members]
        return [
            host_phase("issue-certificates", "issue the certificates", steps),
            host_phase("wait-for-member", "wait until the members are ready", checks),
        ]
    phases = list[Phase]()
    for step in steps:
        verification = plan_verification(step.host) if step.host in running_members else None
        phases.append(host_phase("issue-certificates", f"issue the certificates of {step.host}", [step, verification]))
    return phases


def restart_downtime_notes(quorum: Quorum) -> tuple[str, ...]:
    """A note on restarts during which the other members have no quorum."""
    if quorum.tolerates_failures(1):
        return ()
    voters = plural(len(quorum.voters), "voting member")
    return (f"clients can't write while a member restarts: the cluster has only {voters}",)


def unintended_upgrade_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], quorum: Quorum, names: Iterable[str]
) -> list[Refused]:
    """Refuse to restart members that would then run another version than now: only upgrade-cluster does that safely."""
    return [
        Refused(
            f"a restart would start etcd {installed_version}, but the members run {', '.join(quorum.versions)}",
            host=name,
            state="no member was restarted",
            remedy=Command("upgrade-cluster", cluster=cluster),
        )
        for name in names
        if facts[name].service.exe_replaced
        and (installed_version := facts[name].etcd_version) not in (None, *quorum.versions)
    ]


def unlisted_quorum_risk_errors(cluster: Cluster, quorum: Quorum) -> list[Refused]:
    """Refuse if members that are not in the cluster file may be down, and one more restart would cost the quorum."""
    if quorum.tolerates_failures(len(quorum.unlisted_voters) + 1):
        return []
    return unlisted_member_errors(cluster, quorum, "if it is down, clients can't write while another member restarts")


def unlisted_member_errors(cluster: Cluster, quorum: Quorum, why: str) -> list[Refused]:
    """One refusal for each voting member that is not in the cluster file; ``why`` says what that would cause."""
    return [
        Refused(
            f"{member.name} is a member, but not in the cluster file: {why}",
            remedy=Message(
                f"add {member.name} to the cluster file again. If its host is permanently lost, then ",
                lost_member_remedy(cluster, member.name, len(quorum.voters)),
            ),
        )
        for member in quorum.unlisted_voters
    ]


def select_hosts_with_certificates(state: ClusterState) -> Cluster:
    """The cluster with only the hosts that respond and have a server certificate."""
    reachable_hosts = state.cluster.with_only_hosts(state.facts).hosts
    hosts = [host for host in reachable_hosts if state.facts[host.name].file(host_cert_path(host, "server")).present]
    return replace(state.cluster, hosts=tuple(hosts))
