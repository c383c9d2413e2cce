"""What a restore is made of: the request, the data that every member gets, and the state of the cluster."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from enum import StrEnum
from functools import cached_property
from pathlib import Path

from tasks.base.config.cluster import Cluster, Host
from tasks.base.copy_id import CopyId, is_snapshot_id
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.run import current_run
from tasks.data.cluster.disk_space import required_bytes_for_data
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import Loss, RestoreSource, SnapshotChoice
from tasks.data.snapshots.database import Database
from tasks.errors import Refused
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.data_dirs import build_state_file
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.plan import PkiPlan, plan_certificates
from tasks.machines.plans.model import Outcome
from tasks.machines.ssh.upload import HeadStart
from tasks.machines.timelines import rules
from tasks.machines.timelines.host_timelines import get_state_file, known_timeline_numbers
from tasks.machines.timelines.record import StateFile, Timeline, timeline_data_dir
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.shared_steps.first_timeline import (
    ClusterIdentity,
    FirstTimeline,
    current_or_adopted_timeline,
    plan_first_timeline,
)


@dataclass(frozen=True)
class RestoredData:
    """What a restore gives every member.

    Args:
        source: The data, as it was found.
        file: What is copied to the hosts: the source's database, or a copy without its history.
        revision: The newest revision, after the deletion of the keys that are not restored.
        keys: Number of the live keys that are restored.
        revision_bump: Added to the revision.
        revoked_ttl: Seconds: leases up to this TTL are not restored.
        compacted: Whether the file has only the newest record of each key.
        lost_hosts: Lost hosts that are given up.
        creates_cluster: Whether the cluster is created, so that there are no members to stop.
    """

    timeline: Timeline
    source: RestoreSource
    file: Database
    revision: int
    keys: int
    revision_bump: int
    revoked_ttl: int = 0
    compacted: bool = False
    lost_hosts: tuple[str, ...] = ()
    creates_cluster: bool = False

    def __str__(self) -> str:
        """Identifies the data in plans; a timeline's number and revision are not part of what is approved."""
        last_writes = [sorted(writes.entries) for writes in self.source.applied_logs]
        edits = f"{last_writes} {self.revoked_ttl} {self.compacted} {bool(self.revision_bump)}"
        return f"{self.source.name} {edits} {self.timeline.members}"

    @property
    def timeline_number(self) -> int:
        """Number of the new timeline."""
        return self.timeline.number

    @property
    def member_names(self) -> tuple[str, ...]:
        """Names of the members of the restored cluster."""
        return tuple(name for name, _ in self.timeline.members)

    @property
    def majority(self) -> int:
        """Members that must agree in the restored cluster."""
        return len(self.timeline.members) // 2 + 1

    @property
    def first_revision(self) -> int:
        """The first revision of the restored cluster; everything before it is compacted."""
        return self.revision + self.revision_bump

    @property
    def required_disk_bytes(self) -> int:
        """Free bytes that a host's filesystem needs: for the restored data and etcd's log."""
        return required_bytes_for_data(self.file.digest.bytes)

    def data_dir(self, host: Host) -> str:
        """The new data directory on a host."""
        return timeline_data_dir(host, self.timeline_number)


@dataclass(frozen=True)
class RestoreRequest:
    """What the operator asks for, with disaster-restore or with ``bootstrap-cluster --from-snapshot``.

    Args:
        accept: Overridden safety checks, values of :class:`tasks.base.overrides.Override`.
        lost_hosts: Names of hosts that are declared permanently lost.
        leases: Value of ``--leases``.
        approved_snapshot: The snapshot of the plan that a person has approved; empty if there is no approval.
        approval_asked_at: Unix time at which that plan was shown; 0 if there is no approval.
        creates_cluster: Whether the cluster is created, on hosts without data.
        clone: Whether the new cluster is a copy with its own identity.
    """

    choice: SnapshotChoice
    accept: tuple[str, ...] = ()
    lost_hosts: tuple[str, ...] = ()
    leases: str = ""
    requested_by: str = ""
    reason: str = ""
    approved_snapshot: str = ""
    approval_asked_at: float = 0.0
    creates_cluster: bool = False
    clone: bool = False

    @property
    def source_to_fetch(self) -> SnapshotChoice:
        """The snapshot that was approved, even if there is a newer backup by now; otherwise the operator's choice."""
        if is_snapshot_id(CopyId(self.approved_snapshot).snapshot_id):  # not a file, or a member's data
            is_newest = not self.choice.is_explicit
            return SnapshotChoice(self.approved_snapshot, store=self.choice.store, is_approved_as_newest=is_newest)
        return self.choice


def select_members(state: ClusterState, request: RestoreRequest) -> Cluster:
    """The members of the restored cluster: lost hosts stay members, unless a majority is lost. Pure."""
    if rules.has_split_brain_risk(state.observed) and not request.creates_cluster:
        return state.cluster.with_only_hosts(state.facts)
    return state.cluster


def choose_first_hosts(
    state: ClusterState, majority: int, holder: str, failed: Collection[str] = ()
) -> tuple[Host, ...]:
    """Return the hosts that get the data before the stop: all that respond, or a majority if clients wait. Pure.

    Args:
        holder: Name of the host that has the data on its own disk, and so needs no transfer; empty for none.
        failed: Names of hosts that are taken only if there are no others.
    """
    hosts = state.cluster.with_only_hosts(state.facts).hosts
    ranking = sorted(hosts, key=lambda host: (host.name in failed, host.name != holder))
    return tuple(host for host in hosts if state.quorum or host in ranking[:majority])


class Milestone(StrEnum):
    """The phases that show how far a restore has come, and how long its outage took."""

    CLIENTS_STOPPED = "clients-stopped"
    STOPPED = "stopped"
    WRITABLE = "writable"
    VERIFIED = "verified"
    CLIENTS_STARTED = "clients-started"
    ALL_COPIED = "all-copied"
    API_CHECKED = "api-checked"


@dataclass(frozen=True)
class Restore:
    """Everything that the plan of a restore is computed from.

    Args:
        state: Its cluster has all hosts of the cluster file, the etcd version for the data, and the hooks to run.
        excerpt: That of the data's file, with the members' edits (:mod:`tasks.data.snapshots.database.excerpt`).
        authority: The operator's CA, without its key; None if there is none on this machine.
        source_notes: Notes for the plan about the source and its contents.
        initial_loss: As far as the source was compared with the other copies before the restore.
        current_keys: How many keys the cluster has now; None if they could not be counted.
        planned_at: Unix time.
        previous_auth: The last known status of the cluster's authentication; None if unknown, and for a clone.
        head_starts: What hosts have got while the data was read, by name (:mod:`.early_copy`).
        failed_copies: Hosts whose copy has failed in this run; they get their next attempt after the others.
    """

    state: ClusterState
    request: RestoreRequest
    data: RestoredData
    excerpt: Path
    authority: CertificateAuthority | None = None
    source_notes: tuple[Wording, ...] = ()
    initial_loss: Loss = field(default_factory=Loss)
    current_keys: int | None = None
    planned_at: float = 0.0
    previous_auth: PreviousAuth | None = None
    head_starts: Mapping[str, HeadStart] = field(default_factory=dict, repr=False)
    failed_copies: tuple[str, ...] = ()

    @cached_property
    def cluster(self) -> Cluster:
        """The cluster with the hosts that respond, which are those that get the data."""
        return self.state.cluster.with_only_hosts(self.state.facts)

    @property
    def was_down(self) -> bool:
        """Whether the cluster served no client before the restore."""
        return self.state.quorum is None and not self.request.creates_cluster

    @cached_property
    def first_hosts(self) -> tuple[Host, ...]:
        """The hosts that get the data before any member is stopped; see :func:`choose_first_hosts`."""
        if self.request.creates_cluster:  # the same command has to complete it after an interruption
            return self.cluster.hosts
        return choose_first_hosts(self.state, self.data.majority, self.data.source.original.host, self.failed_copies)

    @property
    def later_hosts(self) -> tuple[Host, ...]:
        """The hosts that are held like all others, but get the data only when clients can write."""
        return self.start_order[len(self.first_hosts) :]

    @property
    def may_accept_writes(self) -> bool:
        """Whether the previous cluster may have a quorum at any time until it is stopped.

        It can't if half of its voters have no data, and a service that refuses to start without.
        """
        voters = [host for host in self.state.observed.hosts if self.state.current_timeline_number in host.votes]
        locked_out = [host for host in voters if self._is_unable_to_start(host.name)]
        return bool(self.state.views) or not voters or 2 * len(locked_out) < len(voters)

    def _is_unable_to_start(self, name: str) -> bool:
        facts = self.state.facts.get(name)
        if facts is None or facts.service.running or not get_host_kind(self.cluster.host(name)).reads_state_file:
            return False
        return not any(directory.log or directory.start_empty for directory in facts.data_dir.all)

    def measure_outage(self, outcome: Outcome, until: Milestone, since: Milestone = Milestone.STOPPED) -> float | None:
        """Seconds between two milestones; from the start of the run if the cluster was down by then.

        Returns:
            None if one of the two was not in this run.
        """
        if not self.was_down:
            return outcome.seconds_between(since, until)
        end = outcome.find_success(until)
        return None if end is None else end - current_run().started_monotonic

    @cached_property
    def rule_steps(self) -> Sequence[rules.TimelineStep]:
        """The steps that the rules for timelines prescribe for this restore, as the model has checked them."""
        # Without any write, etcdutl reports revision 0; the observed hosts have at least 1, as etcd does.
        source = (self.data.source.timeline, max(self.data.source.revision, 1))
        observed = self.state.observed
        none_held = not any(host.held for host in observed.hosts)
        is_named, first_names = self.request.choice.is_explicit, {host.name for host in self.first_hosts}
        attempt = rules.RestoreAttempt(self.data.timeline_number, source, is_named, none_held, self.was_down)
        hosts = sorted(observed.hosts, key=lambda host: host.name not in first_names)
        observed = observed._replace(hosts=tuple(hosts))
        keeps_lost_hosts = len(self.data.member_names) == len(self.state.cluster.hosts)
        start = rules.state_at_restore_start(observed, attempt, all_members=keeps_lost_hosts)
        steps, _ = rules.sequence(start._replace(store=(source,)), lambda view: rules.next_restore_step(view, attempt))
        return steps

    @cached_property
    def start_order(self) -> tuple[Host, ...]:
        """The hosts that get the data, in the order in which their members are started.

        Raises:
            Refused: The rules would leave out a host that responds; the others might then have no quorum.
        """
        names = [step.host.name for step in self.rule_steps if step.what in ("commit", "switch")]
        if omitted_names := [host.name for host in self.cluster.hosts if host.name not in names]:
            raise self._incomplete_plan_error(omitted_names)
        return tuple(map(self.cluster.host, names))

    def _incomplete_plan_error(self, omitted_names: list[str]) -> Refused:
        number, source = self.data.timeline_number, self.data.source
        message = f"the restore would not start {', '.join(omitted_names)}"
        remedy: Wording = Message("run: ", Command("check-cluster", cluster=self.cluster))
        for name, facts in self.state.facts.items():
            if (highest := max(known_timeline_numbers([facts]), default=0)) > number:
                paths = self.cluster.host(name).paths
                message += f": {name} has the timeline {highest}, which is in the future"
                remedy = "correct this machine's clock if it is wrong. Otherwise, stop etcd on that host, move the "
                remedy += f"contents of {paths.data_dir} to another place, remove {paths.state_file}, and run again"
                return Refused(message, host=name, state="nothing was changed", remedy=remedy)
        if source.timeline > number:
            message += f": {source.name} is of the timeline {source.timeline}, which is in the future"
            remedy = "correct this machine's clock if it is wrong. Otherwise, choose another snapshot from "
            remedy += Message(
                Command("snapshots list", cluster=self.cluster).in_backticks,
                ", or fetch this one and restore it with ",
                Options("--file"),
            )
        return Refused(message, state="nothing was changed", remedy=remedy)

    @cached_property
    def certificates(self) -> PkiPlan:
        """The certificates that the hosts lack.

        Raises:
            Refused: A file on a host is not ours to replace, or the CA's key is required but not available.
        """
        return plan_certificates(self.cluster, self.state.facts, self.authority, now=datetime.now(UTC))

    @property
    def replaces_ca(self) -> bool:
        """Whether a new CA is created, so that the certificates of the cluster's clients are no longer accepted."""
        return bool(self.certificates.authority.create) and not self.request.clone

    @cached_property
    def _previous_timeline(self) -> Timeline:
        """The timeline that is replaced; if another tool has created its data, its number is just below the new one."""
        identity = ClusterIdentity(self.data.timeline_number - 1, self.data.timeline.uuid, "")
        return current_or_adopted_timeline(self.state, identity)

    @cached_property
    def first_timeline(self) -> FirstTimeline:
        """How the current data is recorded, if another tool has created it."""
        return plan_first_timeline(self.state, self._previous_timeline, self.data.timeline_number - 1)

    @cached_property
    def previous_state_files(self) -> dict[str, StateFile]:
        """The state file that each host has when the members are stopped, by name; hosts without data have none."""
        state_files = {name: get_state_file(facts) for name, facts in self.state.facts.items()}
        current = {name: state_file for name, state_file in state_files.items() if state_file}
        return current | self.first_timeline.state_files

    @cached_property
    def held_state_files(self) -> dict[str, StateFile]:
        """The state file that holds each member, by name.

        Another tool also keeps starting a member that has lost its data, and has never had a state file.
        """
        state_files = dict(self.previous_state_files)
        for host in self.start_order:
            facts = self.state.facts[host.name]
            may_start = not get_host_kind(host).reads_state_file and (facts.service.enabled or facts.service.running)
            if may_start and host.name not in state_files and not self.request.creates_cluster:
                state_files[host.name] = build_state_file(host, facts, self._previous_timeline)
        return {name: replace(state_file, held=True) for name, state_file in state_files.items()}

    @cached_property
    def moved_dirs(self) -> dict[str, CopyId]:
        """The restore moves another tool's directories: the new ``HOST:PATH`` of each, by the previous one."""
        facts = self.state.facts
        return {
            CopyId.of_directory(name, facts[name].data_dir.path): CopyId.of_directory(name, state_file.data_dir)
            for name, state_file in self.first_timeline.state_files.items()
        }

    @cached_property
    def loss(self) -> Loss:
        """That loss, with the paths that the directories have after the restore."""
        return self.initial_loss.renamed(self.moved_dirs)
