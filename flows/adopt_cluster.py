"""adopt-cluster: take full control of a running etcd that another tool has set up.

Manual equivalent: take a snapshot, copy the unit and the settings, install programs and certificates, and move one
member after the other to the new unit, the leader last. Wait until each is healthy; otherwise, put the copies back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import partial

from flows.declarations.clusters import AdoptCluster
from flows.restoring.inputs import refuse_without_store, safety_snapshot
from flows.steps.approval import demand_confirmation
from flows.steps.cluster_flow import cluster_flow
from flows.steps.members import look_around, publish_members, watch_members
from flows.steps.metrics import update_targets
from flows.steps.observe import look, observe_all, observe_certificates
from flows.steps.prepare import known_authority, load, refuse_settings
from flows.steps.reporting import publish_plan
from flows.steps.results import PlannedResult
from flows.steps.runner import Change, Draft, apply_change, run_with_client
from tasks.config.cluster import Cluster
from tasks.errors import refuse
from tasks.etcd.install import keep_version, settle_version
from tasks.etcd.previous import with_previous
from tasks.hosts.facts import HostFacts
from tasks.members.adoption import plan_adoption, previous_units
from tasks.members.bootstrap import Fresh
from tasks.members.situation import Situation
from tasks.plan import Materials
from tasks.reporting.progress import emit


@cluster_flow(AdoptCluster)
def adopt_cluster(cluster: str, options: AdoptCluster) -> PlannedResult:
    spec = load(cluster, options)
    if not options.plan_only:
        demand_confirmation(spec, options.confirm)
    refuse_without_store(spec, options.accept)
    emit("phase", "check hosts and members")
    spec, facts, silent = look(spec)
    refuse([each.or_else(f"remove it from the cluster file, and {_back(spec)}") for each in silent.values()])
    draft = partial(draft_adoption, spec, Fresh.choose())
    shown = draft(facts)
    publish_plan(shown.plan)
    if options.plan_only:
        return PlannedResult(shown.plan, applied=False)
    spec = with_previous(shown.found.cluster, {})
    if done := apply_change(Change(spec, shown, draft, partial(_apply, accept=options.accept))):
        update_targets(spec)
        publish_members(spec, watch_members(spec), observe_certificates(spec))
    return PlannedResult(shown.plan, applied=done is not None)


def _back(cluster: Cluster) -> str:
    return f"return to the previous setup: {cluster.command('destroy-cluster', '--plan')}"


@dataclass(frozen=True)
class AdoptionDraft(Draft):
    """The plan of an adoption, and the cluster as it runs now."""

    found: Situation = field(kw_only=True)


def draft_adoption(cluster: Cluster, fresh: Fresh, facts: Mapping[str, HostFacts]) -> AdoptionDraft:
    """Observe the members that another tool still runs, and plan their adoption with the version that they have."""
    units = previous_units(cluster, facts)
    running = {**facts, **observe_all(with_previous(cluster, units).only(units))}
    cluster = keep_version(settle_version(cluster, running), running)
    refuse_settings(cluster)
    found = look_around(with_previous(cluster, units), running)
    pki, plan = plan_adoption(cluster, facts, found, known_authority(cluster), fresh)
    return AdoptionDraft(plan, pki, found=found)


def _apply(draft: AdoptionDraft, materials: Materials, accept: Collection[str]) -> AdoptionDraft:
    if draft.found.seen:  # otherwise, an interrupted run has stopped a member that the quorum needs
        safety_snapshot(draft.found, accept, "before the cluster was adopted")
    return run_with_client(draft, materials)
