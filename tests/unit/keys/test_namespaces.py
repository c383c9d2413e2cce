"""A namespace is restored last, with its volumes; objects are never restored without it."""

from dataclasses import asdict
from pathlib import Path

import pytest

from tasks.errors import Refused
from tasks.operations.undo.compare import compare_keyspaces
from tasks.operations.undo.namespaces import iter_volumes, sort_namespace_volumes
from tasks.operations.undo.plan import SavedKeyPlan
from tasks.operations.undo.selection import build_key_selection
from tests.support.keys.key_spaces import json_claim, make_keyspace, protobuf_object, protobuf_volume
from tests.support.keys.plan_model import HEADER, PLAIN

NAMESPACE, SETTINGS = b"/registry/namespaces/shop", b"/registry/configmaps/shop/settings"
SET, POD = b"/registry/replicasets/shop/web", b"/registry/pods/shop/web-0"
PV, PVC = b"/registry/persistentvolumes/pv", b"/registry/persistentvolumeclaims/shop/data"
TERMINATING = protobuf_object("shop", "n1", deleted=1_797_775_200)
NEW_CLAIM = json_claim("data", "u2", "other")
SHOP = {
    NAMESPACE: protobuf_object("shop", "n1"),
    SET: protobuf_object("web", "r1"),
    POD: protobuf_object("web-0", "p1", ("ReplicaSet", "web", "r1")),
    SETTINGS: protobuf_object("settings", "c1", ("Namespace", "shop", "n1")),
}


def plan_shop(old: dict[bytes, bytes], now: dict[bytes, bytes], directory: Path) -> SavedKeyPlan:
    selection = build_key_selection(namespaces=["shop"])
    return compare_keyspaces(
        make_keyspace(old), make_keyspace(now), selection, PLAIN, HEADER, directory, get=now.get
    ).plan


@pytest.mark.parametrize(
    ("old", "now"),
    [({**SHOP, NAMESPACE: TERMINATING}, {}), (SHOP, {NAMESPACE: TERMINATING}), ({SET: SHOP[SET]}, {})],
    ids=["middle-of-the-deletion", "still-terminating", "not-in-the-state"],
)
def test_objects_without_their_namespace_are_refused(
    old: dict[bytes, bytes], now: dict[bytes, bytes], tmp_path: Path
) -> None:
    with pytest.raises(Refused, match=r"(?s)without their namespace.*--undelete shop"):
        plan_shop(old, now, tmp_path)


def test_a_namespace_is_written_after_all_objects_except_its_dependents(tmp_path: Path) -> None:
    waves = plan_shop(SHOP, {}, tmp_path).waves
    assert waves.get(SET, 0) < waves[POD] < waves[NAMESPACE] < waves[SETTINGS]


def test_pods_are_restored_after_an_interrupted_run_has_written_their_controller(tmp_path: Path) -> None:
    assert {write.key for write in plan_shop(SHOP, {SET: SHOP[SET]}, tmp_path).iter_writes()} == {*SHOP} - {SET}


@pytest.mark.parametrize(
    ("old_volume", "now", "expected"),
    [
        (protobuf_volume("pv", "shop/data", "u1", "Retain"), {}, {"to_restore"}),
        (protobuf_volume("pv", "shop/data", "u1"), {}, {"to_restore", "disk_deleted"}),
        (
            protobuf_volume("pv", "shop/data", "u1"),
            {PV: protobuf_volume("pv", "shop/data", "u1", "Retain", "Released")},
            set(),
        ),
        (
            protobuf_volume("pv", "shop/data", "u1"),
            {PV: protobuf_volume("pv", "shop/data", "u1", phase="Released")},
            {"disk_deleted"},
        ),
        (protobuf_volume("pv", "shop/data", "u1"), {PV: protobuf_volume("pv", "lab/data", "u2")}, set()),
        (protobuf_volume("pv", "shop/data", "u1"), {PVC: NEW_CLAIM}, {"replaced_without_disk"}),
        (protobuf_volume("pv", "shop/data", "u1", "Retain"), {PVC: NEW_CLAIM}, {"replaced"}),
        (
            protobuf_volume("pv", "shop/data", "u1"),
            {PVC: NEW_CLAIM, PV: protobuf_volume("pv", "shop/data", "u1", phase="Released")},
            {"replaced_without_disk"},
        ),
        (
            protobuf_volume("pv", "shop/data", "u1"),
            {PVC: NEW_CLAIM, PV: protobuf_volume("pv", "shop/data", "u1", "Retain", "Released")},
            {"replaced"},
        ),
        (protobuf_volume("pv", "shop/data", "u0", "Retain", "Released"), {}, set()),
        (protobuf_volume("pv", "shop2/data", "u1"), {}, set()),
        (b"k8s:enc:aescbc:v1:key1:xx", {}, {"unreadable"}),
    ],
    ids=[
        "retained",
        "deleted",
        "saved",
        "being-deleted",
        "taken",
        "new-claim",
        "new-claim-retained",
        "new-claim-being-deleted",
        "new-claim-saved",
        "earlier-claim",
        "other",
        "encrypted",
    ],
)
def test_only_missing_volumes_of_restored_claims_are_written(
    old_volume: bytes, now: dict[bytes, bytes], expected: set[str]
) -> None:
    old = {PV: old_volume, PVC: json_claim("data", "u1", "pv")}
    bound_volumes = iter_volumes(make_keyspace(old), "/registry")
    volumes = sort_namespace_volumes(bound_volumes, old.get, now.get, overwrite=False)
    assert {name for name, keys in asdict(volumes).items() if keys} == expected
    assert len(volumes.warnings()) == len(expected - {"to_restore"})
