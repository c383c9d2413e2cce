"""Restored keys never make Kubernetes delete a disk."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.data.cluster.keyspace import current_keyspace
from tasks.errors import Refused
from tasks.machines.etcd.rpc import ConditionalWrite
from tasks.operations.undo.apply import TransactionLimits, apply_key_plan
from tasks.operations.undo.compare import KeyComparison, compare_keyspaces
from tasks.operations.undo.plan import KeyRestorePolicy
from tasks.operations.undo.selection import KeySelection, build_key_selection
from tests.support.keys.key_spaces import json_claim, protobuf_object, protobuf_volume
from tests.support.keys.plan_model import HEADER, PLAIN, InMemoryEtcd, as_snapshot, make_etcd, with_namespaces

PV, PVC = b"/registry/persistentvolumes/pv-1", b"/registry/persistentvolumeclaims/shop/data-0"
OLD = {PV: protobuf_volume("pv-1", "shop/data-0", "u1"), PVC: json_claim("data-0", "u1", "pv-1")}
#: A StatefulSet has created the claim again, and it got an empty disk.
RECREATED = {
    b"/registry/persistentvolumes/pv-2": protobuf_volume("pv-2", "shop/data-0", "u2"),
    PVC: json_claim("data-0", "u2", "pv-2"),
}
ENCRYPTED = b"k8s:enc:aescbc:v1:key1:"
VOLUMES, BOTH = build_key_selection(resources=["pv"]), build_key_selection(resources=["pv", "pvc"])


def compare_and_plan(
    old: InMemoryEtcd,
    now: InMemoryEtcd,
    directory: Path,
    selection: KeySelection = BOTH,
    rules: KeyRestorePolicy = PLAIN,
) -> KeyComparison:
    header, get = replace(HEADER, spans=selection.ranges_to_read), with_namespaces(now)
    return compare_keyspaces(
        as_snapshot(old), current_keyspace(now.live()), selection, rules, header, directory, get=get
    )


class RecordingEtcd(InMemoryEtcd):
    """Records which keys each transaction wrote."""

    def write_if(self, writes: Sequence[ConditionalWrite]) -> bool:
        self.order = [*getattr(self, "order", []), *(write.key for write in writes)]
        return super().write_if(writes)


@pytest.mark.parametrize("owners", [(), (("StatefulSet", "data", "s1"),)], ids=["alone", "owned"])
def test_claims_are_written_before_their_volumes(owners: tuple[tuple[str, str, str], ...], tmp_path: Path) -> None:
    old = make_etcd({**OLD, PVC: json_claim("data-0", "u1", "pv-1", *owners)})
    now = RecordingEtcd()
    now.put(b"/registry/statefulsets/shop/data", protobuf_object("data", "s1"))
    plan = compare_and_plan(old, now, tmp_path).plan
    assert plan.waves[PV] > plan.waves.get(PVC, 0)
    applied = apply_key_plan(plan, as_snapshot(old), now.live(), TransactionLimits(), pause=0.0)
    assert (now.order, applied.done["add"]) == ([PVC, PV], 2)


def test_encrypted_volumes_come_last(tmp_path: Path) -> None:
    sealed = make_etcd({PV: ENCRYPTED + b"v", PVC: ENCRYPTED + b"c"})
    plan = compare_and_plan(sealed, InMemoryEtcd(), tmp_path).plan
    assert plan.waves[PV] > plan.waves[PVC]
    with pytest.raises(Refused, match="disks of 1 restored volume") as excinfo:
        compare_and_plan(sealed, InMemoryEtcd(), tmp_path, VOLUMES)
    assert "--prefix /registry/persistentvolumeclaims/" in str(excinfo.value)


@pytest.mark.parametrize(
    ("now", "remedy"),
    [
        ({}, "restore-keys prod-a --from 20261124T000000Z-00000000 --prefix '' --key " + PVC.decode()),
        (RECREATED, f"first: etcd-flows restore-keys prod-a --from {HEADER.snapshot} --key {PVC.decode()} --on-c"),
        ({PVC: ENCRYPTED + b"c"}, "restore the claims too"),
    ],
    ids=["missing", "created-again", "encrypted"],
)
def test_a_volume_is_not_restored_without_its_claim(now: dict[bytes, bytes], remedy: str, tmp_path: Path) -> None:
    with pytest.raises(Refused, match=r"delete the disks of 1 restored volume.*pv-1") as excinfo:
        compare_and_plan(make_etcd(OLD), make_etcd(now), tmp_path, VOLUMES)
    assert remedy in str(excinfo.value)
    assert not list(tmp_path.glob("*.plan")), "nothing is left to apply"


def test_a_claim_that_kubernetes_deletes_again_does_not_count(tmp_path: Path) -> None:
    claim = json_claim("data-0", "u1", "pv-1", ("StatefulSet", "data", "s1"))
    old = make_etcd({**OLD, PVC: claim, b"/registry/namespaces/shop": b"{}"})
    with pytest.raises(Refused) as excinfo:
        compare_and_plan(old, InMemoryEtcd(), tmp_path)
    assert "history prod-a /registry/statefulsets/shop/data" in str(excinfo.value)


def test_owners_below_another_prefix_are_not_assumed_to_exist(tmp_path: Path) -> None:
    owned = {**OLD, PVC: json_claim("data-0", "u1", "pv-1", ("StatefulSet", "data", "s1"))}
    clone = {key.replace(b"/registry", b"/staging"): value for key, value in owned.items()}
    with pytest.raises(Refused, match="add --kubernetes-prefix /staging"):
        compare_and_plan(make_etcd(clone), InMemoryEtcd(), tmp_path, build_key_selection(prefixes=["/staging/"]))
    now = make_etcd({b"/staging/statefulsets/shop/data": protobuf_object("data", "s1")})
    assert (
        compare_and_plan(
            make_etcd(clone), now, tmp_path, build_key_selection(prefixes=["/staging/"], registry="/staging")
        ).plan.write_count
        == 2
    )
    pod = {b"/staging/pods/shop/data-0": protobuf_object("data-0", "u3", ("StatefulSet", "data", "s1"))}
    with pytest.raises(Refused, match="depends on /registry/statefulsets/shop/data"):
        compare_and_plan(make_etcd(owned | pod), InMemoryEtcd(), tmp_path, build_key_selection(prefixes=[""]))


def test_claims_that_were_being_deleted_are_restored_from_the_state_before(tmp_path: Path) -> None:
    old = make_etcd({**OLD, PVC: json_claim("data-0", "u1", "pv-1", deleted=1_797_775_200)})
    with pytest.raises(Refused, match="restore the claims too") as excinfo:
        compare_and_plan(old, InMemoryEtcd(), tmp_path)
    assert "restore-keys prod-a --from 'at 2026-12-20 13:59:59 UTC' --prefix '' --key" in str(excinfo.value)


@pytest.mark.parametrize("annotated", [b"", b" "], ids=["unchanged", "changed"])
def test_claims_of_other_volumes_do_not_matter(annotated: bytes, tmp_path: Path) -> None:
    """A finalizer has kept one from being deleted for days: nothing else is restored to the time before that."""
    stuck, leaving = b"/registry/persistentvolumeclaims/lab/old", json_claim("old", "u7", "pv-7", deleted=1_797_000_000)
    old, now = make_etcd({**OLD, stuck: leaving}), make_etcd({stuck: leaving + annotated})
    selection = build_key_selection(resources=["pv"], prefixes=["/registry/persistentvolumeclaims/lab/"])
    with pytest.raises(Refused, match=f"restore the claims too: .* --from {HEADER.snapshot} "):
        compare_and_plan(old, now, tmp_path, selection, KeyRestorePolicy("overwrite"))


@pytest.mark.parametrize(
    ("restored", "now"),
    [
        (protobuf_volume("pv-1", "shop/data-0", "u1"), {PVC: json_claim("data-0", "u1", "pv-1")}),
        (protobuf_volume("pv-1", "shop/data-0", "u1", "Retain"), {}),
        (protobuf_volume("pv-1", "shop/data-0", "u1", "Retain", "Released"), {}),
        (protobuf_volume("pv-1", "shop/data-0", ""), {}),
    ],
    ids=["claim-is-there", "retained", "retained-and-released", "reserved"],
)
def test_volumes_whose_disk_is_safe_are_restored(restored: bytes, now: dict[bytes, bytes], tmp_path: Path) -> None:
    old, cluster = make_etcd({PV: restored}), make_etcd(now)
    plan = compare_and_plan(old, cluster, tmp_path, VOLUMES).plan
    assert apply_key_plan(plan, as_snapshot(old), cluster.live(), TransactionLimits(), pause=0.0).done["add"] == 1


@pytest.mark.parametrize(
    ("now", "note"),
    [
        ({}, "/pv-1` lists the changes"),
        ({PV: protobuf_volume("pv-1", "shop/data-0", "u1", "Retain", "Released")}, ""),
    ],
    ids=["deleted-by-hand", "retained-since"],
)
@pytest.mark.parametrize("phase", ["Released", "Failed"])
def test_a_volume_whose_disk_was_being_deleted_is_not_restored(
    phase: str, now: dict[bytes, bytes], note: str, tmp_path: Path
) -> None:
    """Kubernetes deletes the disk of a released volume without checking its claim again."""
    old = make_etcd({PV: protobuf_volume("pv-1", "shop/data-0", "u1", phase=phase), **RECREATED})
    plan = compare_and_plan(old, make_etcd(now | RECREATED), tmp_path, VOLUMES, KeyRestorePolicy("overwrite")).plan
    assert (plan.write_count, plan.counts["terminating"][0]) == (0, 1)
    assert note in "".join(map(str, plan.warnings))


def test_a_claim_that_is_being_deleted_keeps_no_disk(tmp_path: Path) -> None:
    """Its volume was set to Retain to save the disk."""
    old, leaving = make_etcd(OLD), json_claim("data-0", "u1", "pv-1", deleted=1_797_775_200)
    now = make_etcd({PV: protobuf_volume("pv-1", "shop/data-0", "u1", "Retain"), PVC: leaving})
    with pytest.raises(Refused, match="their claims were deleted") as excinfo:
        compare_and_plan(old, now, tmp_path, VOLUMES, KeyRestorePolicy("overwrite"))
    assert f"--key {PVC.decode()} --on-conflict overwrite" in str(excinfo.value)
    for was_leaving in (leaving, leaving + b" "):
        before = make_etcd({**OLD, PVC: was_leaving})
        with pytest.raises(Refused, match="--from 'at 2026-12-20 13:59:59 UTC' --key"):
            compare_and_plan(before, now, tmp_path, BOTH, KeyRestorePolicy("overwrite"))
    now.put(PVC, OLD[PVC])
    plan = compare_and_plan(old, now, tmp_path, VOLUMES, KeyRestorePolicy("overwrite")).plan
    now.put(PVC, leaving)
    assert apply_key_plan(plan, as_snapshot(old), now.live(), TransactionLimits(), pause=0.0).left == 1


def test_claims_that_the_snapshot_lacks_are_restored_from_an_earlier_state(tmp_path: Path) -> None:
    with pytest.raises(Refused) as excinfo:
        compare_and_plan(make_etcd({PV: OLD[PV]}), InMemoryEtcd(), tmp_path)
    assert f"prints the command: etcd-flows history prod-a {PVC.decode()}" in str(excinfo.value)


def test_a_volume_is_skipped_if_its_claim_vanishes_after_planning(tmp_path: Path) -> None:
    """For instance because a StatefulSet creates it again before the plan is applied."""
    old, now = make_etcd(OLD), InMemoryEtcd()
    plan = compare_and_plan(old, now, tmp_path).plan
    now.put(PVC, RECREATED[PVC])
    applied = apply_key_plan(plan, as_snapshot(old), now.live(), TransactionLimits(), pause=0.0)
    assert PV not in now.data
    assert (applied.left, [key for key, _ in applied.unwritten_reasons]) == (2, [PVC, PV])


@pytest.mark.parametrize(
    ("old", "rules"),
    [(OLD, KeyRestorePolicy("overwrite")), ({}, KeyRestorePolicy(delete_extra=True))],
    ids=["replaced", "deleted"],
)
def test_disks_in_use_keep_their_claims(old: dict[bytes, bytes], rules: KeyRestorePolicy, tmp_path: Path) -> None:
    with pytest.raises(Refused, match="1 volume in use") as excinfo:
        compare_and_plan(make_etcd(old), make_etcd(RECREATED), tmp_path, rules=rules)
    assert "kubectl patch pv pv-2 -p " in str(excinfo.value)
    retained = {
        **RECREATED,
        b"/registry/persistentvolumes/pv-2": protobuf_volume("pv-2", "shop/data-0", "u2", "Retain"),
    }
    assert compare_and_plan(make_etcd(old), make_etcd(retained), tmp_path, rules=rules).plan.write_count
