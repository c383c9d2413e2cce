"""All that a diagnosis may rest on: what hosts, members and stores show now. Pure.

Earlier runs count only through marks in the stores, so the diagnosis is the same on every machine.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from statistics import mode
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.output.units import format_date, format_time
from tasks.data.cluster import faults
from tasks.data.cluster.member_probe import Handshake, MemberProbe
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import DataCopy, MissingData
from tasks.data.kubernetes.api_server import ApiServerStatus
from tasks.data.kubernetes.certificates import NodeCertificates
from tasks.errors import EtcdFlowsError
from tasks.health.advice.failed_runs import FailedRun
from tasks.machines.etcd.errors import LoginFailed, LoginTimedOut, QuorumMissing
from tasks.machines.etcd.members import Alarm, ClusterView, ManifestMember, MemberListEntry, parse_alarms
from tasks.machines.install.unmanaged import DatabaseLocked
from tasks.machines.timelines import rules


@dataclass(frozen=True)
class NewestBackup:
    """The newest backup.

    Args:
        name: Its name, as a value for ``--snapshot``; empty if there is none.
        as_of: Unix time of its data.
        verified_at: Unix time at which it was last found valid; None unless it was opened or restored.
        data_position: Timeline and revision of its data.
        problems: Why no backup is known: the stores do not respond, or have none.
        stores_empty: Whether all stores were read, and never had a snapshot of this cluster.
        stores_missing: Whether no store can be used, so that no data could be stored either.
        has_snapshots: With problems, whether a store shows snapshots of this cluster nevertheless, even untrusted.
        unreadable: Why stores, which may have newer data, can't be read; empty if all were.
        db_bytes: Size of its database.
        changes_seconds: The time that stored changes add to its snapshot.
        stores: Names of the stores that were read, and have backups.
        members: Of the cluster, when it was taken.
    """

    name: str = ""
    as_of: float = 0.0
    verified_at: float | None = None
    data_position: rules.DataVersion = (0, 0)
    problems: tuple[EtcdFlowsError, ...] = ()
    stores_empty: bool = False
    stores_missing: bool = False
    has_snapshots: bool = False
    unreadable: tuple[EtcdFlowsError, ...] = ()
    db_bytes: int = 0
    changes_seconds: float = 0.0
    stores: tuple[str, ...] = ()
    members: tuple[ManifestMember, ...] = ()

    @property
    def taken_at(self) -> float:
        """Unix time of its snapshot."""
        return self.as_of - self.changes_seconds

    @property
    def text(self) -> str:
        """Its time, when it was verified, and whether there may be a newer one."""
        verification = f"verified on {format_date(self.verified_at)}" if self.verified_at else "not verified yet"
        text = f"from {format_time(self.as_of)}, {verification}"
        return f"{text}; there may be a newer one" if self.unreadable else text


class DataSide(NamedTuple):
    """Members that have the same data.

    Args:
        names: The one with the newest revision comes first.
        common_revision: The last one that another side has too; 0 if that is unknown.
    """

    names: tuple[str, ...]
    revision: int
    common_revision: int

    @property
    def description(self) -> str:
        """Where their data differs from the others'. That may be writes of their own, or one damaged value."""
        position = f"{', '.join(sorted(self.names))}: at revision {self.revision}"
        if not self.common_revision:
            return f"{position}; it is unknown since which revision the data differs"
        return f"{position}; the data differs from the others' after revision {self.common_revision}"


class DataDifference(NamedTuple):
    """Members whose hashes differ.

    Args:
        finding: Its host is the member that differs from a majority, if there is one.
        sides: Empty if only the members' client ports are known.
    """

    finding: Finding
    sides: tuple[DataSide, ...] = ()


class Membership(NamedTuple):
    """What the leader has reported: first its member list, then the ids in its raft."""

    entries: tuple[MemberListEntry, ...]
    raft_ids: frozenset[str]

    @property
    def removed_ids(self) -> list[str]:
        """The ids of the members that only raft has."""
        return sorted(self.raft_ids - {entry.member_id for entry in self.entries})

    @property
    def missing_entries(self) -> list[MemberListEntry]:
        """The entries of the members that raft lacks."""
        return [entry for entry in self.entries if entry.member_id not in self.raft_ids]

    @property
    def is_consistent(self) -> bool:
        """Whether both have the same members."""
        return not self.removed_ids and not self.missing_entries

    @property
    def difference(self) -> str:
        """How they differ, in words."""
        differences = []
        if self.removed_ids:
            differences.append(f"still has the removed member {', '.join(self.removed_ids)}")
        if missing_names := [entry.name or entry.member_id for entry in self.missing_entries]:
            differences.append(f"lacks the member {', '.join(missing_names)}")
        return f"raft {', and '.join(differences)}"


@dataclass(frozen=True)
class Evidence:
    """What was observed. A field that has its default was not looked at, or has shown nothing.

    Args:
        state: Has no hosts if only the members' client ports were asked.
        lock_owner: The other run that is changing the hosts, in words.
        planned_outage_seconds: For how long its plan explains that there is no quorum.
        probes: The probes of the members that do not serve, by name.
        closed_members: The members whose host refuses our login, and whose client port refuses connections.
        blocked_connections: One finding for each host and member that it does not reach.
        handshakes: The handshakes between the silent members and their peers.
        have_compactions_differed: During a CORRUPT alarm, whether the hashes of the last compaction are not equal.
        is_full_without_history: During a NOSPACE alarm, whether a compaction and a defragmentation would not help.
        rotation_stage: The next stage of rotate-ca.
        lacks_ca_key: Whether this machine can't issue certificates, and no backup can bring it the CA.
        backup: None if the cluster file has no store, or if none was read.
        unfinished_nodes: Names of the new nodes of a control plane whose restore is unfinished.
        pending_hooks: Names of the hooks that still have to run after a restore.
        are_hooks_due: Whether one of them needs only the members that serve.
        hosts_with_unstored_data: The hosts with data that a restore has replaced, and has not stored yet.
        wrong_voters: Set if raft and the member list differ.
        api_servers: With kubeadm, the status of the API server on each host.
        kubernetes_certificates: With kubeadm, Kubernetes' certificates on each host.
        blockers: The errors of the checks that block an advised flow, by the flow's name.
        failed_runs: The repairs that have just failed on this machine.
        health_errors: See :func:`tasks.health.verdict.select_diagnosed_errors`.
    """

    state: ClusterState
    lock_owner: str = ""
    planned_outage_seconds: int = 0
    probes: Mapping[str, MemberProbe] = field(default_factory=dict)
    closed_members: tuple[str, ...] = ()
    blocked_connections: tuple[Finding, ...] = ()
    handshakes: tuple[Handshake, ...] = ()
    have_compactions_differed: bool = False
    is_full_without_history: bool = False
    rotation_stage: str = "trust"
    lacks_ca_key: bool = False
    backup: NewestBackup | None = None
    unfinished_nodes: tuple[str, ...] = ()
    pending_hooks: tuple[str, ...] = ()
    are_hooks_due: bool = False
    hosts_with_unstored_data: tuple[str, ...] = ()
    data_difference: DataDifference | None = None
    missing_data: MissingData | None = None
    wrong_voters: Membership | None = None
    api_servers: Mapping[str, ApiServerStatus] = field(default_factory=dict)
    kubernetes_certificates: Mapping[str, NodeCertificates] = field(default_factory=dict)
    blockers: Mapping[str, Sequence[Finding]] = field(default_factory=dict)
    failed_runs: tuple[FailedRun, ...] = ()
    health_errors: tuple[Finding, ...] = ()

    @classmethod
    def from_client_ports(
        cls, cluster: Cluster, views: Mapping[str, ClusterView], errors: Mapping[str, EtcdFlowsError]
    ) -> Evidence:
        """What is known without SSH.

        Args:
            views: The views of the members that respond, even without a quorum.
            errors: The errors of the other members.
        """
        return cls(ClusterState(cluster, {}, rules.ObservedTimelines(()), views=views, member_errors=errors))

    @property
    def cluster(self) -> Cluster:
        """The cluster file."""
        return self.state.cluster

    @property
    def has_hosts(self) -> bool:
        """Whether the hosts were asked, and not only the members' client ports."""
        return bool(self.state.observed.hosts)

    @property
    def member_count(self) -> int:
        """The number of members in etcd's list, as most report it; only if that is unknown, in the cluster file."""
        return mode([len(view.members) for view in self.state.views.values()] or [0]) or len(self.cluster.members)

    @cached_property
    def damaged_members(self) -> dict[str, str]:
        """The members whose data is seen to be damaged, or not their own, each with what shows that."""
        return {**faults.find_damaged_members(self.state), **self.state.damaged}

    @property
    def failures(self) -> dict[str, str]:
        """Why members do not run, or can't serve their data, by name."""
        services = {name: facts.service for name, facts in self.state.facts.items() if not facts.service.running}
        return {name: service.failure for name, service in services.items() if service.failure} | self.damaged_members

    @property
    def last_errors(self) -> dict[str, str]:
        """What the silent members have logged, by name."""
        return {name: f"its last error: {probe.last_error}" for name, probe in self.probes.items() if probe.last_error}

    @property
    def alarms(self) -> set[Alarm]:
        """The alarms that any member reports."""
        views = self.state.views.values()
        return {alarm for view in views for alarm in (*parse_alarms(view.alarms), *view.status.alarms)}

    @property
    def newer_copies(self) -> tuple[DataCopy, ...]:
        """The copies with writes that the serving cluster lacks, and with a higher revision; the highest first.

        Other missing writes need no decision before a member is rebuilt, which loses nothing.
        """
        heads, serving, *_ = self.missing_data or MissingData(())
        if serving is None:
            return ()
        newer_heads = [head for head in heads if head.revision > serving.revision and not head.has_corrupt_alarm]
        return tuple(sorted(newer_heads, key=lambda head: head.revision, reverse=True))

    @property
    def needs_choice_of_data(self) -> bool:
        """Whether the members that serve may be the wrong cluster, so that none may join or leave it yet."""
        return bool(self.newer_copies or faults.find_hosts_left_out(self.state))

    @cached_property
    def timelines(self) -> rules.ObservedTimelines:
        """The input of the rules for timelines: the data that members can serve, and the newest backup."""
        backup = self.backup or NewestBackup()
        versions = (backup.data_position,) if backup.name else ()
        return faults.usable_timelines(self.state)._replace(store=versions, store_up=not backup.problems)

    @cached_property
    def recovery(self) -> rules.RecoveryAdvice | None:
        """What the rules for timelines advise; None without hosts."""
        return rules.advise_recovery(self.timelines) if self.has_hosts else None

    @cached_property
    def start_steps(self) -> tuple[rules.TimelineStep, ...]:
        """What bootstrap-cluster has to do, so that all members run that have the current data."""
        steps, _ = rules.sequence(self.timelines, rules.next_start_step)
        return tuple(steps)

    @property
    def members_to_start(self) -> tuple[str, ...]:
        """Names of the members of :attr:`start_steps`."""
        return tuple(dict.fromkeys(step.host.name for step in self.start_steps))

    @cached_property
    def silent_members(self) -> tuple[str, ...]:
        """Names of the members that run on usable data and do not serve, although enough run for a quorum."""
        if not rules.has_timeline_quorum(self.timelines, self.state.current_timeline_number):
            return ()
        return tuple(name for name in faults.find_silent_members(self.state) if name not in self.damaged_members)

    @cached_property
    def member_to_rebuild(self) -> str:
        """Name of the member that has to be added or replaced next; empty if none has to, or can be now."""
        quorum = self.state.quorum
        step = rules.next_replace_step(self.timelines)
        if quorum is None or step is None or self.recovery != "replace":
            return ""
        # etcd allows only one learner, so no other member can join before it.
        name = next((name for name, entry in quorum.membership_by_host.items() if entry.learner), step.host.name)
        return "" if name in self.state.unreachable_hosts else name

    @cached_property
    def is_quorum_lost(self) -> bool:
        """Whether a cluster exists, and is seen to serve nobody. One that only we can't ask has lost nothing."""
        state, errors = self.state, self.state.member_errors
        if not self.has_hosts:
            if not state.views:
                return any(isinstance(error, LoginTimedOut) for error in errors.values())
            return not any(view.status.has_leader for view in state.views.values())
        if state.views or any(isinstance(error, LoginFailed) for error in errors.values()):
            return False
        # On a host that is blocked in another way, a member may serve without our seeing it.
        if not all(isinstance(error, DatabaseLocked) for error in state.blocking_errors.values()):
            return False
        if not self._has_served():
            return False
        return all(self._lacks_quorum(name) for name in self.silent_members)

    @property
    def is_seen_down(self) -> bool:
        """Whether too many members refuse connections, or do not run, although their hosts can't all be read."""
        stopped_names = [name for name, facts in self.state.facts.items() if not facts.service.running]
        if self.state.views or not self.closed_members:
            return False
        if not self.state.has_used_data and not (self.backup and self.backup.name):  # it may be yet to be created
            return False
        return len(self.closed_members) + len(stopped_names) > self.cluster.tolerated_failures

    def _has_served(self) -> bool:
        facts = self.state.facts
        if not (self.state.current_timeline_number or (facts and self.cluster.is_externally_managed)):
            return False
        return not all(faults.has_never_served(self.cluster.host(name), facts[name]) for name in facts)

    def _lacks_quorum(self, name: str) -> bool:
        blocking_error = self.state.blocking_errors.get(name)
        if isinstance(blocking_error, DatabaseLocked) and blocking_error.is_in_use:
            return True  # its etcd waits for the lock
        probe = self.probes.get(name, MemberProbe())
        if probe.serves_anywhere:
            return False
        if probe.metrics:
            return not probe.metrics.has_leader
        return isinstance(self.state.member_errors.get(name), QuorumMissing | LoginTimedOut)
