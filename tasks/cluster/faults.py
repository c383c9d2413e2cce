"""Members that have the current data, but do not serve: which they are, and whether starting them can help. Pure.

The rules for timelines assume that a member with data starts, and that a majority of processes is a quorum. This
module compares that with what has happened: a member serves if a linearizable read through it has succeeded, and it
does not start if its service manager or bootstrap-cluster has tried. Logs are quoted, but decide nothing (rule 57).
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import datetime

from tasks.cluster.failed_runs import FailedRun
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError
from tasks.etcd.members import match_hosts_to_members
from tasks.hosts.facts import HostFacts
from tasks.hosts.kinds import get_host_kind
from tasks.install import host_steps, unmanaged
from tasks.install.binaries import plan_install_etcd, with_installed_version, with_member_version
from tasks.pki.plan import plan_certificates
from tasks.timelines import rules

#: Size of a segment of etcd's log, which it allocates at its start.
_WAL_SEGMENT_BYTES = 64_000_000


def find_hosts_with_drift(
    cluster: Cluster, facts: Mapping[str, HostFacts], names: Collection[str], now: datetime
) -> frozenset[str]:
    """Return the hosts on which bootstrap-cluster would repair something that etcd needs.

    That is its user, programs, settings, certificates, or the owner of its data.

    Args:
        facts: Of all hosts that respond.
        names: Of the hosts to consider.
    """
    cluster = with_installed_version(cluster, facts)  # only upgrade-cluster installs the cluster file's
    hosts = [host for host in cluster.with_only_hosts(names).hosts if get_host_kind(host).permits_setup_changes]
    return frozenset(host.name for host in hosts if _has_drift(cluster, host, facts, now))


def _has_drift(cluster: Cluster, host: Host, facts: Mapping[str, HostFacts], now: datetime) -> bool:
    host_facts = facts[host.name]
    try:
        certificate_steps = plan_certificates(cluster.with_only_hosts([host.name]), facts, None, now=now).steps
    except EtcdFlowsError:  # new ones need the CA
        return True
    repairs = (
        certificate_steps,
        host_steps.plan_system_user(cluster, host, host_facts),
        plan_install_etcd(with_member_version(cluster, host, host_facts), host, host_facts),
        host_steps.plan_write_config(cluster, host, host_facts),
        host_steps.restart_reasons(cluster, host, host_facts),
        unmanaged.required_data_owner(cluster, host, host_facts),
    )
    return any(repairs)


def find_stalled_members(state: ClusterState) -> tuple[str, ...]:
    """Return the voters that run on the current data and do not serve, although enough members run for a quorum."""
    current = state.current_timeline_number
    if not rules.has_timeline_quorum(state.observed, current):
        return ()
    return tuple(
        host.name
        for host in state.observed.hosts
        if host.reach == "on" and rules.is_serving_timeline(host, current) and host.name not in state.serving_members
    )


def find_separate_members(state: ClusterState) -> tuple[str, ...]:
    """Return the members that serve clients as another cluster than that of the quorum."""
    if state.quorum is None:
        return ()
    serving_ids = {state.views[name].status.member_id for name in state.quorum.healthy}
    return tuple(
        name
        for name, view in state.views.items()
        if view.status.cluster_id != state.quorum.cluster_id
        or serving_ids.isdisjoint(member.member_id for member in view.members)
    )


def have_all_addresses_changed(state: ClusterState) -> bool:
    """Whether no member with data has the peer address any more at which the others look for it.

    The member list can be changed only with a quorum, which these members never get.
    """
    if state.views or state.unreachable_hosts or len(state.cluster.hosts) == 1:
        return False
    entries = match_hosts_to_members(state.cluster.hosts, state.member_list, {})
    moved = []
    for host in state.cluster.with_only_hosts(state.facts).hosts:
        facts = state.facts[host.name]
        if not facts.data_dir.has_wal:
            continue
        settings = unmanaged.effective_etcd_settings(host, facts)
        urls = tuple(settings.get("ETCD_INITIAL_ADVERTISE_PEER_URLS", host.peer_url).split(","))
        if host.name in entries:
            urls = entries[host.name].peer_urls
        moved.append(get_host_kind(host).permits_setup_changes and host.peer_url not in urls)
    return bool(moved) and all(moved)


def find_disk_faults(state: ClusterState) -> dict[str, str]:
    """Return what is wrong with the data disk, by the name of each member that does not serve and can't write to it."""
    faults = {}
    for name, facts in state.facts.items():
        free_bytes = facts.data_dir.free_bytes
        if name in state.serving_members:
            continue
        if facts.data_dir.read_only:
            faults[name] = "read-only"
        elif facts.service.known and free_bytes is not None and free_bytes < 2 * _WAL_SEGMENT_BYTES:
            faults[name] = "full"
    return faults


def find_failing_members(state: ClusterState) -> dict[str, str]:
    """Return the members that have been started on their data in vain, each with what was reported about it.

    One on whose host bootstrap-cluster has something to repair is not among them before that was tried.
    """
    _, after_start = rules.sequence(state.observed, rules.next_start_step)
    repairs_hosts = rules.advise_recovery(after_start) == "healthy"  # otherwise, it only starts members
    last_start = state.last_failure_of("bootstrap-cluster")
    awaited_in_vain = set(last_start.unready_members if last_start else ())
    if repairs_hosts:
        awaited_in_vain -= state.hosts_with_drift
    reasons = {}
    for name, facts in state.facts.items():
        member, service = state.member(name), facts.service
        if member.held or member.runs != state.current_timeline_number or not _has_data_to_start(facts):
            continue
        exits = service.exits and name not in state.hosts_with_drift
        is_restarting = not service.running and service.active != "inactive"
        if exits or (is_restarting and name in awaited_in_vain):
            reasons[name] = service.failure or "etcd does not stay up"
    if state.views and state.quorum is None:  # a read has succeeded, so those that did not answer us serve the others
        return reasons
    for name in find_stalled_members(state):
        if state.member(name).unsaved:
            reasons[name] = "its directory was deleted"
        elif name in awaited_in_vain:
            reasons[name] = "etcd runs, but bootstrap-cluster has waited in vain for it to serve"
    return reasons


def find_files_of_other_users(state: ClusterState) -> dict[str, list[str]]:
    """Return, for each member that does not run, who else than the owner of its directory owns its database or log.

    ``etcdutl defrag`` leaves such a database if root runs it. A directory of root says nothing about etcd's user.
    """
    return {
        name: sorted(owners)
        for name, facts in state.facts.items()
        if not facts.service.running and facts.data_dir.owner != "root"
        if (owners := {*facts.data_dir.file_owners} - {facts.data_dir.owner})
    }


def list_causes(state: ClusterState) -> dict[str, str]:
    """Return, by name, why members do not serve their data: what their logs or hosts report, else what was observed."""
    logged = {name: facts.service.failure for name, facts in state.facts.items() if facts.service.failure}
    return logged | find_failing_members(state) | dict(state.damaged)


def after_failed_start(state: ClusterState) -> ClusterState:
    """Return the state as if bootstrap-cluster had just waited in vain for all members that do not serve."""
    failed_run = FailedRun("bootstrap-cluster", time.time(), "its members did not serve", "", tuple(state.facts))
    return replace(state, failed_runs=(failed_run,))


def depends_on_failed_start(state: ClusterState) -> bool:
    """Whether members count as failing only because of a note, which other machines lack, and which expires."""
    return find_failing_members(state).keys() != find_failing_members(replace(state, failed_runs=())).keys()


def _has_data_to_start(facts: HostFacts) -> bool:
    directory = facts.data_dir.in_use
    return directory is not None and (directory.log or directory.start_empty)


def has_never_served(host: Host, facts: HostFacts) -> bool:
    """Whether the member was started without data and has never been ready, so that its data is not at fault."""
    directory = facts.data_dir.in_use
    if directory is None or not directory.start_empty:
        return False
    return not directory.log or get_host_kind(host).keeps_start_permit_until_ready


def usable_timelines(state: ClusterState) -> rules.ObservedTimelines:
    """Return the hosts' timelines as if the members that can't serve their data had none: the basis of all advice."""
    unusable: Collection[str] = find_failing_members(state)
    if have_all_addresses_changed(state):
        unusable = state.facts
    hosts = tuple(
        host._replace(etcd=0, data=(), ready=(), unsaved=0) if host.name in unusable else host
        for host in state.observed.hosts
    )
    return state.observed._replace(hosts=hosts)
