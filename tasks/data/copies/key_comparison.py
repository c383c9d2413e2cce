"""Comparing snapshots by their keys where hashes can't be compared, and recording the result.

This reads snapshots on the worker, so it needs their age key, and loads no member. Keys can prove a difference, which
is recorded like a differing hash. They never prove that one copy contains another.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path

from tasks.base.messages import Command, Message
from tasks.base.output.progress import report_if_slow
from tasks.base.output.units import plural
from tasks.data.copies.backup_pairs import are_of_one_timeline, list_unmarked_pairs
from tasks.data.copies.containment import Purpose, contains
from tasks.data.copies.data_copy import DataCopy, Difference
from tasks.data.copies.marks import make_compared_mark, make_difference_mark
from tasks.data.copies.survey import CopySurvey
from tasks.data.snapshots.capture.spool import get_spool_directory
from tasks.data.snapshots.capture.tasks import save_snapshot
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.database.contents import check_local_disk_space
from tasks.data.snapshots.database.contradictions import compare_keys
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.format.age_keys import DecryptionKeys, find_decryption_keys, missing_age_key_remedy
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import Mark
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.data.snapshots.verify.temporary_member import local_scratch_directory
from tasks.errors import DecryptionError, EtcdFlowsError, SnapshotError
from tasks.machines.parallel import ContextThreadPool

#: Maximum pairs that one backup fetches: its own, and some that earlier runs have left.
MAX_PAIRS_PER_BACKUP = 3


def compare_backup_pairs(survey: CopySurvey, limit: int | None = None) -> dict[str, EtcdFlowsError]:
    """Compare the backups that have no result yet with their next ones, newest first, and record the results.

    Args:
        limit: Maximum number of pairs to fetch; None for all.

    Returns:
        Why a pair could not be compared, by the id of its earlier backup.
    """
    marks, errors, fetched_count = list[Mark](), dict[str, EtcdFlowsError](), 0
    load_keys = cache(partial(find_decryption_keys, survey.cluster.snapshots))
    for number, pair in enumerate(list_unmarked_pairs(survey.take_inventory(), survey.stored)):
        if pair.is_unchanged and number:  # the newest gets a mark, since retention may remove its later backup
            continue
        earlier, later = (survey.stored.entries[copy.name] for copy in (pair.earlier, pair.later))
        split = None
        if not pair.is_unchanged and not contains(pair.later, pair.earlier, Purpose.SKIP_KEY_COMPARISON):
            if fetched_count == limit:
                continue
            try:
                _check_keys_open(load_keys(), [earlier, later])
                fetched_count += 1
                with _fetch_temporarily(survey, [earlier, later], load_keys()) as paths:
                    split = _find_difference(earlier.manifest, paths[earlier.id], paths[later.id], later.id)
            except EtcdFlowsError as error:
                errors[earlier.id] = error
                continue
        marks.append(split or make_compared_mark(earlier.manifest, datetime.now(UTC), later.id))
    survey.record(marks)
    return errors


def compare_cluster_by_keys(survey: CopySurvey, serving: DataCopy, snapshots: Sequence[DataCopy]) -> None:
    """Compare snapshots with a temporary one of the serving cluster, whose members agree, and record the differences.

    Raises:
        EtcdFlowsError: They could not be compared.
    """
    remedy = Message("take a backup: ", Command("snapshot-backup", cluster=survey.cluster))
    if not all(are_of_one_timeline(snapshot, serving) for snapshot in snapshots):
        raise SnapshotError("it is of another timeline", remedy=remedy)
    entries = [survey.stored.entries[snapshot.name] for snapshot in snapshots]
    keys = find_decryption_keys(survey.cluster.snapshots)
    _check_keys_open(keys, entries)
    with _fetch_temporarily(survey, entries, keys) as paths:
        scratch = paths[entries[0].id].parent
        check_local_disk_space(scratch, survey.members.statuses[serving.host].db_bytes)
        current = save_snapshot(survey.cluster, scratch / "cluster.db")
        if current.facts.etcd_cluster_id != serving.cluster_id or current.facts.keys is None or current.facts.alarm:
            raise SnapshotError("the cluster was replaced, has no quorum, or has a CORRUPT alarm", remedy=remedy)
        marks = [_find_difference(entry.manifest, paths[entry.id], current.path, "the cluster") for entry in entries]
    survey.record([mark for mark in marks if mark])


def _find_difference(manifest: Manifest, database: Path, later_database: Path, later_name: str) -> Mark | None:
    """Return the mark for a snapshot that later data contradicts. It names no key, since marks are not encrypted."""
    with report_if_slow(f"comparing the keys of {manifest.id} with {later_name}"):
        revision, key_count = compare_keys(database, later_database)
    if not key_count:
        return None
    mark = make_difference_mark(manifest, Difference("hash"), datetime.now(UTC))
    return replace(mark, reason=f"at revision {revision}, it differs from {later_name} in {plural(key_count, 'key')}")


def _check_keys_open(keys: DecryptionKeys | None, entries: Sequence[CatalogEntry]) -> None:
    """Check that the age keys open all of these snapshots, so that nothing is fetched in vain.

    Raises:
        DecryptionError: They don't.
    """
    public_keys = set(keys.public_keys if keys else ())
    for entry in entries:
        if entry.manifest.recipients and public_keys.isdisjoint(entry.manifest.recipients):
            remedy = missing_age_key_remedy(entry.manifest.recipients)
            raise DecryptionError(f"this machine lacks the age key of {entry.id}", remedy=remedy)


@contextmanager
def _fetch_temporarily(
    survey: CopySurvey, entries: Sequence[CatalogEntry], keys: DecryptionKeys | None
) -> Iterator[Mapping[str, Path]]:
    """Fetch snapshots in parallel into one private directory; yields their files, by id."""
    needed_bytes = sum(entry.manifest.db_bytes for entry in entries)
    with local_scratch_directory(get_spool_directory(), needed=needed_bytes) as scratch:
        paths = {entry.id: scratch / f"{entry.id}.db" for entry in entries}
        with ContextThreadPool(len(entries), thread_name_prefix="compare") as pool:
            list(pool.map(lambda entry: _fetch_from_any_store(survey, entry.id, keys, paths[entry.id]), entries))
        yield paths


def _fetch_from_any_store(survey: CopySurvey, snapshot_id: str, keys: DecryptionKeys | None, path: Path) -> None:
    """Try the stores in the order of the cluster file; raises the error of the last one."""
    entries = [entry for catalog in survey.catalogs for entry in catalog.entries if entry.id == snapshot_id]
    valid_entries = [entry for entry in entries if not entry.invalid_reason]
    for entry in valid_entries:
        try:
            with open_cluster_stores(survey.cluster, entry.store) as stores:
                download_snapshot(entry, stores[entry.store], keys, path)
        except EtcdFlowsError:
            if entry is valid_entries[-1]:
                raise
        else:
            return
