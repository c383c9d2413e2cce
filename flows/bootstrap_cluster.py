"""bootstrap-cluster: set up a healthy TLS cluster on bare hosts, or update a cluster to match its file.

Manual equivalent: download the release, create the CA and the certificates, write env file and unit on every host,
start the members, wait until they are healthy, check that etcdctl works, and create the clients' users.

Prefect entrypoint: ``flows.bootstrap_cluster.bootstrap_cluster``
In a checkout, also: ``flows/bootstrap_cluster.py:bootstrap_cluster``
"""

from collections.abc import Collection, Mapping
from contextlib import nullcontext
from dataclasses import replace

from flows.declarations.clusters import BootstrapCluster
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from flows.runtime.outdated_file import (
    keep_current_settings,
    record_before_changes,
    record_file_on_hosts,
)
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.run import task
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.outdated_file import warn_if_outdated
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.api_server import plan_api_repair
from tasks.errors import raise_if_errors
from tasks.health.preflight import add_waiver_notes, check_preflight_passed
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.pki.authority import CertificateAuthority, load_ca_without_key
from tasks.machines.plans.model import Phase, Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.bootstrap import checks, phases
from tasks.operations.bootstrap.changes import diff_against_cluster_file
from tasks.operations.control_plane.phases import replace_lost_nodes
from tasks.operations.control_plane.prepare import check_endpoint_can_be_set, is_control_plane_lost
from tasks.operations.control_plane.record import find_unfinished_nodes
from tasks.operations.restore.hooks import pending_hook_names, plan_due_hooks, plan_post_verification_hooks
from tasks.operations.restore.previous_data import plan_rest_of_interrupted_restore
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tasks.operations.shared_steps.start import start_members, wait_for_members
from tasks.operations.shared_steps.users import NO_USER_CHANGES, UserPlan, inspect_users, plan_user_changes
lazy from flows.bootstrap_control_plane import bootstrap_control_plane
lazy from flows.bootstrap_from_snapshot import bootstrap_from_snapshot, build_snapshot_request
lazy from flows.reports.bootstrap import BootstrapReport, report_bootstrap, report_bootstrap_plan
lazy from flows.reports.restore import RestoreReport
lazy from flows.runtime.apply import apply_plan
lazy from tasks.operations.restore.repetition import is_created_from_snapshot

FLOW = BootstrapCluster.flow.name


@cluster_flow(BootstrapCluster)
def bootstrap_cluster(cluster: Cluster, options: BootstrapCluster) -> BootstrapReport | RestoreReport:
    snapshot = build_snapshot_request(cluster, options)  # None without --from-snapshot

    state = inspect_cluster(cluster)
    file_version = state.cluster.release.version
    # Members keep their version: only upgrade-cluster changes it.
    state = replace(state, cluster=with_installed_version(state.cluster, state.facts))
    if snapshot:
        state = keep_current_settings(state)

    if snapshot and is_control_plane_lost(state):
        checks.check_all_hosts_reachable(state, options.accept)
        return bootstrap_control_plane(state, snapshot.owner, snapshot.request, options)
    check_endpoint_can_be_set(state, options.api_endpoint)
    checks.check_bootstrap_can_help(state)
    if not snapshot and checks.can_only_start_members(state, has_due_hooks=bool(plan_due_hooks(state).steps)):
        is_confirmed = options.confirm == cluster.name
        return only_start_stopped_members(state if is_confirmed else keep_current_settings(state), options)

    checks.check_all_hosts_reachable(state, options.accept)
    if not snapshot:
        checks.check_no_backups_ignored(state, options.accept)
    elif not is_created_from_snapshot(state, snapshot.owner, snapshot.request):
        return bootstrap_from_snapshot(state, snapshot, options)
    if not options.clone:  # a clone gets a CA of its own
        recover_ca(state.cluster, state.facts, options.store, snapshot.owner if snapshot else None)
    return apply_cluster_file(state, file_version, options)


def apply_cluster_file(state: ClusterState, file_version: str, options: BootstrapCluster) -> BootstrapReport:
    """Set up or update all hosts, and etcd's users. ``file_version`` is etcd's version in the cluster file."""
    identity = ClusterIdentity.generate()  # used only if the cluster is new
    nodes_to_restart = checks.find_control_planes_to_restart(state)
    is_outdated_restore = bool(options.from_snapshot and state.cluster.file_status.outdated)
    users = NO_USER_CHANGES if options.from_snapshot else inspect_users(state)  # a restore has decided on them

    @task("compute-plan")
    def compute_plan(facts: Mapping[str, HostFacts]) -> Plan:
        current_state = refresh_state(state, facts)  # another member may be the leader by now
        with checks.checking_live_state(current_state):
            authority = load_ca_without_key(state.cluster)
            current_plan = plan_bootstrap(current_state, authority, identity, options.accept, nodes_to_restart, users)
        return current_plan if is_outdated_restore else confirm_risks(current_state, current_plan, options, users)

    plan = compute_plan(state.facts)
    is_confirmed = options.confirm == state.cluster.name
    if not is_confirmed and not is_outdated_restore:
        warn_if_outdated(state.cluster)
    checks.check_file_has_all_voters(state, plan)
    findings = checks.run_preflight_for_plan(state, plan, options.accept)
    plan = checks.note_kept_version(add_waiver_notes(plan, findings), state, file_version, plan_only=options.plan_only)
    publish_plan(plan)
    check_needs(state.cluster, plan, state.facts, plan_only=options.plan_only, preflight=findings)
    if options.plan_only:
        return report_bootstrap_plan(plan, findings)
    check_preflight_passed(findings)

    confirmed_sections, lock = [""] if is_confirmed else [], cluster_lock(state.cluster, FLOW)
    record = nullcontext if options.from_snapshot else record_before_changes(state, confirmed_sections)
    # Locks the hosts, plans again, and runs the phases.
    with checks.advising_if_members_fail(state):
        outcome = apply_plan(state.cluster, plan, lock, compute_plan, while_applying=record)
    if not options.from_snapshot:
        record_file_on_hosts(state, confirmed_sections)
    return report_bootstrap(state, plan, findings, outcome)


def plan_bootstrap(
    state: ClusterState,
    authority: CertificateAuthority | None,
    identity: ClusterIdentity,
    accept: Collection[str] = (),
    nodes_to_restart: Collection[str] = (),
    users: UserPlan = NO_USER_CHANGES,
) -> Plan:
    """The phases of a bootstrap, in order. Those that have nothing to do are left out.

    Args:
        nodes_to_restart: With kubeadm, the hosts whose API server does not work, or whose certificates were renewed.
        users: How etcd's users differ from the cluster file's ``clients``.

    Raises:
        Refused: A host has foreign data or a changed identity, or the cluster needs more than a bootstrap.
    """
    checks.check_metrics_are_safe(state)
    changes = diff_against_cluster_file(state, authority, identity)
    parts: list[Phase | Stage] = [
        phases.install_and_configure(changes),
        *phases.update_addresses(changes),
        *changes.data_dir_assignment,
        start_members(changes.starts),
        wait_for_members(state.cluster, changes.wait_before_restarts),
        *phases.rolling_restart(changes),  # one at a time, the leader last; one that fails gets its settings back
        wait_for_members(state.cluster, changes.wait_after_restarts),
        plan_user_changes(state, users),  # with `clients`: users and roles, then authentication
        phases.remove_unused_data(state),
        *phases.reclaim_space_if_full(state, accept),
        # A restore has left them.
        plan_post_verification_hooks(state.cluster, pending_hook_names(state.facts, state.cluster)),
        *plan_api_repair(state.cluster, state.facts, nodes_to_restart),
        *replace_lost_nodes(find_unfinished_nodes(state)),  # a restore of the control plane has left them
        *plan_rest_of_interrupted_restore(state, accept),  # store the previous data, back up
    ]
    return make_plan(FLOW, state.cluster.name, parts, [*users.notes, *changes.notes], changes.certificates.authority)


def confirm_risks(
    state: ClusterState, plan: Plan, options: BootstrapCluster, users: UserPlan = NO_USER_CHANGES
) -> Plan:
    """Return the plan with a note on each of its risks: the cluster file is outdated, or it locks clients out.

    Raises:
        Refused: It has one, and is to be applied without a confirmation.
    """
    risks = checks.list_risks(state, plan, users, is_confirmed=options.confirm == state.cluster.name)
    if options.plan_only:
        confirm = Options("--confirm", state.cluster.name)
        return plan.with_notes(*(Message(risk.message, "; that needs ", confirm) for risk in risks))
    if not options.confirm:
        raise_if_errors(risks)
    elif risks:
        check_confirmation(state.cluster, options.confirm)
    return plan.with_notes(*(risk.message for risk in risks))


def only_start_stopped_members(state: ClusterState, options: BootstrapCluster) -> BootstrapReport:
    """Start the members that have current data, although other hosts need more: this may restore the quorum.

    Clients that an interrupted restore has stopped are then started, too.

    Raises:
        Refused: The members were started, and the other hosts still need more; the error says what.
    """

    def compute_plan(state: ClusterState) -> Plan:
        return phases.plan_start_stopped_members(state, then=[plan_due_hooks(state)])

    plan = compute_plan(state)
    publish_plan(plan)
    check_needs(state.cluster, plan, state.facts, plan_only=options.plan_only)
    if options.plan_only:
        return report_bootstrap_plan(plan, ())
    reachable = state.cluster.with_only_hosts(state.facts)
    lock = cluster_lock(reachable, FLOW)
    with checks.advising_if_members_fail(state):
        outcome = apply_plan(reachable, plan, lock, lambda facts: compute_plan(refresh_state(state, facts)))
    checks.check_no_work_remains(state, plan)
    return report_bootstrap(state, plan, (), outcome)
