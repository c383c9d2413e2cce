"""Members that have the current data, but do not serve: which they are, and whether starting them can help. Pure.

The rules for timelines assume that a member with data starts, and that a majority of processes is a quorum. This
module compares that with what the hosts show now. A member serves if a linearizable read through it has succeeded. Its
data is damaged only if its files show that, or if etcd has said so (design.md#diagnoses).
"""

from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import Literal

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.data.cluster.member_ids import find_members_left_behind
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots.database import DatabaseReader
from tasks.errors import Refused
from tasks.machines.etcd.members import MemberListEntry, count_voters, match_hosts_to_members
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.service_logs import is_log_error
from tasks.machines.install import host_steps, unmanaged
from tasks.machines.install.binaries import is_too_old, plan_install_etcd, with_installed_version, with_member_version
from tasks.machines.install.data_dirs import plan_state_file_cleanup
from tasks.machines.pki.plan import plan_certificate_repairs
from tasks.machines.plans.model import Step
from tasks.machines.releases.etcd_versions import (
    NEWEST_ETCD_VERSIONS,
    direct_upgrade_error,
    minor_version_of,
    parse_version,
)
from tasks.machines.timelines import rules

#: Size of a segment of etcd's log, which it allocates at its start.
_WAL_SEGMENT_BYTES = 64_000_000


def find_drift(
    cluster: Cluster, facts: Mapping[str, HostFacts], names: Collection[str], now: datetime
) -> dict[str, tuple[Finding, ...]]:
    """Return what etcd needs and differs from the cluster file, for each host that has such a difference.

    That is its user, programs, settings, certificates, or the owner of its data. A finding has a remedy only if
    bootstrap-cluster would not repair it.

    Args:
        facts: The facts of all hosts that respond.
        names: The names of the hosts to consider.
    """
    cluster = with_installed_version(cluster, facts)  # only upgrade-cluster installs the cluster file's
    hosts = [host for host in cluster.with_only_hosts(names).hosts if get_host_kind(host).permits_setup_changes]
    drift = {host.name: tuple(_drift_findings(cluster, host, facts[host.name], now)) for host in hosts}
    return {name: findings for name, findings in drift.items() if findings}


def _drift_findings(cluster: Cluster, host: Host, facts: HostFacts, now: datetime) -> Iterator[Finding]:
    repairs: tuple[Step | Refused | None, ...] = (
        host_steps.plan_system_user(cluster, host, facts),
        plan_install_etcd(with_member_version(cluster, host, facts), host, facts),
        host_steps.plan_config_repair(cluster, host, facts),
        plan_state_file_cleanup(host, facts),
        *plan_certificate_repairs(cluster, host, facts, now),
    )
    for repair in repairs:
        if isinstance(repair, Refused):
            yield Finding("error", "drift", repair.message, host.name, repair.remedy or "")
        elif repair:
            text = Message(f"{repair.summary} (", repair.why, ")") if repair.why else repair.summary
            yield Finding("warning", "drift", Message("to do: ", text), host.name)
    for reason in host_steps.restart_reasons(cluster, host, facts):
        yield Finding("warning", "drift", f"it runs with other settings or files: {reason}", host.name)
    if not facts.service.running and (owner := unmanaged.required_data_owner(cluster, host, facts)):
        yield Finding("warning", "drift", f"not all files in {host.paths.data_dir} belong to {owner}", host.name)


def describe_wrong_ports(host: Host, facts: HostFacts, kind: Literal["client", "peer"]) -> str:
    """Say where a running member listens instead of the cluster file's port; empty if it has that, or if unknown.

    That is only a fault if the port can't be reached: behind NAT, the two may differ.
    """
    setting, port = f"ETCD_LISTEN_{kind.upper()}_URLS", host.client_port if kind == "client" else host.peer_port
    urls = (facts.service.environ or {}).get(setting, "")
    if not facts.service.running or not urls or any(url.rstrip("/").endswith(f":{port}") for url in urls.split(",")):
        return ""
    return f"etcd does not listen on port {port}, since it was started with {setting}={urls}"


def find_silent_members(state: ClusterState) -> tuple[str, ...]:
    """Return the voters that run on the current data and do not serve, although enough members run for a quorum."""
    current = state.current_timeline_number
    if not rules.has_timeline_quorum(state.observed, current):
        return ()
    return tuple(
        host.name
        for host in state.observed.hosts
        if host.reach == "on" and rules.is_serving_timeline(host, current) and host.name not in state.serving_members
    )


def find_ended_members(state: ClusterState) -> tuple[str, ...]:
    """Return the members that were started on the current data, and have ended without being stopped."""
    return tuple(
        name
        for name, facts in state.facts.items()
        if _may_start(state, name)
        and not facts.service.running
        and (facts.service.exits or facts.service.active != "inactive")
    )


def find_exiting_members(state: ClusterState) -> tuple[str, ...]:
    """Return those of the ended members that are started again and again; the kubelet does not say how one ends."""
    services = {name: state.facts[name].service for name in find_ended_members(state)}
    return tuple(name for name, service in services.items() if service.exits or service.active == "activating")


def _may_start(state: ClusterState, name: str) -> bool:
    member, directory = state.member(name), state.facts[name].data_dir.in_use
    if member.held or member.runs != state.current_timeline_number:
        return False
    return directory is not None and (directory.log or directory.start_empty)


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
        or (name not in state.quorum.healthy and view.status.member_id in serving_ids)
    )


def find_hosts_left_out(state: ClusterState) -> tuple[str, ...]:
    """Return the hosts that have the current data, or may have it, and that have no part in the cluster that serves.

    That is a minority which does not list them, as of an emptied first node of kubeadm, or of a member after
    ``--force-new-cluster``; or it is a majority that has started empty. Neither its ids nor its revision show whether
    it has the data of the others.
    """
    quorum = state.quorum
    if quorum is None or 2 * len(quorum.membership_by_host) > len(state.cluster.hosts):
        return tuple(find_members_left_behind(state.cluster, state.facts, quorum))
    return tuple(
        host.name
        for host in state.observed.hosts
        if host.name not in quorum.membership_by_host and _may_have_current_data(state, host)
    )


def _may_have_current_data(state: ClusterState, host: rules.HostTimelineState) -> bool:
    if host.name in state.unreachable_hosts:
        return was_listed(state, host.name)
    return host.name in state.views or state.current_timeline_number in dict(host.data)


def was_listed(state: ClusterState, name: str) -> bool:
    """Whether a host is or was a member of the current timeline; that is assumed if the timeline has no record."""
    timeline = state.find_timeline(state.current_timeline_number)
    if state.quorum is None or timeline is None:
        return True
    return name in state.quorum.membership_by_host or name in dict(timeline.members)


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


def find_damaged_members(state: ClusterState) -> dict[str, str]:
    """Return the members whose current data is seen to be gone, damaged or too old, each with what shows that."""
    reasons = {}
    for name, facts in state.facts.items():
        if facts.service.running or not _may_start(state, name) or has_never_served(state.cluster.host(name), facts):
            continue
        if facts.service.rejects_data:
            reasons[name] = facts.service.failure
        elif facts.data_dir.is_log_header_damaged:
            reasons[name] = "the start of its log is damaged"
        elif damage := describe_database_damage(facts):
            reasons[name] = damage
        elif version_gap := _describe_version_gap(state, name):
            reasons[name] = version_gap
    # If a read has succeeded without a quorum that we see, those that did not answer us serve the others.
    if state.quorum or not state.views:
        reasons |= {name: "its files were deleted" for name in find_silent_members(state) if state.member(name).unsaved}
    return reasons


def has_only_database(facts: HostFacts) -> bool:
    """Whether a member's log is seen to be gone or damaged, and it has a database in which no damage was seen."""
    directory, service = facts.data_dir.in_use, facts.service
    if directory is None or not directory.database or directory.replaced or describe_database_damage(facts):
        return False
    is_log_rejected = service.rejects_data and is_log_error(service.failure)
    return not directory.log or facts.data_dir.is_log_header_damaged or is_log_rejected


def find_too_old_members(state: ClusterState) -> dict[str, str]:
    """Return the installed version of each member that etcd has called too old, if we can replace its programs."""
    if state.cluster.is_externally_managed:
        return {}
    return {
        name: facts.etcd_version
        for name, facts in state.facts.items()
        if facts.etcd_version and is_too_old(facts)
        if minor_version_of(facts.etcd_version) in NEWEST_ETCD_VERSIONS
    }


def _describe_version_gap(state: ClusterState, name: str) -> str:
    """Say why a member can run neither with its own version nor with that of the others; empty if it may.

    See design.md#point-of-no-return.
    """
    too_old_versions = find_too_old_members(state)
    if name not in too_old_versions:
        return ""
    other_versions = [
        facts.etcd_version
        for other_name, facts in state.facts.items()
        if facts.etcd_version and facts.data_dir.has_wal and other_name not in too_old_versions
    ]
    own_version = too_old_versions[name]
    cluster_version = min(other_versions, key=parse_version, default=own_version)
    obstacle = direct_upgrade_error(own_version, cluster_version)
    if not obstacle:
        return ""
    return f"its etcd {own_version} is too old for the cluster, which has {cluster_version}, and {obstacle}"


def describe_database_damage(facts: HostFacts) -> str:
    """Say what the start of a member's database shows to be wrong with it; empty if nothing, or if it is unknown."""
    data_dir = facts.data_dir
    if not data_dir.database_header:
        return ""
    return DatabaseReader.describe_header_damage(data_dir.database_header, data_dir.database_bytes)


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


def has_never_served(host: Host, facts: HostFacts) -> bool:
    """Whether the member was started without data and has never been ready, so that its data is not at fault."""
    directory = facts.data_dir.in_use
    if directory is None or not directory.start_empty:
        return False
    return not directory.log or get_host_kind(host).keeps_start_permit_until_ready


def find_members_to_repair(state: ClusterState) -> tuple[str, ...]:
    """Return the members that exit or do not answer, and whose setup differs from the cluster file."""
    failing = {*find_exiting_members(state), *find_silent_members(state)} - find_damaged_members(state).keys()
    return tuple(name for name in state.facts if name in failing and name in state.drift)


def _start_undamaged_members(state: ClusterState) -> rules.ObservedTimelines:
    """The hosts' timelines as if all members ran whose data is not seen to be damaged."""
    _, after_start = rules.sequence(_without_data(state.observed, find_damaged_members(state)), rules.next_start_step)
    return after_start


def find_blocking_voters(state: ClusterState) -> tuple[MemberListEntry, ...]:
    """Return the voters that are not in the cluster file, if the members that can run are no quorum without them."""
    entries = match_hosts_to_members(state.cluster.hosts, state.member_list, {}).values()
    unknown_voters = tuple(entry for entry in state.member_list if not entry.learner and entry not in entries)
    hosts = _start_undamaged_members(state).hosts
    running_count = sum(rules.is_serving_timeline(host, state.current_timeline_number) for host in hosts)
    return unknown_voters if 2 * running_count <= count_voters(state.member_list) else ()


def is_member_list_unusable(state: ClusterState) -> bool:
    """Whether the member list allows no quorum. Only a quorum could change it, so only a restore can."""
    blocking_voters = find_blocking_voters(state)
    have_never_started = bool(blocking_voters) and not any(voter.client_urls for voter in blocking_voters)
    return have_never_started or have_all_addresses_changed(state)


def usable_timelines(state: ClusterState, given_up: Collection[str] = ()) -> rules.ObservedTimelines:
    """Return the hosts' timelines as if the members that can't serve their data had none: the basis of all advice.

    Args:
        given_up: Names of further members of which the operator has said that.
    """
    if is_member_list_unusable(state):
        return _without_data(state.observed, state.facts)
    names = {*find_damaged_members(state), *given_up}
    if not rules.has_timeline_quorum(_start_undamaged_members(state), state.current_timeline_number):
        # The others have too little data, or are unreachable. A start that has failed need not be tried again then.
        ended_hosts = state.cluster.with_only_hosts(find_ended_members(state)).hosts
        names |= {host.name for host in ended_hosts if not has_never_served(host, state.facts[host.name])}
    return _without_data(state.observed, names)


def _without_data(observed: rules.ObservedTimelines, names: Collection[str]) -> rules.ObservedTimelines:
    hosts = tuple(
        host._replace(etcd=0, data=(), ready=(), unsaved=0) if host.name in names else host for host in observed.hosts
    )
    return observed._replace(hosts=hosts)
