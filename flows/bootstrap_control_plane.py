"""``bootstrap-cluster --from-snapshot`` for kubeadm: restore a lost control plane on new hosts.

Manual equivalent: copy the CAs, ``sa.key`` and the EncryptionConfiguration to each host, let kubeadm issue the node's
certificates, restore etcd, start the static pods, and replace the lost nodes in the cluster's data. No API server
starts before etcd has that data: the kubelets of surviving workers would see an empty cluster, and delete their pods.
"""

from collections.abc import Mapping

from flows.declarations.clusters import BootstrapCluster
from flows.reports.restore import RestoreReport, report_creation_plan, report_restore
from flows.runtime.apply import apply_plan
from tasks.base.config.cluster import Cluster
from tasks.base.local.scratch import local_scratch_directory
from tasks.data.cluster.inspect import refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.executor import stop_with_state
from tasks.machines.plans.model import Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.control_plane import phases as nodes
from tasks.operations.control_plane.prepare import (
    LostControlPlane,
    check_control_plane_request,
    check_hosts_can_become_nodes,
    fetch_lost_control_plane,
)
from tasks.operations.restore import phases
from tasks.operations.restore.checks import check_hosts_can_restore
from tasks.operations.restore.model import Restore, RestoreRequest
from tasks.operations.restore.notes import restore_notes
from tasks.operations.restore.prepare import fetch_source_of, prepare_restore, refresh_restore
from tasks.operations.restore.summary import summarize_restore

FLOW = BootstrapCluster.flow.name


def bootstrap_control_plane(
    state: ClusterState, owner: Cluster, request: RestoreRequest, options: BootstrapCluster
) -> RestoreReport:
    """Restore the control plane on hosts that have kubeadm and a container runtime, but are not nodes.

    Args:
        owner: The cluster in whose stores the snapshot is.

    Raises:
        Refused: A check of the snapshot or a host has failed.
        SnapshotError: The stored keys can't decrypt the snapshot.
    """
    cluster = state.cluster
    check_control_plane_request(request, options.api_endpoint)
    with local_scratch_directory() as scratch:
        source = fetch_source_of(owner, request, scratch)
        control_plane = fetch_lost_control_plane(owner, cluster, source, request.choice.store, options.api_endpoint)
        check_hosts_can_become_nodes(cluster, control_plane)
        state = refresh_state(state, control_plane.add_manifests(cluster, state.facts))
        restore = prepare_restore(state, source, request, scratch)
        plan = plan_control_plane_restore(restore, control_plane)
        publish_plan(plan)
        check_needs(restore.cluster, plan, state.facts, plan_only=options.plan_only)
        if options.plan_only:
            return report_creation_plan(restore, plan, options)

        def plan_again(facts: Mapping[str, HostFacts]) -> Plan:
            check_hosts_can_become_nodes(cluster, control_plane)
            current_restore = refresh_restore(restore, control_plane.add_manifests(cluster, facts))
            return plan_control_plane_restore(current_restore, control_plane)

        outcome = apply_plan(restore.cluster, plan, cluster_lock(restore.cluster, FLOW), plan_again, exact=True)
    return report_restore(restore, outcome, control_plane.record.endpoint)


def plan_control_plane_restore(restore: Restore, control_plane: LostControlPlane) -> Plan:
    """The phases, in order. Raises ``Refused`` if a host can't get the data."""
    check_hosts_can_restore(restore)
    cluster = restore.cluster
    stages = [
        Stage(
            nodes.set_up_nodes(cluster, control_plane),
            phases.install_and_configure(restore),
            phases.copy_and_unpack(restore, meanwhile=phases.trial_start(restore)),
            on_failure=stop_with_state("no member and no API server was started"),
        ),
        Stage(
            *(phases.switch_and_start_member(restore, host) for host in restore.start_order),
            phases.verify_restored_data(restore, restore.start_order),
            nodes.start_kubernetes(restore),
            phases.verify_kubernetes(restore),
            *nodes.replace_lost_nodes({host.name: control_plane.record for host in cluster.hosts}),
            on_failure=stop_with_state("the restored data may be in use; the same command resumes the restore"),
        ),
    ]
    notes = (*control_plane.notes, *restore_notes(restore))
    return make_plan(FLOW, cluster.name, stages, notes, summary=summarize_restore(restore))
