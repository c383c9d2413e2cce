"""All versions of keys, wherever they are stored, and the ranges of them that can be undone."""

import re
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from deployments.cli.commands.history_values import print_changes, read_changes
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.messages import Wording
from tasks.data.snapshots import Repository
from tasks.data.snapshots.segments.files import encode_segment
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import InputError, StoreError
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import KeyValue
from tasks.machines.etcd.watch import KeyChange
from tasks.operations.undo.history import (
    KeyHistory,
    KeyVersion,
    VersionReducer,
    _add_stored_changes,
    _CollectedChanges,
    _iter_versions,
    read_key_history,
)
from tasks.operations.undo.selection import build_key_selection
from tasks.operations.undo.source import snapshot_expiry_notes
from tasks.operations.undo.undo import find_changes_to_undo, parse_undo_range
from tasks.operations.undo.value_text import ValueFormatter
from tests.support.config import etcd_specs
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.config.etcd_specs import make_cluster
from tests.support.keys.key_spaces import make_key_value, protobuf_object
from tests.support.snapshots.segments import LINEAGE, MINUTE, add_segments, make_changes, put_record
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, only_snapshot, read_store_catalog

NAMESPACE = b"/registry/namespaces/s"
DAY = RecoveryTarget(time=NOW.timestamp() - 86400)


TIMES = {50: 500.9, 45: 450.0, 40: 400.0, 30: None, 20: 200.0}
TIMED = KeyHistory([KeyVersion(number, b"/a", "changed", at, b"") for number, at in TIMES.items()], [(9, 70)])


@pytest.mark.parametrize(
    ("text", "expected_undo"),
    [
        ("40", "40"),
        ("20..45", "20..45"),
        ("1970-01-01T00:07:30..1970-01-01T00:08:20", "45..50"),
        ("1970-01-01T00:03:20..20", "20"),
    ],
)
def test_an_accident_is_given_by_revisions_or_times(text: str, expected_undo: str) -> None:
    """A time includes the whole second, since fractions are not shown."""
    assert str(find_changes_to_undo(TIMED, *parse_undo_range(text))) == expected_undo


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("1970-01-01T00:05:00..50", "revision 30 was not recorded"),
        ("60..70", "none of the selected keys"),
        ("5..20", "revision 5 to 9 are unknown"),
        ("yesterday", "neither a revision nor a time"),
    ],
)
def test_an_unknown_range_of_changes_is_refused(text: str, reason: str) -> None:
    with pytest.raises(InputError, match=reason):
        find_changes_to_undo(TIMED, *parse_undo_range(text))


def test_a_diff_keeps_only_the_values_that_it_compares() -> None:
    items = {
        revision: KeyValue(b"/%d" % (revision % 2), b"value %d" % revision, 1, revision, 1)
        for revision in range(9, 0, -1)
    }
    kept_values = set[bytes]()

    def read_history(_warn: object, reduce: VersionReducer) -> KeyHistory:
        kept = [item for revision, whole in items.items() if (item := reduce(revision, whole))]
        kept_values.update(item.value for item in kept)
        return KeyHistory([KeyVersion(item.mod_revision, item.key, "changed", None, item.value) for item in kept])

    ((previous, version),) = read_changes(read_history, "6", print)
    assert (previous and previous.value, version.value) == (b"value 4", b"value 6")
    assert kept_values == {b"", b"value 4", b"value 6"}


def test_a_comparison_with_a_value_from_before_a_restore_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    versions = [KeyVersion(1005, b"/a", "changed", None, b"new"), KeyVersion(13, b"/a", "changed", None, b"old", True)]
    print_changes(
        etcd_specs.make_cluster(), "c1", read_changes(lambda *_: KeyHistory(versions), "1005", print), ValueFormatter()
    )
    heading, _, *lines = capsys.readouterr().out.splitlines()
    assert heading == "revision 1005: /a changed, compared with its value before a restore"
    assert lines == ["  -old", "  +new"]


def test_objects_that_kubernetes_is_deleting_are_shown() -> None:
    changes = {
        1: make_key_value(NAMESPACE, protobuf_object("s", "u1")),
        5: make_key_value(NAMESPACE, protobuf_object("s", "u1", deleted=9)),
    }
    changes[6] = make_key_value(NAMESPACE, changed=0)
    collected = _CollectedChanges({(revision, NAMESPACE): pair for revision, pair in changes.items()})
    assert [version.what for version in _iter_versions(collected)] == ["deleted", "terminating", "created"]


def test_changes_that_one_store_lacks_are_read_from_another(tmp_path: Path) -> None:
    """One missed the last changes; a file is damaged, and lost with it is only what is in no other file."""
    stores = {name: DirectoryStore(name, tmp_path / name, "prod-a") for name in ("local", "offsite")}
    first, last = make_changes(100, 102, NOW), make_changes(102, 104, NOW + MINUTE)
    damaged, after = make_changes(104, 106, NOW + 2 * MINUTE), make_changes(106, 108, NOW + 3 * MINUTE)
    restored = f"{int(LINEAGE, 16) + 1:x}"
    add_segments(stores["local"], first)
    add_segments(
        stores["offsite"],
        first,
        last,
        damaged,
        after,
        make_changes(1000, 1001, NOW + 5 * MINUTE, lineage=f"{restored}.20260102T000000Z-00000000"),
    )
    stores["local"].put(encode_segment(first, None, KEY)[0], b"rotten")
    stores["offsite"].put(encode_segment(damaged, None, KEY)[0], b"rotten")
    catalogs = tuple(map(read_store_catalog, stores.values()))
    repository = Repository(make_cluster(), stores, catalogs, {"third": StoreError("it does not respond")})
    changes_by_cluster, warnings = {restored: _CollectedChanges()}, list[Wording]()
    changes_by_cluster[restored].records[1001, b"k"] = make_key_value(b"k", changed=1001)
    old = changes_by_cluster.setdefault(LINEAGE, _CollectedChanges())
    old.records[105, b"k"] = make_key_value(b"k", changed=105)  # the cluster still had it
    _add_stored_changes(changes_by_cluster, repository, build_key_selection(["k"]), DAY, warnings.append)
    versions = {
        version.revision: version.at
        for collected in changes_by_cluster.values()
        for version in _iter_versions(collected)
    }
    assert list(versions) == [1001, 108, 107, 105, 104, 103, 102, 101]
    assert [revision for revision, at in versions.items() if at is None] == [105], "its time is in the damaged file"
    assert [re.split("[:;]", str(text))[0] for text in warnings] == [
        "store third is unavailable",
        "changes between revisions 104 and 107 are not in any store",
        "1 file of stored changes can't be read",
    ]
    assert KeyHistory([], old.ranges).complete_after == 106


def test_changes_compacted_before_they_were_stored_are_reported_as_a_gap(tmp_path: Path) -> None:
    """A deletion may be among them. Of those that the cluster still has, the times are unknown."""
    store, warnings = DirectoryStore("local", tmp_path, "prod-a"), list[Wording]()
    add_segments(store, make_changes(100, 110, NOW), make_changes(200, 210, NOW + 30 * MINUTE))
    now = _CollectedChanges({(150, b"k"): make_key_value(b"k", changed=150)}, ranges=[(119, sys.maxsize)])
    repository = Repository(make_cluster(), {"local": store}, (read_store_catalog(store),), {})
    _add_stored_changes({LINEAGE: now}, repository, build_key_selection(["k"]), DAY, warnings.append)
    assert [version.revision for version in _iter_versions(now) if version.at is None] == [150]
    (text,) = warnings
    assert "between revisions 110 and 120 are not in any store; continuous-backup may still be uploading them" in text
    assert "The last stored state before them is 'at revision 110'" in text


def test_without_the_secrets_of_a_store_the_clusters_own_versions_are_listed() -> None:
    keys = "access_key: 'env:NOT_SET_HERE', secret_key: 'env:NOT_SET_HERE'"
    cluster_with_store = load_cluster_text(
        f"{MINIMAL}snapshots: {{stores: [{{name: offsite, s3: {{bucket: backups, {keys}}}}}]}}"
    )
    client, warnings = Mock(), list[Wording]()
    client.read_history = lambda _keys, reduce, _first: (1, [reduce(KeyChange(7, b"k", put_record(7), False, 0))])
    versions = read_key_history(
        cluster_with_store, MemberClients([client], "c1"), build_key_selection(["k"]), DAY, warnings.append
    ).versions
    assert [(version.revision, version.what) for version in versions] == [(7, "changed")]
    assert "NOT_SET_HERE" in warnings[0]


def test_a_plan_warns_of_sources_that_may_be_removed_before_it_is_applied(tmp_path: Path) -> None:
    store, cluster = DirectoryStore("local", tmp_path, "prod-a"), etcd_specs.make_cluster()
    snapshot = add_stored_snapshot(store, revision_min=10, revision_max=10)
    assert f"snapshots pin {cluster.name} {snapshot.id}" in snapshot_expiry_notes(cluster, only_snapshot(store))[0]
    add_segments(store, make_changes(10, 20, NOW))
    state = only_snapshot(store).extend_to_last_change(read_store_catalog(store).segments)
    assert "apply this plan before 2026-12-01 14:" in snapshot_expiry_notes(cluster, state)[0]
    add_stored_snapshot(store, pinned=True)
    assert snapshot_expiry_notes(cluster, only_snapshot(store)) == ()
