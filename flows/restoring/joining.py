"""Adding and replacing a member: both make a host a voting member with the data of the others."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import Annotated

from flows.declarations.clusters import AddMember, ReplaceMember
from flows.reports.common import MemberJson, PlannedJson, PlannedResult
from flows.runtime.approval import check_confirmation
from flows.steps.runner import Change, Draft, apply_change, one_for_all
from tasks.cluster.data_dir_reader import DataDirReader, restore_scratch_dir
from tasks.cluster.facts import gather_all_facts, gather_facts, warn_unreachable_hosts
from tasks.cluster.hashes import has_member_diverged
from tasks.cluster.inspect import advise_from_live_state, check_not_running_elsewhere, inspect_members
from tasks.cluster.locking import cluster_lock
from tasks.cluster.member_status import get_member_statuses, publish_member_table
from tasks.cluster.metrics import update_prometheus_targets
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, HealthCheckFailed, Refused, raise_if_errors
from tasks.etcd import bootstrap
from tasks.etcd.install import plan_install_etcd, with_installed_version
from tasks.etcd.members import MemberStatus, cluster_with_running_settings
from tasks.findings import Finding
from tasks.hosts.facts import HostFacts
from tasks.members.bootstrap import ClusterIdentity, current_or_adopted_timeline, plan_first_timeline
from tasks.members.checks import (
    find_host,
    host_unreachable_error,
    joining_host_errors,
    membership_change_errors,
    quorum_loss_errors,
)
from tasks.members.membership import MembershipChange
from tasks.members.plan import StoreDataDirAsSnapshot, format_fault_tolerance, is_joining_as_learner, plan_member_join
from tasks.output import tables
from tasks.output.outputs import From
from tasks.output.progress import emit
from tasks.output.tables import Table, make_table
from tasks.output.units import plural
from tasks.pki.authority import load_ca_without_key
from tasks.pki.plan import PkiPlan, is_issuing_peer_cert, plan_certificates
from tasks.plans.executor import run_phase
from tasks.plans.model import Phase, RunContext, Step, make_plan
from tasks.plans.render import TimelineJson, publish_plan
from tasks.preflight.checks import validate_waiver_names
from tasks.preflight.network import port_and_address_findings
from tasks.preflight.probe import ProbeQuery
from tasks.preflight.run import (
    add_waiver_notes,
    blocked_peer_errors,
    check_no_host_errors,
    log_preflight_findings,
    run_preflight_checks,
)
from tasks.preflight.tasks import probe_host
from tasks.ssh.parallel import run_task_on_hosts
from tasks.timelines import rules


def join_member(spec: Cluster, options: AddMember | ReplaceMember) -> JoinResult:
    """Make a host a voting member with the data of the others, or resume an interrupted run that does."""
    host = find_host(spec, options.member)
    waived = validate_waiver_names(options.waive) if isinstance(options, AddMember) else ()
    if not options.plan_only:
        check_confirmation(spec, options.confirm)
    emit("phase", "check hosts and members")
    spec, facts, errors = gather_facts(spec)
    if host.name in errors:
        raise host_unreachable_error(host, errors[host.name])
    warn_unreachable_hosts(errors)
    spec = with_installed_version(spec, facts)
    living = spec.with_only_hosts(
        facts
    )  # settings name all members of the cluster file, but only reachable hosts are changed
    draft = partial(
        draft_member_join, spec, host, flow=options.flow.name, errors=errors, fresh=ClusterIdentity.generate()
    )
    shown = draft(facts)
    findings: tuple[Finding, ...] = ()
    if not shown.plan.empty:
        if isinstance(options, AddMember):
            findings = run_preflight_checks(living, facts, {}, waived)
            log_preflight_findings(living, findings)
        else:
            _refuse_wrong_network(living, host, facts, options.accept)
    plan = add_waiver_notes(shown.plan, findings)
    publish_plan(plan)
    if options.plan_only or shown.plan.empty:
        return JoinResult(plan, applied=False, member=host.name)
    check_no_host_errors(findings, {})
    began, accept = time.monotonic(), getattr(options, "accept", ())
    apply = partial(_apply, spec, host, accept=accept)
    took = apply_change(Change(living, shown, draft, apply, lock=cluster_lock(living, plan.flow), exact=True)) or []
    update_prometheus_targets(spec)
    now = gather_all_facts(living)
    members = tuple(get_member_statuses(living, now).values())
    shown_members = publish_member_table(living, members, now)
    return JoinResult(plan, True, host.name, tuple(took), time.monotonic() - began, members, shown_members)


def _refuse_wrong_network(living: Cluster, host: Host, facts: Mapping[str, HostFacts], accept: Collection[str]) -> None:
    """Refuse if the new member could not listen on its addresses or reach the others, before the old one is stopped."""
    mine = facts[host.name]
    query = replace(ProbeQuery.for_host(living, host, mine), measure_fsync=False)
    probes = run_task_on_hosts([host], lambda _: probe_host.submit(query), "checking the host's addresses")
    wrong = [
        finding for finding in port_and_address_findings(host, mine, probes[host.name]) if finding.level == "error"
    ]
    raise_if_errors([Refused(found.text, host=host.name, remedy=found.remedy) for found in wrong])
    if "blocked-peers" not in accept:
        serving = {name for name, status in get_member_statuses(living, facts).items() if status.leader_id != "0"}
        raise_if_errors(blocked_peer_errors(living.with_only_hosts({host.name, *serving}), facts, host.name))


def _apply(
    spec: Cluster, host: Host, draft: JoinDraft, materials: RunContext, accept: Collection[str]
) -> list[tuple[str, float]]:
    """Apply the plan; returns name and seconds of each phase."""
    took = []
    try:
        for phase in draft.plan.phases:
            began = time.monotonic()
            if any(isinstance(step.action, MembershipChange) for step in phase.steps):
                materials.lock.check_held()
                _demand_quorum(materials.cluster, host)
            if any(isinstance(step.action, StoreDataDirAsSnapshot) for step in phase.steps):
                with one_for_all(phase, materials):
                    store_data_dirs_as_snapshots(draft.found, phase, accept)
            else:
                run_phase(phase, materials)
            took.append((phase.name, time.monotonic() - began))
    except EtcdFlowsError as error:
        error.state = error.state or "the other members are running; the previous data is unchanged"
        error.command = spec.member_change_command(draft.plan.flow, host.name)
        raise
    return took


def store_data_dirs_as_snapshots(found: ClusterState, phase: Phase, accept: Collection[str]) -> None:
    """Store the data of directories as snapshots, before their members are rebuilt or they are removed.

    Raises:
        Refused: That failed, and was not accepted (``no-safety-snapshot``).
    """
    cluster = found.cluster
    for step in phase.steps:
        if not isinstance(step.action, StoreDataDirAsSnapshot):
            continue
        where = f"{step.host}:{step.action.path}"
        try:
            with restore_scratch_dir(cluster) as scratch:
                reader = DataDirReader(cluster, found.facts, scratch, f"data that is no longer in use, from {where}")
                stored = reader.store_as_snapshot(reader.copy_and_inspect(cluster.host(step.host), step.action.path))
            compare = cluster.command("restore-keys", "--from", stored, "--prefix", "")
            emit("info", f"{where} is stored as snapshot {stored}; to see what only it has: {compare}")
        except EtcdFlowsError as error:
            if "no-safety-snapshot" not in accept:
                raise Refused(
                    f"{where} could not be stored as a snapshot: {error.message}",
                    state="no data was removed or replaced",
                    remedy=f"{error.remedy or 'run it again'}; only if that data is not needed: --accept "
                    "no-safety-snapshot",
                ) from error
            emit("warning", f"{where} is not stored (--accept no-safety-snapshot): {error.message}")


def _demand_quorum(cluster: Cluster, member: Host) -> None:
    """Make sure, right before a change, that the others have a quorum without the member."""
    others = cluster.with_only_hosts({host.name for host in cluster.hosts} - {member.name})
    _, facts, _ = gather_facts(others)
    seen = inspect_members(others, facts).quorum
    if seen is None or len(seen.other_healthy_members(member)) < seen.majority:
        raise HealthCheckFailed(
            f"the other members have no quorum without {member.name} at this moment, so no member is removed or added",
            state=f"etcd on {member.name} may be stopped",
            remedy="repair the other members (check-cluster), then run this again to resume",
        )


@dataclass(frozen=True)
class JoinDraft(Draft):
    """The plan for a joining member."""

    found: ClusterState = field(kw_only=True)


def draft_member_join(
    spec: Cluster,
    host: Host,
    facts: Mapping[str, HostFacts],
    flow: str,
    errors: Mapping[str, EtcdFlowsError],
    fresh: ClusterIdentity,
) -> JoinDraft:
    """Plan how the host joins the cluster; one that etcd-flows did not create is adopted first, without a restart."""
    found = inspect_members(spec, facts, errors)
    seen, member = found.quorum, found.member(host.name)
    others = {name: one for name, one in found.blocking_errors.items() if name == host.name}
    if seen is None or others or found.unmounted.get(host.name):
        raise advise_from_live_state(replace(found, blocking_errors=others or found.blocking_errors)).to_error()
    check_not_running_elsewhere(found, [host.name])
    mine, entry, current = facts[host.name], seen.membership_of(host), found.current_timeline_number
    if (
        rules.is_serving_timeline(member, current)
        and not member.unsaved
        and host.name in seen.healthy
        and not seen.has_any_corrupt_alarm
    ):
        living = cluster_with_running_settings(spec.with_only_hosts(facts), facts)
        if not has_member_diverged(
            living.host(host.name), [living.host(name) for name in seen.other_healthy_members(host)]
        ):
            note = f"{host.name} is a healthy member with the same data as the others: there is nothing to do"
            return JoinDraft(make_plan(flow, spec.name, (), [note]), found=found)
    if flow == "add-member" and entry is not None and not entry.learner:
        remedy = f"rebuild it: {spec.member_change_command('replace-member', host.name)}"
        raise Refused(f"{host.name} is already a member, but it is not healthy", host=host.name, remedy=remedy)
    joining = is_joining_as_learner(mine, entry, current)
    raise_if_errors([*membership_change_errors(spec, host, seen), *quorum_loss_errors(spec, host, seen)])
    raise_if_errors(() if joining else joining_host_errors(spec, host, mine, seen))
    living = spec.with_only_hosts(facts)
    pki = plan_certificates(living, facts, load_ca_without_key(living), now=datetime.now(UTC))
    # For this host, and peer certificates that it would not accept.
    pki = replace(pki, steps=tuple(step for step in pki.steps if step.host == host.name or is_issuing_peer_cert(step)))
    prepare = tuple(_prepare(spec, host, mine, pki))
    timeline = current_or_adopted_timeline(found, fresh)
    plan = plan_member_join(flow, found, host, timeline, fresh.number, prepare, _notes(found, host, joining=joining))
    adopted, states = plan_first_timeline(found, timeline, leave=host.name)
    raise_if_errors(bootstrap.bootstrap_errors(spec.with_only_hosts(states), facts))
    return JoinDraft(make_plan(flow, spec.name, [*adopted, *plan.phases], plan.notes), pki, found=found)


def _prepare(cluster: Cluster, host: Host, facts: HostFacts, pki: PkiPlan) -> Iterator[Step]:
    """The steps that bootstrap-cluster would run on the host: user, programs, certificates, settings."""
    account = bootstrap.plan_system_user(cluster, host, facts)
    install = plan_install_etcd(cluster, host, facts, replaces_data=True)
    if isinstance(install, Refused):
        raise install
    yield from (
        step for step in (account, install, *pki.steps, bootstrap.plan_write_config(cluster, host, facts)) if step
    )


def _notes(found: ClusterState, host: Host, *, joining: bool) -> list[str]:
    seen, facts = found.quorum, found.facts[host.name]
    assert seen is not None  # noqa: S101 - see draw_up
    entry, voters = seen.membership_of(host), len(seen.voters)
    notes = [f"the others ({', '.join(seen.other_healthy_members(host))}) keep serving; {host.name} copies their data"]
    if entry in seen.voters and not joining:
        notes.append(f"until it is promoted, {(voters - 1) // 2 + 1} of {plural(voters - 1, 'member')} must stay up")
    elif entry is None:
        notes.append(format_fault_tolerance(voters, voters + 1))
    if facts.data_dir.has_wal and not joining:
        notes.append(f"its data in {facts.data_dir.path} is kept")
        if any(step.host.name == host.name for step in rules.sequence(found.observed, rules.next_start_step)[0]):
            notes.append("its data is current: if it is intact, bootstrap-cluster starts it, without a replacement")
    return notes


class JoinJson(PlannedJson):
    """Output of add-member and replace-member."""

    member: str
    members: list[MemberJson]
    timeline: Annotated[list[TimelineJson], From("phases")]


@dataclass(frozen=True)
class JoinResult(PlannedResult):
    """Result of add-member and replace-member; ``seconds`` includes the time for the lock."""

    shape = JoinJson
    member: str = ""
    phases: tuple[tuple[str, float], ...] = ()
    seconds: float = 0.0
    members: tuple[MemberStatus, ...] = ()
    table: Table | None = None

    def as_text(self) -> str:
        """Human-readable text."""
        if not self.applied or self.table is None:
            return self.summary()
        took = make_table(("phase", "seconds"), [(name, f"{seconds:.1f}") for name, seconds in self.phases])
        head = f"{self.plan.cluster}: {self.member} is a full member now, after {self.seconds:.1f} s"
        return "\n".join([head, "", tables.format_text_table(self.table), "", tables.format_text_table(took)])
