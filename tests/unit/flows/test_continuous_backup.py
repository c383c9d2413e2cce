"""What continuous-backup does while, and after, a store takes no changes."""

from __future__ import annotations

import importlib
import time
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from flows.declarations.backups import ContinuousBackup
from tasks.errors import LockHeld, SnapshotError, StoreUnavailable
from tasks.snapshots.backup.continuous import ChangeWatcher, RestoredExternally, find_resume_point
from tasks.snapshots.catalog import segments
from tasks.snapshots.catalog.segments import encode_segment
from tasks.snapshots.stores.directory import DirectoryStore
from tests.support.snapshots.scripted_member import ScriptedMember
from tests.support.snapshots.segments import LINEAGE, changes, snapshot
from tests.support.snapshots.store_builder import KEY, NOW, TRUSTED, add_stored_snapshot, catalog_of

flow: Any = importlib.import_module("flows.continuous_backup")


def test_changes_that_no_store_takes_are_late(monkeypatch: pytest.MonkeyPatch) -> None:
    """They wait on this machine, so there is no error; but nobody can restore them."""
    told, now = list[str](), time.time()
    monkeypatch.setattr(flow, "publish_event", lambda event, *_more: told.append(event))
    for name in ("emit", "publish", "publish_metrics"):
        monkeypatch.setattr(flow, name, lambda *_any, **_more: None)
    spec = SimpleNamespace(name="prod-a", snapshots=SimpleNamespace(stores=["local", "offsite"]))
    result = flow.ContinuousResult("prod-a", until=now - 400, revision=10, base="some")
    failed = {name: StoreUnavailable("the key has expired", remedy="get a new one") for name in ("local", "offsite")}
    changes = SimpleNamespace(lineage="", ended=now, until=20, records=[])

    def store_next() -> None:
        follower, writer = (
            SimpleNamespace(segment=lambda **_: changes),
            SimpleNamespace(write=lambda _: failed, behind=False),
        )
        flow._store_next(spec, follower, writer, result, flow._Late(spec))

    store_next()
    assert told == ["changes.late"]
    assert (result.until, result.revision, result.exit_code) == (now - 400, 10, 1)
    assert "offsite is incomplete: the key has expired (what to do: get a new one)" in result.as_text()
    del failed["local"]
    store_next()
    assert (result.until, result.revision, result.base) == (now, 20, "")
    assert told == ["changes.late"]


def test_a_run_that_can_not_read_changes_at_its_end_says_why(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Also if it stored some before: else it would end as completed."""
    file, clock = tmp_path / "prod-a.yaml", iter([0.0, 0.0, 1e9])
    file.write_text("name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\n")
    error = SnapshotError("no member responds", remedy="open the client ports")
    times = SimpleNamespace(monotonic=lambda: next(clock), time=time.time, sleep=lambda _: None)
    more = {"single_run": lambda *_: nullcontext(), "_follow": Mock(side_effect=error)}
    for name, value in {"time": times, "_tidy": Mock(), "_shorten": Mock(), **more}.items():
        monkeypatch.setattr(flow, name, value)
    result = flow.continuous_backup(str(file), ContinuousBackup(minutes=60))
    for until in (0.0, 1.0):
        result.until = until
        assert result.exit_code == 1
        assert "last error: no member responds (what to do: open the client ports)" in result.as_text()


def prepare(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, store: DirectoryStore, member: ScriptedMember, **more: Any
) -> Any:
    """Let the flow use a store and a member; returns the cluster."""
    monkeypatch.setattr(ScriptedMember, "status", lambda _: SimpleNamespace(cluster_id=LINEAGE), raising=False)
    members = SimpleNamespace(cluster_id=LINEAGE, call=lambda request: request(member))
    for function, value in {
        "live": nullcontext(members),
        "opened_stores": nullcontext({"local": store}),
        "ensure_signing_key": KEY,
        "backup_signing_key": KEY,
        "trusted_key": TRUSTED,
        "encryption_keys": more.get("locks"),
    }.items():
        monkeypatch.setattr(flow, function, lambda *_, value=value: value)
    settings = SimpleNamespace(
        continuous=SimpleNamespace(interval=more.get("interval")),
        stores=[SimpleNamespace(name="local", directory=tmp_path)],
    )
    return SimpleNamespace(name="prod-a", snapshots=settings, pki=SimpleNamespace(state_dir=tmp_path), source=None)


@pytest.mark.parametrize("cluster", ["up", "down"])
def test_what_waited_for_a_store_is_stored_before_the_run_resumes(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cluster: str
) -> None:
    """Otherwise these changes would be missing if the cluster has compacted them, or has to be restored.

    A backlog is stored in parts: the cluster would compact new changes while nobody reads them.
    """
    store = DirectoryStore("local", tmp_path / "store", "prod-a")
    snapshot(store, NOW, 10)
    waits = tmp_path / "clusters" / "prod-a" / "changes" / "local"
    waits.mkdir(parents=True)
    for after in range(10, 60, 10):
        name, data = encode_segment(changes(after, after + 10, NOW), None, KEY)
        (waits / name.replace("/", "+")).write_bytes(data)
    monkeypatch.setattr(flow, "PATIENCE", 0.0)
    resumed, spec = list[Any](), prepare(monkeypatch, tmp_path, store, ScriptedMember(60))

    def resume(*args: Any, **more: Any) -> None:
        resumed.append(find_resume_point(*args, **more))
        raise KeyboardInterrupt

    if cluster == "down":
        monkeypatch.setattr(flow, "live", Mock(side_effect=SnapshotError("no member responds")))
    monkeypatch.setattr(flow, "resume_point", resume)
    with pytest.raises(KeyboardInterrupt if cluster == "up" else SnapshotError):
        flow._follow(spec, flow.ContinuousResult("prod-a"), None, 0.0)
    assert [point.after for point in resumed] == ([60] if cluster == "up" else [])
    assert [one.until for one in catalog_of(store).segments] == [20, 30]


def test_the_stored_times_are_published_every_few_minutes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Also in a quiet cluster, and with a long interval. Otherwise, an alert says that nothing was stored."""
    store, member, clock, published = (
        DirectoryStore("local", tmp_path, "prod-a"),
        ScriptedMember(10),
        [0.0],
        list[float](),
    )
    snapshot(store, NOW, 10)
    spec = prepare(monkeypatch, tmp_path, store, member, interval=timedelta(minutes=15))
    times = SimpleNamespace(monotonic=lambda: clock[0], time=lambda: clock[0])
    values = {"time": times, "publish": Mock(), "publish_metrics": lambda _: published.append(clock[0])}
    for name, value in values.items():
        monkeypatch.setattr(flow, name, value)

    def wait(_: ChangeWatcher, seconds: float) -> None:
        clock[0] += seconds

    monkeypatch.setattr(ChangeWatcher, "wait", wait)
    monkeypatch.setattr(ScriptedMember, "now", lambda _: NOW.timestamp() + clock[0])
    flow._follow(spec, flow.ContinuousResult("prod-a"), None, 3600.0)
    assert published == [300.0 * number for number in range(13)]


def test_a_backlog_is_stored_without_a_pause(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Until then, the newest changes are only on this machine; also in a quiet cluster."""
    store, clock, pauses = DirectoryStore("local", tmp_path / "store", "prod-a"), [0.0], list[float]()
    snapshot(store, NOW, 10)
    spec = prepare(monkeypatch, tmp_path, store, ScriptedMember(10))
    waits = segments.prepare_segment_backlog_dir(spec) / "local"
    waits.mkdir(parents=True)
    for minutes in range(9):
        name, data = encode_segment(changes(10, 10, NOW + timedelta(minutes=minutes)), None, KEY)
        (waits / name.replace("/", "+")).write_bytes(data)

    def wait(_: ChangeWatcher, seconds: float) -> None:
        pauses.append(seconds)
        clock[0] += seconds

    monkeypatch.setattr(ChangeWatcher, "wait", wait)
    for module in (flow, segments):
        monkeypatch.setattr(module, "PATIENCE", 0.0)
    for name in ("publish", "publish_metrics"):
        monkeypatch.setattr(flow, name, Mock())
    monkeypatch.setattr(flow, "time", SimpleNamespace(monotonic=lambda: clock[0], time=time.time))
    late = Mock()
    flow._follow(spec, flow.ContinuousResult("prod-a", segments=1), late, 20.0)
    assert all(call.kwargs == {"backlog": True} for call in late.notice.call_args_list), "the store works"
    assert pauses == [*[0.0] * (len(pauses) - 2), 10.0, 10.0]
    assert len(pauses) > 4
    assert not list(waits.iterdir())


@pytest.mark.parametrize("backlog", [False, True])
def test_changes_are_stored_while_a_slow_store_gets_the_snapshot(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, backlog: bool
) -> None:
    """Meanwhile, Kubernetes has compacted them. Without them, the next run would begin with a snapshot again.

    Behind a backlog, they wait on this machine.
    """
    store, member = DirectoryStore("local", tmp_path / "store", "prod-a"), ScriptedMember(100)
    spec = prepare(monkeypatch, tmp_path, store, member)
    monkeypatch.setattr(flow, "INTERVAL", 0.01)

    def take_snapshot(*_: Any) -> Any:
        member.newest = 110
        began = datetime.now(UTC)
        time.sleep(0.1)
        member.newest = 5000
        return add_stored_snapshot(store, began, revision_min=110, revision_max=110)

    monkeypatch.setattr(flow, "_take_snapshot", take_snapshot)
    result, missing = flow.ContinuousResult("prod-a"), "changes before revision 90 were compacted"
    monkeypatch.setattr(flow, "capture_lock", Mock(side_effect=LockHeld("a restore is running")))
    with pytest.raises(LockHeld):
        flow._begin(spec, result, missing)
    assert not catalog_of(store).segments, "each attempt, every few seconds, would leave one"
    monkeypatch.setattr(flow, "capture_lock", lambda *_: nullcontext())
    if backlog:
        monkeypatch.setattr(segments, "upload_segment_backlog", lambda *_: time.sleep(0.01))
    flow._begin(spec, result, missing)
    waiting = segments.list_backlog_segments(segments.prepare_segment_backlog_dir(spec), ["local"])
    point = find_resume_point([catalog_of(store)], LINEAGE, datetime.now(UTC), snapshot=result.base, waiting=waiting)
    assert point
    assert (point.after, result.revision) == (5000, 0 if backlog else 5000)


def test_a_run_that_stored_many_changes_ends_with_a_snapshot(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Not if it stored none: until stores get what follows that snapshot, each run would take another one."""
    store, taken = DirectoryStore("local", tmp_path, "prod-a"), list[str]()
    base, began = snapshot(store, NOW - timedelta(days=2), 10), NOW - timedelta(days=2)
    store.put(*encode_segment(changes(10, 20, began, ended=NOW.timestamp()), None, KEY))
    library = SimpleNamespace(stores={"local": store}, catalogs=[catalog_of(store)])
    monkeypatch.setattr(flow, "open_library", lambda _: nullcontext(library))
    monkeypatch.setattr(flow, "_take_snapshot", lambda _spec, _result, why: taken.append(why))
    for name in ("prune_stores", "publish", "publish_metrics"):
        monkeypatch.setattr(flow, name, Mock())
    spec, result = prepare(monkeypatch, tmp_path, store, ScriptedMember(30)), flow.ContinuousResult("prod-a")
    flow._shorten(spec, result, "")
    assert not taken
    follower = SimpleNamespace(segment=lambda **_: changes(20, 20, NOW))
    flow._store_next(spec, follower, SimpleNamespace(write=lambda _: {}, behind=False), result, None)
    flow._shorten(spec, result, "")
    assert taken == [f"the changes since {base} are large or cover more than a day"]
    assert flow.prune_stores.called


def test_members_that_were_rolled_back_are_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A few seconds later, the new history is followed as if nothing had happened."""
    file, told = tmp_path / "prod-a.yaml", list[str]()
    file.write_text("name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\n")
    error = RestoredExternally("revision 900 is stored, but the cluster is only at revision 301")
    monkeypatch.setattr(flow, "publish_event", lambda event, *_more: told.append(event))
    monkeypatch.setattr(flow, "single_run", lambda *_: nullcontext())
    monkeypatch.setattr(flow, "_follow", Mock(side_effect=error))
    monkeypatch.setattr(flow, "_begin", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        flow.continuous_backup(str(file), ContinuousBackup(minutes=60))
    assert told == ["changes.replaced"]


def test_a_run_waits_for_the_previous_one_and_follows_the_cluster_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise nothing would be stored until the next full hour, or only in a store that was replaced."""
    file, patience, stores, waited = tmp_path / "prod-a.yaml", list[float](), list[str](), 0.0

    def write(store: str) -> None:
        snapshots = f"snapshots: {{stores: [{{name: {store}, directory: /srv/{store}}}]}}\n"
        file.write_text("name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\n" + snapshots)

    def follow(spec: Any, _result: Any, late: Any, _end: float) -> None:
        assert late._since >= waited, "the previous run stored changes until then"
        stores.extend(store.name for store in spec.snapshots.stores)
        if stores == ["local", "nas"]:
            raise KeyboardInterrupt
        write("nas")

    def single_run(_directory: Path, _what: str, seconds: float) -> Any:
        nonlocal waited
        patience.append(seconds)
        waited = time.time()
        return nullcontext()

    monkeypatch.setattr(flow, "_follow", follow)
    monkeypatch.setattr(flow, "single_run", single_run)
    write("local")
    with pytest.raises(KeyboardInterrupt):
        flow.continuous_backup(str(file), ContinuousBackup(minutes=60))
    assert (patience, stores) == ([3600], ["local", "nas"])
