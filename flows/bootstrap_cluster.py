"""bootstrap-cluster: set up a healthy TLS cluster on bare hosts, or update a cluster to match its file.

Manual equivalent: download the release, create the CA and the certificates, write env file and unit on every host,
start the members, wait until they are healthy, and check that etcdctl works.

Prefect entrypoint: ``flows.bootstrap_cluster.bootstrap_cluster``
In a checkout, also: ``flows/bootstrap_cluster.py:bootstrap_cluster``
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from flows.bootstrap_control_plane import bootstrap_control_plane
from flows.bootstrap_from_snapshot import bootstrap_from_snapshot, build_snapshot_request
from flows.declarations.clusters import BootstrapCluster
from flows.reports.bootstrap import BootstrapReport, report_bootstrap, report_bootstrap_plan
from flows.reports.restore import RestoreReport
from flows.runtime.apply import apply_plan
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.run import task
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState
from tasks.data.kubernetes.api_server import find_failing_api_servers, plan_api_repair
from tasks.data.kubernetes.certificates import find_outdated_control_planes
from tasks.errors import Refused
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.pki.authority import CertificateAuthority, load_ca_without_key
from tasks.machines.plans.model import Phase, Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.machines.preflight.run import add_waiver_notes, check_preflight_passed
from tasks.operations.bootstrap import checks, phases
from tasks.operations.bootstrap.changes import diff_against_cluster_file
from tasks.operations.control_plane.phases import replace_lost_nodes
from tasks.operations.control_plane.prepare import check_endpoint_can_be_set, is_control_plane_lost
from tasks.operations.control_plane.record import find_unfinished_nodes
from tasks.operations.restore.hooks import pending_hook_names, plan_post_verification_hooks
from tasks.operations.restore.previous_data import plan_rest_of_interrupted_restore
from tasks.operations.restore.repetition import is_created_from_snapshot
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tasks.operations.shared_steps.start import start_members, wait_for_members

FLOW = BootstrapCluster.flow.name


@cluster_flow(BootstrapCluster)
def bootstrap_cluster(cluster: Cluster, options: BootstrapCluster) -> BootstrapReport | RestoreReport:
    snapshot_request = build_snapshot_request(cluster, options)

    state = inspect_cluster(cluster)
    file_version = state.cluster.release.version
    # Members keep their version: only upgrade-cluster changes it.
    state = replace(state, cluster=with_installed_version(state.cluster, state.facts))
    if snapshot_request and is_control_plane_lost(state):
        checks.check_all_hosts_reachable(state, options.accept)
        owner, request = snapshot_request
        return bootstrap_control_plane(state, owner, request, options)
    check_endpoint_can_be_set(state, options.api_endpoint)
    checks.check_bootstrap_can_help(state)
    if snapshot_request:
        checks.check_all_hosts_reachable(state, options.accept)
        if not is_created_from_snapshot(state, snapshot_request.owner, snapshot_request.request):
            return bootstrap_from_snapshot(state, snapshot_request, options)
    elif checks.can_only_start_members(state):
        return only_start_stopped_members(state, options)
    else:
        checks.check_all_hosts_reachable(state, options.accept)
        checks.check_no_backups_ignored(state, options.accept)
    if not options.clone:  # a clone gets a CA of its own
        recover_ca(state.cluster, state.facts, options.store, snapshot_request.owner if snapshot_request else None)

    identity = ClusterIdentity.generate()
    failing_api_servers = find_failing_api_servers(state.cluster, state.facts, state.serving_members)
    nodes_to_restart = sorted({*failing_api_servers, *find_outdated_control_planes(state.cluster, state.facts)})

    @task("compute-plan")
    def compute_plan(facts: Mapping[str, HostFacts]) -> Plan:
        current_state = refresh_state(state, facts)  # another member may be the leader by now
        with checks.checking_live_state(current_state):
            authority = load_ca_without_key(cluster)
            current_plan = plan_bootstrap(current_state, authority, identity, options.accept, nodes_to_restart)
        return confirm_reverted_settings(current_state, current_plan, options)

    plan = compute_plan(state.facts)
    checks.check_file_has_all_voters(state, plan)
    findings = checks.run_preflight_for_plan(state, plan, options.accept)
    plan = checks.note_kept_version(add_waiver_notes(plan, findings), state, file_version, plan_only=options.plan_only)
    publish_plan(plan)
    check_needs(state.cluster, plan, state.facts, plan_only=options.plan_only, preflight=findings)
    if options.plan_only:
        return report_bootstrap_plan(plan, findings)
    check_preflight_passed(findings)

    with checks.advising_if_members_fail(state):
        outcome = apply_plan(state.cluster, plan, cluster_lock(state.cluster, FLOW), compute_plan)
    return report_bootstrap(state, plan, findings, outcome)


def plan_bootstrap(
    state: ClusterState,
    authority: CertificateAuthority | None,
    identity: ClusterIdentity,
    accept: Collection[str] = (),
    nodes_to_restart: Collection[str] = (),
) -> Plan:
    """The phases of a bootstrap, in order. Those that have nothing to do are left out.

    Args:
        nodes_to_restart: With kubeadm, the hosts whose API server does not work, or whose certificates were renewed.

    Raises:
        Refused: A host has foreign data or a changed identity, or the cluster needs more than a bootstrap.
    """
    changes = diff_against_cluster_file(state, authority, identity)
    parts: list[Phase | Stage] = [
        phases.install_and_configure(changes),
        *phases.update_addresses(changes),
        *changes.data_dir_assignment,
        start_members(changes.starts),
        wait_for_members(state.cluster, changes.wait_before_restarts),
        *phases.rolling_restart(changes),  # one at a time, the leader last; one that fails gets its settings back
        wait_for_members(state.cluster, changes.wait_after_restarts),
        phases.remove_unused_data(state),
        *phases.reclaim_space_if_full(state, accept),
        # A restore has left them.
        plan_post_verification_hooks(state.cluster, pending_hook_names(state.facts, state.cluster)),
        *plan_api_repair(state.cluster, state.facts, nodes_to_restart),
        *replace_lost_nodes(find_unfinished_nodes(state)),  # a restore of the control plane has left them
        *plan_rest_of_interrupted_restore(state, accept),  # store the previous data, back up
    ]
    return make_plan(FLOW, state.cluster.name, parts, changes.notes, changes.certificates.authority)


def confirm_reverted_settings(state: ClusterState, plan: Plan, options: BootstrapCluster) -> Plan:
    """Return the plan, with a note if it undoes a change of the settings, as an outdated cluster file does.

    Raises:
        Refused: It does, and is to be applied without a confirmation.
    """
    reverted = checks.describe_reverted_settings(state, plan)
    if not reverted:
        return plan
    confirm = Options("--confirm", state.cluster.name)
    if options.plan_only:
        return plan.with_notes(Message(f"{reverted}; that needs ", confirm))
    if not options.confirm:
        remedy = Message("get the current cluster file; or, to go back to these settings, run again with ", confirm)
        raise Refused(reverted, remedy=remedy)
    check_confirmation(state.cluster, options.confirm)
    return plan.with_notes(reverted)


def only_start_stopped_members(state: ClusterState, options: BootstrapCluster) -> BootstrapReport:
    """Start the members that have current data, although other hosts need more: this may restore the quorum.

    Raises:
        Refused: The members were started, and the other hosts still need more; the error says what.
    """

    def compute_plan(current_state: ClusterState) -> Plan:
        return confirm_reverted_settings(current_state, phases.plan_start_stopped_members(current_state), options)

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
