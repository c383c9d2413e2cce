"""What Kubernetes itself writes neither becomes part of an undo, nor makes it fail."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.operations.undo.apply import TransactionLimits, apply_key_plan
from tasks.operations.undo.compare import KeyComparison, compare_keyspaces
from tasks.operations.undo.history import KeyHistory
from tasks.operations.undo.selection import select_all_keys
from tasks.operations.undo.undo import find_changes_to_undo, parse_undo_range
from tests.support.keys.plan_model import HEADER, PLAIN, InMemoryEtcd, as_snapshot, make_etcd
from tests.support.keys.recorded_changes import CONTROLLERS, Recording

WEB, VOLUME, ENDPOINTS = "deployments/shop/web", "volumeattachments/a", "services/endpoints/shop/web"


@pytest.fixture
def shop() -> Recording:
    recording = Recording()
    recording.write(ENDPOINTS, CONTROLLERS, subsets="a")
    recording.create("namespaces/shop", WEB, VOLUME)
    return recording


def plan_undo(shop: Recording, old: InMemoryEtcd, current: InMemoryEtcd, revisions: str, plans: Path) -> KeyComparison:
    history = KeyHistory(shop.versions[::-1], [(0, shop.revision)])
    undo = find_changes_to_undo(history, *parse_undo_range(revisions))
    selection = replace(select_all_keys("/registry"), among=undo.keys)
    keyspaces = as_snapshot(old), as_snapshot(current)
    return compare_keyspaces(*keyspaces, selection, PLAIN, HEADER, plans, get=current.values.get, undo=undo)


def test_an_undo_leaves_out_leases_status_reports_and_the_work_of_controllers(shop: Recording, tmp_path: Path) -> None:
    old, first = make_etcd(shop.values), shop.write(WEB, spec="wrong")
    shop.write(VOLUME, "driver", status="released")
    shop.write("replicasets/shop/web", CONTROLLERS, spec="wrong")
    shop.wait(2)
    last = shop.revision
    shop.write(WEB, CONTROLLERS, status="rolled out")
    comparison = plan_undo(shop, old, make_etcd(shop.values), f"{first}..{last}", tmp_path)
    assert [write.key for write in comparison.plan.iter_writes()] == [shop.to_key(WEB)]
    assert comparison.plan.counts["controlled"][0] == 3


@pytest.mark.parametrize(("field", "is_restored"), [("status", True), ("spec", False)])
def test_only_a_later_change_of_more_than_the_status_keeps_an_object_from_being_written(
    shop: Recording, tmp_path: Path, field: str, is_restored: bool
) -> None:
    old, first = make_etcd(shop.values), shop.write(WEB, spec="wrong")
    last = shop.delete(ENDPOINTS)
    current = make_etcd(shop.values)
    plan = plan_undo(shop, old, current, f"{first}..{last}", tmp_path).plan
    shop.write(WEB, "operator", **{field: "later"})
    shop.write(ENDPOINTS, CONTROLLERS, subsets="b")
    for key in map(shop.to_key, (WEB, ENDPOINTS)):
        current.put(key, shop.values[key])
    progress = apply_key_plan(plan, as_snapshot(old), current.live(), TransactionLimits(), pause=0)
    assert (current.values[shop.to_key(WEB)] == old.values[shop.to_key(WEB)]) == is_restored
    assert (progress.left, progress.controlled) == (int(not is_restored), 1)
