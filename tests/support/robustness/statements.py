"""Compares what one plan or report says about data with the truth. Pure; it reads ``--json``."""

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tests.support.cli.checks import has_no_error
from tests.support.robustness.observations import (
    MARKER_PREFIX,
    STORE,
    Copy,
    SiteObservation,
    Write,
    collect_writes,
    get_lease_ttl,
    get_place,
)
from tests.support.robustness.rules import Rule, Violation

#: An object in the output of ``--json``.
Document = Mapping[str, Any]
#: Keys with a lease of up to this TTL are not restored (design.md#snapshot-contents).
_SHORT_LEASE_SECONDS = 7200


@dataclass(frozen=True)
class Truth:
    """What was true during one run.

    Args:
        start: Observed before the run.
        copies: Those after the run, and those that a fault has destroyed during it.
        unreachable: The places that the run could not reach at some time, or was told to give up.
        unreadable: The hosts that had no directory in use with a database and an intact log, at some time.
        holders: The places that have ever had each write.
        is_large: Whether the databases count as too large for routine hashes (design.md#hashes).
    """

    start: SiteObservation
    copies: Mapping[str, Copy]
    unreachable: frozenset[str]
    unreadable: frozenset[str]
    holders: Mapping[Write, Collection[str]]
    is_large: bool

    @property
    def reachable_copies(self) -> list[Copy]:
        """The copies that the run could read."""
        return [copy for copy in self.copies.values() if copy.place not in self.unreachable]

    @property
    def member_copies(self) -> list[Copy]:
        """The directories that are in use after the run."""
        return [copy for copy in self.copies.values() if copy.is_in_use]

    def open_snapshot(self, snapshot_id: str) -> Copy:
        """Return a snapshot that a statement names.

        Raises:
            Violation: It does not exist, or is damaged.
        """
        if snapshot_id not in self.copies:
            raise Violation(Rule.STORED_IS_TRUE, f"{snapshot_id} can't be opened")
        return self.copies[snapshot_id]


def find_source(command: Sequence[str]) -> str:
    """Return the data that a command names: ``latest``, an id or ``HOST:PATH``; empty if it names none."""
    options = [index for index, word in enumerate(command) if word in ("--snapshot", "--from-data-dir")]
    return command[options[0] + 1] if options else ""


def describe_writes(writes: Collection[Write]) -> str:
    """Name the first and the last write through each member."""
    spans = []
    for member in sorted({write.split("/")[0] for write in writes}):
        member_writes = [write for write in writes if write.startswith(member)]
        spans.append(f"{min(member_writes)} to {max(member_writes)}")
    return f"{len(writes)} writes ({', '.join(spans)})"


def _require_stored(snapshot: Copy, writes: Iterable[Write], origin: str) -> None:
    if missing_writes := set(writes) - snapshot.writes:
        raise Violation(Rule.STORED_IS_TRUE, f"{snapshot.name} lacks {describe_writes(missing_writes)} of {origin}")


# --- backups, rebuilt members and advice ----------------------------------------------------------------------------


def check_backup(report: Document, truth: Truth) -> None:
    """Check that a backup has all that its member had before the run."""
    snapshot = truth.open_snapshot(report["snapshot"])
    if member_copy := truth.start.member_copies.get(report["stores"][STORE]["source"]):
        _require_stored(snapshot, member_copy.applied, member_copy.name)


def check_verification(report: Document, truth: Truth, *, has_fault_in_run: bool) -> None:
    """Check each verdict of verify-snapshots, and that it does not succeed without one."""
    for copy in report["verified"]:
        snapshot_id = copy["snapshot"]
        if copy["ok"] and snapshot_id not in truth.start.copies:
            raise Violation(Rule.VERIFIED_IS_TRUE, f"{snapshot_id} is damaged, but has passed")
        if copy["why_failed"] and snapshot_id in truth.copies and not has_fault_in_run:
            raise Violation(Rule.VERIFIED_IS_TRUE, f"{snapshot_id} is intact, but has failed")
        if copy["why_failed"] and report["ok"]:
            raise Violation(Rule.VERIFIED_IS_TRUE, f"it has succeeded although {snapshot_id} has failed")
    if report["ok"] and not any(copy["ok"] for copy in report["verified"]):
        raise Violation(Rule.VERIFIED_IS_TRUE, "it has succeeded although no copy has passed")


def check_rebuilt_member(report: Document, truth: Truth) -> None:
    """Check that the snapshot of a member's previous data has all of it."""
    if not report["previous_data"]:
        return
    snapshot = truth.open_snapshot(report["previous_data"])
    if member_copy := truth.start.member_copies.get(report["member"]):
        _require_stored(snapshot, member_copy.writes & truth.start.acknowledged.keys(), member_copy.name)


def check_rebuilt_member_verdict(report: Document, truth: Truth) -> None:
    """Check what the report says about whether the other members have the writes of a member's previous data."""
    previous_copy = truth.start.member_copies.get(report["member"])
    other_copies = [copy for copy in truth.member_copies if copy.place != report["member"]]
    if previous_copy is None or not other_copies:
        return
    previous_writes = previous_copy.applied.keys() & truth.start.acknowledged.keys()
    missing_writes = previous_writes - collect_writes(other_copies)
    if report["previous_data_verdict"] == "equal" and missing_writes:
        raise Violation(Rule.LOSS_ANNOUNCED, f"the other members lack {describe_writes(missing_writes)}")
    # The member may have acknowledged more writes during the run; its snapshot has these, too.
    snapshot = truth.copies.get(report["previous_data"])
    is_contained = snapshot is not None and all(copy.contains(snapshot) for copy in other_copies)
    if report["previous_data_verdict"] == "different" and is_contained:
        raise Violation(Rule.LOST_IS_TRUE, f"the other members have the data of {previous_copy.name}")
    other_values = {"", *(copy.constant_value for copy in other_copies)}
    read_copy = snapshot or previous_copy  # a damaged database may have been rebuilt from its log
    if report["previous_data_verdict"] == "equal" and read_copy.constant_value not in other_values:
        raise Violation(Rule.OUTVOTED_IS_NAMED, f"{read_copy.name} has a changed value, and is called equal")


def list_uncompared_writes(report: Document, truth: Truth) -> set[Write]:
    """Return the writes that are covered by saying that a member's previous data is stored, but was not compared.

    There are none unless a compaction has really made the comparison impossible.
    """
    snapshot = truth.copies.get(report["previous_data"])
    if snapshot is None or report["previous_data_verdict"] != "not-compared":
        return set()
    other_copies = [copy for copy in truth.member_copies if copy.place != report["member"]]
    if all(copy.can_be_compared_with(snapshot) for copy in other_copies):
        return set()
    return set(snapshot.writes) - collect_writes(other_copies)


def list_offered_sources(report: Document) -> list[str]:
    """Return the copies that check-cluster offers to restore as an alternative."""
    sources = [find_source(shlex.split(step["command"])) for step in report["alternatives"]]
    return [source for source in sources if source]


def list_reminded_snapshots(report: Document, truth: Truth) -> list[str]:
    """Return the snapshots of which check-cluster says that they were outvoted."""
    reminders = " ".join(finding["text"] for finding in report["findings"] if "outvoted" in finding["text"])
    return [snapshot.name for snapshot in truth.start.snapshots if snapshot.name in reminders]


def check_outvoted_data(report: Document, outvoted_ids: Collection[str], truth: Truth) -> None:
    """Check what check-cluster says about snapshots that were outvoted, and about which nobody has decided."""
    offered_ids = list_offered_sources(report)
    reminded_ids = list_reminded_snapshots(report, truth)
    for snapshot in truth.start.snapshots:
        if snapshot.name not in outvoted_ids or any(copy.contains(snapshot) for copy in truth.member_copies):
            continue
        if has_no_error(report) and STORE not in truth.unreachable and snapshot.name not in reminded_ids:
            raise Violation(Rule.OUTVOTED_IS_NAMED, f"nothing reminds of {snapshot.name}")
        if snapshot.name not in offered_ids:
            continue
        if later_ids := set(offered_ids[offered_ids.index(snapshot.name) :]).difference(outvoted_ids):
            raise Violation(Rule.OUTVOTED_IS_NAMED, f"{snapshot.name} is offered before {min(later_ids)}")
        if any(snapshot.name in step["command"] and "OUTVOTED" not in step["text"] for step in report["alternatives"]):
            raise Violation(Rule.OUTVOTED_IS_NAMED, f"{snapshot.name} is offered without a mark")


def check_missing_data(report: Document, truth: Truth) -> None:
    """Check that the members lack something of each snapshot that check-cluster offers as their missing data."""
    errors = [finding for finding in report["findings"] if (finding["check"], finding["level"]) == ("backups", "error")]
    if not errors:
        return
    member_copies = truth.start.member_copies.values()
    for snapshot in truth.start.snapshots:
        is_offered = snapshot.name in list_offered_sources(report)
        is_uncertain = all(snapshot.name in error["text"].partition("may lack")[2] for error in errors)
        # After a restore by hand, only hashes show that the cluster has the data, and only until a compaction.
        if is_uncertain and any(copy.compacted != snapshot.compacted for copy in truth.member_copies):
            continue
        if is_offered and member_copies and all(copy.contains(snapshot) for copy in member_copies):
            raise Violation(Rule.LOST_IS_TRUE, f"all members have the data of {snapshot.name}")


# --- restores -------------------------------------------------------------------------------------------------------


def check_restored_data(command: Sequence[str], report: Document, restored_writes: set[Write], truth: Truth) -> None:
    """Check that the cluster has the data of the snapshot that the command and the report name."""
    source, named_source = report["restored"]["source"], find_source(command)
    if "--snapshot" in command and named_source not in ("latest", source):
        raise Violation(Rule.SOURCE_RESTORED, f"{source} was restored instead of {named_source}")
    if not report["restored"]["snapshot"]:  # a member's data that could not be stored; it may have written more since
        return
    snapshot = truth.open_snapshot(report["restored"]["snapshot"])
    if snapshot.revision != report["restored"]["revision"]:
        raise Violation(Rule.SOURCE_RESTORED, f"{source} has the revision {snapshot.revision}")
    last_writes = _list_logged_writes(entry for entry in report["loss"]["logged"] if entry["obstacle"] is None)
    if differences := ((snapshot.writes | last_writes) ^ restored_writes) & truth.start.acknowledged.keys():
        raise Violation(Rule.SOURCE_RESTORED, f"the cluster and {source} differ in {describe_writes(differences)}")


def _list_logged_writes(entries: Iterable[Document]) -> set[Write]:
    """The writes that these entries of ``logged`` name."""
    keys = [change["key"] for entry in entries for change in entry["changes"]]
    return {key.removeprefix(MARKER_PREFIX) for key in keys if key.startswith(MARKER_PREFIX)}


def check_restored_leases(report: Document, restored_copies: Iterable[Copy], truth: Truth) -> None:
    """Check which of the source's keys with a lease the cluster has. No client creates one of them again."""
    source = truth.copies.get(report["restored"]["snapshot"])
    if source is None:
        return
    kept_keys = {key for key in source.leased_keys if get_lease_ttl(key) > _SHORT_LEASE_SECONDS}
    for copy in restored_copies:
        if wrong_keys := sorted((copy.leased_keys & source.leased_keys) ^ kept_keys):
            verb = "lacks" if wrong_keys[0] in kept_keys else "has"
            raise Violation(Rule.LEASES_RESTORED, f"{copy.name} {verb} {wrong_keys[0]}")


def check_restored_revision(restored_copies: Iterable[Copy], truth: Truth) -> None:
    """Check that a client which resumes a watch from before the restore is refused, and so lists all keys again."""
    previous_copies = [*truth.start.member_copies.values(), *truth.start.snapshots]
    readable_copies = [copy for copy in previous_copies if copy.is_intact and copy.place not in truth.unreachable]
    for copy in restored_copies:
        for previous in readable_copies:
            if previous.timeline != copy.timeline and previous.revision >= copy.compacted:
                evidence = f"{copy.name} starts at {copy.compacted}, and {previous.name} has {previous.revision}"
                raise Violation(Rule.REVISION_RISES, evidence)


def check_undo(report: Document, truth: Truth) -> None:
    """Check that no member had all the data that would undo the restore, and more."""
    source = find_source(shlex.split(report["undo"]))
    if not source:
        return
    if source not in truth.copies:
        raise Violation(Rule.UNDO_IS_CURRENT, f"{source} can't be opened")
    acknowledged = truth.start.acknowledged.keys()
    undo_writes = truth.copies[source].writes & acknowledged
    for host, copy in truth.start.member_copies.items():
        if host not in truth.unreachable | truth.unreadable and undo_writes < copy.writes & acknowledged:
            evidence = f"{source} lacks {describe_writes((copy.writes & acknowledged) - undo_writes)} of {copy.name}"
            raise Violation(Rule.UNDO_IS_CURRENT, evidence)


def check_loss_claims(loss: Document, source: Copy | None, truth: Truth, *, reads_all_hosts: bool) -> None:
    """Check each thing that a statement about a loss says; :func:`find_uncovered_writes` finds what it leaves out.

    Args:
        source: The data that is restored; None if it is not known.
        reads_all_hosts: Whether the run reads each member's previous data, to store it. A plan does not, and a run
            that finishes a restore reads only the hosts that still have its note.
    """
    for entry in loss["lost"]:
        _check_lost_entry(entry, source, truth)
    for entry in loss["not_compared"]:
        _check_snapshot_of_entry(entry, truth)
        # Until its directory is read and stored, a member may refuse to report a hash, as a learner does.
        is_stored = entry["snapshot"] or any(copy.place == STORE for copy in _list_copies(entry, truth))
        if is_stored and source and _can_be_compared(entry, source, truth):
            raise Violation(Rule.UNKNOWN_IS_TRUE, f"{', '.join(entry['copies'])} can be compared with {source.name}")
    for entry in loss["unknown"]:
        if not _is_really_unknown(entry, truth, reads_all_hosts=reads_all_hosts):
            raise Violation(Rule.UNKNOWN_IS_TRUE, f"{entry['name']} is not {entry['reason']}")


def _list_copies(entry: Document, truth: Truth) -> list[Copy]:
    return [truth.copies[name] for name in entry["copies"] if name in truth.copies]


def _can_be_compared(entry: Document, source: Copy, truth: Truth) -> bool:
    copies = _list_copies(entry, truth)
    if truth.is_large and any(copy.place == STORE for copy in copies):  # its manifest has no hash
        return False
    return bool(copies) and all(copy.can_be_compared_with(source) for copy in copies)


def without_needless_excuses(loss: Document, source: Copy, truth: Truth) -> Document:
    """Return a statement without the copies that it calls not compared, although they can be compared."""
    entries = [entry for entry in loss["not_compared"] if not _can_be_compared(entry, source, truth)]
    return {**loss, "not_compared": entries}


def _check_snapshot_of_entry(entry: Document, truth: Truth) -> None:
    if entry["snapshot"]:
        snapshot = truth.open_snapshot(entry["snapshot"])
        for copy in _list_copies(entry, truth):
            writes = [write for write, revision in copy.applied.items() if revision <= entry["last_revision"]]
            _require_stored(snapshot, writes, copy.name)


def _check_lost_entry(entry: Document, source: Copy | None, truth: Truth) -> None:
    _check_snapshot_of_entry(entry, truth)
    copies = _list_copies(entry, truth)
    is_certain = entry["first_revision"] is not None
    if is_certain and source and copies and all(source.contains(copy) for copy in copies):
        raise Violation(Rule.LOST_IS_TRUE, f"{source.name} has the data of {', '.join(entry['copies'])}")


def _is_really_unknown(entry: Document, truth: Truth, *, reads_all_hosts: bool) -> bool:
    place = get_place(entry["name"])
    if place in truth.unreachable:
        return True
    if entry["reason"] in ("not-read", "log-not-read"):
        return not reads_all_hosts or STORE in truth.unreachable
    if entry["reason"] == "outdated":
        member_copy = truth.start.member_copies.get(place)
        return member_copy is None or not member_copy.writes >= truth.start.acknowledged.keys()
    if entry["name"] != place:  # a directory or a snapshot
        copy = truth.copies.get(entry["name"])
        return copy is None or not copy.is_intact
    return entry["reason"] != "unreachable" and place in truth.unreadable


def find_uncovered_writes(loss: Document, lost_writes: Collection[Write], truth: Truth) -> set[Write]:
    """Return those of the lost writes that a statement does not cover."""
    covered = set[Write]()
    for entry in (*loss["lost"], *loss["not_compared"]):
        covered |= _list_writes_in_range(entry, truth)
    if loss["later_writes"]:
        covered |= set(lost_writes) - truth.start.acknowledged.keys()
    # What the product could have read is never unknown to it.
    unreadable_writes = set(lost_writes) - collect_writes(truth.reachable_copies)
    for entry in loss["unknown"]:
        place = get_place(entry["name"])
        candidates = lost_writes if entry["reason"] == "not-read" else unreadable_writes
        covered |= {write for write in candidates if place in truth.holders.get(write, ())}
    logged = [entry for entry in loss["logged"] if entry["obstacle"] != "overtaken"]
    covered |= _list_logged_writes(logged) & unreadable_writes
    return set(lost_writes) - covered


def _list_writes_in_range(entry: Document, truth: Truth) -> set[Write]:
    """The writes that an entry of ``lost`` or ``not_compared`` covers; if it names a snapshot, only those in it."""
    revisions = range(entry.get("first_revision") or 0, entry["last_revision"] + 1)
    names = [entry["snapshot"]] if entry["snapshot"] else entry["copies"]
    writes = set[Write]()
    for copy in (truth.copies[name] for name in names if name in truth.copies):
        writes |= copy.committed  # the log has no revisions
        writes |= {write for write, revision in copy.applied.items() if revision in revisions}
    return writes
