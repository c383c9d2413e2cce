"""What add-member and replace-member check and decide before they plan: whether a host may join, and with what.

There is no record of an unfinished replacement. If etcd already runs as the learner in the member list, the next run
resumes there; otherwise it starts from scratch.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.commands import build_member_command
from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.data.cluster.faults import usable_timelines
from tasks.data.cluster.hashes import different_data_error, find_diverged_members, has_equal_hashes, require_full_hashes
from tasks.data.cluster.inspect import check_not_running_elsewhere
from tasks.data.cluster.member_probe import probe_member, source_address_findings
from tasks.data.cluster.member_status import get_member_statuses
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.errors import Refused, raise_if_errors
from tasks.health.advice.live import diagnose_cluster
from tasks.health.preflight import log_preflight_findings, member_host_errors, run_preflight_checks
from tasks.machines.etcd.members import MemberListEntry, cluster_with_running_settings
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.service_logs import find_unassignable_address
from tasks.machines.install import host_steps
from tasks.machines.install.binaries import plan_install_etcd
from tasks.machines.install.unmanaged import effective_etcd_settings, refused_setup_errors, separate_log_errors
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.plan import PkiPlan, plan_certificates
from tasks.machines.pki.writing import is_issuing_peer_cert
from tasks.machines.plans.model import AuthorityChange, Phase, Step
from tasks.machines.preflight.run import blocked_peer_errors, probe_hosts_of_members
from tasks.machines.timelines import rules
from tasks.machines.timelines.host_timelines import get_state_file, running_timeline_number
from tasks.machines.timelines.record import Timeline, timeline_data_dir
from tasks.operations.membership.checks import (
    downgrade_errors,
    joining_host_errors,
    membership_change_errors,
    quorum_loss_errors,
)
from tasks.operations.shared_steps.first_timeline import (
    ClusterIdentity,
    current_or_adopted_timeline,
    plan_first_timeline,
)
from tasks.operations.shared_steps.phases import format_fault_tolerance
from tasks.operations.shared_steps.rolling import select_hosts_with_certificates


@dataclass(frozen=True)
class MemberJoin:
    """A host that becomes a voting member, and all that is needed to plan that.

    Args:
        flow: ``add-member`` or ``replace-member``.
        timeline: The current timeline of the cluster.
        data_dir: Path of the new member's data directory.
        is_learner_running: Whether an interrupted run has already started the new member as a learner.
        moved_peers: The healthy members that already run at another address than the one in the member list.
        preparation: The steps that bootstrap-cluster would run on the host: user, programs, certificates, settings.
        first_timeline_phases: If etcd-flows did not create the cluster, the phases that record its first timeline on
            the other hosts, without a restart.
        diverged_members: Names of the members whose data is known to differ from that of the majority.
    """

    flow: str
    state: ClusterState
    quorum: Quorum
    host: Host
    timeline: Timeline
    data_dir: str
    is_learner_running: bool
    moved_peers: tuple[Host, ...]
    preparation: tuple[Step, ...]
    first_timeline_phases: tuple[Phase, ...]
    authority: AuthorityChange
    diverged_members: tuple[str, ...]

    @property
    def facts(self) -> HostFacts:
        """Facts of the joining host."""
        return self.state.facts[self.host.name]

    @property
    def entry(self) -> MemberListEntry | None:
        """The host's current entry in the member list; None if it has none."""
        return self.quorum.membership_of(self.host)

    @property
    def previous_data_dir(self) -> str:
        """Path of the data with which the host may have accepted writes; empty if it has none, or only a learner's."""
        in_use = self.facts.data_dir.in_use
        if in_use is None or in_use.replaced or in_use.prepared or (self.entry and self.entry.learner):
            return ""
        return self.facts.data_dir.path if in_use.has_data else ""

    @property
    def healthy_peers(self) -> tuple[str, ...]:
        """Names of the other healthy members, without those that have different data."""
        return tuple(name for name in self.quorum.other_healthy_members(self.host) if name not in self.diverged_members)

    @property
    def corrupt_peers(self) -> tuple[str, ...]:
        """Names of the other members that cause a CORRUPT alarm."""
        return tuple(name for name in self.quorum.corrupt_members if name != self.host.name)

    @property
    def via(self) -> str:
        """Name of the host on which etcdctl changes the member list."""
        return self.healthy_peers[0]


@task("check-membership")
def prepare_join(
    flow: str, state: ClusterState, host: Host, authority: CertificateAuthority | None, identity: ClusterIdentity
) -> MemberJoin | None:
    """Check that the host may join the cluster, and decide what it needs for that. Nothing is changed.

    Args:
        flow: ``add-member`` or ``replace-member``.
        authority: The CA in the operator's state directory; None if there is none.
        identity: Its number names the new data directory; the rest is used if the cluster has no timeline yet.

    Returns:
        None if the host already has a healthy member with the same data as the others.

    Raises:
        Refused: The other members have no quorum, or the member list or the host does not allow the change.
        HealthCheckFailed: The member serves, but it is unknown whether it has the right data.
    """
    cluster, facts = state.cluster, state.facts[host.name]
    quorum = _require_quorum_and_usable_host(state, host)
    check_not_running_elsewhere(state, [host.name])
    diverged_members = quorum.corrupt_members
    if _seems_healthy(state, quorum, host):
        diverged_members = _compare_serving_members(state, quorum)
        if host.name not in diverged_members:
            return None

    entry = quorum.membership_of(host)
    if flow == "add-member" and entry is not None and not entry.learner:
        remedy = Message("rebuild it: ", build_member_command(cluster, "replace-member", host.name))
        raise Refused(f"{host.name} is already a member, but it is not healthy", host=host.name, remedy=remedy)
    moved_peers = _find_moved_peers(state, quorum, host)
    raise_if_errors(
        [*membership_change_errors(cluster, host, quorum, moved_peers), *quorum_loss_errors(cluster, host, quorum)]
    )
    is_learner_running = _can_learner_resume(state, host, entry)
    if not is_learner_running:
        raise_if_errors([*joining_host_errors(cluster, host, facts, quorum), *downgrade_errors(state)])

    pki = _plan_join_certificates(state, host, authority)
    preparation = _plan_preparation_steps(cluster, host, facts, pki)
    timeline = current_or_adopted_timeline(state, identity)
    first_timeline_phases, new_state_files = plan_first_timeline(state, timeline, identity.number, host.name)
    recorded = cluster.with_only_hosts(new_state_files)
    raise_if_errors(host_steps.bootstrap_errors(recorded, state.facts))
    raise_if_errors([error for peer in recorded.hosts for error in separate_log_errors(peer, state.facts[peer.name])])
    new_data_dir = timeline_data_dir(host, timeline.number, identity.number)
    return MemberJoin(
        flow=flow,
        state=state,
        quorum=quorum,
        host=host,
        timeline=timeline,
        data_dir=facts.data_dir.path if is_learner_running else new_data_dir,
        is_learner_running=is_learner_running,
        moved_peers=moved_peers,
        preparation=preparation,
        first_timeline_phases=tuple(first_timeline_phases),
        authority=pki.authority,
        diverged_members=diverged_members,
    )


def _require_quorum_and_usable_host(state: ClusterState, host: Host) -> Quorum:
    """Return the quorum. Without one, or if the host can't be used, raise an error that says what to do instead."""
    if error := state.blocking_errors.get(host.name):
        raise diagnose_cluster(replace(state, blocking_errors={host.name: error})).to_error()
    if state.quorum is None or state.unmounted.get(host.name) or refused_setup_errors(host, state.facts[host.name]):
        raise diagnose_cluster(state).to_error()
    facts = state.facts[host.name]
    address = find_unassignable_address(facts.service.failure) if host.existing else ""
    if address and address not in (probe_member(host, facts, is_silent=False).addresses or ()):
        raise diagnose_cluster(state).to_error()
    return state.quorum


def _seems_healthy(state: ClusterState, quorum: Quorum, host: Host) -> bool:
    """Whether the member serves the current timeline, so that only its hash can show that it needs to be rebuilt."""
    member = state.member(host.name)
    if not rules.is_serving_timeline(member, state.current_timeline_number) or member.unsaved:
        return False
    return host.name in quorum.healthy and not quorum.has_any_corrupt_alarm


def _compare_serving_members(state: ClusterState, quorum: Quorum) -> tuple[str, ...]:
    """Return the names of the members whose data differs from that of a majority.

    Raises:
        HealthCheckFailed: They could not be compared, or differ without a majority.
    """
    cluster = cluster_with_running_settings(state.cluster, state.facts)
    hashes = require_full_hashes(cluster.with_only_hosts(quorum.healthy).hosts)
    diverged_members = find_diverged_members(hashes, len(quorum.voters))
    if not diverged_members and not has_equal_hashes(hashes):
        raise different_data_error(hashes)
    return diverged_members


def _find_moved_peers(state: ClusterState, quorum: Quorum, host: Host) -> tuple[Host, ...]:
    """See :attr:`MemberJoin.moved_peers`. One whose address has changed only in the cluster file is not among them."""
    moved_peers = []
    for peer in map(state.cluster.host, quorum.other_healthy_members(host)):
        settings = effective_etcd_settings(peer, state.facts[peer.name])
        is_running_there = settings.get("ETCD_INITIAL_ADVERTISE_PEER_URLS") == peer.peer_url
        if is_running_there and peer.peer_url not in quorum.membership_by_host[peer.name].peer_urls:
            moved_peers.append(peer)
    return tuple(moved_peers)


def _can_learner_resume(state: ClusterState, host: Host, entry: MemberListEntry | None) -> bool:
    """Whether an earlier run has started the host's etcd as the learner in the member list, and nothing is amiss."""
    facts = state.facts[host.name]
    state_file = get_state_file(facts)
    if state_file is None or entry is None or host.name in {*state.damaged, *state.drift}:
        return False
    return state_file.joins and entry.learner and running_timeline_number(facts) == state.current_timeline_number


def _plan_join_certificates(state: ClusterState, host: Host, authority: CertificateAuthority | None) -> PkiPlan:
    """Plan the certificates of the host, and new peer certificates for members whose current ones it refuses."""
    cluster = state.cluster.with_only_hosts(state.facts)
    pki = plan_certificates(cluster, state.facts, authority, now=datetime.now(UTC))
    # Another new machine has no user for the files yet, and gets them when it joins.
    peers = {peer.name for peer in select_hosts_with_certificates(state).hosts}
    steps = tuple(
        step for step in pki.steps if step.host == host.name or (step.host in peers and is_issuing_peer_cert(step))
    )
    return replace(pki, steps=steps)


def _plan_preparation_steps(cluster: Cluster, host: Host, facts: HostFacts, pki: PkiPlan) -> tuple[Step, ...]:
    create_user = host_steps.plan_system_user(cluster, host, facts)
    install = plan_install_etcd(cluster, host, facts, replaces_data=True)
    if isinstance(install, Refused):
        raise install
    write_config = host_steps.plan_write_config(cluster, host, facts, replaces_data=True)
    return tuple(step for step in (create_user, install, *pki.steps, write_config) if step)


@task("check-hosts")
def run_join_preflight(
    cluster: Cluster, facts: Mapping[str, HostFacts], waived: Collection[str]
) -> tuple[Finding, ...]:
    """Run the preflight checks before a member is added, and log and return their findings.

    Args:
        cluster: The cluster with only the reachable hosts.
        waived: Names of the checks whose errors are ignored.
    """
    findings = run_preflight_checks(cluster, facts, {}, waived)
    log_preflight_findings(cluster, findings)
    return findings


@task("check-network")
def check_member_network(cluster: Cluster, host: Host, facts: Mapping[str, HostFacts], accept: Collection[str]) -> None:
    """Check that a new member could write, listen, and reach the others, before the old one is stopped.

    Args:
        cluster: The cluster with only the reachable hosts.
        accept: With ``blocked-peers``, the connections to the other members are not checked.

    Raises:
        Refused: A directory, an address or a port is not usable, or a connection is blocked.
    """
    probes, probe_errors = probe_hosts_of_members(cluster, {host.name: facts[host.name]})
    raise_if_errors(list(probe_errors.values()), "checking the host's addresses")
    errors = member_host_errors(cluster, facts, probes)
    raise_if_errors([Refused(error.text, host=host.name, remedy=error.remedy) for error in errors])
    # A member whose files are gone may end during the first attempt, and then only seems to refuse its peers.
    if Override.BLOCKED_PEERS not in accept and _connection_errors(cluster, host, facts):
        raise_if_errors(_connection_errors(cluster, host, facts))


def _connection_errors(cluster: Cluster, host: Host, facts: Mapping[str, HostFacts]) -> list[Refused]:
    statuses = get_member_statuses(cluster, facts)
    serving_names = {name for name, status in statuses.items() if status.leader_id != "0"}
    peers = cluster.with_only_hosts({host.name, *serving_names})
    source_errors = source_address_findings(peers, host, facts[host.name])
    return [
        *blocked_peer_errors(peers, facts, host.name, serving_names),
        *(Refused(error.text, host=host.name, remedy=error.remedy) for error in source_errors),
    ]


def _describe_service(join: MemberJoin) -> str:
    """Say whether clients can write meanwhile."""
    name, peers = join.host.name, ", ".join(join.healthy_peers)
    if not join.quorum.has_any_corrupt_alarm:
        return f"the others ({peers}) keep serving; {name} copies their data"
    refusal = "the cluster refuses writes until the CORRUPT alarm is cleared"
    if join.corrupt_peers:
        return f"{refusal}, for which {', '.join(join.corrupt_peers)} has to be replaced, too"
    return f"{refusal}; only then does {name} copy the data of {peers}"


def list_join_notes(join: MemberJoin) -> list[str]:
    """Return the notes of the plan: whether clients can write, how many members may fail, where old data stays."""
    name, voter_count = join.host.name, len(join.quorum.voters)
    notes = [_describe_service(join)]
    if name in join.diverged_members:
        notes.append("its data differs from that of the majority, so it may have writes that the others lack")
    if join.is_learner_running:
        return notes
    if outdated := join.state.cluster.file_status.describe():
        notes.insert(0, f"{outdated}. Of these, {name} gets the values that the members have")
    if join.entry is None:
        notes.append(format_fault_tolerance(voter_count, voter_count + 1))
    elif not join.entry.learner:
        remaining = voter_count - 1
        notes.append(f"until it is promoted, {remaining // 2 + 1} of {plural(remaining, 'member')} must stay up")
    if join.facts.data_dir.has_wal:
        notes.append(f"its data in {join.facts.data_dir.path} is kept")
        start_steps, _ = rules.sequence(usable_timelines(join.state), rules.next_start_step)
        if any(step.host.name == name for step in start_steps):
            notes.append("its data is current: if it is intact, bootstrap-cluster starts it, without a replacement")
    return notes
