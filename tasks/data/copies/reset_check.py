"""Noticing that all members were reset to older data, by the :mod:`.witnesses` of the backups.

A missing witness is recorded as a difference, which makes its backup a head; the findings say only what was compared.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.data.copies.containment import Containment, Purpose, compare_copies, is_enough
from tasks.data.copies.data_copy import DataCopy, Difference
from tasks.data.copies.hash_readers import HashReader
from tasks.data.copies.marks import make_difference_mark, make_equal_mark
from tasks.data.copies.survey import CopySurvey, select_snapshots_to_compare
from tasks.data.copies.witnesses import Witness, WitnessReader, list_continuation_marks, list_witnesses
from tasks.data.snapshots.format.marks import Mark
from tasks.errors import EtcdFlowsError


def ask_for_witnesses(survey: CopySurvey, name: str, has_witness: WitnessReader, read_hash: HashReader) -> set[str]:
    """Ask the serving cluster for the witnesses that it should have, and record what its answers show.

    Args:
        name: The copy that stands for the cluster: one of its members, or its new backup.
        read_hash: Reads the hashes of that copy, at any size.

    Returns:
        The backups whose witnesses it has.
    """
    inventory, witnessed_names, missing = survey.take_inventory(), set[str](), list[Witness]()
    current = inventory.get(name)
    try:
        for witness in list_witnesses(inventory, survey.stored, current):
            if has_witness(witness.lease_id):
                witnessed_names.add(witness.backup.name)
            elif witness.is_expected and witness.backup != current and not witness.backup.difference:
                missing.append(witness)
    except EtcdFlowsError as error:
        emit("warning", Message("the cluster was not compared with its backups: ", error.message))
    if missing:
        survey.record([*_judge_missing_witnesses(survey, current, missing, read_hash)])
        inventory = survey.take_inventory()
    survey.record([*list_continuation_marks(inventory, survey.stored, witnessed_names, datetime.now(UTC))])
    return witnessed_names


def _judge_missing_witnesses(
    survey: CopySurvey, current: DataCopy, missing: Sequence[Witness], read_hash: HashReader
) -> Iterator[Mark]:
    # Another run may have revoked one since the stores were read. If so, it has written its mark before.
    stored, now = survey.read_stores_again(), datetime.now(UTC)
    witnesses = list_witnesses(stored.take_inventory(now), stored, current)
    expected_ids = {witness.lease_id for witness in witnesses if witness.is_expected}
    has_all_stores = len(survey.catalogs) >= len(survey.cluster.snapshots.stores)
    for backup, lease_id, _ in missing:
        # If the lease is that of a later backup, a store that is down may have that backup, and its mark.
        if lease_id in expected_ids and (has_all_stores or lease_id == backup.witness_lease):
            manifest = survey.stored.entries[backup.name].manifest
            result = survey.compare_with_possible_origin(current, read_hash, backup)  # as after a restore by hand
            if is_enough(result, Purpose.CONTINUE_WITHOUT_WITNESS):
                yield make_equal_mark(manifest, now, current.cluster_id, backup.revision, ())
            elif result != Containment.DIVERGED:  # a differing hash is recorded as such
                yield make_difference_mark(manifest, Difference("lease"), now)


def look_for_reset(survey: CopySurvey, serving: DataCopy, read_hash: HashReader, *, deep: bool) -> Iterator[Finding]:
    """Compare the serving cluster with its newest snapshots; what was not compared has the level ``skipped``.

    Args:
        read_hash: Reads the cluster's hashes, at any size.
        deep: Fetch snapshots if their hashes can be compared then.
    """
    if survey.cluster.snapshots.stores and not survey.catalogs:
        yield Finding("skipped", "backups", "not compared with the backups: no store can be read")
    for snapshot in select_snapshots_to_compare(survey.take_inventory(), serving.name) if deep else ():
        with suppress(EtcdFlowsError):  # then its witness decides
            survey.compare_with_snapshot(serving, read_hash, snapshot)
    witnessed_names = ask_for_witnesses(survey, serving.name, survey.members.has_witness, read_hash)
    inventory = survey.take_inventory()
    for snapshot in select_snapshots_to_compare(inventory, serving.name):
        is_proved = compare_copies(inventory.get(serving.name), snapshot) == Containment.CONTAINS
        if not is_proved and snapshot.name in witnessed_names:
            yield Finding("ok", "backups", f"it has the lease of backup {snapshot.name}, so it was not reset since")
        elif not is_proved:
            text = f"not compared with snapshot {snapshot.name}: neither a hash nor a lease shows that it is contained"
            yield Finding("skipped", "backups", text, None, Command("snapshot-backup", cluster=survey.cluster))
        if snapshot.kind == "backup":  # it continues the earlier ones; a safety snapshot does not
            return
