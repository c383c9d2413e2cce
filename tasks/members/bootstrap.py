"""What bootstrap-cluster observes and plans. Pure: facts in, plan out.

Order of a plan: prepare all hosts in parallel; start stopped members in parallel; wait until they are ready (the gate).
Running members whose settings changed follow one at a time, each with its gate: unhealthy ones first, then followers,
the leader last. If a change makes a healthy member unhealthy, its previous settings are restored before the run stops.

No Prefect: the command line observes the hosts before Prefect is imported.
"""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tasks.config.cluster import Cluster, Host
from tasks.errors import Refused, refuse
from tasks.etcd import bootstrap, foreign, install
from tasks.etcd.data import PrepareEmpty, RecordTimeline, RemoveOldDirs, WriteState, state_for
from tasks.etcd.install import as_installed, installed_version, plan_install
from tasks.etcd.members import MemberStatus
from tasks.etcd.removal import StopMember
from tasks.etcd.service import stay_gate
from tasks.etcd.versions import traits
from tasks.hosts.facts import HostFacts
from tasks.hosts.observe import FactQuery
from tasks.members.advice import advise
from tasks.members.cluster_state import ClusterState
from tasks.members.membership import LEAD, MoveLeadership
from tasks.members.plan import address_step
from tasks.members.rolling import (
    interruption_notes,
    left_drained,
    unlisted_refusals,
    upgrade_refusals,
    with_neighbours,
)
from tasks.members.situation import UNMANAGED, Situation
from tasks.members.space import is_full, plan_space, quota_refusals
from tasks.pki import judge
from tasks.pki.authority import Authority
from tasks.pki.plan import PkiPlan, plan_pki
from tasks.plan import Phase, Plan, Step, make_plan
from tasks.timelines import rules
from tasks.timelines.hosts import known_numbers, state_of, timeline_of
from tasks.timelines.record import Source, StateFile, Timeline, data_dir, new_number, new_timeline, started


@dataclass(frozen=True)
class Fresh:
    """Values for a new cluster, chosen once per run.

    Args:
        number: Time of the run, as a number like those of timelines.
    """

    number: int
    uuid: str
    token: str

    @classmethod
    def choose(cls) -> Fresh:
        """Values that no other run has."""
        return cls(int(f"{datetime.now(UTC):%Y%m%d%H%M%S}"), str(uuid.uuid4()), secrets.token_hex(8))


def plan_bootstrap(found: Situation, authority: Authority | None, fresh: Fresh) -> tuple[PkiPlan, Plan]:
    """The whole plan, from the cluster file and the facts of all hosts; nothing is read or changed.

    Raises:
        Refused: Foreign data, a changed identity, or something that needs more than starting members.
    """
    cluster, facts, seen, statuses = found.cluster, found.facts, found.seen, found.statuses
    installs = {
        host.name: plan_install(as_installed(cluster, host, facts[host.name]), host, facts[host.name])
        for host in cluster.hosts
        if not cluster.keeps_setup
    }
    refuse(bootstrap.refusals(cluster, facts))
    refuse(
        (
            *(found for found in installs.values() if isinstance(found, Refused)),
            *foreign.other_clusters(statuses),
            *quota_refusals(cluster, facts, statuses),
        )
    )
    data, then = plan_data(found, fresh)
    if found.current and rules.advise(then) != "healthy":
        raise advise(found).refusal()
    pki = plan_pki(cluster, facts, authority, now=datetime.now(UTC))
    pki_steps = {step.host: step for step in pki.steps}
    prepare: list[Step | Refused | None] = []
    start: list[Step] = []
    changed: dict[str, tuple[str, ...]] = {}
    for host in cluster.hosts:
        one = facts[host.name]
        prepare += [bootstrap.plan_account(cluster, host, one), installs.get(host.name), pki_steps.get(host.name)]
        reasons = bootstrap.restart_reasons(cluster, host, one)
        if reasons:
            changed[host.name] = reasons
            continue
        prepare.append(bootstrap.plan_config(cluster, host, one))
        started = bootstrap.plan_start(cluster, host, one)
        start += [started] if started else []
    unproven = {step.host for step in start}
    learners = {name for name, entry in seen.entries.items() if entry.learner} if seen else set()
    unready = {host.name for host in cluster.hosts} - {*changed, *statuses, *learners}
    interrupted = tuple[str, ...]()
    rolling = changed.keys() & statuses.keys()
    if seen and rolling:
        refuse((*unlisted_refusals(cluster, seen), *upgrade_refusals(cluster, facts, seen, changed)))
        interrupted = interruption_notes(seen)
        unproven |= set() if seen.tolerates(len(unready) + 1) else unready
    # If there is nothing else to do, the gate reports why these members are not ready.
    unproven |= set() if changed else unready
    # Without a quorum, no member passes the gate until enough of them are changed: so all pass it at the end.
    apart = bool(changed) and seen is None and 2 * len(statuses) <= len(cluster.hosts)
    unproven |= set(changed) if apart else set()
    gate = Phase(
        "wait until the member is ready",
        tuple(bootstrap.plan_gate(cluster, host) for host in cluster.hosts if host.name in unproven),
    )
    phases = [
        Phase("prepare the hosts", tuple(step for step in prepare if isinstance(step, Step))),
        *_addresses([host for host in cluster.hosts if host.name not in rolling], seen),
        *data,
        Phase("start the members", tuple(start)),
        *(() if apart else (gate,)),
        *_rolling(cluster, facts, changed, statuses, seen, apart=apart),
        *((gate,) if apart else ()),
    ]
    if seen:
        phases.append(Phase("remove data that an interrupted restore has left unused", tuple(_unused(found))))
    if is_full(seen):
        phases += plan_space(cluster, statuses, facts, cluster.etcd.quota)
    notes = (
        *interrupted,
        *_version_notes(cluster.only([name for name, step in installs.items() if step is None]), facts),
        *pki.notes,
    )
    return pki, make_plan("bootstrap-cluster", cluster.name, phases, notes)


def plan_data(found: Situation, fresh: Fresh) -> tuple[list[Phase], rules.Observed]:
    """Which data the members may use: the steps that write state files, and the situation after all were started."""
    if not found.current:
        return _create(found, fresh), found.now
    steps, then = rules.sequence(found.now, rules.start)
    # Restores and replacements adopt the clusters of other tools.
    adopted = [] if found.cluster.keeps_setup else adopt(found, timeline_now(found, fresh))[0]
    writes = [
        state_step(found, step) for step in steps if step.what in ("write the state file", "switch", "lift the hold")
    ]
    stops = [Step(step.host.name, "stop", "stop etcd, which runs on previous data", StopMember(), destructive=True)
             for step in steps if step.what == "stop"]  # fmt: skip
    return [
        *adopted,
        Phase("stop members that run on previous data", tuple(stops)),
        Phase("choose the data of the members", tuple(writes)),
    ], then


def _create(found: Situation, fresh: Fresh) -> list[Phase]:
    """A new, empty cluster: like a restore, its first state file commits it, when all hosts are prepared."""
    cluster, facts = found.cluster, found.facts
    number = new_number(started(fresh.number), known_numbers(facts.values()))
    timeline = new_timeline(cluster, number, fresh.uuid, fresh.token, Source("empty"))
    make, write = [], []
    for host in cluster.hosts:
        path = data_dir(host, number)
        make.append(Step(host.name, "directory", f"create {path}", PrepareEmpty(path, timeline.of(host.name))))
        state = state_for(host, facts[host.name], timeline)
        write.append(Step(host.name, "state", f"point etcd to {path}", WriteState(state, facts[host.name].state)))
    return [Phase("create the data directories", tuple(make)), Phase("choose the data of the members", tuple(write))]


def timeline_now(found: Situation, fresh: Fresh) -> Timeline:
    """The current timeline; if no host has a record of it, a new record: its data and ids stay as they are.

    That is so if etcd-flows did not create the cluster, or if all data was deleted under running members.
    """
    if known := found.record(found.current):
        return known
    cluster, facts, seen = found.cluster, found.facts, found.seen
    settings = [foreign.settings_in_use(host, facts[host.name]) for host in cluster.hosts if host.name in facts]
    token = next(filter(None, (one.get("ETCD_INITIAL_CLUSTER_TOKEN") for one in settings)), "")
    number, etcd_id = found.current, seen.cluster_id if seen else ""
    number = number if number > UNMANAGED else fresh.number
    return new_timeline(cluster, number, fresh.uuid, token, Source("adopted"), etcd_id=etcd_id)


def adopt(found: Situation, timeline: Timeline, leave: str = "") -> tuple[list[Phase], dict[str, StateFile]]:
    """Record the first timeline of a cluster on all hosts that have its data.

    Args:
        leave: Name of a host that gets other data.

    Returns:
        The phases, and the state file of each host that gets one.
    """
    records, writes, states = [], [], dict[str, StateFile]()
    for host in (host for host in found.cluster.hosts if host.name in found.facts and host.name != leave):
        facts = found.facts[host.name]
        if not foreign.is_unmanaged(host, facts) or not facts.data_dir.log:
            continue
        path = facts.data_dir.path
        if host.existing and path == host.paths.data_dir:
            path = data_dir(host, timeline.number)
        record = RecordTimeline(path, timeline.of(host.name), facts.data_dir.owner)
        records.append(Step(host.name, "timeline", "record the cluster's first timeline", record, "it has none"))
        states[host.name] = state = state_for(host, facts, timeline, path)
        writes.append(Step(host.name, "state", f"note that the member uses {path}", WriteState(state, facts.state)))
    names = ("record the data of the cluster", "write the state files")
    return [Phase(name, tuple(steps)) for name, steps in zip(names, (records, writes), strict=True)], states


def state_step(found: Situation, step: rules.Step) -> Step:
    """Write the state file of a host as the rules say."""
    name, what = step.host.name, step.what
    host, facts = found.cluster.host(name), found.facts[name]
    state, number = state_of(facts), step.then.runs
    if what == "lift the hold" and state:
        return Step(name, "state", "lift its hold", WriteState(replace(state, held=False), facts.state))
    directory = next(
        each for each in reversed(facts.data_dir.all) if (one := timeline_of(each)) and one.number == number
    )
    timeline = timeline_of(directory)
    assert timeline is not None  # noqa: S101 - see above
    state = state_for(host, facts, timeline, directory.path, held=step.then.held)
    why = "the system was reinstalled" if what == "write the state file" else "a restore was interrupted"
    return Step(name, "state", f"point etcd to {directory.path}", WriteState(state, facts.state), why)


def _unused(found: Situation) -> Iterable[Step]:
    """Remove directories that were prepared for a restore that never took effect; they are full copies."""
    for name, facts in found.facts.items():
        prepared = {one.path: timeline_of(one) for one in facts.data_dir.all if one.prepared}
        if paths := tuple(path for path, one in prepared.items() if one is None or one.number != found.current):
            yield Step(name, "remove-unused", f"remove {', '.join(paths)}", RemoveOldDirs(paths))


def plan_starts(found: Situation) -> Plan:
    """Start members that have current data, and change nothing else, while other hosts need more than that."""
    cluster, facts = found.cluster, found.facts
    data, then = plan_data(found, Fresh(0, "", ""))
    names = [one.name for one, before in zip(then.hosts, found.now.hosts, strict=True) if one.etcd != before.etcd]
    hosts = [host for host in cluster.hosts if host.name in names]
    start = [bootstrap.plan_start(cluster, host, facts[host.name], unchanged=True) for host in hosts]
    gated = rules.quorum(then, found.current)
    phases = (
        *data,
        Phase("start the members", tuple(step for step in start if step)),
        Phase("wait until the member is ready", tuple(bootstrap.plan_gate(cluster, host) for host in hosts if gated)),
    )
    others = ", ".join(host.name for host in cluster.hosts if host not in hosts)
    return make_plan("bootstrap-cluster", cluster.name, phases, [f"{others}: not changed by this run"])


def _addresses(hosts: Iterable[Host], seen: ClusterState | None) -> list[Phase]:
    """Update changed addresses in the member list, before the members are started with the new ones.

    etcd refuses an address that another member has in the list, so the order matters. If members have swapped their
    addresses, one of them gets an unused port in between.
    """
    known = {host: entry for host in hosts if seen and (entry := seen.entry(host))}
    moved, phases = [host for host, entry in known.items() if host.peer_url not in entry.peer_urls], list[Phase]()
    while seen and moved:
        taken = {url for host in moved for url in known[host].peer_urls}
        host = next((host for host in moved if host.peer_url not in taken), moved[0])
        url = f"{host.peer_url.rpartition(':')[0]}:1" if host.peer_url in taken else host.peer_url
        via = (*seen.others(host), *seen.healthy)[0]
        phases.append(Phase(f"update the address of {host.name}", (address_step(via, host, known[host], url),)))
        known[host] = replace(known[host], peer_urls=(url,))
        moved = [host for host in moved if host.peer_url not in known[host].peer_urls]
    return phases


def _rolling(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    changed: Mapping[str, tuple[str, ...]],
    statuses: Mapping[str, MemberStatus],
    seen: ClusterState | None,
    *,
    apart: bool,
) -> list[Phase]:
    """One phase per member; before the first healthy one is changed, all healthy ones have to pass the gate.

    Args:
        apart: There is no quorum: each member only has to stay up.
    """
    ill = [host for host in cluster.hosts if host.name in changed and host.name not in statuses]
    leading = [host for host in cluster.hosts if host.name in changed and host.name in statuses]
    leading.sort(key=lambda host: statuses[host.name].is_leader)

    def change(host: Host, *, healthy: bool) -> list[Phase]:
        found = facts[host.name]
        config = bootstrap.plan_config(cluster, host, found)
        restart = bootstrap.plan_restart(cluster, host, found, changed[host.name])
        gate = stay_gate(cluster, host) if apart else bootstrap.plan_gate(cluster, host)
        steps = tuple(step for step in (config, restart, gate) if step)
        address = _addresses([host], seen) if healthy else []
        undo: tuple[Step, ...] = ()
        if healthy:
            lead = Step(host.name, "leadership", LEAD, MoveLeadership())
            steps = with_neighbours(cluster, host, (lead, *steps))
            restart = bootstrap.plan_restart(cluster, host, found, ("previous settings restored",), undone=True)
            proof = bootstrap.plan_gate(cluster, host, found)
            undo = (bootstrap.plan_undo(cluster, host, found), restart, proof, *_old_address(host, seen, address))
            undo += with_neighbours(cluster, host, (), after=True)
        role = ", the leader" if healthy and statuses[host.name].is_leader else ""
        return [*address, Phase(f"change {host.name}{role}", steps, undo)]

    phases = [left_drained(cluster, facts), *(phase for host in ill for phase in change(host, healthy=False))]
    if leading:
        healthy = [
            bootstrap.plan_gate(cluster, host, facts[host.name]) for host in cluster.hosts if host.name in statuses
        ]
        phases.append(Phase("verify that the members are healthy before the first change", tuple(healthy)))
        phases += [phase for host in leading for phase in change(host, healthy=True)]
    return phases


def _old_address(host: Host, seen: ClusterState | None, address: list[Phase]) -> list[Step]:
    """Restore a member's previous address in the member list."""
    entry = seen.entry(host) if seen else None
    if not address or entry is None:
        return []
    (step,) = address[0].steps
    return [address_step(step.host, host, entry, entry.peer_urls[0])]


def _version_notes(cluster: Cluster, facts: Mapping[str, HostFacts]) -> tuple[str, ...]:
    """Notes on members that keep another version; for a new cluster, on known faults of its version."""
    version = cluster.release.version
    if not any(seen.data_dir.kind == "etcd" for seen in facts.values()):
        return tuple(f"etcd {version}: {note}" for note in traits(version).notes)
    others = [
        f"{host.name} keeps etcd {installed}"
        for host in cluster.hosts
        if (installed := installed_version(host, facts[host.name]))
        and installed != version
        and facts[host.name].data_dir.kind == "etcd"
    ]
    mixed = f"{', '.join(others)}; the other members have etcd {version}: {cluster.command('upgrade-cluster')}"
    return (mixed,) if others else ()


def fact_query(cluster: Cluster, host: Host) -> FactQuery:
    """All facts that the planners need about this host."""
    stats, contents = bootstrap.fact_paths(host)
    for more_stats, more_contents in (judge.fact_paths(host), install.install_paths(host)):
        stats, contents = stats | frozenset(more_stats), contents | frozenset(more_contents)
    return FactQuery.for_host(host, user=cluster.etcd.user, stat=stats - contents, contents=contents)


def certificate_query(cluster: Cluster, host: Host) -> FactQuery:
    """Only the host's certificates; fast, since the programs' checksums are left out."""
    _, contents = judge.fact_paths(host)
    return replace(fact_query(cluster, host), stat=frozenset(), contents=frozenset(contents))
