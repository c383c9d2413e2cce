"""``bootstrap-cluster --from-snapshot``: create a cluster with the data of a snapshot, on hosts without data.

It has the phases of a restore, except those for members that already exist. A *clone* is a separate cluster: it gets
its own identity, and its revisions are not raised, since no client knows them.
"""

from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from flows.declarations.clusters import BootstrapCluster
from flows.reports.restore import RestoreReport, report_creation_plan, report_restore
from flows.runtime.apply import apply_plan
from flows.runtime.load import load_cluster_parameter
from flows.runtime.requester import name_requester
from tasks.base.config.cluster import Cluster
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Message, Options, list_options
from tasks.base.overrides import Override
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import SnapshotChoice
from tasks.errors import InputError
from tasks.health.preflight import add_waiver_notes, check_preflight_passed, list_blocking_checks
from tasks.machines.plans.executor import stop_with_state
from tasks.machines.plans.model import Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.bootstrap.checks import run_preflight_for_plan
from tasks.operations.monitoring.targets import update_prometheus_targets
from tasks.operations.restore import phases
from tasks.operations.restore.checks import check_clone_is_separate, check_hosts_can_restore, check_store_configured
from tasks.operations.restore.model import Restore, RestoreRequest
from tasks.operations.restore.notes import restore_notes
from tasks.operations.restore.prepare import fetch_source_of, prepare_restore, refresh_restore
from tasks.operations.restore.recovery import finish_with_majority
from tasks.operations.restore.summary import summarize_restore

FLOW = BootstrapCluster.flow.name


class SnapshotRequest(NamedTuple):
    """The snapshot for a new cluster, and the cluster in whose stores it is."""

    owner: Cluster
    request: RestoreRequest


def bootstrap_from_snapshot(
    state: ClusterState, snapshot_request: SnapshotRequest, options: BootstrapCluster
) -> RestoreReport:
    """Create the cluster on hosts that have no data.

    Raises:
        Refused: A check of the snapshot or a host has failed.
    """
    owner, request = snapshot_request
    with local_scratch_directory() as scratch:
        source = fetch_source_of(owner, request, scratch)
        if request.clone:  # it gets a CA of its own
            check_clone_is_separate(state.cluster, owner, source)
        else:
            recover_ca(state.cluster, state.facts, request.choice.store, owner)
        restore = prepare_restore(state, source, request, scratch)
        plan = plan_bootstrap_from_snapshot(restore)
        findings = run_preflight_for_plan(state, plan, options.accept)
        plan = add_waiver_notes(plan, findings)
        publish_plan(plan)
        check_preflight_passed(findings)
        check_needs(restore.cluster, plan, state.facts, plan_only=options.plan_only, preflight=findings)
        if options.plan_only:
            return report_creation_plan(restore, plan, options)

        outcome = apply_plan(
            restore.cluster,
            plan,
            cluster_lock(restore.cluster, FLOW),
            lambda facts: plan_bootstrap_from_snapshot(refresh_restore(restore, facts)),
            exact=True,
        )
    update_prometheus_targets(restore.cluster)
    return report_restore(restore, outcome)


def plan_bootstrap_from_snapshot(restore: Restore) -> Plan:
    """The phases, in order. Raises ``Refused`` if a host can't get the data."""
    check_hosts_can_restore(restore)
    stages = [
        Stage(
            phases.install_and_configure(restore),
            phases.copy_and_unpack(restore, meanwhile=phases.trial_start(restore)),
            on_failure=stop_with_state("no member was started"),
        ),
        Stage(
            phases.switch_versions(restore, restore.start_order),
            *(phases.switch_and_start_member(restore, host) for host in restore.start_order),
            phases.verify_restored_data(restore, restore.start_order),
            on_failure=finish_with_majority(restore),
        ),
    ]
    notes, summary = restore_notes(restore), summarize_restore(restore)
    return make_plan(FLOW, restore.cluster.name, stages, notes, restore.certificates.authority, summary)


def build_snapshot_request(cluster: Cluster, options: BootstrapCluster) -> SnapshotRequest | None:
    """Check the options that concern a snapshot, before any host is contacted; None without ``--from-snapshot``.

    Raises:
        InputError: One of them is given without ``--from-snapshot``, or the store is not in the cluster file.
    """
    name = options.from_snapshot
    if not name:
        # Without a snapshot, the safety snapshot is still taken before a full database is compacted.
        overrides = {*options.accept} - {Override.NO_SAFETY_SNAPSHOT, Override.EMPTY_CLUSTER, *list_blocking_checks()}
        if options.from_cluster or options.store or options.trust_signers or options.clone or overrides:
            raise InputError(
                Message(
                    list_options("--from-cluster", "--store", "--trust-signer", "--clone"),
                    " and ",
                    Options("--accept"),
                    f" (except {Override.NO_SAFETY_SNAPSHOT}, {Override.EMPTY_CLUSTER} and preflight checks) require ",
                    Options("--from-snapshot"),
                ),
                remedy=Message("add ", Options("--from-snapshot", "latest"), ", or omit these options"),
            )
        return None
    choice = SnapshotChoice(snapshot=name, store=options.store, option="--from-snapshot")
    if "/" in name or (name != "latest" and Path(name).is_file()):
        choice = replace(choice, snapshot="", file=name)
    owner = load_cluster_parameter(options.from_cluster).cluster if options.from_cluster else cluster
    check_store_configured(owner, choice)
    accept = (*options.accept, Override.OTHER_CLUSTER, Override.NO_BUMP) if options.clone else options.accept
    request = RestoreRequest(choice, accept, requested_by=name_requester(""), creates_cluster=True, clone=options.clone)
    return SnapshotRequest(owner, request)
