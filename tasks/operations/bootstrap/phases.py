"""The phases of bootstrap-cluster. Pure. Their order is in :func:`flows.bootstrap_cluster.plan_bootstrap`."""

from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime

from tasks.base.config.cluster import Host
from tasks.data.cluster.faults import find_members_to_repair, find_silent_members
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import OldDirectories
from tasks.errors import Refused
from tasks.machines.install import host_steps
from tasks.machines.install.binaries import plan_install_etcd, with_installed_version, with_member_version
from tasks.machines.install.data_dirs import RemoveOldDataDirs, plan_state_file_cleanup
from tasks.machines.install.liveness import plan_liveness_check
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.pki.plan import plan_certificates
from tasks.machines.plans.model import NO_AUTHORITY_CHANGE, AuthorityChange, Phase, Plan, Stage, Step, make_plan
from tasks.machines.plans.phases import HostPhase, host_phase
from tasks.machines.timelines import rules
from tasks.machines.timelines.host_timelines import get_data_dir_timeline
from tasks.operations.bootstrap.changes import BootstrapChanges
from tasks.operations.maintenance.nospace import has_only_nospace_alarms, plan_nospace_recovery
from tasks.operations.maintenance.online import survey_from_state
from tasks.operations.shared_steps.member_list import MOVE_LEADERSHIP_SUMMARY, MoveLeadership
from tasks.operations.shared_steps.phases import plan_address_updates, plan_peer_url_update
from tasks.operations.shared_steps.rolling import plan_pending_restart_hooks, wrap_in_restart_hooks
from tasks.operations.shared_steps.start import start_members_with_current_data, wait_for_members


def install_and_configure(changes: BootstrapChanges) -> Phase:
    """On all hosts in parallel: create the system user, install etcd, issue certificates, and write the settings.

    A member that has to be restarted gets its settings later, right before its restart.
    """
    cluster, steps = changes.state.cluster, list[Step | None]()
    for host in cluster.hosts:
        facts = changes.state.facts[host.name]
        steps.append(host_steps.plan_system_user(cluster, host, facts))
        steps.append(changes.installs.get(host.name))
        steps += [step for step in changes.certificates.steps if step.host == host.name]
        if host.name not in changes.restart_reasons:
            steps.append(host_steps.plan_write_config(cluster, host, facts))
        steps.append(plan_state_file_cleanup(host, facts))
    return host_phase("install-etcd" if changes.installs else "configure-host", "prepare the hosts", steps)


def update_addresses(changes: BootstrapChanges) -> list[Phase]:
    """Update changed addresses in the member list. Those of healthy members follow right before their restarts."""
    hosts = [host for host in changes.state.cluster.hosts if host.name not in changes.healthy_members_to_restart]
    return plan_address_updates(hosts, changes.state.quorum)


def rolling_restart(changes: BootstrapChanges) -> Iterator[Phase]:
    """Restart members with their new settings, one at a time: unhealthy ones first, then followers, then the leader."""
    cluster, facts, statuses = changes.state.cluster, changes.state.facts, changes.state.statuses
    hosts = [host for host in cluster.hosts if host.name in changes.restart_reasons]
    yield plan_pending_restart_hooks(cluster, facts)
    for host in hosts:
        if host.name not in statuses:
            yield host_phase("restart-member", f"change {host.name}", _restart_steps(changes, host))
    healthy_hosts = [host for host in hosts if host.name in statuses]
    if not healthy_hosts:
        return
    serving_hosts = cluster.with_only_hosts(statuses).hosts
    checks = (host_steps.plan_readiness_check(cluster, host, facts[host.name]) for host in serving_hosts)
    yield host_phase("check-member", "verify that the members are healthy before the first change", checks)
    for host in sorted(healthy_hosts, key=lambda host: statuses[host.name].is_leader):
        yield from _restart_healthy_member(changes, host)


def _restart_steps(changes: BootstrapChanges, host: Host) -> Iterator[Step]:
    cluster, facts = changes.state.cluster, changes.state.facts[host.name]
    if write_config := host_steps.plan_write_config(cluster, host, facts):
        yield write_config
    yield host_steps.plan_restart_member(cluster, host, facts, changes.restart_reasons[host.name])
    if changes.restarts_without_quorum:
        yield plan_liveness_check(cluster, host)
    else:
        yield host_steps.plan_readiness_check(cluster, host, after_restart=host.name in changes.state.statuses)


def _restart_healthy_member(changes: BootstrapChanges, host: Host) -> Iterator[Phase]:
    """Move the leadership away and restart the member. If it does not become ready, it gets its settings back."""
    state = changes.state
    cluster, facts = state.cluster, state.facts[host.name]
    undo = host_steps.plan_restart_with_previous_settings(cluster, host, facts)
    entry = state.quorum.membership_of(host) if state.quorum else None
    for address_update in plan_address_updates([host], state.quorum):
        yield address_update
        if entry:
            undo.append(plan_peer_url_update(address_update.hosts[0], host, entry, entry.peer_urls[0]))
    undo += wrap_in_restart_hooks(cluster, host, (), after=True)
    move_leadership = Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership())
    steps = wrap_in_restart_hooks(cluster, host, (move_leadership, *_restart_steps(changes, host)))
    role = ", the leader" if state.statuses[host.name].is_leader else ""
    yield HostPhase("restart-member", f"change {host.name}{role}", steps, undo=tuple(undo))


def remove_unused_data(state: ClusterState) -> Phase:
    """If there is a quorum, remove the copies that were unpacked for a restore that was never committed.

    Those that may have writes which the members lack are kept.
    """
    steps = []
    for name, facts in state.facts.items() if state.quorum else ():
        paths, kept_paths = [], OldDirectories(state).find_prepared_heads(name)
        for directory in facts.data_dir.all:
            timeline = get_data_dir_timeline(directory)
            is_current = timeline is not None and timeline.number == state.current_timeline_number
            if directory.prepared and not is_current and directory.path not in kept_paths:
                paths.append(directory.path)
        if paths:
            steps.append(Step(name, "remove-unused", f"remove {', '.join(paths)}", RemoveOldDataDirs(tuple(paths))))
    return host_phase("remove-data", "remove data that an interrupted restore has left unused", steps)


def reclaim_space_if_full(state: ClusterState, accept: Collection[str]) -> list[Phase | Stage]:
    """If the database has reached its quota, free up space and clear the NOSPACE alarm."""
    if not has_only_nospace_alarms(state.quorum):
        return []
    return plan_nospace_recovery(survey_from_state(state, is_reconfigured=True), state.cluster, state.facts, accept)


def plan_start_stopped_members(state: ClusterState, then: Iterable[Phase] = ()) -> Plan:
    """The plan that only starts members with current data, while other hosts need more than that.

    Args:
        then: Phases to run when the members are ready.

    Raises:
        Refused, PkiError: A member fails on a setup that differs from the cluster file, and can't be repaired.
    """
    cluster = state.cluster
    phases, authority = _repair_failing_members(state)
    if rules.next_start_step(state.observed):
        phases += start_members_with_current_data(state)
    started = {name for phase in phases if phase.role == "start-members" for name in phase.hosts}
    awaited = {name for phase in phases if phase.role == "await-members" for name in phase.hosts}
    # Without a quorum nothing else waits for them, and one that fails again would be advised to be started again.
    liveness_checks = (plan_liveness_check(cluster, host) for host in cluster.with_only_hosts(started - awaited).hosts)
    phases.append(host_phase("check-member", "verify that the members stay up", liveness_checks))
    phases.append(wait_for_members(cluster, find_silent_members(state)))
    plan = make_plan("bootstrap-cluster", cluster.name, [*phases, *then], authority=authority)
    other_hosts = ", ".join(host.name for host in state.cluster.hosts if host.name not in plan.hosts)
    return plan.with_notes(f"{other_hosts}: not changed by this run")


def _repair_failing_members(state: ClusterState) -> tuple[list[Phase], AuthorityChange]:
    """Repair the setup of the members that would fail again with it. Those that serve are left as they are."""
    cluster = with_installed_version(state.cluster, state.facts)
    hosts = cluster.with_only_hosts(find_members_to_repair(state)).hosts
    if not hosts:
        return [], NO_AUTHORITY_CHANGE
    reachable = cluster.with_only_hosts(state.facts)
    certificates = plan_certificates(reachable, state.facts, load_ca_without_key(cluster), now=datetime.now(UTC))
    steps, restarts = list[Step | None](), list[Step]()
    for host in hosts:
        facts = state.facts[host.name]
        install = plan_install_etcd(with_member_version(cluster, host, facts), host, facts)
        if isinstance(install, Refused):
            raise install
        steps += [host_steps.plan_system_user(cluster, host, facts), install]
        steps += [step for step in certificates.steps if step.host == host.name]
        steps += [host_steps.plan_write_config(cluster, host, facts), plan_state_file_cleanup(host, facts)]
        if reasons := host_steps.restart_reasons(cluster, host, facts):
            restarts.append(host_steps.plan_restart_member(cluster, host, facts, reasons))
    phases = [
        host_phase("configure-host", "repair the hosts", steps),
        *plan_address_updates(hosts, state.quorum),
        host_phase("restart-member", "restart the members that do not answer", restarts),
    ]
    return phases, certificates.authority
