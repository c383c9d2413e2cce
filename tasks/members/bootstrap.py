"""What bootstrap-cluster observes and plans. Pure: facts in, plan out.

Order of a plan: prepare all hosts in parallel; start stopped members in parallel; wait until they are ready (the gate).
Running members whose settings changed follow one at a time, each with its gate: unhealthy ones first, then followers,
the leader last. If a change makes a healthy member unhealthy, its previous settings are restored before the run stops.

No Prefect: the command line observes the hosts before Prefect is imported.
"""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tasks.cluster.advice import advise_next_step
from tasks.cluster.quorum import Quorum
from tasks.cluster.state import UNMANAGED_TIMELINE, ClusterState
from tasks.config.cluster import Cluster, Host
from tasks.errors import Refused, raise_if_errors
from tasks.etcd import bootstrap, unmanaged
from tasks.etcd.data_dirs import CreateEmptyDataDir, RecordTimeline, RemoveOldDataDirs, WriteStateFile, build_state_file
from tasks.etcd.install import installed_etcd_version, plan_install_etcd, with_member_version
from tasks.etcd.liveness import plan_liveness_check
from tasks.etcd.members import MemberStatus
from tasks.etcd.removal import StopMember
from tasks.etcd.versions import version_features
from tasks.hosts.facts import HostFacts
from tasks.members.defragment import has_only_nospace_alarms, plan_nospace_recovery, quota_too_low_errors
from tasks.members.membership import MOVE_LEADERSHIP_SUMMARY, MoveLeadership
from tasks.members.plan import plan_peer_url_update
from tasks.members.rolling import (
    plan_pending_restart_hooks,
    restart_downtime_notes,
    unintended_upgrade_errors,
    unlisted_quorum_risk_errors,
    wrap_in_restart_hooks,
)
from tasks.pki.authority import CertificateAuthority
from tasks.pki.plan import PkiPlan, plan_certificates
from tasks.plans.model import Phase, Plan, Stage, Step, make_plan
from tasks.plans.phases import HostPhase
from tasks.timelines import rules
from tasks.timelines.host_timelines import get_data_dir_timeline, get_state_file, known_timeline_numbers
from tasks.timelines.record import (
    StateFile,
    Timeline,
    TimelineSource,
    new_timeline,
    new_timeline_number,
    timeline_data_dir,
    timeline_start_time,
)


@dataclass(frozen=True)
class ClusterIdentity:
    """Values for a new cluster, chosen once per run.

    Args:
        number: Time of the run, as a number like those of timelines.
    """

    number: int
    uuid: str
    token: str

    @classmethod
    def generate(cls) -> ClusterIdentity:
        """Values that no other run has."""
        return cls(int(f"{datetime.now(UTC):%Y%m%d%H%M%S}"), str(uuid.uuid4()), secrets.token_hex(8))


def plan_bootstrap(
    found: ClusterState, authority: CertificateAuthority | None, fresh: ClusterIdentity, accept: Collection[str] = ()
) -> tuple[PkiPlan, Plan]:
    """The whole plan, from the cluster file and the facts of all hosts; nothing is read or changed.

    Raises:
        Refused: Foreign data, a changed identity, or something that needs more than starting members.
    """
    cluster, facts, seen, statuses = found.cluster, found.facts, found.quorum, found.statuses
    installs = {
        host.name: plan_install_etcd(with_member_version(cluster, host, facts[host.name]), host, facts[host.name])
        for host in cluster.hosts
        if not cluster.is_externally_managed
    }
    raise_if_errors(bootstrap.bootstrap_errors(cluster, facts))
    raise_if_errors(
        (
            *(found for found in installs.values() if isinstance(found, Refused)),
            *unmanaged.mixed_cluster_errors(statuses),
            *quota_too_low_errors(cluster, facts, statuses),
        )
    )
    data, then = plan_data_dir_assignment(found, fresh)
    if found.current_timeline_number and rules.advise_recovery(then) != "healthy":
        raise advise_next_step(found).to_error()
    pki = plan_certificates(cluster, facts, authority, now=datetime.now(UTC))
    pki_steps = {step.host: step for step in pki.steps}
    prepare: list[Step | Refused | None] = []
    start: list[Step] = []
    changed: dict[str, tuple[str, ...]] = {}
    for host in cluster.hosts:
        one = facts[host.name]
        prepare += [bootstrap.plan_system_user(cluster, host, one), installs.get(host.name), pki_steps.get(host.name)]
        reasons = bootstrap.restart_reasons(cluster, host, one)
        if reasons:
            changed[host.name] = reasons
            continue
        prepare.append(bootstrap.plan_write_config(cluster, host, one))
        started = bootstrap.plan_start_member(cluster, host, one)
        start += [started] if started else []
    unproven = {step.host for step in start}
    learners = {name for name, entry in seen.membership_by_host.items() if entry.learner} if seen else set()
    unready = {host.name for host in cluster.hosts} - {*changed, *statuses, *learners}
    interrupted = tuple[str, ...]()
    rolling = changed.keys() & statuses.keys()
    if seen and rolling:
        raise_if_errors(
            (*unlisted_quorum_risk_errors(cluster, seen), *unintended_upgrade_errors(cluster, facts, seen, changed))
        )
        interrupted = restart_downtime_notes(seen)
        unproven |= set() if seen.tolerates_failures(len(unready) + 1) else unready
    # If there is nothing else to do, the gate reports why these members are not ready.
    unproven |= set() if changed else unready
    # Without a quorum, no member passes the gate until enough of them are changed: so all pass it at the end.
    apart = bool(changed) and seen is None and 2 * len(statuses) <= len(cluster.hosts)
    unproven |= set(changed) if apart else set()
    gate = HostPhase(
        "wait-for-member",
        "wait until the member is ready",
        tuple(bootstrap.plan_readiness_check(cluster, host) for host in cluster.hosts if host.name in unproven),
    )
    phases: list[Phase | Stage] = [
        HostPhase("install-etcd", "prepare the hosts", tuple(step for step in prepare if isinstance(step, Step))),
        *_addresses([host for host in cluster.hosts if host.name not in rolling], seen),
        *data,
        HostPhase("start-member", "start the members", tuple(start)),
        *(() if apart else (gate,)),
        *_rolling(cluster, facts, changed, statuses, seen, apart=apart),
        *((gate,) if apart else ()),
    ]
    if seen:
        phases.append(
            HostPhase("remove-data", "remove data that an interrupted restore has left unused", tuple(_unused(found)))
        )
    if has_only_nospace_alarms(seen):
        phases += plan_nospace_recovery(cluster, statuses, facts, cluster.etcd.quota, accept)
    notes = (
        *interrupted,
        *_version_notes(cluster.with_only_hosts([name for name, step in installs.items() if step is None]), facts),
        *pki.notes,
    )
    return pki, make_plan("bootstrap-cluster", cluster.name, phases, notes)


def plan_data_dir_assignment(
    found: ClusterState, fresh: ClusterIdentity
) -> tuple[list[Phase], rules.ObservedTimelines]:
    """Which data the members may use: the steps that write state files, and the situation after all were started."""
    if not found.current_timeline_number:
        return _create(found, fresh), found.observed
    steps, then = rules.sequence(found.observed, rules.next_start_step)
    # Restores and replacements adopt the clusters of other tools.
    adopted = (
        []
        if found.cluster.is_externally_managed
        else plan_first_timeline(found, current_or_adopted_timeline(found, fresh))[0]
    )
    writes = [
        plan_state_file_write(found, step)
        for step in steps
        if step.what in ("write the state file", "switch", "lift the hold")
    ]
    stops = [Step(step.host.name, "stop", "stop etcd, which runs on previous data", StopMember(), destructive=True)
             for step in steps if step.what == "stop"]  # fmt: skip
    return [
        *adopted,
        HostPhase("stop-member", "stop members that run on previous data", tuple(stops)),
        HostPhase("assign-data", "choose the data of the members", tuple(writes)),
    ], then


def _create(found: ClusterState, fresh: ClusterIdentity) -> list[Phase]:
    """A new, empty cluster: like a restore, its first state file commits it, when all hosts are prepared."""
    cluster, facts = found.cluster, found.facts
    number = new_timeline_number(timeline_start_time(fresh.number), known_timeline_numbers(facts.values()))
    timeline = new_timeline(cluster, number, fresh.uuid, fresh.token, TimelineSource("empty"))
    make, write = [], []
    for host in cluster.hosts:
        path = timeline_data_dir(host, number)
        make.append(
            Step(host.name, "directory", f"create {path}", CreateEmptyDataDir(path, timeline.for_member(host.name)))
        )
        state = build_state_file(host, facts[host.name], timeline)
        write.append(Step(host.name, "state", f"point etcd to {path}", WriteStateFile(state, facts[host.name].state)))
    return [
        HostPhase("create-directory", "create the data directories", tuple(make)),
        HostPhase("assign-data", "choose the data of the members", tuple(write)),
    ]


def current_or_adopted_timeline(found: ClusterState, fresh: ClusterIdentity) -> Timeline:
    """The current timeline; if no host has a record of it, a new record: its data and ids stay as they are.

    That is so if etcd-flows did not create the cluster, or if all data was deleted under running members.
    """
    if known := found.find_timeline(found.current_timeline_number):
        return known
    cluster, facts, seen = found.cluster, found.facts, found.quorum
    settings = [
        unmanaged.effective_etcd_settings(host, facts[host.name]) for host in cluster.hosts if host.name in facts
    ]
    token = next(filter(None, (one.get("ETCD_INITIAL_CLUSTER_TOKEN") for one in settings)), "")
    number, etcd_id = found.current_timeline_number, seen.cluster_id if seen else ""
    number = number if number > UNMANAGED_TIMELINE else fresh.number
    return new_timeline(cluster, number, fresh.uuid, token, TimelineSource("adopted"), etcd_id=etcd_id)


def plan_first_timeline(
    found: ClusterState, timeline: Timeline, leave: str = ""
) -> tuple[list[Phase], dict[str, StateFile]]:
    """Record the first timeline of a cluster on all hosts that have its data.

    Args:
        leave: Name of a host that gets other data.

    Returns:
        The phases, and the state file of each host that gets one.
    """
    records, writes, states = [], [], dict[str, StateFile]()
    for host in (host for host in found.cluster.hosts if host.name in found.facts and host.name != leave):
        facts = found.facts[host.name]
        if not unmanaged.has_unmanaged_etcd(host, facts) or not facts.data_dir.has_wal:
            continue
        path = facts.data_dir.path
        if host.existing and path == host.paths.data_dir:
            path = timeline_data_dir(host, timeline.number)
        record = RecordTimeline(path, timeline.for_member(host.name), facts.data_dir.owner)
        records.append(Step(host.name, "timeline", "record the cluster's first timeline", record, "it has none"))
        states[host.name] = state = build_state_file(host, facts, timeline, path)
        writes.append(Step(host.name, "state", f"note that the member uses {path}", WriteStateFile(state, facts.state)))
    names = ("record the data of the cluster", "write the state files")
    return [
        HostPhase("record-timeline", name, tuple(steps)) for name, steps in zip(names, (records, writes), strict=True)
    ], states


def plan_state_file_write(found: ClusterState, step: rules.TimelineStep) -> Step:
    """Write the state file of a host as the rules say."""
    name, what = step.host.name, step.what
    host, facts = found.cluster.host(name), found.facts[name]
    state, number = get_state_file(facts), step.then.runs
    if what == "lift the hold" and state:
        return Step(name, "state", "lift its hold", WriteStateFile(replace(state, held=False), facts.state))
    directory = next(
        each for each in reversed(facts.data_dir.all) if (one := get_data_dir_timeline(each)) and one.number == number
    )
    timeline = get_data_dir_timeline(directory)
    assert timeline is not None  # noqa: S101 - see above
    state = build_state_file(host, facts, timeline, directory.path, held=step.then.held)
    why = "the system was reinstalled" if what == "write the state file" else "a restore was interrupted"
    return Step(name, "state", f"point etcd to {directory.path}", WriteStateFile(state, facts.state), why)


def _unused(found: ClusterState) -> Iterable[Step]:
    """Remove directories that were prepared for a restore that never took effect; they are full copies."""
    for name, facts in found.facts.items():
        prepared = {one.path: get_data_dir_timeline(one) for one in facts.data_dir.all if one.prepared}
        if paths := tuple(
            path for path, one in prepared.items() if one is None or one.number != found.current_timeline_number
        ):
            yield Step(name, "remove-unused", f"remove {', '.join(paths)}", RemoveOldDataDirs(paths))


def plan_start_stopped_members(found: ClusterState) -> Plan:
    """Start members that have current data, and change nothing else, while other hosts need more than that."""
    cluster, facts = found.cluster, found.facts
    data, then = plan_data_dir_assignment(found, ClusterIdentity(0, "", ""))
    names = [one.name for one, before in zip(then.hosts, found.observed.hosts, strict=True) if one.etcd != before.etcd]
    hosts = [host for host in cluster.hosts if host.name in names]
    start = [bootstrap.plan_start_member(cluster, host, facts[host.name], unchanged=True) for host in hosts]
    gated = rules.has_timeline_quorum(then, found.current_timeline_number)
    phases = (
        *data,
        HostPhase("start-member", "start the members", tuple(step for step in start if step)),
        HostPhase(
            "wait-for-member",
            "wait until the member is ready",
            tuple(bootstrap.plan_readiness_check(cluster, host) for host in hosts if gated),
        ),
    )
    others = ", ".join(host.name for host in cluster.hosts if host not in hosts)
    return make_plan("bootstrap-cluster", cluster.name, phases, [f"{others}: not changed by this run"])


def _addresses(hosts: Iterable[Host], seen: Quorum | None) -> list[Phase]:
    """Update changed addresses in the member list, before the members are started with the new ones.

    etcd refuses an address that another member has in the list, so the order matters. If members have swapped their
    addresses, one of them gets an unused port in between.
    """
    known = {host: entry for host in hosts if seen and (entry := seen.membership_of(host))}
    moved, phases = [host for host, entry in known.items() if host.peer_url not in entry.peer_urls], list[Phase]()
    while seen and moved:
        taken = {url for host in moved for url in known[host].peer_urls}
        host = next((host for host in moved if host.peer_url not in taken), moved[0])
        url = f"{host.peer_url.rpartition(':')[0]}:1" if host.peer_url in taken else host.peer_url
        via = (*seen.other_healthy_members(host), *seen.healthy)[0]
        phases.append(
            HostPhase(
                "update-address",
                f"update the address of {host.name}",
                (plan_peer_url_update(via, host, known[host], url),),
            )
        )
        known[host] = replace(known[host], peer_urls=(url,))
        moved = [host for host in moved if host.peer_url not in known[host].peer_urls]
    return phases


def _rolling(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    changed: Mapping[str, tuple[str, ...]],
    statuses: Mapping[str, MemberStatus],
    seen: Quorum | None,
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
        config = bootstrap.plan_write_config(cluster, host, found)
        restart = bootstrap.plan_restart_member(cluster, host, found, changed[host.name])
        gate = plan_liveness_check(cluster, host) if apart else bootstrap.plan_readiness_check(cluster, host)
        steps = tuple(step for step in (config, restart, gate) if step)
        address = _addresses([host], seen) if healthy else []
        undo: tuple[Step, ...] = ()
        if healthy:
            lead = Step(host.name, "leadership", MOVE_LEADERSHIP_SUMMARY, MoveLeadership())
            steps = wrap_in_restart_hooks(cluster, host, (lead, *steps))
            restart = bootstrap.plan_restart_member(cluster, host, found, ("previous settings restored",), undone=True)
            proof = bootstrap.plan_readiness_check(cluster, host, found)
            undo = (
                bootstrap.plan_config_rollback(cluster, host, found),
                restart,
                proof,
                *_old_address(host, seen, address),
            )
            undo += wrap_in_restart_hooks(cluster, host, (), after=True)
        role = ", the leader" if healthy and statuses[host.name].is_leader else ""
        return [*address, HostPhase("restart-member", f"change {host.name}{role}", steps, undo=undo)]

    phases = [
        plan_pending_restart_hooks(cluster, facts),
        *(phase for host in ill for phase in change(host, healthy=False)),
    ]
    if leading:
        healthy = [
            bootstrap.plan_readiness_check(cluster, host, facts[host.name])
            for host in cluster.hosts
            if host.name in statuses
        ]
        phases.append(
            HostPhase("check-member", "verify that the members are healthy before the first change", tuple(healthy))
        )
        phases += [phase for host in leading for phase in change(host, healthy=True)]
    return phases


def _old_address(host: Host, seen: Quorum | None, address: list[Phase]) -> list[Step]:
    """Restore a member's previous address in the member list."""
    entry = seen.membership_of(host) if seen else None
    if not address or entry is None:
        return []
    (step,) = address[0].steps
    return [plan_peer_url_update(step.host, host, entry, entry.peer_urls[0])]


def _version_notes(cluster: Cluster, facts: Mapping[str, HostFacts]) -> tuple[str, ...]:
    """Notes on members that keep another version; for a new cluster, on known faults of its version."""
    version = cluster.release.version
    if not any(seen.data_dir.kind == "etcd" for seen in facts.values()):
        return tuple(f"etcd {version}: {note}" for note in version_features(version).known_bugs)
    others = [
        f"{host.name} keeps etcd {installed}"
        for host in cluster.hosts
        if (installed := installed_etcd_version(host, facts[host.name]))
        and installed != version
        and facts[host.name].data_dir.kind == "etcd"
    ]
    mixed = f"{', '.join(others)}; the other members have etcd {version}: {cluster.command('upgrade-cluster')}"
    return (mixed,) if others else ()
