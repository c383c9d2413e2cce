"""What a command may change on the hosts and in the store, whatever it reports. Pure."""

from collections.abc import Collection, Sequence

from tests.support.robustness.observations import (
    SETUP_DIRS,
    STORE,
    SiteObservation,
    collect_logged_writes,
    collect_writes,
    get_place,
)
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.statements import describe_writes


def check_files(command: Sequence[str], before: SiteObservation, after: SiteObservation, *, is_existing: bool) -> None:
    """Check that a command which only reads has changed no file, and that none has changed another tool's setup."""
    changed_files = sorted({name for name, _state in before.files.items() ^ after.files.items()})
    host_files = [name for name in changed_files if get_place(name) != STORE]
    new_snapshots = [snapshot.name for snapshot in after.snapshots if snapshot.name not in before.copies]
    if "--plan" in command:
        _require_none(Rule.READ_ONLY, command, [*changed_files, *new_snapshots])
    if command[0] == "check-cluster":  # it may record a differing hash next to a snapshot (design.md#inventory)
        _require_none(Rule.READ_ONLY, command, [*host_files, *new_snapshots])
    if is_existing:
        setup_files = [name for name in host_files if name.partition(":")[2].startswith(SETUP_DIRS)]
        # The unit is disabled while its member is held; it must be enabled in a healthy cluster.
        _require_none(Rule.SETUP_KEPT, command, [name for name in setup_files if ".target.wants/" not in name])


def check_snapshots(command: Sequence[str], before: SiteObservation, after: SiteObservation) -> None:
    """Check that all valid snapshots are still valid. No history has more backups than the retention keeps."""
    missing_ids = [snapshot.name for snapshot in before.snapshots if snapshot.name not in after.copies]
    _require_none(Rule.SNAPSHOTS_KEPT, command, missing_ids)


def check_previous_data(
    command: Sequence[str], before: SiteObservation, after: SiteObservation, used_dirs: Collection[str]
) -> None:
    """Check that each host still has the writes of its directories, or that those of pruned ones are stored.

    Args:
        used_dirs: The names of the directories that a voting member has used. Others were only prepared.
    """
    for copy in before.copies.values():
        if copy.name not in used_dirs:
            continue
        host_copies = [other for other in after.copies.values() if other.place == copy.place]
        missing_writes = copy.applied.keys() - collect_logged_writes(host_copies)
        if command[0] == "prune-data-dirs" and not copy.is_in_use:
            missing_writes -= collect_writes(after.snapshots)
        if missing_writes:
            evidence = f"{describe_writes(missing_writes)} of {copy.name} are gone after `{' '.join(command)}`"
            raise Violation(Rule.PREVIOUS_DATA_KEPT, evidence)


def _require_none(rule: Rule, command: Sequence[str], changed_names: Sequence[str]) -> None:
    if changed_names:
        raise Violation(rule, f"`{' '.join(command)}` has changed {', '.join(changed_names)}")
