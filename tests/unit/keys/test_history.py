"""All versions of keys, wherever they are stored, and the commands that undo the last changes and nothing else."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from deployments.cli.commands.history import suggest_undo_commands
from deployments.cli.commands.history_values import print_changes
from tasks.errors import InputError, StoreError
from tasks.etcd.failover import MemberClients
from tasks.etcd.watch import KeyChange
from tasks.keys.deletions import DeletionTracer
from tasks.keys.history import (
    KeyEventKind,
    KeyHistory,
    KeyVersion,
    _add_stored_changes,
    _CollectedChanges,
    _iter_versions,
    read_key_history,
)
from tasks.keys.selection import KeySelection, build_key_selection
from tasks.keys.source import snapshot_expiry_notes
from tasks.keys.undo import find_changes_to_undo, parse_undo_range
from tasks.keys.value_text import ValueFormatter
from tasks.messages import Message
from tasks.snapshots.catalog.recovery_target import extend_entry_to_last_change
from tasks.snapshots.catalog.repository import SnapshotRepository
from tasks.snapshots.catalog.segment_chains import RecoveryTarget
from tasks.snapshots.catalog.segments import encode_segment
from tasks.snapshots.stores.directory import DirectoryStore
from tests.support.config import etcd_specs
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.keys.key_spaces import make_key_value, make_keyspace, protobuf_object
from tests.support.snapshots.segments import LINEAGE, MINUTE, add_segments, make_changes, put_record
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, only_snapshot, read_store_catalog

NAMESPACE, POD, SETTINGS = (b"/registry/%b" % name for name in (b"namespaces/s", b"pods/s/a", b"configmaps/s/c"))
DAY = RecoveryTarget(time=NOW.timestamp() - 86400)
MANY: list[tuple[int, bytes, KeyEventKind]] = [
    (1000 + number, b"/%03d" % number, "deleted") for number in range(1, 301)
]


def suggest(versions: list[KeyVersion], selection: KeySelection) -> list[str]:
    """The options of the commands for the selected keys, if the history has these versions, newest first."""
    tracer = DeletionTracer(
        make_keyspace({NAMESPACE: b"{}"}),
        lambda keys: [version for version in versions if version.key in keys],
        selection.registry,
    )
    history = KeyHistory([version for version in versions if version.key in selection])
    return [
        str(undo.command)[str(undo.command).index("--") :] for undo in suggest_undo_commands(history, selection, tracer)
    ]


@pytest.mark.parametrize(
    ("changes", "expected_undo"),
    [
        ([(1, b"/a", "created"), (2, b"/b", "created"), (3, b"/a", "changed"), (4, b"/b", "deleted")], ["3..4"]),
        ([(1, b"/a", "created"), (5, b"/b", "changed"), (9, b"/b", "changed")], ["9"]),
        ([(900, b"/a", "deleted"), (1000, b"/a", "created"), *MANY], ["1001..1300"]),
        ([(50, b"/a", "changed"), (100, b"/a", "deleted"), (105, b"/a", "created")], ["100"]),
        ([*MANY, (1305, b"/alive", "changed"), (1306, b"/alive", "changed")], ["1306", "1001..1300"]),
        ([(5, b"/a", "created")], []),
        ([(5, b"/a", "changed"), (848, b"/b", "deleted")], ["848"]),
    ],
    ids=["mistakes", "changed", "many-deleted", "created-again", "heartbeats", "new", "far-apart"],
)
def test_undoing_the_newest_changes_is_suggested(
    changes: list[tuple[int, bytes, KeyEventKind]], expected_undo: list[str]
) -> None:
    versions = [KeyVersion(number, key, change_kind, None, b"") for number, key, change_kind in reversed(changes)]
    commands = suggest(versions, build_key_selection(prefixes=[""]))
    assert commands == [f"--undo {undo} --prefix ''" for undo in expected_undo]


DELETION: list[tuple[int, bytes, KeyEventKind]] = [
    (5, NAMESPACE, "terminating"),
    (6, POD, "changed"),
    (7, SETTINGS, "deleted"),
    (8, POD, "deleted"),
    (10, NAMESPACE, "deleted"),
]


@pytest.mark.parametrize(
    ("changes", "options"),
    [
        (DELETION, ["--undelete s"]),
        (DELETION[:3], ["--undelete s"]),
        (DELETION[2:], ["--undelete s"]),
        ([*DELETION, (11, NAMESPACE, "created"), (12, b"/a", "changed")], ["--undelete s", "--undo 12 --prefix ''"]),
    ],
    ids=["deleted", "terminating", "start-compacted", "later-change"],
)
def test_no_revisions_are_suggested_for_a_deleted_namespace(
    changes: list[tuple[int, bytes, KeyEventKind]], options: list[str]
) -> None:
    assert suggest(make_versions(changes), build_key_selection(prefixes=[""])) == options


def make_versions(changes: list[tuple[int, bytes, KeyEventKind]]) -> list[KeyVersion]:
    """Versions, newest first. Each key is its own UID, and only the Pod has an owner."""
    versions = []
    for revision, key, kind in reversed(changes):
        owners = [("ConfigMap", "c", SETTINGS.decode())] if key == POD else []
        value = protobuf_object(f"r{revision}", key.decode(), *owners, deleted=9 if kind == "terminating" else 0)
        versions.append(KeyVersion(revision, key, kind, None, b"" if kind == "deleted" else value))
    return versions


A, B = (b"/registry/secrets/s/" + name for name in (b"a", b"b"))
CRD, WIDGET = b"/registry/apiextensions.k8s.io/customresourcedefinitions/ws.a.io", b"/registry/a.io/ws/s/w"
CRD_DELETION = [(3, CRD + b"2", "changed"), (5, CRD, "terminating"), (6, WIDGET, "deleted"), (7, CRD, "deleted")]


@pytest.mark.parametrize(
    ("changes", "resource", "expected"),
    [
        (CRD_DELETION, "crd", [("5", CRD)]),
        (CRD_DELETION, "ws.a.io", [("5", CRD)]),
        ([(5, SETTINGS, "deleted"), (6, POD, "terminating"), (7, POD, "deleted")], "pods", [("5", SETTINGS)]),
        ([(6, POD, "terminating"), (7, POD, "deleted")], "pods", []),
        ([(5, A, "deleted"), (6, B, "deleted")], "secrets", [("5..6", A, B)]),
        ([(5, A, "deleted"), (99, B, "deleted")], "secrets", [("99", B), ("5", A)]),
        ([(5, A, "deleted"), (6, A, "created"), (99, B, "changed")], "secrets", [("99", B)]),
    ],
    ids=["crd", "custom-resource", "owner", "replaced-pod", "one-command", "two-incidents", "undone"],
)
def test_each_suggestion_starts_with_the_cause_of_one_incident(
    changes: list[tuple[int, bytes, KeyEventKind]], resource: str, expected: list[tuple[Any, ...]]
) -> None:
    created: list[tuple[int, bytes, KeyEventKind]] = [(1, key, "created") for key in (A, B, CRD, WIDGET, POD, SETTINGS)]
    assert suggest(make_versions(created + changes), build_key_selection(resources=[resource])) == [
        " --key ".join([f"--undo {undo}", *(key.decode() for key in keys)]) for undo, *keys in expected
    ]


def test_objects_that_were_deleted_in_one_revision_are_one_incident() -> None:
    versions = make_versions([(1, A, "created"), (1, SETTINGS, "created"), (5, A, "deleted"), (5, SETTINGS, "deleted")])
    assert suggest(versions, build_key_selection(namespaces=["s"])) == ["--undo 5 --namespace s"]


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


def test_a_comparison_with_a_value_from_before_a_restore_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    versions = [KeyVersion(1005, b"/a", "changed", None, b"new"), KeyVersion(13, b"/a", "changed", None, b"old", True)]
    print_changes(etcd_specs.make_cluster(), "c1", KeyHistory(versions), "1005", ValueFormatter())
    heading, _, *lines = capsys.readouterr().out.splitlines()
    assert heading == "revision 1005: /a changed, compared with its value before a restore"
    assert lines == ["  -old", "  +new"]


def test_the_printed_commands_have_the_prefix_of_the_api_server() -> None:
    versions = make_versions(
        [(1, b"/b/roles/a", "created"), (5, b"/b/roles/a", "deleted"), (99, b"/b/roles/b", "changed")]
    )
    commands = suggest(versions, build_key_selection(resources=["roles"], registry="/b"))
    assert ["--kubernetes-prefix /b" in command for command in commands] == [True, True]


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
    repository = SnapshotRepository(Mock(), stores, catalogs, {"third": StoreError("it does not respond")})
    changes_by_cluster, warnings = {restored: _CollectedChanges()}, list[str | Message]()
    changes_by_cluster[restored].records[1001, b"k"] = make_key_value(b"k", changed=1001)
    old = changes_by_cluster.setdefault(LINEAGE, _CollectedChanges())
    old.records[105, b"k"] = make_key_value(b"k", changed=105)  # the cluster still had it
    _add_stored_changes(changes_by_cluster, repository, None, build_key_selection(["k"]), DAY, warnings.append)
    versions = {
        version.revision: version.at
        for collected in changes_by_cluster.values()
        for version in _iter_versions(collected)
    }
    assert list(versions) == [1001, 108, 107, 105, 104, 103, 102, 101]
    assert [revision for revision, at in versions.items() if at is None] == [105], "its time is in the damaged file"
    assert [str(text).partition(":")[0] for text in warnings] == [
        "store third is unavailable",
        "1 file of stored changes can't be read",
    ]


def test_changes_compacted_before_they_were_stored_are_reported_as_a_gap(tmp_path: Path) -> None:
    """A deletion may be among them. Of those that the cluster still has, the times are unknown."""
    store, warnings = DirectoryStore("local", tmp_path, "prod-a"), list[str | Message]()
    add_segments(store, make_changes(100, 110, NOW), make_changes(200, 210, NOW + 30 * MINUTE))
    now = _CollectedChanges({(150, b"k"): make_key_value(b"k", changed=150)}, ranges=[(119, sys.maxsize)])
    repository = SnapshotRepository(Mock(), {"local": store}, (read_store_catalog(store),), {})
    _add_stored_changes({LINEAGE: now}, repository, None, build_key_selection(["k"]), DAY, warnings.append)
    assert [version.revision for version in _iter_versions(now) if version.at is None] == [150]
    (text,) = warnings
    assert "between revisions 110 and 120 are not in any store; continuous-backup may still be uploading them" in text
    assert "The last stored state before them is 'at revision 110'" in text


def test_without_the_secrets_of_a_store_the_clusters_own_versions_are_listed() -> None:
    keys = "access_key: 'env:NOT_SET_HERE', secret_key: 'env:NOT_SET_HERE'"
    cluster_with_store = load_cluster_text(
        f"{MINIMAL}snapshots: {{stores: [{{name: offsite, s3: {{bucket: backups, {keys}}}}}]}}"
    )
    client, warnings = Mock(), list[str | Message]()
    client.read_history = lambda keys, is_selected, _first=1: (
        1,
        [KeyChange(7, b"k", put_record(7), False, 0)] if is_selected(b"k") else [],
    )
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
    state = extend_entry_to_last_change(only_snapshot(store), read_store_catalog(store).segments)
    assert "apply this plan before 2026-12-01 14:" in snapshot_expiry_notes(cluster, state)[0]
    add_stored_snapshot(store, pinned=True)
    assert snapshot_expiry_notes(cluster, only_snapshot(store)) == ()
