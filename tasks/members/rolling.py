"""Restart members and replace their certificates, one at a time, while the cluster serves."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from tasks.cluster.quorum import Quorum
from tasks.config.cluster import Cluster, Host
from tasks.errors import CommandFailed, Refused, raise_if_errors
from tasks.etcd import bootstrap
from tasks.etcd.bootstrap import drained_marker_path
from tasks.etcd.members import lost_member_remedy
from tasks.etcd.unmanaged import user_change_errors
from tasks.hosts.facts import HostFacts
from tasks.members.membership import MOVE_LEADERSHIP_SUMMARY, MoveLeadership
from tasks.output.units import plural
from tasks.pki.plan import VerifyServedCertificates
from tasks.plans.model import Phase, PlainAction, RunContext, Step
from tasks.plans.phases import HostPhase
from tasks.ssh.shell import Shell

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

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Run the command. A marker file shows a later run that the second command is still to be run."""
        mark, command = shlex.quote(drained_marker_path(host)), f"sh -ec {shlex.quote(self.command)}"
        script = f": >{mark}\n{command}\n" if self.key == "before_restart" else f"{command}\nrm -f -- {mark}\n"
        out = shell.run(
            f"set -e\n{script}", timeout=RESTART_HOOK_TIMEOUT_SECONDS, check=False, what=f"maintenance.{self.key}"
        )
        if out.code != 0:
            raise CommandFailed(
                f"maintenance.{self.key} failed with exit code {out.code}: {out.stderr.strip()[-500:] or 'no output'}",
                host=host.name,
                state="this member is running, but its clients on this host may be stopped; the remaining members were "
                "not changed",
                remedy="correct the command in the cluster file, then run this again",
            )


def wrap_in_restart_hooks(
    cluster: Cluster, host: Host, steps: Sequence[Step], *, after: bool = False
) -> tuple[Step, ...]:
    """Put the cluster file's commands for clients that only know this member around the steps that restart it.

    Args:
        after: The first command has already run.
    """
    before, then = cluster.maintenance.before_restart, cluster.maintenance.after_restart

    def command(key: str, text: str | None) -> tuple[Step, ...]:
        return (
            (Step(host.name, key, f"run maintenance.{key}", RunRestartHook(key, text), changes=(text,)),)
            if text
            else ()
        )

    return (*command("before_restart", None if after else before), *steps, *command("after_restart", then))


def plan_pending_restart_hooks(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Phase:
    """Run ``after_restart`` where an interrupted run did not."""
    steps = [
        wrap_in_restart_hooks(cluster, host, (), after=True)[0]
        for host in cluster.hosts
        if cluster.maintenance.after_restart and facts[host.name].file(drained_marker_path(host)).present
    ]
    return HostPhase("run-hooks", "finish an interrupted restart: run maintenance.after_restart", tuple(steps))


def plan_rolling_restart(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    seen: Quorum,
    leader: str,
    steps: Mapping[str, Sequence[Step]],
    undo: Mapping[str, Sequence[Step]] | None = None,
) -> list[Phase]:
    """One phase per member; the leader comes last, and first moves the leadership.

    A member is only restarted once the previous one serves reads and writes again.

    Args:
        steps: By host name: the steps that restart the member, and those that belong to them.
        undo: For an upgrade, by host name: the steps back to the previous version if the member does not get healthy.

    Raises:
        Refused: A member is not healthy: the restart of another one might cost the quorum.
    """
    left = plan_pending_restart_hooks(cluster, facts)
    if not steps:
        return [left]
    raise_if_errors(
        (
            *_unhealthy(cluster, seen),
            *unlisted_quorum_risk_errors(cluster, seen),
            *(() if undo else unintended_upgrade_errors(cluster, facts, seen, steps)),
        )
    )
    hosts = sorted((host for host in cluster.hosts if host.name in steps), key=lambda host: host.name == leader)

    def gate(host: Host) -> Step:
        return bootstrap.plan_readiness_check(cluster, host, facts[host.name])

    phases = [
        left,
        HostPhase("check-member", "verify that all members are healthy", tuple(gate(host) for host in cluster.hosts)),
    ]
    for host in hosts:
        lead = Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership())
        restart = wrap_in_restart_hooks(cluster, host, (lead, *steps[host.name], gate(host)))
        back = (*undo[host.name], *wrap_in_restart_hooks(cluster, host, (), after=True)) if undo else ()
        phases.append(HostPhase("restart-member", f"restart {host.name}", restart, undo=back))
    return phases


def _unhealthy(cluster: Cluster, seen: Quorum) -> list[Refused]:
    return [
        Refused(
            f"{host.name} is not healthy, so no other member may be restarted",
            host=host.name,
            remedy=f"run {cluster.command('check-cluster')}, which shows how to repair it",
        )
        for host in cluster.hosts
        if host.name not in seen.healthy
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
            member completes a TLS handshake with clients (seen after a restart), and most members need new certificates
            if the old ones have expired.
        restores_quorum: Whether the members will have a quorum after that.

    Raises:
        Refused: A member runs as another user than the cluster file's, so it could not read its new keys.
    """
    raise_if_errors(user_change_errors(cluster, facts))

    def check(name: str) -> Step:
        summary = "check that etcd serves the certificates on its disk"
        return Step(name, "verify", summary, VerifyServedCertificates(serves_clients=has_quorum))

    running = [step.host for step in steps if facts[step.host].service.running]
    if not has_quorum:
        gates = (
            [bootstrap.plan_readiness_check(cluster, cluster.host(name), facts[name]) for name in running]
            if restores_quorum
            else []
        )
        ready = HostPhase("wait-for-member", "wait until the members are ready", tuple(gates or map(check, running)))
        return [HostPhase("issue-certificates", "issue the certificates", tuple(steps)), ready]
    phases = list[Phase]()
    for step in steps:
        checked = (step, check(step.host)) if step.host in running else (step,)
        phases.append(HostPhase("issue-certificates", f"issue the certificates of {step.host}", checked))
    return phases


def restart_downtime_notes(seen: Quorum) -> tuple[str, ...]:
    """A note on restarts during which the other members have no quorum."""
    if seen.tolerates_failures(1):
        return ()
    voters = plural(len(seen.voters), "voting member")
    return (f"clients can't write while a member restarts: the cluster has only {voters}",)


def unintended_upgrade_errors(
    cluster: Cluster, facts: Mapping[str, HostFacts], seen: Quorum, names: Iterable[str]
) -> list[Refused]:
    """Refuse to restart members that would then run another version than now: only upgrade-cluster does that safely."""
    return [
        Refused(
            f"a restart would start etcd {after}, but the members run {', '.join(seen.versions)}",
            host=name,
            state="no member was restarted",
            remedy=cluster.command("upgrade-cluster"),
        )
        for name in names
        if facts[name].service.exe_replaced and (after := facts[name].etcd_version) not in (None, *seen.versions)
    ]


def unlisted_quorum_risk_errors(cluster: Cluster, seen: Quorum) -> list[Refused]:
    """Refuse if members that are not in the cluster file may be down, and one more restart would cost the quorum."""
    if seen.tolerates_failures(len(seen.unlisted_voters) + 1):
        return []
    return unlisted_member_errors(cluster, seen, "if it is down, clients can't write while another member restarts")


def unlisted_member_errors(cluster: Cluster, seen: Quorum, why: str) -> list[Refused]:
    """One refusal for each voting member that is not in the cluster file."""
    return [
        Refused(
            f"{member.name} is a member, but not in the cluster file: {why}",
            remedy=f"add {member.name} to the cluster file again. If its host is permanently lost, then "
            f"{lost_member_remedy(cluster, member.name, len(seen.voters))}",
        )
        for member in seen.unlisted_voters
    ]
