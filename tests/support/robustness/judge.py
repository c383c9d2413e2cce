"""Decides whether a history has passed, from observations and from the output of ``--json``.

It is pure, and uses no function of the product. It keeps an account of each acknowledged write: what has destroyed its
last copy, and whether a statement has covered its loss.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from tests.support.cli.checks import has_no_error
from tests.support.robustness import effects, health, statements
from tests.support.robustness.observations import (
    STORE,
    Copy,
    MemberReport,
    SiteObservation,
    Write,
    collect_logged_writes,
    collect_writes,
)
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.statements import Document, Truth, describe_writes


@dataclass(frozen=True)
class OutsideChange:
    """Something that happens without etcd-flows; a manual repair is one, too.

    Args:
        hosts: The names of the hosts that it hits.
        is_traceless: Whether it can undo writes without leaving any evidence of them.
        is_power_cut: Whether it destroys only what was not synced, which must not be the last copy of a write.
    """

    hosts: tuple[str, ...] = ()
    is_traceless: bool = False
    is_power_cut: bool = False


@dataclass(frozen=True)
class _ReadPlan:
    """The plan of a restore, which is all that the operator knows about its loss if the run gives no report."""

    command: Sequence[str]
    loss: Document
    truth: Truth


class Judge:
    """Checks the rules for one history. Each method raises :class:`Violation` as soon as a rule is broken.

    Args:
        host_names: Of all hosts, sorted.
        is_large: Whether the databases count as too large for routine hashes, such as those of a plan.
        is_existing: Whether another tool manages the cluster.
    """

    def __init__(self, host_names: Sequence[str], *, is_large: bool = False, is_existing: bool = False) -> None:
        self._host_names = tuple(host_names)
        self._is_large = is_large
        self._is_existing = is_existing
        self._holders: dict[Write, set[str]] = defaultdict(set)
        self._destroyed: set[Write] = set()  # faults have left no copy from which they can be restored
        self._traceless: set[Write] = set()  # destroyed so that the product can't know of them
        self._announced: set[Write] = set()  # a statement has covered their loss
        self._to_store: set[Write] = set()  # given up, and not yet seen in a snapshot
        self._is_split = False  # whether there was a traceless fault
        self._last_fault: OutsideChange | None = None  # None if a command has run since
        self._last_command: Sequence[str] = ()
        self._is_running = False  # whether that command has not ended yet
        self._run: list[SiteObservation] = []  # since the last command has started
        self._destroyed_before_run: set[Write] = set()
        self._used_timelines: set[str] = set()
        self._used_dirs: set[str] = set()  # by a voting member
        self._plan: _ReadPlan | None = None
        self._offered_sources: list[str] = []
        self._snapshots: dict[str, Copy] = {}  # by id; also those that have been damaged since
        self._outvoted_ids: set[str] = set()  # the snapshots that were called that, until the operator decides
        self._reminded: set[Write] = set()  # in those snapshots of which the last check has reminded

    # --- what happens -------------------------------------------------------------------------------------------

    def note_fault(self, fault: OutsideChange, before: SiteObservation, after: SiteObservation) -> None:
        """Record a fault. It is blamed only for the writes that had a copy right before it."""
        self._observe(before)
        if self._is_running:
            self._check_effects()
        if fault.is_power_cut:
            kept_writes = collect_logged_writes(after.copies.values())
            if unsynced := after.acknowledged.keys() - kept_writes - self._destroyed:
                raise Violation(Rule.LAST_COPY_KEPT, f"{describe_writes(unsynced)} were not synced")
        self._last_fault = fault
        self._is_split |= fault.is_traceless
        for write in after.acknowledged.keys() - before.acknowledged.keys():
            self._holders[write].update(fault.hosts)
        self._observe(after)

    def note_start(self, command: Sequence[str], observation: SiteObservation) -> None:
        """Record the moment before a command starts."""
        self._observe(observation)
        self._run = [observation]
        self._destroyed_before_run = set(self._destroyed)
        self._last_command, self._last_fault = command, None
        self._is_running = True

    def note_result(self, report: Document, observation: SiteObservation) -> None:
        """Check what that command has done, and what it says.

        Args:
            report: Empty if the command has failed without a report, or was killed.
        """
        command = self._last_command
        self._last_fault, self._is_running = None, False
        if report.get("restored") and report["applied"]:
            self._plan = None
        self._observe(observation)
        self._check_effects()
        if "no-safety-snapshot" in command:
            self._to_store.clear()
        offered_sources, self._offered_sources = self._offered_sources, []
        if report:
            self._check_report(command, report, self._get_truth(command))
        has_succeeded = has_no_error(report) if command[0] == "check-cluster" else report.get("ok")
        if has_succeeded and not self._has_fault_in_run:
            self._check_success(command, report)
        is_choice = command[0] == "replace-member" or "current-data" in command
        is_interrupted_choice = "current-data" in command and self._has_fault_in_run
        if (is_choice and report.get("applied")) or is_interrupted_choice:
            self._note_declined(offered_sources, observation)
        if report.get("applied") and command[0] == "snapshot-backup" and "current-data" in command:
            self._note_declined(self._outvoted_ids, observation)
            self._outvoted_ids.clear()
        self._check_served_writes(command)

    def check_end(self, members: Sequence[MemberReport], observation: SiteObservation) -> None:
        """Check a cluster that the product calls healthy, after the client has stopped."""
        self._observe(observation)
        health.check_members(members, self._host_names)
        self._check_missing_writes(observation.acknowledged.keys() - set(members[0].writes), observation)

    def _check_effects(self) -> None:
        """Check what the command has changed since its start, or since the last fault during its run."""
        command = self._last_command
        before, after = self._run[-2:]
        effects.check_files(command, before, after, is_existing=self._is_existing)
        effects.check_snapshots(command, before, after)
        effects.check_previous_data(command, before, after, self._used_dirs)

    def _check_success(self, command: Sequence[str], report: Document) -> None:
        """Check what exit code 0, or a check without an error, promises, for a run without a fault."""
        if command[0] == "check-cluster":
            self._check_healthy(command, report)
        elif command[0] == "snapshot-backup":
            self._check_backup_is_current(report["snapshot"])
        elif command[0] == "replace-member" and report["applied"] and "no-safety-snapshot" not in command:
            self._check_rebuilt_data_is_stored(report["member"])

    def _check_healthy(self, command: Sequence[str], report: Document) -> None:
        """Check a successful run of check-cluster when it ends: a later fault or repair could hide its mistake."""
        start, end = self._run
        if hosts_without_data := sorted(set(self._host_names) - end.member_copies.keys()):
            raise Violation(Rule.HEALTHY, f"{', '.join(hosts_without_data)} has no data")
        if health.is_not_compared(report):
            return
        health.check_compared_data(command, report, end)
        leaves_backups_to_deep = "--deep" not in command and health.has_skipped_backups(report)
        if STORE not in end.unreachable and not leaves_backups_to_deep:
            stored_writes = collect_writes(start.snapshots) & start.acknowledged.keys()
            self._check_missing_writes(stored_writes - collect_logged_writes(end.member_copies.values()), end)

    def _check_missing_writes(self, missing_writes: set[Write], observation: SiteObservation) -> None:
        if unannounced := missing_writes - self._excused - self._reminded:
            places = sorted(copy.name for copy in observation.copies.values() if copy.writes & unannounced)
            evidence = f"the healthy cluster lacks {describe_writes(unannounced)}; copies: {places}"
            raise Violation(Rule.LOSS_ANNOUNCED, evidence)
        if unstored := (missing_writes & self._to_store) - self._destroyed:
            raise Violation(Rule.LOSS_STORED, f"{describe_writes(unstored)} are only on hosts")

    # --- the account of the writes ------------------------------------------------------------------------------

    @property
    def _excused(self) -> set[Write]:
        """The writes that the cluster may lack without a further statement."""
        return self._announced | self._traceless

    def _observe(self, observation: SiteObservation) -> None:
        """Blame the last fault or command for the writes that have no copy any more."""
        self._run.append(observation)
        copies = observation.copies.values()
        for copy in copies:
            health.check_values(copy.name, list(copy.applied), copy.values)
            for write in copy.writes | copy.uncommitted:
                self._holders[write].add(copy.place)
        self._snapshots |= {snapshot.name: snapshot for snapshot in observation.snapshots}
        self._used_dirs |= {copy.name for copy in copies if copy.is_in_use and copy.is_voter}
        self._to_store -= collect_writes(observation.snapshots)
        absent_writes = observation.acknowledged.keys() - collect_writes(copies)
        self._destroyed = absent_writes if self._last_fault else absent_writes & self._destroyed
        if vanished := absent_writes - self._destroyed - collect_logged_writes(copies):
            evidence = f"{describe_writes(vanished)} are gone after `{' '.join(self._last_command)}`"
            raise Violation(Rule.LAST_COPY_KEPT, evidence)
        self._note_committed_plan(observation)
        self._traceless &= self._destroyed
        if self._last_fault:
            self._traceless |= self._find_traceless_writes(self._last_fault, observation)

    def _find_traceless_writes(self, fault: OutsideChange, observation: SiteObservation) -> set[Write]:
        """Nothing shows a destroyed write either if another side of a split cluster has gone on without it."""
        if fault.is_traceless:
            return self._destroyed
        if not self._is_split:
            return set()
        times = observation.acknowledged
        last_sent = max((times[write].sent for write in times.keys() - self._destroyed), default=0.0)
        return {write for write in self._destroyed if times[write].acknowledged < last_sent}

    def _note_declined(self, offered_sources: Collection[str], observation: SiteObservation) -> None:
        """The operator was offered to restore these copies, and has kept the data of most members instead."""
        kept_writes = _collect_writes_of_most(observation, len(observation.member_copies))
        copies = {**self._snapshots, **observation.copies}
        offered_copies = [copy for name, copy in copies.items() if name in offered_sources]
        declined_writes = collect_writes(offered_copies) - kept_writes
        self._announced |= declined_writes
        self._to_store |= declined_writes - collect_writes(observation.snapshots)

    @property
    def _has_fault_in_run(self) -> bool:
        """Whether the last command was observed at more than its start and its end."""
        return len(self._run) > 2

    def _check_served_writes(self, command: Sequence[str]) -> None:
        """A later offer to restore writes does not excuse the command that has taken them from the members."""
        if self._has_fault_in_run:
            return
        start, end = self._run
        served_writes = _collect_writes_of_most(start, len(self._host_names)) & start.acknowledged.keys()
        if dropped := served_writes - collect_logged_writes(end.member_copies.values()) - self._announced:
            evidence = f"no member has {describe_writes(dropped)} after `{' '.join(command)}`"
            raise Violation(Rule.LOSS_ANNOUNCED, evidence)

    def _check_backup_is_current(self, snapshot_id: str) -> None:
        """Without a quorum, a backup has only what the members that still run have."""
        start, end = self._run
        member_count = len(self._host_names)
        new_writes = end.acknowledged.keys() - start.acknowledged.keys()
        if len(new_writes & _collect_writes_of_most(end, member_count)) <= member_count:  # each may have one in flight
            return
        served_writes = _collect_writes_of_most(start, member_count) & start.acknowledged.keys()
        if missing_writes := served_writes - end.copies[snapshot_id].writes:
            raise Violation(Rule.BACKUP_IS_CURRENT, f"{snapshot_id} lacks {describe_writes(missing_writes)}")

    def _check_rebuilt_data_is_stored(self, member_name: str) -> None:
        start, end = self._run
        previous_copy = start.member_copies.get(member_name)
        if previous_copy is None or STORE in end.unreachable:
            return
        kept_writes = collect_logged_writes([*end.member_copies.values(), *end.snapshots])
        if unstored := (previous_copy.applied.keys() & start.acknowledged.keys()) - kept_writes:
            raise Violation(Rule.LOSS_STORED, f"{describe_writes(unstored)} are only in {previous_copy.name}")

    # --- statements ---------------------------------------------------------------------------------------------

    def _get_truth(self, command: Sequence[str]) -> Truth:
        start, *later_observations = self._run
        unreachable = {command[index + 1] for index, word in enumerate(command) if word == "--dead"}
        unreadable = set[str]()
        for observation in self._run:
            unreachable |= observation.unreachable
            intact_hosts = {host for host, copy in observation.member_copies.items() if copy.is_intact}
            unreadable |= set(self._host_names) - intact_hosts
        copies = {name: copy for observation in later_observations for name, copy in observation.copies.items()}
        moved_copies = {copy.previous_name: copy for copy in copies.values() if copy.previous_name}
        copies = moved_copies | copies
        return Truth(start, copies, frozenset(unreachable), frozenset(unreadable), self._holders, self._is_large)

    def _check_report(self, command: Sequence[str], report: Document, truth: Truth) -> None:
        if command[0] == "check-cluster":
            statements.check_missing_data(report, truth)
            self._offered_sources = statements.list_offered_sources(report)
            statements.check_outvoted_data(report, self._outvoted_ids, truth)
            reminded_ids = statements.list_reminded_snapshots(report, truth)
            self._reminded = collect_writes(truth.start.copies[snapshot_id] for snapshot_id in reminded_ids)
        elif command[0] == "snapshot-backup":
            statements.check_backup(report, truth)
        elif command[0] == "verify-snapshots":
            statements.check_verification(report, truth, has_fault_in_run=self._has_fault_in_run)
        elif command[0] in ("add-member", "replace-member"):
            statements.check_rebuilt_member(report, truth)
            self._announced |= statements.list_uncompared_writes(report, truth)
            if report["previous_data"] and report.get("previous_data_outvoted"):
                self._outvoted_ids.add(report["previous_data"])
            if not self._has_fault_in_run:
                statements.check_rebuilt_member_verdict(report, truth)
        elif command[0] == "bootstrap-cluster" and report["loss"]:
            self._check_finished_restore(report["loss"], truth)
        elif command[0] == "disaster-restore" and report["applied"]:
            self._check_restore(command, report, truth)
        elif command[0] == "disaster-restore" and report["loss"]:
            self._check_plan(command, report["loss"], truth)

    def _list_lost_writes(self, acknowledged: Collection[Write], restored_writes: Collection[Write]) -> set[Write]:
        """The writes that a statement about a restore has to cover."""
        destroyed_meanwhile = self._destroyed - self._destroyed_before_run
        return set(acknowledged).difference(restored_writes, self._excused, destroyed_meanwhile)

    def _check_plan(self, command: Sequence[str], loss: Document, truth: Truth) -> None:
        """If the command names no source, the statement has to be true of one of those that the product may take."""
        source_name = statements.find_source(command)
        source = truth.copies.get(source_name)
        # A member that serves is read during the run, so its own later writes are rightly called undone.
        earliest_source = truth.start.copies.get(source_name, source)
        statements.check_loss_claims(loss, earliest_source, truth, reads_all_hosts=False)
        uncovered_by_source = [
            statements.find_uncovered_writes(
                loss if self._is_large else statements.without_needless_excuses(loss, copy, truth),
                self._list_lost_writes(truth.start.acknowledged, copy.writes),
                truth,
            )
            for copy in ([source] if source else truth.reachable_copies)
        ]
        if uncovered := min(uncovered_by_source, key=len, default=None):
            raise Violation(Rule.LOSS_ANNOUNCED, f"the plan leaves out {describe_writes(uncovered)}")
        self._plan = _ReadPlan(command, loss, truth)

    def _check_restore(self, command: Sequence[str], report: Document, truth: Truth) -> None:
        restored, loss = report["restored"], report["loss"]
        restored_copies = [copy for copy in truth.copies.values() if copy.timeline == str(restored["number"])]
        restored_writes = collect_logged_writes(restored_copies)
        if restored_copies:  # unless a fault has destroyed them
            statements.check_restored_data(command, report, restored_writes, truth)
            statements.check_restored_leases(report, restored_copies, truth)
            statements.check_restored_revision(restored_copies, truth)
        source = truth.copies.get(restored["snapshot"])
        statements.check_loss_claims(loss, source, truth, reads_all_hosts=True)
        statements.check_undo(report, truth)
        if report["safety_snapshot"]:
            truth.open_snapshot(report["safety_snapshot"])
        lost_writes = self._list_lost_writes(self._run[-1].acknowledged, restored_writes)
        if source:
            loss = statements.without_needless_excuses(loss, source, truth)
        if uncovered := statements.find_uncovered_writes(loss, lost_writes, truth):
            raise Violation(Rule.LOSS_ANNOUNCED, f"the report leaves out {describe_writes(uncovered)}")
        self._give_up(command, lost_writes, restored_writes, truth)

    def _check_finished_restore(self, loss: Document, truth: Truth) -> None:
        """The report of a run that finishes a restore has to cover at least what that run has stored."""
        end = self._run[-1]
        restored_timelines = {copy.timeline for copy in end.member_copies.values()}
        previous_places = {
            copy.place for copy in truth.start.copies.values() if copy.timeline not in restored_timelines
        }
        # Its statements are about the data from before the restore, which a host may lack although its member serves.
        truth = replace(truth, unreadable=truth.unreadable | (set(self._host_names) - previous_places))
        statements.check_loss_claims(loss, None, truth, reads_all_hosts=False)
        stored_writes = collect_writes(end.snapshots) - collect_writes(truth.start.snapshots)
        lost_writes = (stored_writes & self._announced) - collect_writes(end.member_copies.values())
        if uncovered := statements.find_uncovered_writes(loss, lost_writes, truth):
            raise Violation(Rule.LOSS_ANNOUNCED, f"the report leaves out {describe_writes(uncovered)}")

    def _note_committed_plan(self, observation: SiteObservation) -> None:
        """If a restore has switched a host without a report, its plan covers the writes that it has announced."""
        new_copies = [copy for copy in observation.member_copies.values() if copy.timeline not in self._used_timelines]
        self._used_timelines |= {copy.timeline for copy in new_copies}
        if new_copies and "disaster-restore" in self._last_command:
            self._note_restore_decision()
        if not new_copies or self._plan is None:
            return
        plan, self._plan = self._plan, None
        restored_writes = collect_logged_writes(new_copies)
        lost_writes = self._list_lost_writes(observation.acknowledged, restored_writes)
        truth = self._get_truth(plan.command)
        # The plan's truth has its start, from which writes count as later ones.
        truth = replace(truth, start=plan.truth.start)
        lost_writes -= statements.find_uncovered_writes(plan.loss, lost_writes, truth)
        self._give_up(plan.command, lost_writes, restored_writes, truth)

    def _note_restore_decision(self) -> None:
        """A restore that has switched a host has decided about all outvoted data; only the operator may do that."""
        is_store_readable = all(STORE not in observation.unreachable for observation in self._run)
        readable_ids = self._outvoted_ids & self._run[0].copies.keys()
        if readable_ids and is_store_readable and not statements.find_source(self._last_command):
            raise Violation(Rule.OUTVOTED_IS_NAMED, f"a restore has not asked about {min(readable_ids)}")
        self._outvoted_ids.clear()

    def _give_up(
        self, command: Sequence[str], lost_writes: set[Write], restored_writes: set[Write], truth: Truth
    ) -> None:
        readable_writes = lost_writes & collect_writes(truth.reachable_copies)
        if readable_writes and not statements.find_source(command):
            raise Violation(Rule.NEWEST_RESTORED, f"it gives up {describe_writes(readable_writes)}")
        destroyed_meanwhile = self._destroyed - self._destroyed_before_run
        self._announced = (self._announced | lost_writes | destroyed_meanwhile) - restored_writes
        if "no-safety-snapshot" not in command:
            self._to_store |= readable_writes - collect_writes(self._run[-1].snapshots)


def _collect_writes_of_most(observation: SiteObservation, member_count: int) -> set[Write]:
    """The writes that more than half of that many members have."""
    counts = Counter(write for copy in observation.member_copies.values() for write in copy.writes)
    return {write for write, count in counts.items() if count > member_count / 2}
