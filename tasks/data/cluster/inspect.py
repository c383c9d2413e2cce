"""Inspecting a cluster: what its hosts and members report. Nothing is changed."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit, report_phase
from tasks.base.polling import poll_for
from tasks.base.run import current_run, task
from tasks.data.cluster.facts import gather_facts
from tasks.data.cluster.faults import find_drift
from tasks.data.cluster.fencing import find_responding_urls
from tasks.data.cluster.hashes import (
    HashesByMember,
    find_diverged_members,
    get_compaction_hashes,
    get_full_hashes,
    has_equal_hashes,
)
from tasks.data.cluster.member_status import (
    MemberReports,
    find_unready_members,
    get_member_list,
    get_member_reports,
    may_have_quorum,
    predict_unready_members,
)
from tasks.data.cluster.outdated_file import check_file_once
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.etcd.connect import check_password_readable
from tasks.machines.etcd.errors import EtcdctlUnusable, check_login_accepted
from tasks.machines.etcd.members import cluster_with_running_settings
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.client import client_cert_paths
from tasks.machines.pki.renewal import host_cert_expiries
from tasks.machines.timelines import rules

#: Seconds to wait for a leader if a majority is running, as right after a host has booted: ten election timeouts.
#: Without it, a repair is refused for lack of a quorum, while the advice is to run that same repair.
_ELECTION_SECONDS = 10


@task("inspect-cluster")
@report_phase("check hosts and members")
def inspect_cluster(cluster: Cluster, lost_hosts: Collection[str] = ()) -> ClusterState:
    """Read the facts of all hosts, and what the members report. Hosts that do not respond are part of the result.

    Args:
        lost_hosts: Names of hosts that the operator has declared permanently lost.

    Returns:
        The state; its cluster has the version of etcd determined, if the cluster file sets none. The first inspection
        of a flow also gives it its ``file_status``.

    Raises:
        InputError: ``etcd.extra`` is invalid for the etcd version of the cluster.
        Refused: Two hosts are the same machine, or the cluster file is too outdated for this flow.
    """
    cluster, facts, errors = gather_facts(cluster)
    state = inspect_members(cluster, facts, errors, lost_hosts=lost_hosts)
    for attempt in poll_for(_ELECTION_SECONDS, interval=1):
        if attempt > 0:
            state = refresh_state(state, facts)
        if not _is_electing(state):
            break
    current_run().saw_all_members_serve = len(state.serving_members) >= len(cluster.hosts)
    return check_file_once(state)


def _is_electing(state: ClusterState) -> bool:
    """Whether a majority of the members is running, but has no leader yet."""
    return state.quorum is None and rules.has_timeline_quorum(state.observed, state.current_timeline_number)


def refresh_state(state: ClusterState, facts: Mapping[str, HostFacts]) -> ClusterState:
    """The state with newer facts of its hosts, such as those read under the lock; the members are queried again.

    One that has not answered is left out if the same processes run as before, and are too few for a quorum.
    """
    has_same_processes = _list_processes(facts) == _list_processes(state.facts)
    unready = find_unready_members(state) if has_same_processes else {}
    return inspect_members(state.cluster, facts, state.host_errors, lost_hosts=state.lost_hosts, unready=unready)


def _list_processes(facts: Mapping[str, HostFacts]) -> dict[str, int]:
    return {name: host_facts.service.main_pid for name, host_facts in facts.items()}


def inspect_members(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    errors: Mapping[str, EtcdFlowsError] | None = None,
    reports: MemberReports | None = None,
    lost_hosts: Collection[str] = (),
    *,
    unready: Mapping[str, EtcdFlowsError] | None = None,
) -> ClusterState:
    """Ask the members, and combine what they and the hosts report.

    Args:
        facts: The facts of the hosts that could be observed.
        errors: The errors of the others.
        reports: The reports from :func:`get_member_reports`; None to query the members now.
        lost_hosts: Names of hosts that the operator has declared permanently lost.
        unready: The errors of the members that are known not to answer, by name; they are not asked.

    Raises:
        InputError: The password of ``client_login`` can't be read.
        LoginFailed: The members that were queried now reject the login; that must not pass for a lost quorum.
    """
    check_password_readable(cluster)
    # If there can't be a quorum, the member list is needed anyway, and shows who is not worth asking.
    member_list = () if reports or may_have_quorum(cluster, facts, lost_hosts) else get_member_list(cluster, facts)
    unready = {**predict_unready_members(cluster, facts, lost_hosts, member_list), **(unready or {})}
    views, member_errors = reports or get_member_reports(cluster, facts, lost_hosts, unready)
    if reports is None and not views:
        check_login_accepted(member_errors.values())
    member_list = () if views else member_list or get_member_list(cluster, facts)
    state = build_cluster_state(cluster, facts, errors, views, member_list, lost_hosts)
    if hashes := _get_alarm_hashes(state):
        state = build_cluster_state(cluster, facts, errors, views, member_list, lost_hosts, alarm_hashes=hashes)
    # Nothing may be concluded about a member that could not be asked, least of all that it needs a restore.
    unasked = {
        name: error
        for name, error in member_errors.items()
        if isinstance(error, EtcdctlUnusable) and not _refuses_all_clients(cluster.host(name), facts[name])
    }
    state = replace(state, blocking_errors={**unasked, **state.blocking_errors})
    started_in_vain = [name for name in facts.keys() - views.keys() if facts[name].service.active != "inactive"]
    drift = find_drift(cluster, facts, started_in_vain, datetime.now(UTC))
    return replace(state, drift=drift, member_errors=member_errors)


def _refuses_all_clients(host: Host, facts: HostFacts) -> bool:
    """Whether its CA has expired, and nothing else is known against our certificate."""
    expiry = host_cert_expiries(host, facts).get("ca")
    return expiry is not None and expiry <= datetime.now(UTC) and not facts.service.login_doubt


def _get_alarm_hashes(state: ClusterState) -> HashesByMember | None:
    """Compare the members if there is a CORRUPT alarm. Each one's reads stall meanwhile (design.md#hashes).

    The last compaction may have removed the values that differed. Its hashes then count, since etcd compares those
    again after the alarm is cleared.
    """
    quorum = state.quorum
    if quorum is None or not quorum.has_any_corrupt_alarm or len(quorum.healthy) < 2:
        return None
    hosts = cluster_with_running_settings(state.cluster, state.facts).with_only_hosts(quorum.healthy).hosts
    try:
        hashes = get_full_hashes(hosts)
        if hashes and has_equal_hashes(hashes):
            compaction_hashes = get_compaction_hashes(hosts)
            if compaction_hashes and find_diverged_members(compaction_hashes, len(quorum.voters)):
                return compaction_hashes
    except EtcdFlowsError as error:
        emit("warning", Message("can't find out which member the CORRUPT alarm is about: ", error.message))
        return None
    return hashes


def check_not_running_elsewhere(state: ClusterState, names: Iterable[str]) -> None:
    """Refuse to start or rebuild members that are running at another address, the one in the member list.

    Raises:
        Refused: The cluster file is an old copy, or a machine that a member has left was started again.
    """
    cluster, quorum = state.cluster, state.quorum
    if quorum is None:
        return
    for host in map(cluster.host, names):
        entry = quorum.membership_of(host)
        if entry is None or state.facts[host.name].service.running or host.peer_url in entry.peer_urls:
            continue
        known_urls = {other.client_url for other in cluster.hosts}
        known_urls.update(url for other in quorum.members if other != entry for url in other.client_urls)
        previous_urls = [url for url in entry.client_urls if url not in known_urls]
        if urls := find_responding_urls(previous_urls, client_cert_paths(cluster.pki).ca):
            raise Refused(
                f"{host.name} runs at {', '.join(urls)}; the cluster file has {host.client_url}",
                host=host.name,
                remedy="if the cluster file is an old copy, correct the address, and keep the host at the old address "
                "switched off. If the member is to move to this host, first stop etcd at its current address",
            )
