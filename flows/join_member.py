"""The runbook of add-member and replace-member: a host becomes a voting member with the data of the others.

Manual equivalent: install etcd, stop the broken member, `etcdctl member remove`, `etcdctl member add --learner`, start
etcd with an empty data directory, wait until it has caught up, `etcdctl member promote`, and compare the hashes.

A broken member is removed before the new one is added: otherwise, a failure in between could cost the quorum (etcd's
FAQ). Its data is stored as a snapshot, and stays on the host.
"""

import time
from collections.abc import Collection, Mapping
from dataclasses import replace

from flows.declarations.clusters import AddMember, ReplaceMember
from flows.runtime.approval import name_requesters
from flows.runtime.outdated_file import keep_current_settings, record_file_on_hosts
from flows.runtime.repair import authorize_replacement, record_if_replaced
from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import find_host
from tasks.base.config.shared_settings import name_entry
from tasks.base.findings import Finding
from tasks.base.output.progress import emit
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.facts import warn_unreachable_hosts
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState
from tasks.health.advice.live import check_has_newest_data
from tasks.health.preflight import add_waiver_notes, check_preflight_passed
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.plans.model import Phase, Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.membership import join_phases as phases
from tasks.operations.membership.checks import check_host_reachable
from tasks.operations.membership.host_users import add_host_users
from tasks.operations.membership.join import (
    MemberJoin,
    check_member_network,
    list_join_notes,
    prepare_join,
    run_join_preflight,
)
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
lazy from flows.reports.members import JoinReport
lazy from flows.runtime.apply import apply_plan
lazy from tasks.operations.monitoring.targets import update_targets_and_read_members


def join_member(cluster: Cluster, options: AddMember | ReplaceMember) -> JoinReport:
    """Add or replace a member, or resume an interrupted run that does."""
    flow = options.flow.name
    host = find_host(cluster, options.member)
    approval = authorize_replacement(cluster, options) if isinstance(options, ReplaceMember) else None
    state = inspect_cluster(cluster)
    check_host_reachable(state, host)
    warn_unreachable_hosts(state.host_errors)
    check_has_newest_data(state, options.accept)  # a cluster that serves may be an empty one
    state = replace(state, cluster=with_installed_version(state.cluster, state.facts_of_listed_members))
    state = keep_current_settings(state, host.name)  # an outdated cluster file reverts nothing
    host = state.cluster.host(host.name)
    reachable = state.cluster.with_only_hosts(state.facts)  # settings name all members, but only these are changed
    identity = ClusterIdentity.generate()  # for a cluster of another tool, which has no timeline yet
    recover_ca(reachable, state.facts)  # on a machine that lacks it

    def prepare_from(state: ClusterState) -> MemberJoin | None:
        return prepare_join(flow, state, host, load_ca_without_key(reachable), identity)

    def plan_from(join: MemberJoin | None) -> Plan:
        if join:
            return plan_join(join, options.accept)
        phases.check_api_server_works(state, host)
        note = f"{host.name} is a healthy member with the same data as the others: there is nothing to do"
        return make_plan(flow, cluster.name, [], [note])

    def replan(facts: Mapping[str, HostFacts]) -> Plan:
        return plan_from(prepare_from(refresh_state(state, facts)))

    join = prepare_from(state)
    plan = plan_from(join)
    findings: tuple[Finding, ...] = ()
    if not plan.empty and isinstance(options, AddMember):
        findings = run_join_preflight(reachable, state.facts, options.accept)
    elif not plan.empty:
        check_member_network(reachable, host, state.facts, options.accept)
    plan = add_waiver_notes(plan, findings)
    publish_plan(plan)
    check_preflight_passed(findings)
    check_needs(reachable, plan, state.facts, plan_only=options.plan_only, preflight=findings)
    if options.plan_only or join is None:
        return JoinReport.not_applied(plan, host)

    started, lock = time.monotonic(), cluster_lock(reachable, flow)
    requesters = name_requesters(options.requested_by, approval) or "an unnamed user"
    emit("detail", f"requested by {requesters}: {options.reason or 'no reason given'}")
    outcome = apply_plan(reachable, plan, lock, replan, exact=True, approval=approval)
    record_if_replaced(cluster, options)
    record_file_on_hosts(state, [name_entry("hosts", host.name)])  # the member is where the file has it
    members = update_targets_and_read_members(state.cluster, reachable)
    return JoinReport.from_outcome(plan, join, outcome, members, seconds=time.monotonic() - started)


def plan_join(join: MemberJoin, accept: Collection[str] = ()) -> Plan:
    """Return the phases that are left until the host has a voting member."""
    remove_previous_member = [
        phases.prepare_host(join),
        phases.compare_other_members(join),
        phases.stop_previous_member(join),
        phases.store_previous_data(join, accept),
        *phases.with_quorum_check(join, phases.remove_previous_member(join)),
    ]
    prepare_learner = [*phases.update_addresses_of_peers(join), phases.create_empty_data_dir(join)]
    start = phases.start_learner(join)
    start_as_learner = [*phases.with_quorum_check(join, phases.add_learner(join)), start]
    stop = phases.stop_with_resume_command(join, accept)
    preparation = Stage(
        *join.first_timeline_phases,
        *([phases.compare_other_members(join)] if join.is_learner_running else remove_previous_member),
        phases.clear_corrupt_alarm(join),  # before the copy, which takes minutes: during the alarm, no client can write
        phases.move_leadership_from_diverged_members(join),
        add_host_users(join),
        *([] if join.is_learner_running else prepare_learner),
        title=f"the other members keep {'running' if join.quorum.has_any_corrupt_alarm else 'serving'}",
        on_failure=stop,
    )
    learning = Stage(
        *([] if join.is_learner_running else start_as_learner),
        phases.wait_until_caught_up(join),
        phases.restart_kubernetes(join),
        *phases.with_quorum_check(join, phases.promote_learner(join)),
        title=f"{join.host.name} joins as a learner",
        on_failure=phases.withdraw_learner_and_stop(join, start, accept),
    )
    checks = (phases.compare_all_members(join), phases.verify_member_serves(join))
    voting = Stage(*checks, title=f"{join.host.name} is a voting member", on_failure=stop)
    parts: list[Stage | Phase] = [preparation, learning, voting, phases.verify_kubernetes(join)]
    return make_plan(join.flow, join.state.cluster.name, parts, list_join_notes(join), authority=join.authority)
