"""The checks, phases and notes of remove-member; :mod:`flows.remove_member` has their order."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import yaml

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.yaml_reader import YamlLoader
from tasks.base.local.service_account import is_service_account
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import report_phase
from tasks.base.run import task
from tasks.data.cluster.facts import gather_facts, warn_unreachable_hosts
from tasks.data.cluster.inspect import inspect_members
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.safety_snapshot import plan_safety_snapshot
from tasks.data.cluster.state import ClusterState
from tasks.errors import raise_if_errors
from tasks.health.advice.live import diagnose_cluster
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.removal import plan_stop_member, plan_uninstall_member
from tasks.machines.pki.removal import removable_pki_files
from tasks.machines.plans.executor import warn_and_continue
from tasks.machines.plans.model import Phase, Stage, Step
from tasks.machines.plans.phases import host_phase
from tasks.operations.membership.checks import foreign_host_reason, membership_change_errors, quorum_loss_errors
from tasks.operations.shared_steps.member_list import MOVE_LEADERSHIP_SUMMARY, MoveLeadership, RemoveFromMemberList
from tasks.operations.shared_steps.phases import format_fault_tolerance, plan_hash_comparison, plan_member_list_change


@dataclass(frozen=True)
class MemberRemoval:
    """A member that may be removed, and all that is needed to plan that.

    Args:
        state: The cluster's state, without the facts of the member's host if that is unreachable, or belongs to
            something else.
        foreign_reason: Why the host at the member's address is left unchanged; empty if it is the member's own. See
            :func:`tasks.operations.membership.checks.foreign_host_reason`.
    """

    state: ClusterState
    quorum: Quorum
    host: Host
    foreign_reason: Wording = ""

    @property
    def facts(self) -> HostFacts | None:
        """Facts of the member's host; None if nothing is changed there."""
        return self.state.facts.get(self.host.name)

    @property
    def entry(self) -> MemberListEntry | None:
        """Its entry in the member list; None if an earlier run has removed it."""
        return self.quorum.membership_of(self.host)


@task("inspect-cluster")
def inspect_for_removal(cluster: Cluster, host: Host) -> MemberRemoval:
    """Read the state of hosts and members, and check that the host's member may be removed. Nothing is changed.

    An etcd at the member's address that belongs to another cluster is not queried.

    Raises:
        Refused: See :func:`prepare_removal`; or another member of this cluster runs at the address.
    """
    with report_phase("check hosts and members"):
        cluster, facts, errors = gather_facts(cluster)
        warn_unreachable_hosts(errors)
        own_facts, foreign_reason = split_off_foreign_host(cluster, host, facts)
        state = inspect_members(cluster, own_facts, errors)
    return prepare_removal(state, host, foreign_reason)


def split_off_foreign_host(
    cluster: Cluster, host: Host, facts: Mapping[str, HostFacts]
) -> tuple[dict[str, HostFacts], Wording]:
    """Return the facts without those of the member's host if that belongs to something else, and the reason for that.

    Raises:
        Refused: Another member of this cluster runs there.
    """
    foreign_reason = foreign_host_reason(cluster, host, facts)
    own_facts = dict(facts)
    if foreign_reason:
        del own_facts[host.name]
    return own_facts, foreign_reason


def prepare_removal(state: ClusterState, host: Host, foreign_reason: Wording = "") -> MemberRemoval:
    """Check that the host's member may be removed.

    Raises:
        Refused: There is no quorum, there would be none without the member, or another change has to be finished first.
    """
    cluster, quorum = state.cluster, state.quorum
    if quorum is None:
        raise diagnose_cluster(state).to_error(f"{host.name} was not removed; nothing was changed")
    raise_if_errors((*membership_change_errors(cluster, host, quorum), *quorum_loss_errors(cluster, host, quorum)))
    return MemberRemoval(state, quorum, host, foreign_reason)


def list_removal_notes(removal: MemberRemoval) -> list[Wording]:
    """Return the notes of the plan: how many failures are tolerated afterwards, and what stays on the host."""
    host, facts, notes = removal.host, removal.facts, list[Wording]()
    if removal.entry:
        voters_before = len(removal.quorum.voters)
        voters_after = voters_before if removal.entry.learner else voters_before - 1
        notes.append(format_fault_tolerance(voters_before, voters_after))
    if removal.foreign_reason:
        notes.append(
            Message(f"nothing is changed at {host.name}'s address, {host.ssh.address}: ", removal.foreign_reason)
        )
    elif facts is None:
        notes.append(f"{host.name} is unreachable: etcd stays installed there. Make sure that the host stays off")
    elif facts.data_dir.kind == "etcd":
        notes.append(f"its data in {facts.data_dir.path} is kept")
    return notes


def format_removal_next_step(cluster: Cluster, host: Host) -> Message:
    """Return which lines to delete from the cluster file, and the command to run then."""
    location = "the cluster file"
    if cluster.source:
        location = f"{cluster.source}{_format_host_lines(cluster.source.read_text(), host.name)}"
    bootstrap = Command("bootstrap-cluster", cluster=cluster)
    if is_service_account():
        install = Command("service install", cluster=cluster.source.stem if cluster.source else cluster).in_backticks
        text = f"delete {host.name} from the cluster file. Remove the service's key from that host with "
        return Message(text, install, ", then run: ", bootstrap)
    return Message(f"delete {host.name} from {location}, then run: ", bootstrap)


def _format_host_lines(file_text: str, host_name: str) -> str:
    """Return `` (lines 4 to 6)`` for a host of the cluster file; empty if it is not found, as behind a YAML alias."""
    root = yaml.compose(file_text, Loader=YamlLoader)
    sections = root.value if isinstance(root, yaml.MappingNode) else []
    host_nodes = next((section.value for key, section in sections if key.value == "hosts"), ())
    for node in host_nodes:
        if not isinstance(node, yaml.MappingNode):
            continue
        if any(key.value == "name" and value.value == host_name for key, value in node.value):
            first_line = node.start_mark.line + 1
            last_line = first_line + file_text[node.start_mark.index : node.end_mark.index].rstrip().count("\n")
            return f" (line {first_line})" if first_line == last_line else f" (lines {first_line} to {last_line})"
    return ""


def compare_members(removal: MemberRemoval) -> Phase:
    """Plan to check that all members have the same data: if not, this one may have the only valid copy."""
    return plan_hash_comparison("compare the data of all members", removal.quorum.healthy if removal.entry else ())


def move_leadership_away(removal: MemberRemoval) -> Phase:
    """Plan ``etcdctl move-leader``, if the member is healthy. It does nothing unless the member is the leader then."""
    step = Step(removal.host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership())
    is_healthy = removal.entry is not None and removal.host.name in removal.quorum.healthy
    return host_phase("move-leadership", "move the leadership", [step] if is_healthy else [])


def remove_from_member_list(removal: MemberRemoval) -> Phase:
    """Plan ``etcdctl member remove``, on the host of a member that stays."""
    name, entry, step = removal.host.name, removal.entry, None
    if entry:
        via = removal.quorum.other_healthy_members(removal.host)[0]
        summary = f"remove the member {entry.member_id} ({name})"
        step = Step(via, f"remove-{name}", summary, RemoveFromMemberList(entry.member_id), destructive=True)
    return plan_member_list_change("remove-member", f"remove {name} from the cluster", step)


def stop_removed_member(removal: MemberRemoval) -> Phase:
    """Plan to stop and disable etcd on the member's host."""
    step = plan_stop_member(removal.host, removal.facts) if removal.facts else None
    return host_phase("stop-member", f"stop {removal.host.name}", [step])


def store_current_data(removal: MemberRemoval) -> Stage:
    """Plan a snapshot of the others: if their data is lost next, a restore needs no removed member."""
    cluster = removal.state.cluster
    phase = plan_safety_snapshot(removal.state, (), f"after the removal of {removal.host.name}")
    phase = replace(phase, needs=None)  # the run continues without it
    has_data = removal.facts is not None and bool(removal.state.member(removal.host.name).data)
    return Stage(
        phase if has_data and cluster.snapshots.stores else replace(phase, steps=()),
        on_failure=warn_and_continue("no snapshot was taken after the removal", cluster, "snapshot-backup"),
    )


def uninstall_removed_member(removal: MemberRemoval) -> Phase:
    """Plan to remove programs, settings and certificates from the member's host. Its data is kept."""
    cluster, host, facts, step = removal.state.cluster, removal.host, removal.facts, None
    if facts:
        pki_files = removable_pki_files(cluster, host, facts)
        step = plan_uninstall_member(cluster, host, facts, pki_files, delete_data=False, removed=True)
    return host_phase("uninstall-etcd", f"uninstall etcd on {host.name}", [step])
