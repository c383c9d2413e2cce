"""Stores that take no changes for a while, or lose their run: no gap is left in any of them."""

import os
import signal
import threading
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tasks.base.local.state_dir import cluster_state_dir
from tasks.data.snapshots import SegmentWriter
from tasks.data.snapshots.capture import segment_backlog
from tasks.data.snapshots.capture.segment_backlog import (
    list_backlog_segments,
    prepare_segment_backlog_dir,
    upload_segment_backlog,
)
from tasks.data.snapshots.segments.files import fingerprint_record, short_signer_id
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import StoreError, StoreUnavailable
from tasks.operations.backup.resume_point import find_resume_point
from tests.lab.system import wait_until
from tests.support.snapshots.segments import LINEAGE, MINUTE, add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, NOW, TRUSTED, read_store_catalog


class UnreliableStore(DirectoryStore):
    """A store that fails."""

    is_down = False

    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        if self.is_down:
            raise StoreUnavailable(f"{self.name} does not respond")
        super().put(key, content, only_new=only_new)


@pytest.fixture
def stores(tmp_path: Path) -> list[UnreliableStore]:
    return [UnreliableStore(name, tmp_path / name, "prod-a") for name in ("local", "offsite")]


def writer(stores: list[UnreliableStore], tmp_path: Path) -> SegmentWriter:
    return SegmentWriter({store.name: store for store in stores}, None, KEY, tmp_path / "waiting")


def stored_revisions(store: DirectoryStore) -> list[int]:
    return [segment.until for segment in read_store_catalog(store).segments]


@pytest.mark.parametrize("single", [False, True])
def test_a_store_that_returns_gets_its_backlog_in_parts(
    stores: list[UnreliableStore], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, single: bool
) -> None:
    """Otherwise the cluster compacts changes before they are read."""
    clock, (first, second) = [0.0], stores
    monkeypatch.setattr("time.monotonic", lambda: clock[0])

    def slow(*arguments: Any) -> None:
        clock[0] += 2
        DirectoryStore.put(second, *arguments)

    second.is_down, segment_writer = True, writer(stores[single:], tmp_path)
    for number in range(20):
        if number == 10:
            monkeypatch.setattr(second, "put", slow)
        started, after = clock[0], 10 * number
        late = segment_writer.write(make_changes(after, after + 10, NOW + after * MINUTE))
        assert clock[0] - started <= segment_backlog.BACKLOG_UPLOAD_SECONDS + 2
        assert single or stored_revisions(first)[-1] == after + 10
        assert bool(late) == (number < 14), "three files each time, and one is new"
        assert segment_writer.has_backlog == (10 <= number < 14)
    assert stored_revisions(second) == list(range(10, 210, 10))


def test_changes_reach_the_other_store_while_a_request_hangs(
    stores: list[UnreliableStore], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (first, second), responds = stores, threading.Event()

    def hang(*arguments: Any) -> None:
        assert responds.wait(60)
        DirectoryStore.put(first, *arguments)

    monkeypatch.setattr(segment_backlog, "STORE_PATIENCE_SECONDS", 0.1)
    monkeypatch.setattr(first, "put", hang)
    segment_writer = writer(stores, tmp_path)
    errors = segment_writer.write(make_changes(10, 20, NOW))
    assert errors[first.name].title == "changes wait on this machine"
    assert "does not respond" in errors[first.name].message
    wait_until("the other store has them", lambda: stored_revisions(second) == [20], 60)
    responds.set()
    wait_until("the first store has them, too", lambda: stored_revisions(first) == [20], 60)


def test_a_store_that_hangs_is_skipped_for_a_while(
    stores: list[UnreliableStore], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, attempt_times = [0.0], list[float]()

    def hang(*_: object, **_options: object) -> None:
        attempt_times.append(clock[0])
        clock[0] += 360
        raise StoreUnavailable("offsite does not respond")

    monkeypatch.setattr("time.monotonic", lambda: clock[0])
    first, second = stores
    monkeypatch.setattr(second, "put", hang)
    segment_writer = writer(stores, tmp_path)
    for after in range(10, 800, 10):
        clock[0] += 60
        (problem,) = segment_writer.write(make_changes(after, after + 10, NOW + after * MINUTE)).values()
        assert problem.title == "changes wait on this machine"
        assert "offsite does not respond" in problem.causes[0].message
    assert stored_revisions(first)[-1] == 800
    assert 3 < len(attempt_times) < 9, "it takes 6 minutes each time"
    before, first.is_down = len(attempt_times), True
    for after in (800, 810, 820):
        segment_writer.write(make_changes(after, after + 10, NOW + after * MINUTE))
    assert len(attempt_times) == before + 3, "no other store needs protection"
    first.is_down = False
    monkeypatch.undo()
    monkeypatch.setattr(segment_backlog, "BACKLOG_UPLOAD_SECONDS", 600.0)
    assert not writer(stores, tmp_path).write(make_changes(830, 840, NOW + 830 * MINUTE))
    assert stored_revisions(second) == stored_revisions(first)


def kill_at_step(step: int, work: Callable[[], None]) -> bool:
    """Run ``work`` in a process that is killed before its n-th write to disk; return whether it got that far."""
    child = os.fork()
    if child == 0:
        steps = count()

        def dying(real: Callable[..., Any]) -> Callable[..., Any]:
            def call(*args: Any, **options: Any) -> Any:
                if next(steps) == step:
                    os.kill(os.getpid(), signal.SIGKILL)
                return real(*args, **options)

            return call

        for name in ("rename", "replace", "unlink"):
            setattr(Path, name, dying(getattr(Path, name)))
        try:
            work()
        finally:
            os._exit(0)
    return os.WIFSIGNALED(os.waitpid(child, 0)[1])


@pytest.mark.parametrize("names", [("local",), ("local", "offsite")])
def test_a_run_that_is_killed_leaves_no_gap(tmp_path: Path, names: tuple[str, ...]) -> None:
    """The run is killed at each step. The next run resumes after the newest change in any store."""
    for step in count():
        (directory := tmp_path / str(step)).mkdir()
        stores = {name: DirectoryStore(name, directory / name, "prod-a") for name in names}
        settings = SimpleNamespace(stores=list(stores.values()))
        cluster: Any = SimpleNamespace(name="prod-a", snapshots=settings, pki=SimpleNamespace(state_dir=directory))
        add_base_snapshot(stores["local"], NOW, 10)

        def write(after: int, cluster: Any = cluster, targets: Any = stores) -> None:
            segment = make_changes(after, after + 10, NOW + after * MINUTE)
            SegmentWriter(targets, None, KEY, prepare_segment_backlog_dir(cluster)).write(segment)

        was_killed = kill_at_step(step, partial(write, 10))
        for store in stores.values():
            upload_segment_backlog(store, prepare_segment_backlog_dir(cluster))
        point = find_resume_point([read_store_catalog(store) for store in stores.values()], LINEAGE, NOW)
        assert point
        write(point.after)
        last = list(range(20, point.after + 20, 10))
        assert [stored_revisions(store) for store in stores.values()] == [last] * len(names), f"killed at step {step}"
        assert not [*cluster_state_dir(cluster).glob("changes/*/[!.]*")]
        if not was_killed:
            assert step >= 1
            break


@pytest.mark.parametrize(
    ("changed", "value", "reason"),
    [
        ("tasks.data.snapshots.capture.segment_backlog.MAX_BACKLOG_BYTES", 0, "0 B is already waiting"),
        ("shutil.disk_usage", lambda _: SimpleNamespace(total=50 << 30, free=9 << 20), "only 9.0 MiB is free"),
    ],
)
def test_a_segment_that_can_be_neither_stored_nor_kept_raises_an_error(
    stores: list[UnreliableStore],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    changed: str,
    value: Any,
    reason: str,
) -> None:
    """The cluster still has them."""
    monkeypatch.setattr(changed, value)
    first, second = stores
    first.is_down = True
    (problem,) = writer(stores, tmp_path).write(make_changes(10, 20, NOW)).values()
    assert f"can't be kept on this machine ({reason}" in problem.message
    assert stored_revisions(second) == [20]
    second.is_down = True
    for selected_stores in (stores, [first]):
        with pytest.raises(StoreError, match="can't be kept"):
            writer(selected_stores, tmp_path).write(make_changes(20, 30, NOW))
    first.is_down = False
    assert not writer([first], tmp_path).write(make_changes(20, 30, NOW)), (
        "a store that responds again needs no backlog on this machine"
    )


def test_a_run_resumes_after_a_backlog_that_no_store_has_yet(stores: list[UnreliableStore], tmp_path: Path) -> None:
    """All stores are down, or accept nothing: without that, the run would start again after what they have."""
    lineage = f"{LINEAGE}.{add_base_snapshot(stores[0], NOW, 10)}"
    add_segments(stores[0], make_changes(10, 20, NOW, lineage=lineage))
    for store in stores:
        store.is_down = True
    for after, until in ((20, 30), (30, 30)):
        writer(stores, tmp_path).write(make_changes(after, until, NOW + until * MINUTE, lineage=lineage))
    backlog, last = (
        list_backlog_segments(tmp_path / "waiting", ("local", "offsite")),
        make_changes(20, 30, NOW).records[-1][1],
    )
    assert len(backlog) == 4
    for catalogs in ([], [read_store_catalog(stores[0])]):
        point = find_resume_point(catalogs, LINEAGE, NOW, backlog=backlog)
        assert point
        assert (point.lineage, point.after, point.fingerprint) == (lineage, 30, fingerprint_record(last, KEY))
        assert point.signer == short_signer_id(TRUSTED), "a fingerprint tells nothing once the key was replaced"
        assert find_resume_point(catalogs, "another cluster", NOW, backlog=backlog) is None
    later_id = "20261124T163000Z-00000000"
    assert find_resume_point([], LINEAGE, NOW, snapshot_id=later_id, backlog=backlog) is None, (
        "that history was replaced"
    )


def test_a_run_resumes_after_the_backlog_of_the_only_store_with_the_snapshot(
    stores: list[UnreliableStore], tmp_path: Path
) -> None:
    """Otherwise each attempt would take a new full snapshot until the store has its whole backlog."""
    first, second = stores
    old = f"{LINEAGE}.{add_base_snapshot(first, NOW, 10)}"
    add_segments(first, make_changes(10, 20, NOW, lineage=old))
    new = f"{LINEAGE}.{add_base_snapshot(second, NOW + 50 * MINUTE, 500)}"
    second.is_down = True
    writer(stores, tmp_path).write(make_changes(500, 600, NOW + 50 * MINUTE, lineage=new))
    backlog = list_backlog_segments(tmp_path / "waiting", ("local", "offsite"))
    point = find_resume_point(
        [read_store_catalog(store) for store in stores], LINEAGE, NOW + 60 * MINUTE, backlog=backlog
    )
    assert point
    assert (point.lineage, point.after) == (new, 600)


def test_a_single_store_needs_no_copy_on_this_machine(stores: list[UnreliableStore], tmp_path: Path) -> None:
    """Each copy costs two synchronous writes, every few seconds."""
    assert not writer(stores[:1], tmp_path).write(make_changes(10, 20, NOW))
    assert not (tmp_path / "waiting").exists()
