"""The checks, phases and notes of destroy-cluster; :mod:`flows.destroy_cluster` has their order.

For an adopted cluster, see :mod:`tasks.operations.adoption.rollback`.
"""

from dataclasses import replace

from tasks.base.config.commands import describe_unregistering
from tasks.base.messages import Command, Message, Options
from tasks.base.output.progress import emit
from tasks.base.overrides import Override
from tasks.data.cluster.hashes import check_members_have_same_data
from tasks.data.cluster.readable_snapshots import plan_opening
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots import Manifest, open_repository
from tasks.errors import EtcdFlowsError, HealthCheckFailed, Refused, raise_if_errors
from tasks.machines.etcd.members import cluster_with_running_settings
from tasks.machines.hosts.adoption_record import previous_setups_by_host
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.host_steps import unmounted_disk_errors
from tasks.machines.install.removal import plan_stop_member, plan_uninstall_member
from tasks.machines.install.unmanaged import member_conflict_errors, unmanaged_etcd_errors
from tasks.machines.pki.removal import removable_pki_files
from tasks.machines.plans.model import Phase, RunContext, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.timelines.host_timelines import get_state_file


def check_all_hosts_respond(state: ClusterState) -> None:
    """Check that all hosts respond, since etcd would stay installed on the others.

    Raises:
        EtcdFlowsError: The errors of the hosts that do not.
    """
    raise_if_errors([error.or_else("remove it from the cluster file") for error in state.host_errors.values()])


def check_can_uninstall(state: ClusterState, *, delete_data: bool) -> None:
    """Check that etcd-flows has installed etcd on all hosts, for this cluster.

    Raises:
        Refused: A host belongs to another cluster or tool; or, with ``delete_data``, a data disk is not mounted.
    """
    cluster, errors = state.cluster, list[EtcdFlowsError]()
    for host in cluster.hosts:
        facts = state.facts[host.name]
        errors += member_conflict_errors(cluster, host, facts) or unmanaged_etcd_errors(host, facts)
    if delete_data:
        for host in cluster.hosts:
            errors += unmounted_disk_errors(host, state.facts[host.name])
    raise_if_errors(errors)


def check_no_unfinished_restore(state: ClusterState) -> None:
    """Check that no member is held: uninstalling it would remove the record of which data is current.

    Raises:
        Refused: A restore is unfinished.
    """
    state_files = {host.name: get_state_file(state.facts[host.name]) for host in state.cluster.hosts}
    if held_names := [name for name, state_file in state_files.items() if state_file and state_file.held]:
        remedy = Command("check-cluster", cluster=state.cluster)
        raise Refused(f"a restore is unfinished on {', '.join(held_names)}", remedy=remedy)


def needs_snapshot_before_destroy(state: ClusterState, *, delete_data: bool) -> bool:
    """Whether to store a safety snapshot before the members are stopped.

    That is done even if the data is kept: a later run that deletes it finds no member to read it from. It is not done
    without a store, or if an earlier run has stopped all members.
    """
    cluster, facts = state.cluster, state.facts
    if not cluster.snapshots.stores:
        return False
    # The run that started an unfinished adoption or return has stored one, and may have stopped too many members since.
    is_resumed = any(setup.state != "adopted" for setup in previous_setups_by_host(cluster, facts).values())
    if is_resumed and not delete_data:
        return False
    return any(plan_stop_member(host, facts[host.name]) and facts[host.name].data_dir.has_wal for host in cluster.hosts)


def open_last_snapshot(state: ClusterState, *, is_stored_now: bool) -> Phase:
    """Plan to open the snapshot that will be all that is left of the data.

    Args:
        is_stored_now: Whether this run stores it. Otherwise it is the newest one, such as that of an earlier run.
    """
    if is_stored_now:
        return plan_opening("open that snapshot", lambda context: [context.outcome.safety_snapshot])
    phase = plan_opening("open the newest snapshot, if there is one", _list_newest_snapshot)
    has_data = any(data_dir.database for facts in state.facts.values() for data_dir in facts.data_dir.all)
    return phase if has_data and state.cluster.snapshots.stores else replace(phase, steps=())


def _list_newest_snapshot(context: RunContext) -> list[str]:
    with open_repository(context.cluster) as repository:
        raise_if_errors(list(repository.failed.values()), "a store that may have the newest snapshot can't be read")
    # A snapshot counts even if it is damaged or not trusted: an older one lacks the last writes.
    snapshot_ids = [entry.id for catalog in repository.catalogs for entry in catalog.entries]
    snapshot_ids += [manifest.id for catalog in repository.catalogs for manifest in catalog.ignored]
    return sorted(filter(None, snapshot_ids))[-1:]


def check_snapshot_has_all_data(state: ClusterState, _manifest: Manifest, _context: RunContext) -> None:
    """Before data is deleted: a snapshot is read from one member, so the others must have the same data.

    Raises:
        HealthCheckFailed: They don't.
    """
    cluster = cluster_with_running_settings(state.cluster, state.facts)
    try:
        check_members_have_same_data(cluster.with_only_hosts(state.serving_members).hosts)
    except HealthCheckFailed as error:
        error.state = "nothing was deleted; the snapshot has the data of only one member"
        waiver = Options("--accept", Override.NO_SAFETY_SNAPSHOT)
        error.remedy = Message(
            error.remedy or "run it again", "; only if the data of the others is not needed: ", waiver
        )
        raise


def stop_members(state: ClusterState) -> Phase:
    """Plan to stop and disable etcd on all hosts."""
    steps = [plan_stop_member(host, state.facts[host.name]) for host in state.cluster.hosts]
    return host_phase("stop-member", "stop the members", steps)


def uninstall_members(state: ClusterState, *, delete_data: bool) -> Phase:
    """Plan to remove programs, settings and certificates from all hosts; with ``delete_data``, also the data."""
    cluster, steps = state.cluster, list[Step | None]()
    for host in cluster.hosts:
        facts = state.facts[host.name]
        pki_files = removable_pki_files(cluster, host, facts)
        steps.append(plan_uninstall_member(cluster, host, facts, pki_files, delete_data=delete_data))
    return host_phase("uninstall-etcd", "remove etcd's files", steps)


def format_data_deletion_note(*, stores_snapshot: bool) -> str:
    """Return the warning of a plan that deletes the data."""
    note = "ALL DATA of this cluster is deleted; only a snapshot can restore it"
    return note if stores_snapshot else f"{note} (no new one is stored first)"


def log_what_remains(state: ClusterState, *, delete_data: bool) -> None:
    """Log what destroy-cluster does not remove: the CA, the system user, and schedules and alerts in Prefect."""
    cluster = state.cluster
    message = f"the CA stays in {cluster.pki.state_dir}"
    if any(get_host_kind(host).get_system_user(cluster) for host in cluster.hosts):
        message += f"; the system user {cluster.etcd.user} stays on the hosts"
    emit("info", message)
    if delete_data or not previous_setups_by_host(cluster, state.facts):
        advice = describe_unregistering(cluster)
        emit("info", Message("if you no longer need this cluster, end its schedules and alerts in Prefect: ", advice))
