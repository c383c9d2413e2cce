"""Where restore-keys reads a revision from."""

from __future__ import annotations

import importlib
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from flows.declarations.backups import RestoreKeys
from tasks.errors import InputError, Refused
from tasks.keys.keyspace import Keyspace
from tasks.keys.plan import key_plans_dir, load_key_plan
from tasks.keys.selection import build_key_selection
from tasks.keys.tasks import ComparedKeyspaces
from tasks.snapshots.catalog.repository import SnapshotRepository
from tasks.snapshots.stores.directory import DirectoryStore
from tests.support.config.etcd_specs import settings
from tests.support.keys.plan_model import of
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, catalog_of

flow: Any = importlib.import_module("flows.restore_keys")


def test_a_revision_from_before_a_rollback_is_read_from_its_snapshot(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The cluster has not reached it: a restore adds a billion to the revisions, and a rollback undoes that."""
    store, spec, cluster = DirectoryStore("local", tmp_path, "prod-a"), Mock(), of({b"/a": b"1"})
    cluster.newest_revision = lambda: 58_210  # type: ignore[attr-defined]
    saved = add_stored_snapshot(store, NOW, kind="safety", revision_min=1_000_058_300, revision_max=1_000_058_300)
    library = SnapshotRepository(spec, {"local": store}, (catalog_of(store),), {})
    opened = Mock(return_value=nullcontext(Keyspace(saved.id, 1_000_058_300, cluster.page)))
    monkeypatch.setattr(flow, "live", lambda _: nullcontext(cluster.live()))
    monkeypatch.setattr(flow, "open_library", lambda *_: nullcontext(library))
    monkeypatch.setattr(flow, "open_keyspace", opened)
    with flow._both_sides(spec, "at revision 1000058300", RestoreKeys()):
        assert opened.call_args.args[1].id == saved.id
    with (
        pytest.raises(InputError, match="not yet at 2000000000"),
        flow._both_sides(spec, "at revision 2000000000", RestoreKeys()),
    ):
        pass


def test_old_values_are_stored_once_they_were_read(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Kubernetes may compact them before a slow store has the snapshot."""
    store, spec, done, lock = DirectoryStore("local", tmp_path, "prod-a"), Mock(), list[Any](), Mock()
    spec.name, spec.pki.state_dir, spec.etcd = "prod-a", tmp_path, settings()
    old, compare_keys = of({b"/a": b"1"}), flow.compare_keys.function
    now = old

    def compare(*given: Any) -> Any:
        done.append("read")
        return compare_keys(*given)

    def both_sides(*_: Any) -> Any:
        return nullcontext(ComparedKeyspaces(Keyspace("revision 2", 2, old.page), now.live()))

    for name, value in {
        "compare_keys": compare,
        "_both_sides": both_sides,
        "open_library": lambda _: nullcontext(SnapshotRepository(spec, {"local": store}, (catalog_of(store),), {})),
        "capture_lock": lambda *_: nullcontext(lock),
        "take_snapshot": lambda *given: done.append(given[-1]),
        "current_timeline": Mock(),
        "existing_signing_key": Mock(),
    }.items():
        monkeypatch.setattr(flow, name, value)

    def plan() -> list[Any]:
        done.clear()
        flow._plan(spec, build_key_selection(prefixes=["/"]), RestoreKeys(snapshot="at revision 2"))
        return done

    assert plan() == ["read"], "there is nothing to restore"
    now = of({})
    assert plan() == ["read", lock], "which is released once a store has it"
    add_stored_snapshot(store, NOW, etcd_cluster_id="c1", revision_min=5, hashkv=None)
    assert plan() == ["read"], "one snapshot is enough, also of a large database"


@pytest.mark.parametrize("stored", ["both", "old", "new"])
def test_a_revision_that_exists_twice(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, stored: str) -> None:
    """The cluster was restored without etcd-flows, and `history` lists what was lost by its old revisions."""
    store, spec, data = DirectoryStore("local", tmp_path, "prod-a"), Mock(), of({b"/a": b"1"})
    spec.name, spec.pki.state_dir = "prod-a", tmp_path
    sides = ComparedKeyspaces(Keyspace("revision 800", 800, data.page), data.live())
    monkeypatch.setattr(flow, "compare_keys", flow.compare_keys.function)
    monkeypatch.setattr(flow, "_both_sides", lambda *_: nullcontext(sides))
    monkeypatch.setattr(flow, "open_library", lambda _: nullcontext(Mock(catalogs=(catalog_of(store),))))
    old = add_stored_snapshot(store, NOW, revision_min=900, revision_max=900).id if stored != "new" else ""
    if stored != "old":
        add_stored_snapshot(store, NOW, 1, revision_min=1000, revision_max=1000, etcd_cluster_id="c1")
    options = RestoreKeys(snapshot="at revision 800")
    warnings = flow._plan(spec, build_key_selection(prefixes=["/"]), options).compared.plan.warnings
    assert [f"{old}@800" in text for text in warnings] == [True] * bool(old)


def test_restored_keys_never_fill_the_database(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Neither by what the plan adds, nor if others have written a lot since."""
    old, now, spec = of({b"/%d" % number: bytes(600_000) for number in range(4)}), of({}), Mock()
    spec.name, spec.source, spec.pki.state_dir, spec.etcd = "prod-a", "a.yaml", tmp_path, settings(quota="2MiB")
    spec.quorum, spec.keeps_setup = 1, False
    spec.command = lambda name, *_: f"etcd-flows {name} a.yaml"
    sides = ComparedKeyspaces(Keyspace("id", 2, old.page), now.live())
    monkeypatch.setattr(flow, "_both_sides", lambda *_: nullcontext(sides))
    monkeypatch.setattr(flow, "look", lambda _: (spec, {"etcd-01": None}, {}))
    monkeypatch.setattr(flow, "cluster_lock", lambda *_: nullcontext(Mock()))
    for name in ("compare_keys", "write_keys"):
        monkeypatch.setattr(flow, name, getattr(flow, name).function)
    for name in ("demand_confirmation", "refuse_without_store", "safety_snapshot"):
        monkeypatch.setattr(flow, name, Mock())
    monkeypatch.setattr(flow, "look_around", lambda *_: Mock(now=Mock(hosts=())))

    def plan() -> Any:
        return flow._plan(spec, build_key_selection(prefixes=["/"]), RestoreKeys(snapshot="id")).compared.plan

    (warning,) = plan().warnings
    assert "lose write access; before --apply, set etcd.quota to 4MiB or more" in warning
    made = load_key_plan(key_plans_dir(spec.pki), plan().short)
    with pytest.raises(Refused, match="lose write access") as refused:
        flow._apply(spec, made, RestoreKeys())
    assert refused.value.state == "nothing was changed"
    spec.etcd = settings(quota="4MiB")
    monkeypatch.setattr(flow, "safety_snapshot", lambda *_: now.put(b"/others", bytes(3_000_000)))
    with pytest.raises(Refused) as refused:
        flow._apply(spec, made, RestoreKeys())
    assert refused.value.state == "2 of 4 keys processed; this run has changed 2"
    assert "bootstrap-cluster a.yaml" in (refused.value.remedy or "")
    spec.etcd = settings(quota="6656KiB")  # enough for the rest, but not for all keys once more
    assert flow._apply(spec, made, RestoreKeys()).applied.turned == 4
    flow._plan(spec, build_key_selection(prefixes=["/3"]), RestoreKeys(snapshot="id"))  # one small key fills nothing
