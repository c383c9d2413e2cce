"""What must be true of the members when the product calls them healthy. Pure."""

import re
from collections.abc import Mapping, Sequence

from tests.support.robustness.observations import MemberReport, SiteObservation, Write, compute_values
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.statements import Document, describe_writes


def check_members(members: Sequence[MemberReport], host_names: Sequence[str]) -> None:
    """Check that the members of these hosts are one cluster, with equal and current data."""
    for member in members:
        if member.voters != tuple(host_names):
            raise Violation(Rule.HEALTHY, f"{member.name} has the voters {member.voters}")
        if not member.accepts_writes:
            raise Violation(Rule.HEALTHY, f"a write through {member.name} fails")
        if not member.is_enabled:
            raise Violation(Rule.HEALTHY, f"{member.name} would not start after a reboot")
        check_values(member.name, member.writes, member.values)
    if len({member.cluster_id for member in members}) != 1:
        raise Violation(Rule.HEALTHY, "the members are in different clusters")
    if len(hashes := {member.hash for member in members}) != 1:
        raise Violation(Rule.EQUAL_DATA, f"they have the hashes {sorted(hashes)}")


def check_values(name: str, writes: Sequence[Write], values: Mapping[str, str]) -> None:
    """Check that a copy has the values that its writes have left."""
    expected_values = compute_values(writes)
    if wrong_items := sorted(values.items() ^ expected_values.items()):
        key = wrong_items[0][0]
        evidence = f"{name} has {key}={values.get(key)}, expected {expected_values.get(key)}"
        raise Violation(Rule.CURRENT_VALUES, evidence)


def is_not_compared(report: Document) -> bool:
    """Return whether check-cluster says that it has not compared the members' data."""
    return any(finding["text"].startswith("not compared") for finding in _list_data_findings(report))


def has_skipped_backups(report: Document) -> bool:
    """Return whether check-cluster says that it has not compared the cluster with a snapshot by hash."""
    return any((finding["check"], finding["level"]) == ("backups", "skipped") for finding in report["findings"])


def check_compared_data(command: Sequence[str], report: Document, observation: SiteObservation) -> None:
    """Check that the members have the same writes, up to the revision that a successful check-cluster names."""
    text = " ".join(finding["text"] for finding in _list_data_findings(report))
    named_revision = re.search(r"revision (\d+)", text)
    if named_revision is None:
        raise Violation(Rule.SKIPPED_IS_NAMED, f"its findings about data are: {text or 'none'}")
    copies = observation.member_copies.values()
    last_revision = min(copy.revision for copy in copies)
    if "--deep" not in command:  # the hash of the last compaction lags
        last_revision = min(last_revision, int(named_revision[1]))
    histories = [
        {(write, revision) for write, revision in copy.applied.items() if revision <= last_revision} for copy in copies
    ]
    if differences := {entry for history in histories for entry in history ^ histories[0]}:
        writes = {write for write, _revision in differences}
        raise Violation(Rule.EQUAL_DATA, f"up to revision {last_revision}, they differ in {describe_writes(writes)}")


def _list_data_findings(report: Document) -> list[Document]:
    return [finding for finding in report["findings"] if finding["check"] == "data"]
