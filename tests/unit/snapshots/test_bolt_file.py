"""Editing bbolt files gives valid page trees for any items; damaged files are refused."""

import random
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile
from tasks.data.snapshots.database.contents import read_database_contents
from tasks.errors import SnapshotDamaged
from tests.support.snapshots.etcd_tools import create_empty_database

PAGE = 4096


def branch_child_counts(file: BoltFile, page: int) -> list[int]:
    """Number of children of each branch below a page."""
    children = file.child_pages(page)
    return (
        []
        if children is None
        else [len(children), *(n for _, child in children for n in branch_child_counts(file, child))]
    )


def append_batches(path: Path, sizes: list[list[tuple[int, int]]]) -> list[tuple[bytes, bytes]]:
    """Append items in several edits; keys are long enough for trees of several levels."""
    expected: list[tuple[bytes, bytes]] = []
    for batch in sizes:
        first = len(expected)
        items = [
            (b"%09d" % (first + number) + b"k" * key, bytes([number % 256]) * value)
            for number, (key, value) in enumerate(batch)
        ]
        with BoltEditor(path) as editor:
            editor.replace(b"other", [(b"batch", b"%d" % first)])
            editor.append(b"key", items)
            editor.commit()
        expected += items
    return expected


ITEM = st.tuples(st.sampled_from((0, 30, 1200, 5000)), st.sampled_from((0, 10, 900, 9000)))


@given(st.lists(st.lists(ITEM, max_size=40), min_size=1, max_size=6))
@settings(max_examples=60, deadline=None)
def test_appended_items_are_read_back_in_order(sizes: list[list[tuple[int, int]]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = create_empty_database(Path(directory) / "db")
        expected = append_batches(path, sizes)
        with BoltFile(path) as file:
            assert list(file.items(b"key")) == expected
            assert len(list(file.items(b"other"))) == 1
            for start in (item[0] for item in expected[::7]):
                read_items = [file.data[key:value] for key, value, _ in file.item_offsets(b"key", start)]
                later_keys = [item[0] for item in expected if item[0] >= start]
                assert read_items[-len(later_keys) :] == later_keys, "no page is left out that has a later key"
            (root, _) = struct.unpack("<QQ", file.buckets()[b"key"])
            assert all(count > 1 for count in branch_child_counts(file, root)), (
                "bbolt fails when it deletes from an only child"
            )
            assert path.stat().st_size == file.meta.pages * PAGE


@given(st.lists(ITEM, min_size=1, max_size=150), st.integers(0, 150))
@settings(max_examples=60, deadline=None)
def test_truncated_items_are_removed(sizes: list[tuple[int, int]], kept_count: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = create_empty_database(Path(directory) / "db")
        expected = append_batches(path, [sizes])
        with BoltEditor(path) as editor:
            editor.truncate(b"key", b"%09d" % kept_count)
            editor.commit()
        with BoltFile(path) as file:
            assert list(file.items(b"key")) == expected[:kept_count]
            assert file.last_key(b"key") == (expected[:kept_count] or [(b"", b"")])[-1][0]
            (root, _) = struct.unpack("<QQ", file.buckets()[b"key"])
            assert all(count > 1 for count in branch_child_counts(file, root))


def test_an_edit_that_is_not_committed_changes_nothing(tmp_path: Path) -> None:
    path = create_empty_database(tmp_path / "db")
    expected = append_batches(path, [[(30, 900)] * 50])
    with BoltEditor(path) as editor:
        editor.replace(b"key", [])
    with BoltFile(path) as file:
        assert list(file.items(b"key")) == expected


def test_a_damaged_file_raises_snapshot_damaged_and_nothing_else(tmp_path: Path) -> None:
    path = create_empty_database(tmp_path / "db")
    append_batches(path, [[(1200, 900)] * 50])
    intact = path.read_bytes()
    rng = random.Random(3)
    refusal_count = 0
    for _ in range(300):
        content = bytearray(intact)
        for _ in range(20):
            content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
        path.write_bytes(content[: rng.choice((len(content), rng.randrange(len(content))))])
        try:
            read_database_contents(path)
        except SnapshotDamaged:
            refusal_count += 1
    assert refusal_count > 100
    path.write_bytes(b"")
    with pytest.raises(SnapshotDamaged, match="is empty"):
        read_database_contents(path)


def test_a_copy_without_history_is_the_same_in_every_process(tmp_path: Path) -> None:
    """A restore that is resumed by another run compares it."""
    source = create_empty_database(tmp_path / "db")
    with BoltEditor(source) as editor:
        for name in (b"auth", b"authUsers", b"lease", b"members"):
            editor.replace(name, [(b"key", name)])
        editor.commit()
    code = (
        "import sys, pathlib, tasks.data.snapshots.segments.rebuild as r; r.write_compacted_copy(*map(pathlib.Path, "
        "sys.argv[1:]))"
    )
    contents = set()
    for seed in "123":
        target = tmp_path / seed
        subprocess.run([sys.executable, "-c", code, source, target], env={"PYTHONHASHSEED": seed}, check=True)
        contents.add(target.read_bytes())
    assert len(contents) == 1
