"""adopt-cluster: take full control of a running etcd that another tool has set up.

Manual equivalent: take a snapshot, copy the unit and the settings, install programs and certificates, and move one
member after the other to the new unit, the leader last. Wait until each is healthy; otherwise, put the copies back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import partial

from flows.declarations.clusters import AdoptCluster
from flows.reports.common import PlannedResult
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, run_with_client
from tasks.cluster.facts import gather_all_facts, gather_certificate_facts, gather_facts
from tasks.cluster.inspect import inspect_members
from tasks.cluster.member_status import publish_member_table, require_healthy_members
from tasks.cluster.metrics import update_prometheus_targets
from tasks.cluster.safety_snapshot import check_safety_snapshot_store, take_safety_snapshot
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import raise_if_errors
from tasks.etcd.config import check_extra_settings
from tasks.etcd.install import resolve_etcd_version, with_installed_version
from tasks.etcd.previous_setup import cluster_with_previous_units
from tasks.hosts.facts import HostFacts
from tasks.members.adoption import find_previous_units, plan_adoption
from tasks.members.bootstrap import ClusterIdentity
from tasks.output.progress import emit
from tasks.pki.authority import load_ca_without_key
from tasks.plans.model import RunContext
from tasks.plans.render import publish_plan


@cluster_flow(AdoptCluster)
def adopt_cluster(cluster: Cluster, options: AdoptCluster) -> PlannedResult:
    spec = cluster
    if not options.plan_only:
        check_confirmation(spec, options.confirm)
    check_safety_snapshot_store(spec, options.accept)
    emit("phase", "check hosts and members")
    spec, facts, silent = gather_facts(spec)
    raise_if_errors([each.or_else(f"remove it from the cluster file, and {_back(spec)}") for each in silent.values()])
    draft = partial(draft_adoption, spec, ClusterIdentity.generate())
    shown = draft(facts)
    publish_plan(shown.plan)
    if options.plan_only:
        return PlannedResult(shown.plan, applied=False)
    spec = cluster_with_previous_units(shown.found.cluster, {})
    if done := apply_change(Change(spec, shown, draft, partial(_apply, accept=options.accept))):
        update_prometheus_targets(spec)
        publish_member_table(spec, require_healthy_members(spec), gather_certificate_facts(spec))
    return PlannedResult(shown.plan, applied=done is not None)


def _back(cluster: Cluster) -> str:
    return f"return to the previous setup: {cluster.command('destroy-cluster', '--plan')}"


@dataclass(frozen=True)
class AdoptionDraft(Draft):
    """The plan of an adoption, and the cluster as it runs now."""

    found: ClusterState = field(kw_only=True)


def draft_adoption(cluster: Cluster, fresh: ClusterIdentity, facts: Mapping[str, HostFacts]) -> AdoptionDraft:
    """Observe the members that another tool still runs, and plan their adoption with the version that they have."""
    units = find_previous_units(cluster, facts)
    running = {**facts, **gather_all_facts(cluster_with_previous_units(cluster, units).with_only_hosts(units))}
    cluster = with_installed_version(resolve_etcd_version(cluster, running), running)
    check_extra_settings(cluster)
    found = inspect_members(cluster_with_previous_units(cluster, units), running)
    pki, plan = plan_adoption(cluster, facts, found, load_ca_without_key(cluster), fresh)
    return AdoptionDraft(plan, pki, found=found)


def _apply(draft: AdoptionDraft, materials: RunContext, accept: Collection[str]) -> AdoptionDraft:
    if draft.found.quorum:  # otherwise, an interrupted run has stopped a member that the quorum needs
        take_safety_snapshot(draft.found, accept, "before the cluster was adopted")
    return run_with_client(draft, materials)
