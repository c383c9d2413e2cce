"""Noticing that all members were reset to older data, by the :mod:`.witnesses` of the backups.

A missing witness is recorded as a difference, which makes its backup a head; the findings say only what was compared.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.data.copies.containment import Containment, Purpose, compare_copies, is_enough
from tasks.data.copies.data_copy import DataCopy, Difference
from tasks.data.copies.hash_readers import HashReader
from tasks.data.copies.marks import make_difference_mark, make_equal_mark
from tasks.data.copies.survey import CopySurvey, select_snapshots_to_compare
from tasks.data.copies.witnesses import Witness, list_continuation_marks, list_witnesses
from tasks.errors import EtcdFlowsError

#: Returns whether the serving cluster has the witness with this id; raises an ``EtcdFlowsError`` if it does not answer.
WitnessReader = Callable[[str], bool]


class WitnessAnswers(NamedTuple):
    """The names of the backups whose witnesses the cluster has, and why it did not answer for all of them."""

    witnessed_names: frozenset[str] = frozenset()
    error: EtcdFlowsError | None = None


def ask_for_witnesses(
    survey: CopySurvey, name: str, has_witness: WitnessReader, read_hash: HashReader
) -> WitnessAnswers:
    """Ask the serving cluster for the witnesses that it should have, and record the backups whose witness it lacks.

    Args:
        name: The copy that stands for the cluster: one of its members, or its new backup.
        read_hash: Reads the hashes of that copy, at any size.
    """
    inventory = survey.take_inventory()
    current, witnessed_names, missing = inventory.get(name), set[str](), list[Witness]()
    try:
        for witness in list_witnesses(inventory, survey.stored, current):
            if has_witness(witness.lease_id):
                witnessed_names.add(witness.backup.name)
            elif witness.is_expected and witness.backup.name != name and not witness.backup.difference:
                missing.append(witness)
    except EtcdFlowsError as error:
        return WitnessAnswers(error=error)
    if missing:
        _record_missing_witnesses(survey, current, missing, read_hash)
    if current.is_serving:
        _end_lease_differences(survey, current, witnessed_names)
    return WitnessAnswers(frozenset(witnessed_names))


def _record_missing_witnesses(
    survey: CopySurvey, current: DataCopy, missing: Sequence[Witness], read_hash: HashReader
) -> None:
    # Another run may have revoked one since the stores were read. If so, it has written its mark before.
    stored = survey.read_stores_again()
    witnesses = list_witnesses(stored.take_inventory(datetime.now(UTC)), stored, current)
    expected_ids = {witness.lease_id for witness in witnesses if witness.is_expected}
    for backup in (witness.backup for witness in missing if witness.lease_id in expected_ids):
        result = survey.compare_with_possible_origin(current, read_hash, backup)  # as after a restore by hand
        manifest, now = survey.stored.entries[backup.name].manifest, datetime.now(UTC)
        if is_enough(result, Purpose.CONTINUE_WITHOUT_WITNESS):
            survey.record([make_equal_mark(manifest, now, current.cluster_id, backup.revision, ())])
        else:
            difference = Difference("hash" if result == Containment.DIVERGED else "lease")
            survey.record([make_difference_mark(manifest, difference, now)])


def _end_lease_differences(survey: CopySurvey, serving: DataCopy, witnessed_names: set[str]) -> None:
    """The answer that a witness is missing may have come from a damaged leader, which has been replaced since."""
    for backup in map(survey.take_inventory().get, witnessed_names):
        if ended_ids := [split.id for split in survey.stored.list_splits(backup) if split.is_lease_missing]:
            manifest, now = survey.stored.entries[backup.name].manifest, datetime.now(UTC)
            survey.record([make_equal_mark(manifest, now, serving.cluster_id, backup.revision, ended_ids)])


def record_continued_backups(survey: CopySurvey, answers: WitnessAnswers) -> None:
    """Mark the backups that a later one continues, so that retention may remove them."""
    inventory, now = survey.take_inventory(), datetime.now(UTC)
    survey.record(list(list_continuation_marks(inventory, survey.stored, answers.witnessed_names, now)))


def look_for_reset(survey: CopySurvey, serving: DataCopy, read_hash: HashReader, *, deep: bool) -> list[Finding]:
    """Compare the serving cluster with its newest snapshots; what was not compared has the level ``skipped``.

    Args:
        read_hash: Reads the cluster's hashes, at any size.
        deep: Fetch snapshots if their hashes can be compared then, and record which backups are continued.
    """
    if survey.cluster.snapshots.stores and not survey.catalogs:
        return [Finding("skipped", "backups", "not compared with the backups: no store can be read")]
    if deep:
        for snapshot in select_snapshots_to_compare(survey.take_inventory(), serving.name):
            with suppress(EtcdFlowsError):  # then its witness decides
                survey.compare_with_snapshot(serving, read_hash, snapshot)
    answers = ask_for_witnesses(survey, serving.name, survey.members.has_witness, read_hash)
    if deep:
        record_continued_backups(survey, answers)
    return list(_report_newest_snapshots(survey, serving.name, answers))


def _report_newest_snapshots(survey: CopySurvey, name: str, answers: WitnessAnswers) -> Iterator[Finding]:
    """The newest backup stands for the earlier ones, which it continues; a safety snapshot does not."""
    inventory = survey.take_inventory()
    for snapshot in select_snapshots_to_compare(inventory, name):
        is_proved = compare_copies(inventory.get(name), snapshot) == Containment.CONTAINS
        if not is_proved and snapshot.name in answers.witnessed_names:
            yield Finding("ok", "backups", f"it has the lease of backup {snapshot.name}, so it was not reset since")
        elif not is_proved:
            reason: Wording = "neither a hash nor a lease shows that the cluster has its data"
            remedy: Wording = Message("take a backup: ", Command("snapshot-backup", cluster=survey.cluster))
            if answers.error:
                reason, remedy = answers.error.message, answers.error.remedy or ""
            text = Message(f"not compared with snapshot {snapshot.name}: ", reason)
            yield Finding("skipped", "backups", text, None, remedy)
            return
        if snapshot.kind == "backup":
            return
