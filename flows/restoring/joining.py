"""Adding and replacing a member: both make a host a voting member with the data of the others."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import Annotated

from flows.declarations.clusters import AddMember, ReplaceMember
from flows.restoring.data_dirs import DataDirs
from flows.restoring.source import scratch_of
from flows.steps.approval import demand_confirmation
from flows.steps.members import (
    advise_now,
    answering,
    differs,
    look_around,
    publish_members,
    refuse_running_elsewhere,
    run_or_compare,
)
from flows.steps.metrics import update_targets
from flows.steps.observe import look, observe_all, on_all, skip
from flows.steps.preflight import blocked_peers, preflight, refuse_errors, show, with_waivers
from flows.steps.prepare import known_authority
from flows.steps.reporting import publish_plan
from flows.steps.results import MemberJson, PlannedJson, PlannedResult
from flows.steps.runner import Change, Draft, apply_change, cluster_lock, one_for_all
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, GateFailed, Refused, refuse
from tasks.etcd import bootstrap
from tasks.etcd.install import keep_version, plan_install
from tasks.etcd.members import MemberStatus, all_as_running
from tasks.findings import Finding
from tasks.hosts.facts import HostFacts
from tasks.members.bootstrap import Fresh, adopt, timeline_now
from tasks.members.membership import ChangesMembership
from tasks.members.plan import StoreData, is_joining, plan_joining, tolerance
from tasks.members.refusals import change_refusals, find_host, host_refusals, quorum_refusals, unreachable
from tasks.members.situation import Situation
from tasks.pki.plan import PkiPlan, issues_peer, plan_pki
from tasks.plan import Materials, Phase, Step, make_plan
from tasks.preflight.checks import check_waivers
from tasks.preflight.network import check_network
from tasks.preflight.probe import ProbeQuery
from tasks.preflight.tasks import probe_host
from tasks.reporting import tables
from tasks.reporting.human import plural
from tasks.reporting.outputs import From
from tasks.reporting.plans import TimelineJson
from tasks.reporting.progress import emit
from tasks.reporting.tables import Table, table
from tasks.timelines import rules


def join(spec: Cluster, options: AddMember | ReplaceMember) -> JoinResult:
    """Make a host a voting member with the data of the others, or resume an interrupted run that does."""
    host = find_host(spec, options.member)
    waived = check_waivers(options.waive) if isinstance(options, AddMember) else ()
    if not options.plan_only:
        demand_confirmation(spec, options.confirm)
    emit("phase", "check hosts and members")
    spec, facts, errors = look(spec)
    if host.name in errors:
        raise unreachable(host, errors[host.name])
    skip(errors)
    spec = keep_version(spec, facts)
    living = spec.only(facts)  # settings name all members of the cluster file, but only reachable hosts are changed
    draft = partial(draw_up, spec, host, flow=options.flow.name, errors=errors, fresh=Fresh.choose())
    shown = draft(facts)
    findings: tuple[Finding, ...] = ()
    if not shown.plan.empty:
        if isinstance(options, AddMember):
            findings = preflight(living, facts, {}, waived)
            show(living, findings)
        else:
            _refuse_wrong_network(living, host, facts, options.accept)
    plan = with_waivers(shown.plan, findings)
    publish_plan(plan)
    if options.plan_only or shown.plan.empty:
        return JoinResult(plan, applied=False, member=host.name)
    refuse_errors(findings, {})
    began, accept = time.monotonic(), getattr(options, "accept", ())
    apply = partial(_apply, spec, host, accept=accept)
    took = apply_change(Change(living, shown, draft, apply, lock=cluster_lock(living, plan.flow), exact=True)) or []
    update_targets(spec)
    now = observe_all(living)
    members = tuple(answering(living, now).values())
    shown_members = publish_members(living, members, now)
    return JoinResult(plan, True, host.name, tuple(took), time.monotonic() - began, members, shown_members)


def _refuse_wrong_network(living: Cluster, host: Host, facts: Mapping[str, HostFacts], accept: Collection[str]) -> None:
    """Refuse if the new member could not listen on its addresses or reach the others, before the old one is stopped."""
    mine = facts[host.name]
    query = replace(ProbeQuery.of(living, host, mine), measure=False)
    probes = on_all([host], lambda _: probe_host.submit(query), "checking the host's addresses")
    wrong = [finding for finding in check_network(host, mine, probes[host.name]) if finding.level == "error"]
    refuse([Refused(found.text, host=host.name, remedy=found.remedy) for found in wrong])
    if "blocked-peers" not in accept:
        serving = {name for name, status in answering(living, facts).items() if status.leader_id != "0"}
        refuse(blocked_peers(living.only({host.name, *serving}), facts, host.name))


def _apply(
    spec: Cluster, host: Host, draft: JoinDraft, materials: Materials, accept: Collection[str]
) -> list[tuple[str, float]]:
    """Apply the plan; returns name and seconds of each phase."""
    took = []
    try:
        for phase in draft.plan.phases:
            began = time.monotonic()
            if any(isinstance(step.action, ChangesMembership) for step in phase.steps):
                materials.lock.check()
                _demand_quorum(materials.cluster, host)
            if any(isinstance(step.action, StoreData) for step in phase.steps):
                with one_for_all(phase, materials):
                    store_data(draft.found, phase, accept)
            else:
                run_or_compare(phase, materials)
            took.append((phase.name, time.monotonic() - began))
    except EtcdFlowsError as error:
        error.state = error.state or "the other members are running; the previous data is unchanged"
        error.command = spec.change_member(draft.plan.flow, host.name)
        raise
    return took


def store_data(found: Situation, phase: Phase, accept: Collection[str]) -> None:
    """Store the data of directories as snapshots, before their members are rebuilt or they are removed.

    Raises:
        Refused: That failed, and was not accepted (``no-safety-snapshot``).
    """
    cluster = found.cluster
    for step in phase.steps:
        if not isinstance(step.action, StoreData):
            continue
        where = f"{step.host}:{step.action.path}"
        try:
            with scratch_of(cluster) as scratch:
                reader = DataDirs(cluster, found.facts, scratch, f"data that is no longer in use, from {where}")
                stored = reader.store(reader.read(cluster.host(step.host), step.action.path))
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
    others = cluster.only({host.name for host in cluster.hosts} - {member.name})
    _, facts, _ = look(others)
    seen = look_around(others, facts).seen
    if seen is None or len(seen.others(member)) < seen.quorum:
        raise GateFailed(
            f"the other members have no quorum without {member.name} at this moment, so no member is removed or added",
            state=f"etcd on {member.name} may be stopped",
            remedy="repair the other members (check-cluster), then run this again to resume",
        )


@dataclass(frozen=True)
class JoinDraft(Draft):
    """The plan for a joining member."""

    found: Situation = field(kw_only=True)


def draw_up(
    spec: Cluster,
    host: Host,
    facts: Mapping[str, HostFacts],
    flow: str,
    errors: Mapping[str, EtcdFlowsError],
    fresh: Fresh,
) -> JoinDraft:
    """Plan how the host joins the cluster; one that etcd-flows did not create is adopted first, without a restart."""
    found = look_around(spec, facts, errors)
    seen, member = found.seen, found.member(host.name)
    others = {name: one for name, one in found.obstacles.items() if name == host.name}
    if seen is None or others or found.unmounted.get(host.name):
        raise advise_now(replace(found, obstacles=others or found.obstacles)).refusal()
    refuse_running_elsewhere(found, [host.name])
    mine, entry, current = facts[host.name], seen.entry(host), found.current
    if rules.serves(member, current) and not member.unsaved and host.name in seen.healthy and not seen.refuses_writes:
        living = all_as_running(spec.only(facts), facts)
        if not differs(living.host(host.name), [living.host(name) for name in seen.others(host)]):
            note = f"{host.name} is a healthy member with the same data as the others: there is nothing to do"
            return JoinDraft(make_plan(flow, spec.name, (), [note]), found=found)
    if flow == "add-member" and entry is not None and not entry.learner:
        remedy = f"rebuild it: {spec.change_member('replace-member', host.name)}"
        raise Refused(f"{host.name} is already a member, but it is not healthy", host=host.name, remedy=remedy)
    joining = is_joining(mine, entry, current)
    refuse([*change_refusals(spec, host, seen), *quorum_refusals(spec, host, seen)])
    refuse(() if joining else host_refusals(spec, host, mine, seen))
    living = spec.only(facts)
    pki = plan_pki(living, facts, known_authority(living), now=datetime.now(UTC))
    # For this host, and peer certificates that it would not accept.
    pki = replace(pki, steps=tuple(step for step in pki.steps if step.host == host.name or issues_peer(step)))
    prepare = tuple(_prepare(spec, host, mine, pki))
    timeline = timeline_now(found, fresh)
    plan = plan_joining(flow, found, host, timeline, fresh.number, prepare, _notes(found, host, joining=joining))
    adopted, states = adopt(found, timeline, leave=host.name)
    refuse(bootstrap.refusals(spec.only(states), facts))
    return JoinDraft(make_plan(flow, spec.name, [*adopted, *plan.phases], plan.notes), pki, found=found)


def _prepare(cluster: Cluster, host: Host, facts: HostFacts, pki: PkiPlan) -> Iterator[Step]:
    """The steps that bootstrap-cluster would run on the host: user, programs, certificates, settings."""
    account = bootstrap.plan_account(cluster, host, facts)
    install = plan_install(cluster, host, facts, replaces_data=True)
    if isinstance(install, Refused):
        raise install
    yield from (step for step in (account, install, *pki.steps, bootstrap.plan_config(cluster, host, facts)) if step)


def _notes(found: Situation, host: Host, *, joining: bool) -> list[str]:
    seen, facts = found.seen, found.facts[host.name]
    assert seen is not None  # noqa: S101 - see draw_up
    entry, voters = seen.entry(host), len(seen.voters)
    notes = [f"the others ({', '.join(seen.others(host))}) keep serving; {host.name} copies their data"]
    if entry in seen.voters and not joining:
        notes.append(f"until it is promoted, {(voters - 1) // 2 + 1} of {plural(voters - 1, 'member')} must stay up")
    elif entry is None:
        notes.append(tolerance(voters, voters + 1))
    if facts.data_dir.log and not joining:
        notes.append(f"its data in {facts.data_dir.path} is kept")
        if any(step.host.name == host.name for step in rules.sequence(found.now, rules.start)[0]):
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
        took = table(("phase", "seconds"), [(name, f"{seconds:.1f}") for name, seconds in self.phases])
        head = f"{self.plan.cluster}: {self.member} is a full member now, after {self.seconds:.1f} s"
        return "\n".join([head, "", tables.as_text(self.table), "", tables.as_text(took)])
