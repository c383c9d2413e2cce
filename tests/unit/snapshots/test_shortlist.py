"""A restore of ``latest`` reads few records, and decides as if it had read all."""

from collections.abc import Callable
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tasks.base.copy_id import CopyId
from tasks.data.copies import DataCopy
from tasks.data.copies.latest import find_latest_stored_state, list_unusable_newer_data
from tasks.data.copies.marks import make_continuation_mark
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.snapshots import Catalog, Manifest
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Split, make_verification_mark, write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import Refused
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    TRUSTED,
    UNTRUSTED_KEY,
    add_stored_snapshot,
    serialize_manifest,
)

COUNT = 24
OTHER_CLUSTER = {"etcd_cluster_id": "b0b"}


def add_history(
    store: DirectoryStore, changes: Callable[[int], dict[str, Any]] = lambda _: {}, unmarked: int | None = None
) -> list[Manifest]:
    """Add hourly backups, oldest first; all but that at the position ``unmarked`` were compared with the next."""
    manifests = []
    for position in range(COUNT):
        fields: dict[str, Any] = {"revision_min": 100 + position, "revision_max": 100 + position, "keys": 5}
        fields |= changes(position)
        manifests.append(add_stored_snapshot(store, NOW - timedelta(hours=COUNT - position), **fields))
    for position, (earlier, later) in enumerate(pairwise(manifests)):
        if position != unmarked:
            write_mark(store, make_continuation_mark(earlier, later.started_at, later), KEY)
    return manifests


def describe_latest(catalog: Catalog) -> str:
    try:
        latest = find_latest_stored_state([catalog], NOW)
    except Refused as refusal:
        return str(refusal.text)
    return " ".join([latest.name, *(str(error.message) for error in list_unusable_newer_data([catalog]))])


def add_split(store: DirectoryStore) -> None:
    write_mark(store, Split.create(add_history(store)[9], NOW - timedelta(hours=COUNT - 10)), KEY)


def add_damaged_newest(store: DirectoryStore) -> None:
    for manifest in add_history(store)[-4:]:
        write_mark(store, make_verification_mark(manifest, "stored", NOW, failure="checksum mismatch"), KEY)


def add_untrusted_newest(store: DirectoryStore) -> None:
    for manifest in add_history(store)[-4:]:
        store.put(manifest_key(manifest.id), serialize_manifest(manifest, UNTRUSTED_KEY))


def replace_cluster(position: int) -> dict[str, Any]:
    return OTHER_CLUSTER if position > 9 else {}


def confirm_new_cluster(position: int) -> dict[str, Any]:
    return replace_cluster(position) | {"is_confirmed": position == 15}


def go_back_once(position: int) -> dict[str, Any]:
    return {"revision_min": 50, "revision_max": 50} if position == 10 else {}


#: How the store is filled, whether the operator has to choose, and the most snapshots that may be read.
HISTORIES: dict[str, tuple[Callable[[DirectoryStore], object], bool, int]] = {
    "undisturbed": (add_history, False, 4),
    "an old split": (add_split, True, 7),
    "a new cluster": (lambda store: add_history(store, replace_cluster, unmarked=9), True, 7),
    "a new cluster, and the name of a mark that hides it": (lambda store: add_history(store, replace_cluster), True, 9),
    "a new cluster that was confirmed": (lambda store: add_history(store, confirm_new_cluster, unmarked=14), False, 11),
    "a reset that no mark records": (lambda store: add_history(store, go_back_once, unmarked=9), True, 7),
    "the newest are damaged": (add_damaged_newest, False, COUNT),
    "the newest are not trusted": (add_untrusted_newest, False, COUNT),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_few_snapshots_give_the_same_latest_as_all(history: str, tmp_path: Path) -> None:
    fill, is_ambiguous, max_read = HISTORIES[history]
    store = DirectoryStore("local", tmp_path, "prod-a")
    fill(store)
    shortlist = read_catalog(store, "prod-a", TRUSTED, only_latest=True)
    assert describe_latest(shortlist) == describe_latest(read_catalog(store, "prod-a", TRUSTED))
    assert ("unclear" in describe_latest(shortlist)) == is_ambiguous
    assert len(shortlist.entries) <= max_read
    assert not shortlist.orphans, "what was not read is no data without a manifest"


def test_a_member_that_stopped_among_unread_backups_needs_them(tmp_path: Path) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    history = add_history(store)
    shortlist, complete = (read_catalog(store, "prod-a", TRUSTED, only_latest=flag) for flag in (True, False))
    # The others were reset, and passed its revision only five backups later.
    stopped_at, revision = history[9].finished + 60, history[15].revision_min
    directory = DataCopy(CopyId("etcd-03:/data"), "directory", history[9].etcd_cluster_id, 0, revision, stopped_at)

    def is_head(catalog: Catalog) -> bool:
        heads = list_stored_copies([catalog]).take_inventory(NOW, [directory]).heads
        return directory.name in [head.name for head in heads]

    assert is_head(complete)
    assert not is_head(shortlist)
    assert shortlist.may_omit_snapshots_after(stopped_at)
    assert not shortlist.may_omit_snapshots_after(history[-2].finished)
    assert not complete.may_omit_snapshots_after(stopped_at)
