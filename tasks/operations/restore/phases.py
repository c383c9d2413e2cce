"""The phases of a restore. Each function is pure: it returns a phase, which runs when the executor gets to it.

Their order is in :func:`flows.disaster_restore.plan_restore`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size, plural
from tasks.data.copies import Replacement
from tasks.data.kubernetes.api_server import plan_api_check
from tasks.data.snapshots import Repository, take_snapshot
from tasks.errors import EtcdFlowsError
from tasks.machines.install.actions import StartMember
from tasks.machines.install.binaries import plan_install_etcd, plan_version_switch
from tasks.machines.install.data_dirs import (
    HELD_MEMBER_KILL_SECONDS,
    IDLE_MEMBER_KILL_SECONDS,
    WriteStateFile,
    build_state_file,
    plan_stop_and_hold,
)
from tasks.machines.install.host_steps import plan_readiness_check, plan_system_user, plan_write_config
from tasks.machines.install.liveness import plan_liveness_check
from tasks.machines.plans.model import Phase, RunContext, Step
from tasks.machines.plans.phases import ClusterPhase, HostPhase, host_phase
from tasks.operations.restore.hooks import list_waiting_hooks, plan_before_stop_hooks, plan_post_verification_hooks
from tasks.operations.restore.model import Milestone, Restore
from tasks.operations.restore.nearby_data import find_nearby_data
from tasks.operations.restore.previous_data import (
    check_previous_data_can_be_stored,
    find_kept_source_dir,
    list_data_dirs_to_note,
    list_data_dirs_to_store,
    list_members_without_files,
    list_running_members_to_store,
    plan_note,
    plan_previous_data_storage,
    store_members_without_files,
    store_source,
)
from tasks.operations.restore.raft_index import choose_first_index
from tasks.operations.restore.unpack import PushSnapshot, UnpackSnapshot
from tasks.operations.restore.verification import (
    CompareRevision,
    ExpectedMemberData,
    run_trial_start,
    verify_restored_cluster,
)


def verify_storage(restore: Restore) -> Phase:
    """If members run with data that is to be stored, make sure that this will work, before they are stopped."""
    step = Step("", "check-storage", "write a small object to a store, and check the disk space of this machine")
    steps = (step,) if restore.request.choice.is_explicit and list_running_members_to_store(restore) else ()
    check = partial(check_previous_data_can_be_stored, restore)
    return ClusterPhase("check-storage", "check that the previous data can be stored", steps, check, needs="store")


def store_data_to_restore(restore: Restore) -> Phase:
    """If a member's data is restored, and is not in a directory that its host keeps, store it as a snapshot."""
    return _plan_source_storage(restore, is_due=find_kept_source_dir(restore) is None)


def store_data_that_was_restored(restore: Restore) -> Phase:
    """If the restored data is still in its member's previous directory, store it now that clients don't wait for it."""
    return _plan_source_storage(restore, is_due=find_kept_source_dir(restore) is not None)


def _plan_source_storage(restore: Restore, *, is_due: bool) -> Phase:
    source = restore.data.source
    step = Step("", "store-source", f"write the data of {source.name} to all stores, as a snapshot")
    steps = (step,) if is_due and source.name.kind == "directory" and restore.cluster.snapshots.stores else ()
    return ClusterPhase(
        "store-source",
        f"store the data of {source.original.host or source.name}",
        steps,
        partial(store_source, restore),
    )


def store_data_without_files(restore: Restore) -> Phase:
    """Take a snapshot of each member that would lose its data when it is stopped."""
    reason = "its open files were deleted or replaced"
    names = sorted(copy.host for copy in list_members_without_files(restore))
    steps = tuple(Step(name, "safety-snapshot", "write a snapshot to all stores", why=reason) for name in names)
    store = partial(store_members_without_files, restore)
    return ClusterPhase("safety-snapshot", "store the members' current data", steps, store, needs="store")


def install_and_configure(restore: Restore) -> Phase:
    """Give the hosts what they lack, as a bootstrap does: system user, etcd, certificates and settings."""
    cluster, steps = restore.cluster, list[Step | None]()
    for host in cluster.hosts:
        facts = restore.state.facts[host.name]
        install = plan_install_etcd(cluster, host, facts, replaces_data=True)
        steps.append(plan_system_user(cluster, host, facts))
        steps.append(install if isinstance(install, Step) else None)
        steps += [step for step in restore.certificates.steps if step.host == host.name]
        if not plan_version_switch(cluster, host, facts):  # otherwise, the settings come with the version
            steps.append(plan_write_config(cluster, host, facts, replaces_data=True))
    return host_phase("install-etcd", "prepare the hosts", steps)


def record_current_timeline(restore: Restore) -> list[Phase]:
    """If another tool has created the cluster, record its data as a timeline, so that members can return to it."""
    return restore.first_timeline.phases


def copy_and_unpack(restore: Restore, meanwhile: Phase | None = None) -> Phase:
    """Copy the snapshot to the first hosts, and create a new data directory from it, next to the one in use.

    All hosts get their note about the previous data now, since the commit replaces that on each of them.
    """
    steps, directories = list[Step | None](), list_data_dirs_to_note(restore)
    for host in restore.start_order:
        if host in restore.first_hosts:
            steps += _copy_steps(restore, host)
        steps.append(plan_note(restore.state, host, directories))
    name = f"copy the data to {'a majority of the' if restore.later_hosts else 'all'} hosts"
    return replace(host_phase("copy-data", name, steps, role="copy-data"), meanwhile=meanwhile)


def copy_to_later_hosts(restore: Restore, hosts: Iterable[Host]) -> Phase:
    """Like :func:`copy_and_unpack`, for hosts that clients have not waited for."""
    steps = (step for host in hosts for step in _copy_steps(restore, host))
    name = "copy the data to the other hosts"
    return host_phase("copy-data", name, steps, milestone=Milestone.ALL_COPIED, role="copy-data")


def _copy_steps(restore: Restore, host: Host) -> Iterator[Step]:
    data = restore.data
    # The new directory is named after the time of the run, so a plan can't name it.
    summary = f"copy {data.source.name} ({format_size(data.file.digest.bytes)}) to {host.paths.data_dir}"
    if nearby := find_nearby_data(restore, host):
        summary += f", {nearby.origin}"
    yield Step(host.name, "push", summary, PushSnapshot(data, nearby, restore.head_starts.get(host.name)))
    summary, why = "unpack it into a new directory there", ""
    if data.revision_bump:
        summary += f", revisions raised by {data.revision_bump}"
        why = "clients must never see the same revision with different data"
    if choose_first_index(restore):
        summary += ", raft log started above the previous one"
        why = "; ".join(filter(None, [why, "clients with a password must be told to log in again"]))
    yield Step(host.name, "unpack", summary, UnpackSnapshot(restore), why=why)


def trial_start(restore: Restore) -> Phase:
    """Start a temporary etcd on the data, on this machine, so that damaged data is found before the outage."""
    step = Step("", "trial-start", "start a temporary etcd on the data, on this machine")
    return ClusterPhase(
        "trial-start", "verify that etcd starts on the data", (step,), partial(run_trial_start, restore)
    )


def run_hooks_before_stop(restore: Restore) -> Phase:
    """Run the cluster file's hooks that stop clients."""
    return replace(plan_before_stop_hooks(restore.cluster), milestone=Milestone.CLIENTS_STOPPED)


def stop_and_hold_all_members(restore: Restore) -> Phase:
    """Stop all members in parallel. A hold keeps each from being started on its previous data, even by a reboot."""
    kill_after, steps = _choose_kill_delay(restore), list[Step]()
    for host in restore.start_order:
        facts, previous = restore.state.facts[host.name], restore.previous_state_files.get(host.name)
        if held := restore.held_state_files.get(host.name):
            steps.append(plan_stop_and_hold(host, facts, previous, held, kill_after=kill_after))
    return host_phase("stop-member", "stop all members", steps, milestone=Milestone.STOPPED)


def _choose_kill_delay(restore: Restore) -> float | None:
    if not restore.may_accept_writes:
        return IDLE_MEMBER_KILL_SECONDS
    # Unless the data was named, each database is compared with it next, and has to have the last writes for that.
    return HELD_MEMBER_KILL_SECONDS if restore.request.choice.is_explicit else None


def verify_no_newer_data(restore: Restore) -> Phase:
    """If the newest data is to be restored, make sure that no member has accepted writes until it was stopped."""
    source, steps = restore.data.source, list[Step]()
    hosts = () if restore.request.choice.is_explicit else restore.start_order
    unread_members = {copy.host for copy in restore.loss.unread if copy.reason in ("damaged", "no-database")}
    for host in hosts:
        member, facts = restore.state.member(host.name), restore.state.facts[host.name]
        # One that its service manager keeps starting may come up at any time, for example once its host is repaired.
        may_recover = facts.service.active != "inactive" and not member.held and host.name not in unread_members
        timeline = member.etcd or (member.runs if may_recover and facts.data_dir.has_wal else 0)
        if timeline and timeline == source.timeline:
            compare = CompareRevision(f"{facts.data_dir.path}/member/snap/db", source.revision, bool(member.etcd))
            steps.append(Step(host.name, "compare", "compare its newest revision with the restored data", compare))
    return host_phase("check-revision", "check that no member has newer data", steps)


def switch_versions(restore: Restore, hosts: Iterable[Host]) -> Phase:
    """Make the cluster's version of etcd the current one on hosts that have another, and write its settings.

    That follows the last rollback, which would start it on the previous data. It precedes the first switch of data,
    after which bootstrap-cluster may switch the other members.
    """
    steps = list[Step | None]()
    for host in hosts:
        facts = restore.state.facts[host.name]
        if switch := plan_version_switch(restore.cluster, host, facts):
            steps += [plan_write_config(restore.cluster, host, facts, replaces_data=True), switch]
    name = f"switch to etcd {restore.cluster.release.version}"
    return host_phase("switch-version", name, steps, role="switch-version")


def switch_and_start_member(restore: Restore, host: Host) -> Phase:
    """Point one member to the restored data, start it, and wait for it.

    Until a majority is started there is no quorum, so those members only have to stay up.
    """
    position = restore.start_order.index(host) + 1
    if position >= restore.data.majority:
        check, milestone = (
            plan_readiness_check(restore.state.cluster, host, allow_nospace=False),
            Milestone.WRITABLE.value,
        )
    else:
        check, milestone = plan_liveness_check(restore.state.cluster, host), ""
    steps = (plan_switch(restore, host), Step(host.name, "start", "start etcd", StartMember(restart=False)), check)
    name = f"start {host.name} ({position} of {len(restore.start_order)})"
    return HostPhase("start-member", name, steps, milestone=milestone)


def plan_switch(restore: Restore, host: Host) -> Step:
    """The step that points a held member to the restored data, which also lifts its hold."""
    facts, previous = restore.state.facts[host.name], restore.previous_state_files.get(host.name)
    held = restore.held_state_files.get(host.name)
    expected_content = held.to_bytes().decode() if held else facts.state
    state_file = build_state_file(host, facts, restore.data.timeline.for_member(host.name))
    summary = "point etcd to the new directory"
    if facts.data_dir.kind == "etcd":
        summary += f"; {previous.data_dir if previous else facts.data_dir.path} is kept"
    return Step(host.name, "switch", summary, WriteStateFile(state_file, expected_content))


def verify_restored_data(restore: Restore, hosts: Iterable[Host]) -> Phase:
    """Read and write through each of these members, and compare their hashes and their numbers of keys."""
    data, members = restore.data, tuple(hosts)
    expected = ExpectedMemberData(data.first_revision, data.keys)
    summary = f"read and write; equal hashes; revision {data.first_revision}, {plural(data.keys, 'key')}; no alarms"
    # The revision is not part of what is approved: it rises with each write to the cluster that is replaced.
    steps = tuple(Step(host.name, "verify", summary) for host in members)
    verify = partial(verify_restored_cluster, members, data.timeline, expected)
    return ClusterPhase("verify-data", "verify the restored data", steps, verify, milestone=Milestone.VERIFIED)


def verify_later_hosts(restore: Restore) -> Phase:
    """Like :func:`verify_restored_data`, for the members that were started last, and one that is verified already."""
    hosts = (restore.first_hosts[0], *restore.later_hosts) if restore.later_hosts else ()
    return replace(verify_restored_data(restore, hosts), name="verify the other members")


def run_hooks_after_verification(restore: Restore) -> Phase:
    """Run the hooks that start clients, except those that wait for a later host. If one fails, the others still run."""
    phase = plan_post_verification_hooks(
        restore.cluster, waiting=list_waiting_hooks(restore.cluster, restore.later_hosts)
    )
    return replace(phase, milestone=Milestone.CLIENTS_STARTED)


def run_waiting_hooks(restore: Restore) -> Phase:
    """Run the hooks that may need the member of a later host, such as the API server on its node."""
    phase = plan_post_verification_hooks(restore.cluster, list_waiting_hooks(restore.cluster, restore.later_hosts))
    return replace(phase, name="run the remaining hooks")


def verify_kubernetes(restore: Restore) -> Phase:
    """With kubeadm, wait until each API server is ready and can read a Secret."""
    return replace(plan_api_check(restore.cluster, restore.state.facts), milestone=Milestone.API_CHECKED)


def store_previous_data(restore: Restore) -> Phase:
    """Store the members' previous data from their directories, while clients have the restored data."""
    data, request = restore.data, restore.request
    replacement = Replacement(
        data.timeline_number,
        data.source.in_timeline,
        restore.loss,
        database=None if data.compacted else data.file,
        read_dirs=data.source.others.read_dirs,
    )
    return plan_previous_data_storage(restore.state, list_data_dirs_to_store(restore), replacement, request.accept)


def back_up_restored_data(restore: Restore) -> Phase:
    """Take a backup, if there is a store: the newest one may be of the data that was replaced."""

    def back_up(context: RunContext) -> None:
        _upload_backlog(context.cluster)
        take_snapshot(context.cluster, restore.data.timeline, "manual", "after a restore", context.lock)

    step = Step("", "back-up", "upload any changes that wait on this machine; write a snapshot to all stores")
    steps = (step,) if restore.cluster.snapshots.stores else ()
    return ClusterPhase("back-up", "back up the restored data", steps, back_up)


def _upload_backlog(cluster: Cluster) -> None:
    """Let other machines find the states that were named. After a minute, continuous-backup does the rest."""
    errors: Iterable[EtcdFlowsError]
    with Repository.connect(cluster) as repository:
        try:
            errors = repository.upload_backlog(seconds=60).values()
        except EtcdFlowsError as error:
            errors = [error]
    for failure in errors:
        emit("warning", Message("changes still wait on this machine: ", failure.message))
