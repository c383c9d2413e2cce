"""rotate-ca: replace the certificate authority in three stages while the cluster serves.

Manual equivalent: create a CA, let all members trust both, restart them one at a time, issue all certificates from the
new CA, give clients theirs, let the members trust only the new CA, and restart them again.

Prefect entrypoint: ``flows.rotate_ca.rotate_ca``
In a checkout, also: ``flows/rotate_ca.py:rotate_ca``
"""

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime

from flows.declarations.clusters import RotateCa
from flows.reports.common import PlanModel, PlannedReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.run import current_run
from tasks.data.cluster.facts import raise_host_errors
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState
from tasks.errors import raise_if_errors
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.pki.plan import plan_certificates
from tasks.machines.pki.renewal import decide_cluster_ca
from tasks.machines.pki.rotation_files import (
    CaRotation,
    prepare_rotation_stage,
    read_ca_rotation,
    save_rotation_stage,
    write_local_ca_bundle,
)
from tasks.machines.plans.model import Plan, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.certificates import rotation as ca_rotation
from tasks.operations.certificates.applications import list_application_notes
from tasks.operations.certificates.renewal import publish_certificate_metrics
from tasks.operations.shared_steps.rolling import plan_certificate_rollout

FLOW = RotateCa.flow.name
#: Share of its lifetime below which a certificate of the new CA is issued again; those of the old CA always are.
RENEW_ONLY_IF_NEARLY_EXPIRED = 0.01


@cluster_flow(RotateCa)
def rotate_ca(cluster: Cluster, options: RotateCa) -> PlannedReport:
    stage = options.stage
    whole_state = state = inspect_cluster(cluster)
    hosts_ca = decide_cluster_ca(cluster.with_only_hosts(state.facts), state.facts, None)
    rotation = read_ca_rotation(cluster.pki, hosts_ca.pem_to_import)
    cluster = ca_rotation.select_hosts_for_ca_stage(state, rotation, stage, datetime.now(UTC))
    state = replace(state, cluster=cluster)
    raise_host_errors(
        {host.name: state.host_errors[host.name] for host in cluster.hosts if host.name in state.host_errors}
    )
    raise_if_errors(ca_rotation.ca_stage_order_errors(state, rotation, stage))

    rotation = prepare_rotation_stage(cluster.pki, cluster.name, rotation, stage, datetime.now(UTC))
    plan_rotation = {"trust": plan_trust_stage, "issue": plan_issue_stage, "retire": plan_retire_stage}[stage]
    plan = plan_rotation(state, rotation, datetime.now(UTC))
    plan = plan.with_notes(*list_application_notes(cluster, rotation, stage))
    publish_plan(plan)
    check_needs(cluster, plan, state.facts, plan_only=options.plan_only)
    if options.plan_only:
        return PlannedReport(plan=PlanModel.from_plan(plan), applied=False)

    current_run().changed.add("members")  # the rotation starts with this machine's files, before the lock is taken
    # This machine's files: first the new CA, so that no host trusts one whose key is lost; its ca.crt follows the
    # hosts.
    save_rotation_stage(cluster.pki, rotation, stage)

    def replan(facts: Mapping[str, HostFacts]) -> Plan:
        current_state = refresh_state(whole_state, {**whole_state.facts, **facts})
        return plan_rotation(replace(current_state, cluster=cluster), rotation, datetime.now(UTC))

    outcome = apply_plan(cluster, plan, cluster_lock(cluster, FLOW), replan)
    if stage != "issue":
        write_local_ca_bundle(cluster.pki, rotation, retire=stage == "retire")
    if outcome:
        publish_certificate_metrics(cluster, list(state.facts))
    return PlannedReport(plan=PlanModel.from_plan(plan), applied=outcome is not None)


def plan_trust_stage(state: ClusterState, rotation: CaRotation, now: datetime) -> Plan:
    """Stage 1: add the new CA to the ca.crt of each member, and restart it. The old CA still signs."""
    cluster = state.cluster
    if rotation.next_ca is None:
        return make_plan(FLOW, cluster.name, [], ["the new CA already signs certificates; the next stage is retire"])
    steps = ca_rotation.plan_trust_steps(state, add=(rotation.signer.cert, rotation.next_ca))
    notes = ca_rotation.trust_stage_notes(cluster, rotation)
    if state.quorum is None and ca_rotation.has_expired_ca(rotation, now):
        outage = Message("the CA has expired, so the members serve clients only after ", Options("--stage", "issue"))
        return make_plan(FLOW, cluster.name, [ca_rotation.plan_restarts_in_parallel(steps)], [outage, *notes])
    if state.quorum is None and not rotation.signer.can_issue:  # a renewal or a restore has to wait for the new CA
        return make_plan(FLOW, cluster.name, [ca_rotation.plan_restarts_in_parallel(steps)], notes)
    if state.quorum and not state.quorum.tolerates_failures(len(state.quorum.voters) - len(cluster.hosts) + 1):
        notes.insert(0, "clients can't write while a member restarts: the others are no quorum without it")
    return make_plan(FLOW, cluster.name, ca_rotation.plan_restarts_one_by_one(state, steps), notes)


def plan_issue_stage(state: ClusterState, rotation: CaRotation, now: datetime) -> Plan:
    """Stage 2: give one member after the other certificates from the new CA, without a restart."""
    cluster = state.cluster
    pki = plan_certificates(cluster, state.facts, rotation.signer, now=now, renew_at=RENEW_ONLY_IF_NEARLY_EXPIRED)
    has_quorum, restores_quorum = state.quorum is not None, ca_rotation.has_hosts_for_quorum(state)
    rollout = plan_certificate_rollout(
        cluster, state.facts, pki.steps, has_quorum=has_quorum, restores_quorum=restores_quorum
    )
    notes = [*ca_rotation.issue_stage_notes(cluster), *pki.notes]
    return make_plan(FLOW, cluster.name, rollout, notes, authority=pki.authority)


def plan_retire_stage(state: ClusterState, rotation: CaRotation, now: datetime) -> Plan:
    """Stage 3: remove the old CA from the ca.crt of each member, and restart it."""
    steps = ca_rotation.plan_trust_steps(state, add=(rotation.signer.cert,), drop=rotation.previous_ca)
    restarts = ca_rotation.plan_restarts_one_by_one(state, steps)
    return make_plan(FLOW, state.cluster.name, restarts, ca_rotation.retire_stage_notes(state.cluster))
