"""The differences between a cluster file and its hosts: what bootstrap-cluster has to change. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd_defects import describe_defects
from tasks.base.messages import Command, Message, Wording
from tasks.data.cluster.state import ClusterState
from tasks.errors import Refused, raise_if_errors
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.machines.etcd.quota import quota_too_low_errors
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install import host_steps, unmanaged
from tasks.machines.install.binaries import (
    installed_etcd_version,
    keeps_own_version,
    plan_install_etcd,
    plan_switch_to_version_of,
    with_member_version,
)
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.plan import PkiPlan, plan_certificates
from tasks.machines.plans.model import Phase, Step
from tasks.machines.timelines import rules
from tasks.machines.timelines.host_timelines import find_prepared_data_dir, get_data_dir_timeline
from tasks.operations.shared_steps.first_timeline import ClusterIdentity, plan_data_dir_assignment
from tasks.operations.shared_steps.rolling import (
    restart_downtime_notes,
    unintended_upgrade_errors,
    unlisted_quorum_risk_errors,
)


@dataclass(frozen=True)
class BootstrapChanges:
    """What has to change so that the hosts match the cluster file.

    Args:
        installs: The step that installs etcd, by the name of each host that lacks it.
        data_dir_assignment: The phases that decide which data each member uses.
        starts: The steps that start stopped members.
        restart_reasons: Why a running member has to be restarted with new settings, by name.
    """

    state: ClusterState
    installs: Mapping[str, Step]
    certificates: PkiPlan
    data_dir_assignment: list[Phase]
    starts: tuple[Step, ...]
    restart_reasons: Mapping[str, tuple[str, ...]]

    @property
    def healthy_members_to_restart(self) -> set[str]:
        """Names of the members that serve clients, and have to be restarted."""
        return self.restart_reasons.keys() & self.state.statuses.keys()

    @property
    def restarts_without_quorum(self) -> bool:
        """Whether there is no quorum until enough members are restarted, so that none can be ready before the end."""
        state = self.state
        majority_is_down = state.quorum is None and 2 * len(state.statuses) <= len(state.cluster.hosts)
        return bool(self.restart_reasons) and majority_is_down

    @property
    def wait_before_restarts(self) -> set[str]:
        """Names of the members that have to be ready before any other is restarted."""
        return set() if self.restarts_without_quorum else self._members_to_wait_for()

    @property
    def wait_after_restarts(self) -> set[str]:
        """Names of the members that can only be ready after all restarts."""
        return {*self._members_to_wait_for(), *self.restart_reasons} if self.restarts_without_quorum else set()

    def _members_to_wait_for(self) -> set[str]:
        state, quorum = self.state, self.state.quorum
        started = {step.host for step in self.starts}
        learners = {name for name, entry in quorum.membership_by_host.items() if entry.learner} if quorum else set()
        unready = {host.name for host in state.cluster.hosts} - {*self.restart_reasons, *state.statuses, *learners}
        if not self.restart_reasons:  # waiting is all that can be done for them, and reports why they are not ready
            return started | unready
        if quorum and self.healthy_members_to_restart and not quorum.tolerates_failures(len(unready) + 1):
            return started | unready
        return started

    @property
    def notes(self) -> Iterator[Wording]:
        """Notes for the plan: interruptions of clients, versions of etcd, and certificates."""
        state = self.state
        if state.quorum and self.healthy_members_to_restart:
            yield from restart_downtime_notes(state.quorum)
        names = () if state.cluster.is_externally_managed else state.facts.keys() - self.installs.keys()
        yield from _version_notes(state.cluster.with_only_hosts(names), state.facts)
        yield from self.certificates.notes


def diff_against_cluster_file(
    state: ClusterState, authority: CertificateAuthority | None, identity: ClusterIdentity
) -> BootstrapChanges:
    """Compare the facts of all hosts with the cluster file.

    Args:
        authority: The operator's CA, without its key; None if there is none yet.
        identity: The identity for the cluster, if it has to be created.

    Raises:
        Refused: A host has foreign data or a changed identity, or the cluster needs more than a bootstrap.
    """
    cluster, facts = state.cluster, state.facts
    raise_if_errors(host_steps.bootstrap_errors(cluster, facts))
    installs = list(_plan_installs(state))
    install_errors = [install for install in installs if isinstance(install, Refused)]
    quota_errors = quota_too_low_errors(cluster, facts, state.statuses)
    raise_if_errors([*install_errors, *unmanaged.mixed_cluster_errors(state.statuses), *quota_errors])

    data_dir_assignment, after_start = plan_data_dir_assignment(state, identity)
    if state.current_timeline_number and rules.advise_recovery(after_start) != "healthy":
        raise diagnose(Evidence(state)).to_error()
    certificates = plan_certificates(cluster, facts, authority, now=datetime.now(UTC))

    starts, restart_reasons = list[Step](), dict[str, tuple[str, ...]]()
    for host in cluster.hosts:
        if reasons := host_steps.restart_reasons(cluster, host, facts[host.name]):
            restart_reasons[host.name] = reasons
        elif start := host_steps.plan_start_member(cluster, host, facts[host.name]):
            starts.append(start)

    if state.quorum and len(state.statuses) < len(cluster.hosts):
        # Only upgrade-cluster restarts a member that it has prepared, and it needs the others repaired first.
        for name in state.statuses:
            if unintended_upgrade_errors(cluster, facts, state.quorum, [name]):
                restart_reasons.pop(name, None)

    install_steps = {install.host: install for install in installs if isinstance(install, Step)}
    changes = BootstrapChanges(state, install_steps, certificates, data_dir_assignment, tuple(starts), restart_reasons)
    if state.quorum and changes.healthy_members_to_restart:
        upgrade_errors = unintended_upgrade_errors(cluster, facts, state.quorum, restart_reasons)
        raise_if_errors([*unlisted_quorum_risk_errors(cluster, state.quorum), *upgrade_errors])
    return changes


def _plan_installs(state: ClusterState) -> Iterable[Step | Refused | None]:
    """Install etcd where it is missing; a member that has data keeps its version."""
    cluster, number = state.cluster, state.current_timeline_number
    if cluster.is_externally_managed:
        return
    for host in cluster.hosts:
        facts = state.facts[host.name]
        missed_timeline = get_data_dir_timeline(find_prepared_data_dir(facts, number)) if number else None
        if missed_timeline and plan_switch_to_version_of(missed_timeline, facts):
            continue  # it gets the programs of that restore together with its data
        yield plan_install_etcd(with_member_version(cluster, host, facts), host, facts)


def _version_notes(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Iterator[Wording]:
    """Notes on members that keep another version; for a new cluster, on known bugs of its version."""
    version = cluster.release.version
    if not any(host_facts.data_dir.kind == "etcd" for host_facts in facts.values()):
        if defects := describe_defects(version):
            yield f"etcd {version}: {defects}"
        return
    kept_versions = []
    for host in cluster.hosts:
        installed = installed_etcd_version(host, facts[host.name])
        if installed and installed != version and keeps_own_version(cluster, host, facts[host.name]):
            kept_versions.append(f"{host.name} keeps etcd {installed}")
    if kept_versions:
        upgrade = Command("upgrade-cluster", cluster=cluster)
        yield Message(f"{', '.join(kept_versions)}; the other members have etcd {version}: ", upgrade)
