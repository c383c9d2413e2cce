"""What a check does to notice that all members were reset to older data, and what it says if it can't tell.

The cluster is compared with its newest backup, and each backup with the one before it. A difference is recorded, and
makes that backup a head; the findings here say only what was compared.
"""

from collections.abc import Iterator

from tasks.base.findings import Finding
from tasks.base.messages import Message, Wording
from tasks.base.output.units import plural
from tasks.data.cluster.hashes import build_deep_check_command
from tasks.data.copies.backup_pairs import BackupPair, list_uncompared_pairs
from tasks.data.copies.containment import Containment, compare_copies
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.key_comparison import MAX_PAIRS_PER_BACKUP, compare_backup_pairs, compare_cluster_by_keys
from tasks.data.copies.survey import CopySurvey, select_snapshots_to_compare
from tasks.errors import EtcdFlowsError


def look_for_reset(survey: CopySurvey, serving: DataCopy, *, deep: bool) -> list[Finding]:
    """Return a finding of the level ``skipped`` for what was not compared, and ``ok`` for a comparison of keys.

    Args:
        deep: Fetch snapshots, and read a temporary one of the cluster, if the known hashes prove nothing.
    """
    if survey.cluster.snapshots.stores and not survey.catalogs:
        return [Finding("skipped", "backups", "not compared with the backups: no store can be read")]
    errors = compare_backup_pairs(survey) if deep else {}
    findings = list(_compare_deeply(survey, serving) if deep else _report_unproved_snapshot(survey, serving))
    pairs = list_uncompared_pairs(survey.take_inventory(), survey.stored)
    if not pairs:
        return findings
    error = errors.get(pairs[0].earlier.name)
    remedy = error.remedy if error and error.remedy else build_deep_check_command(survey.cluster)
    findings.append(Finding("skipped", "backups", describe_uncompared_pair(pairs[0], error), None, remedy))
    due_count = sum(pair.is_due for pair in pairs)
    if due_count > MAX_PAIRS_PER_BACKUP:  # the next backup would not catch up
        text = f"{plural(due_count, 'backup')} could not be compared with the next one, and retention keeps them"
        findings.append(Finding("warning", "backups", text, None, remedy))
    return findings


def describe_uncompared_pair(pair: BackupPair, error: EtcdFlowsError | None) -> Wording:
    """Say that two backups were not compared, and why, if this run has tried it."""
    text = f"backup {pair.later.name} was not compared with {pair.earlier.name}"
    return Message(f"{text}: ", error.message) if error else text


def _select_newest_snapshots(survey: CopySurvey, serving: DataCopy) -> Iterator[DataCopy]:
    """The newest backup stands for the earlier ones, with which it was compared; a safety snapshot does not."""
    for snapshot in select_snapshots_to_compare(survey.take_inventory(), serving.name):
        yield snapshot
        if snapshot.kind == "backup":
            return


def _report_unproved_snapshot(survey: CopySurvey, serving: DataCopy) -> Iterator[Finding]:
    serving = survey.take_inventory().get(serving.name)
    for snapshot in _select_newest_snapshots(survey, serving):
        if compare_copies(serving, snapshot) != Containment.CONTAINS:
            text = f"not compared with snapshot {snapshot.name}; the next backup or a deep check does that"
            yield Finding("skipped", "backups", text, None, build_deep_check_command(survey.cluster))
            return


def _compare_deeply(survey: CopySurvey, serving: DataCopy) -> Iterator[Finding]:
    """Compare by hash, and then by keys. Not by keys with a rebuilt member's data: that may be damaged."""
    newest_names = {snapshot.name for snapshot in _select_newest_snapshots(survey, serving)}
    inventory, unproved_snapshots = survey.take_inventory(), list[DataCopy]()
    for snapshot in select_snapshots_to_compare(inventory, serving.name):
        reason: Wording = "its revision is compacted"
        try:
            result = survey.compare_with_snapshot(serving, survey.members.read_cluster_hash, snapshot)
        except EtcdFlowsError as error:
            result, reason = Containment.PRESUMABLY_CONTAINS, error.message
        if result != Containment.PRESUMABLY_CONTAINS or snapshot.name not in newest_names:
            continue
        if snapshot.kind == "backup" or snapshot.cluster_revision is not None:
            unproved_snapshots.append(snapshot)
        else:
            yield Finding("skipped", "backups", Message(f"not compared with snapshot {snapshot.name}: ", reason))
    if not unproved_snapshots:
        return
    name = unproved_snapshots[-1].name
    try:
        compare_cluster_by_keys(survey, inventory.get(serving.name), unproved_snapshots)
    except EtcdFlowsError as error:
        text = Message(f"not compared with snapshot {name}: ", error.message)
        yield Finding("skipped", "backups", text, None, error.remedy or "")
        return
    if survey.take_inventory().get(name).difference is None:
        yield Finding("ok", "backups", f"no key contradicts snapshot {name}")
