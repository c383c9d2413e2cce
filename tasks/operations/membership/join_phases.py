"""The phases of add-member and replace-member; :mod:`flows.join_member` has their order.

A phase that is not needed has no steps, and is left out of the plan.
"""

from collections.abc import Collection
from dataclasses import replace
from functools import partial

from tasks.base.config.cluster import Host
from tasks.base.config.commands import build_member_command
from tasks.base.copy_id import CopyId
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.data.cluster.facts import gather_facts
from tasks.data.cluster.inspect import inspect_members
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import OldDirectories
from tasks.data.kubernetes.api_server import find_failing_api_servers, plan_api_check, plan_control_plane_restart
from tasks.errors import EtcdFlowsError, HealthCheckFailed, Refused
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.actions import StartMember
from tasks.machines.install.binaries import plan_version_switch
from tasks.machines.install.data_dirs import (
    CreateEmptyDataDir,
    SwitchToEmptyDataDir,
    build_state_file,
    data_dirs_to_replace,
)
from tasks.machines.install.host_steps import plan_readiness_check
from tasks.machines.install.removal import StopMember
from tasks.machines.plans.model import Phase, PhaseFailure, Recovery, RunContext, Step
from tasks.machines.plans.phases import ClusterPhase, host_phase
from tasks.machines.ssh.shell import Shell
from tasks.machines.timelines.record import Timeline
from tasks.operations.membership.join import MemberJoin
from tasks.operations.membership.learner import (
    AddLearner,
    PromoteLearner,
    WaitForLearner,
    is_learner_down,
    withdraw_learner,
)
from tasks.operations.shared_steps.member_list import (
    MOVE_LEADERSHIP_SUMMARY,
    DisarmAlarm,
    MoveLeadership,
    RemoveFromMemberList,
)
from tasks.operations.shared_steps.phases import plan_address_updates, plan_hash_comparison, plan_member_list_change
from tasks.operations.shared_steps.store_data_dirs import StoreDataDirAsSnapshot, plan_data_dir_storage

#: The shortest time without progress, in seconds, after which the wait for a learner fails.
_MIN_LEARNER_IDLE_SECONDS = 60.0


def prepare_host(join: MemberJoin) -> Phase:
    """Plan to create the user, and to install programs, certificates and settings."""
    return host_phase("install-etcd", f"prepare {join.host.name}", join.preparation)


def update_addresses_of_peers(join: MemberJoin) -> list[Phase]:
    """Plan to correct the member list: etcd adds no member while it can't connect to all that are listed."""
    return plan_address_updates(join.moved_peers, join.quorum)


def compare_other_members(join: MemberJoin) -> Phase:
    """Plan to check that the others have the same data: if not, the member to replace may have the only valid copy."""
    is_replaced = join.entry is not None and not join.is_learner_running
    is_needed = is_replaced or join.quorum.has_any_corrupt_alarm
    return plan_hash_comparison("compare the data of the other members", join.healthy_peers if is_needed else ())


def stop_previous_member(join: MemberJoin) -> Phase:
    """Plan to stop and disable etcd on the host."""
    name, service = join.host.name, join.facts.service
    stop = Step(name, "stop", "stop etcd", StopMember(), destructive=True)
    return host_phase("stop-member", f"stop {name}", [stop] if service.running or service.enabled else [])


def store_previous_data(join: MemberJoin, accept: Collection[str]) -> Phase:
    """Plan to store the host's data as a snapshot, and to compare it with the cluster's."""
    directories, path = dict[Step, CopyId](), join.previous_data_dir
    if path and join.state.cluster.snapshots.stores:
        summary = f"store the data in {path} as a snapshot, if it can be read"
        step = Step(join.host.name, "store", summary, StoreDataDirAsSnapshot(path))
        directories[step] = CopyId.of_directory(join.host.name, path)
    preserve = partial(OldDirectories(join.state).preserve_rebuilt_member, diverged_members=join.diverged_members)
    # It needs no store if the member is only behind, which shows when its data is read.
    return plan_data_dir_storage("store the previous data", directories, accept, preserve, needs="keys")


def remove_previous_member(join: MemberJoin) -> Phase:
    """Plan ``etcdctl member remove``, if the host has an entry in the member list."""
    name, step = join.host.name, None
    if join.entry:
        summary = f"remove the member {join.entry.member_id} (the previous {name})"
        step = Step(join.via, f"remove-{name}", summary, RemoveFromMemberList(join.entry.member_id), destructive=True)
    return plan_member_list_change("remove-member", f"remove the previous {name} from the cluster", step)


def create_empty_data_dir(join: MemberJoin) -> Phase:
    """Plan to create the new data directory, next to the previous one."""
    name, previous_data_dir = join.host.name, join.facts.data_dir
    summary = f"create {join.data_dir}"
    if previous_data_dir.kind == "etcd":
        summary += f"; {previous_data_dir.path} is kept"
    action = CreateEmptyDataDir(join.data_dir, _timeline_with_new_member(join).for_member(name), joins=True)
    step = Step(name, "directory", summary, action)
    return host_phase("create-directory", f"create a data directory on {name}", [step])


def _timeline_with_new_member(join: MemberJoin) -> Timeline:
    """Return the timeline with the members that the new one finds at its start.

    They have the names of their hosts: the member list may have any text, and none for members that never started.
    """
    names = {entry.member_id: name for name, entry in join.quorum.membership_by_host.items()}
    moved_urls = {join.quorum.membership_by_host[peer.name].member_id: (peer.peer_url,) for peer in join.moved_peers}
    peers = [
        (names.get(entry.member_id, entry.member_id), url)
        for entry in join.quorum.members
        if entry != join.entry
        for url in moved_urls.get(entry.member_id, entry.peer_urls)
    ]
    return replace(join.timeline, members=(*peers, (join.host.name, join.host.peer_url)))


def add_learner(join: MemberJoin) -> Phase:
    """Plan ``etcdctl member add --learner``."""
    name, peer_url = join.host.name, join.host.peer_url
    step = Step(join.via, f"add-{name}", f"add {name} ({peer_url}) as a learner", AddLearner(name, peer_url))
    return plan_member_list_change("add-learner", f"add {name} as a learner", step)


def start_learner(join: MemberJoin) -> Phase:
    """Plan to point etcd to the empty directory, to mark the previous data as replaced, and to start etcd."""
    name, facts = join.host.name, join.facts
    state_file = build_state_file(join.host, facts, _timeline_with_new_member(join), join.data_dir)
    kept_paths = OldDirectories(join.state).find_prepared_heads(name)
    replaced = tuple(path for path in data_dirs_to_replace(facts) if path not in kept_paths)
    switch = SwitchToEmptyDataDir(replace(state_file, joins=True), facts.state, replaced)
    steps = [
        Step(name, "switch", f"point etcd to {join.data_dir}", switch),
        plan_version_switch(join.state.cluster, join.host, facts),
        Step(name, "start", "start etcd without data", StartMember(restart=False)),
    ]
    return host_phase("start-member", f"start {name}", steps)


def move_leadership_from_diverged_members(join: MemberJoin) -> Phase:
    """Plan to make sure that no member with different data is the leader, since a learner copies the leader's data."""
    names = [name for name in join.diverged_members if name != join.host.name]
    move = MoveLeadership(avoid=tuple(join.quorum.membership_by_host[name].member_id for name in names))
    steps = [Step(name, "leadership", MOVE_LEADERSHIP_SUMMARY, move) for name in names if name in join.quorum.healthy]
    return host_phase("move-leadership", "move the leadership away from members with different data", steps)


def wait_until_caught_up(join: MemberJoin) -> Phase:
    """Plan to wait until the learner has the data. With another tool's setup, it is then restarted with that."""
    cluster, name = join.state.cluster, join.host.name
    wait = WaitForLearner(join.data_dir, join.via, max(_MIN_LEARNER_IDLE_SECONDS, cluster.etcd.start_timeout))
    steps = [Step(name, "catch-up", "wait until it has caught up", wait)]
    if not get_host_kind(join.host).reads_state_file:  # so it has joined outside its service
        steps.append(Step(name, "restart", "restart it as its own unit or manifest says", StartMember(restart=True)))
        steps.append(Step(name, "catch-up-again", "wait until it has caught up again", wait))
    return host_phase("catch-up-member", f"copy the data to {name}", steps)


def restart_kubernetes(join: MemberJoin) -> Phase:
    """With kubeadm, plan to restart the host's control plane, whose caches may be those of an empty etcd.

    A learner serves no clients, so they never mix that with the real data; and an interrupted run repeats this phase.
    """
    return plan_control_plane_restart(join.host.name, join.facts)


def promote_learner(join: MemberJoin) -> Phase:
    """Plan ``etcdctl member promote``."""
    name = join.host.name
    step = Step(join.via, f"promote-{name}", f"promote {name}", PromoteLearner(name, join.host.peer_url))
    return plan_member_list_change("promote-learner", f"promote {name}", step)


def compare_all_members(join: MemberJoin) -> Phase:
    """Plan to check that the new member has the same data as the others."""
    return plan_hash_comparison("compare the data of all members", (*join.healthy_peers, join.host.name))


def clear_corrupt_alarm(join: MemberJoin) -> Phase:
    """Plan to clear the CORRUPT alarm, if there is one and the members that remain were seen to agree."""
    disarm = DisarmAlarm("CORRUPT", "the members have the same data, but refuse writes while there is a CORRUPT alarm")
    step = Step(join.via, "disarm", "clear the CORRUPT alarm", disarm)
    is_needed = join.quorum.has_any_corrupt_alarm and not join.corrupt_peers
    return host_phase("clear-alarm", "clear the alarm", [step] if is_needed else [])


def verify_member_serves(join: MemberJoin) -> Phase:
    """Plan the readiness check of the new member. No member can pass it while another one has a CORRUPT alarm."""
    steps = [] if join.corrupt_peers else [plan_readiness_check(join.state.cluster, join.host)]
    return host_phase("check-member", "verify that it serves clients", steps)


def verify_kubernetes(join: MemberJoin) -> Phase:
    """With kubeadm, plan to wait until the host's API server works. It can't while a member has a CORRUPT alarm."""
    return plan_api_check(join.state.cluster, {} if join.corrupt_peers else {join.host.name: join.facts})


def check_api_server_works(state: ClusterState, host: Host) -> None:
    """With kubeadm, check that the API server of a member that needs nothing works, too.

    Raises:
        Refused: It does not work.
    """
    cluster = state.cluster
    if failures := find_failing_api_servers(cluster, {host.name: state.facts[host.name]}, state.serving_members):
        raise Refused(
            Message("the member is healthy, but its API server does not work: ", failures[host.name]),
            host=host.name,
            remedy=Message("restart it: ", Command("bootstrap-cluster", cluster=cluster)),
        )


def with_quorum_check(join: MemberJoin, change: Phase) -> list[Phase]:
    """Return a change of the member list, preceded by a check that the others still have a quorum without the host."""
    if not change.steps:
        return []
    step = Step("", "quorum", f"check that the other members have a quorum without {join.host.name}")
    return [ClusterPhase("check-quorum", "check the quorum", (step,), partial(_query_quorum, join.host)), change]


def _query_quorum(host: Host, context: RunContext) -> None:
    cluster = context.cluster
    other_hosts = cluster.with_only_hosts({other.name for other in cluster.hosts} - {host.name})
    _, facts, _ = gather_facts(other_hosts)
    check_quorum_without(host, inspect_members(other_hosts, facts).quorum)


def check_quorum_without(host: Host, quorum: Quorum | None) -> None:
    """Check that the healthy members other than the host's are a majority of all voting members.

    Raises:
        HealthCheckFailed: They are not.
    """
    if quorum is None or len(quorum.other_healthy_members(host)) < quorum.majority:
        raise HealthCheckFailed(
            f"the other members have no quorum without {host.name} at this moment, so no member is removed or added",
            state=f"etcd on {host.name} may be stopped",
            remedy="repair the other members (check-cluster), then run this again to resume",
        )


def stop_with_resume_command(join: MemberJoin, accept: Collection[str] = ()) -> Recovery:
    """Return the recovery in which nothing is rolled back, and the error names the command that resumes."""
    options = [word for override in accept for word in ("--accept", override)]

    def stop(context: RunContext, failure: PhaseFailure) -> None:
        error = failure.error
        error.state = error.state or "the other members are running; the previous data is unchanged"
        error.command = build_member_command(join.state.cluster, join.flow, join.host.name, *options)
        raise error

    return Recovery("the run stops; the same command resumes it", stop, changes_nothing=True)


def withdraw_learner_and_stop(join: MemberJoin, start: Phase, accept: Collection[str] = ()) -> Recovery:
    """Return the recovery while the host has a learner: as long as that is listed, etcd accepts no other one.

    A learner that may be running stays, so that the next run need not copy the data again.

    Args:
        start: The result of :func:`start_learner`.
    """

    def recover(context: RunContext, failure: PhaseFailure) -> None:
        shell, peer = (Shell(host, context.lock.guard(host)) for host in (join.host, context.cluster.host(join.via)))
        try:
            is_down = failure.phase is start or is_learner_down(shell, join.data_dir)
            if is_down and withdraw_learner(shell, peer, context):
                failure.error.state = "it was removed from the member list again; the other members keep running"
        except EtcdFlowsError as error:
            emit("warning", Message("the learner could not be removed: ", error.message), host=join.host.name)
        stop_with_resume_command(join, accept).run(context, failure)

    return Recovery("a learner that does not run is removed again; the same command resumes", recover)
