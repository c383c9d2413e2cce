"""Plans of key restores: their decisions, saving and loading them, and the result of applying them."""

import json
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from flows.declarations.backups import RestoreKeys
from flows.reports.keys import KeysWrittenReport
from tasks.data.cluster.keyspace import current_keyspace
from tasks.errors import InputError, Refused, SnapshotError, TransientHostError
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import ConditionalWrite
from tasks.operations.undo.apply import (
    KeyWriteProgress,
    TransactionLimits,
    apply_key_plan,
    batch_writes,
    transaction_limits,
    write_size_bytes,
)
from tasks.operations.undo.compare import KeyComparison, compare_keyspaces
from tasks.operations.undo.plan import KeyRestorePolicy, decide_key_outcome, load_key_plan
from tasks.operations.undo.selection import KeySelection, build_key_selection
from tests.support.config.etcd_specs import make_cluster, make_etcd_settings
from tests.support.keys.key_spaces import json_object, make_key_value, protobuf_object
from tests.support.keys.plan_model import (
    EVERYTHING,
    HEADER,
    PLAIN,
    InMemoryEtcd,
    as_snapshot,
    make_etcd,
    with_namespaces,
)

relaxed_settings = hypothesis_settings(suppress_health_check=[HealthCheck.function_scoped_fixture])


def compare_and_plan(
    old: InMemoryEtcd,
    now: InMemoryEtcd,
    directory: Path,
    rules: KeyRestorePolicy = PLAIN,
    selection: KeySelection = EVERYTHING,
) -> KeyComparison:
    header = replace(HEADER, spans=selection.ranges_to_read)
    return compare_keyspaces(
        as_snapshot(old), current_keyspace(now.live()), selection, rules, header, directory, get=with_namespaces(now)
    )


keys = st.sampled_from([b"/%d" % number for number in range(12)] + [b"/\xff\x00"])
spaces = st.dictionaries(keys, st.sampled_from([b"", b"a", b"b"]))
rules = st.builds(KeyRestorePolicy, st.sampled_from(["skip", "overwrite"]), st.booleans(), st.booleans())
small_limits = st.builds(TransactionLimits, st.integers(1, 4), st.integers(100, 500))


@relaxed_settings
@given(spaces, spaces, st.sets(keys), rules, small_limits)
def test_an_applied_plan_gives_the_state_that_its_policy_describes(
    tmp_path: Path,
    old: dict[bytes, bytes],
    now: dict[bytes, bytes],
    leased: set[bytes],
    policy: KeyRestorePolicy,
    limits: TransactionLimits,
) -> None:
    snapshot, cluster = make_etcd(old, leased), make_etcd(now)
    comparison = compare_and_plan(snapshot, cluster, tmp_path, policy)
    expected = dict(now)
    for key in old.keys() | now.keys():
        bound = key in leased and key in old and old[key] != now.get(key)
        if bound and not policy.with_leased:
            continue
        if key in old and (key not in now or policy.on_conflict == "overwrite"):
            expected[key] = old[key]
        if key not in old and policy.delete_extra:
            del expected[key]
    applied = apply_key_plan(comparison.plan, as_snapshot(snapshot), cluster.live(), limits)
    assert cluster.values == expected
    assert (sum(applied.done.values()), applied.already, applied.left) == (comparison.plan.write_count, 0, 0)
    assert sum(keys for keys, _ in comparison.plan.counts.values()) == len(old.keys() | now.keys())
    assert not any(item.lease for key, item in cluster.data.items() if now.get(key) != expected[key])
    second_comparison = compare_and_plan(snapshot, cluster, tmp_path, policy)
    assert second_comparison.plan.write_count == 0, "a second dry run finds nothing to do"
    repeated = apply_key_plan(comparison.plan, as_snapshot(snapshot), cluster.live(), limits)
    assert (sum(repeated.done.values()), repeated.already, repeated.left) == (0, comparison.plan.write_count, 0)


@relaxed_settings
@given(spaces, spaces, st.lists(st.tuples(keys, st.sampled_from([b"x", None]))), small_limits, st.integers(0, 3))
def test_concurrent_writes_are_kept(
    tmp_path: Path,
    old: dict[bytes, bytes],
    now: dict[bytes, bytes],
    others: list[tuple[bytes, bytes | None]],
    limits: TransactionLimits,
    when: int,
) -> None:
    snapshot, cluster = make_etcd(old), make_etcd(now)
    plan = compare_and_plan(snapshot, cluster, tmp_path, KeyRestorePolicy("overwrite", delete_extra=True)).plan
    call_count = [0]

    def write_concurrently(_: KeyWriteProgress) -> None:
        if call_count[0] == when:
            for key, value in others:
                cluster.put(key, value) if value else cluster.delete(key)
        call_count[0] += 1

    applied = apply_key_plan(plan, as_snapshot(snapshot), cluster.live(), limits, before_each=write_concurrently)
    if call_count[0] > when:
        final = dict(others)
        for key, value in final.items():
            current_value = cluster.values.get(key)
            assert current_value == value or (value is None and current_value == old.get(key)), (
                "the other's last word, or nothing there"
            )
    assert applied.processed == plan.write_count
    for key, reason in applied.unwritten_reasons:
        assert key in dict(others), reason


@relaxed_settings
@given(st.lists(st.tuples(st.binary(min_size=1, max_size=50), st.binary(max_size=900)), max_size=60), small_limits)
def test_batches_keep_to_the_limits(pairs: list[tuple[bytes, bytes]], limits: TransactionLimits) -> None:
    writes = [ConditionalWrite(key, 0, value) for key, value in pairs]
    batches = list(batch_writes(writes, limits))
    assert [write for batch in batches for write in batch] == writes
    for batch in batches:
        assert len(batch) <= limits.operations
        assert len(batch) == 1 or sum(map(write_size_bytes, batch)) <= limits.bytes


def test_limits_follow_the_cluster_file() -> None:
    assert transaction_limits(make_etcd_settings()) == TransactionLimits(128, 1 << 20)
    tight = make_etcd_settings(extra={"ETCD_MAX_TXN_OPS": "16", "ETCD_MAX_REQUEST_BYTES": "300000"})
    assert transaction_limits(tight) == TransactionLimits(16, 200_000)
    assert transaction_limits(make_etcd_settings(extra={"ETCD_MAX_TXN_OPS": "5000"})) == TransactionLimits()


@pytest.mark.parametrize(
    "refusal", [InMemoryEtcd.refusal, "grpc: received message larger than max (5000196 vs. 2097152)"]
)
def test_an_oversized_value_is_skipped_and_reported(refusal: str, tmp_path: Path) -> None:
    snapshot = make_etcd({b"/a": b"1", b"/b": bytes(2000), b"/c": b"3"})
    cluster = InMemoryEtcd(largest=500, refusal=refusal)
    plan = compare_and_plan(snapshot, cluster, tmp_path).plan
    applied = apply_key_plan(plan, as_snapshot(snapshot), cluster.live(), TransactionLimits())
    assert set(cluster.data) == {b"/a", b"/c"}
    assert (applied.done["add"], applied.too_large, applied.unwritten_reasons[0][0]) == (2, 1, b"/b")


def test_a_write_whose_response_was_lost_is_not_a_conflict(tmp_path: Path) -> None:
    snapshot, cluster = make_etcd({b"/a": b"1", b"/b": b"2"}), InMemoryEtcd()
    plan = compare_and_plan(snapshot, cluster, tmp_path).plan
    write_if, lost = cluster.write_if, [True]

    def lose_response(writes: Sequence[ConditionalWrite]) -> bool:
        response = write_if(writes)
        if lost.pop() if lost else False:
            raise TransientHostError("no response within 5 s")
        return response

    cluster.write_if = lose_response  # type: ignore[method-assign]
    clients = MemberClients([cluster], "c1", retry_seconds=5)  # type: ignore[list-item]
    applied = apply_key_plan(plan, as_snapshot(snapshot), clients, TransactionLimits())
    assert cluster.values == {b"/a": b"1", b"/b": b"2"}
    assert (applied.already, applied.left) == (2, 0)


def test_values_that_are_deleted_are_not_read(tmp_path: Path) -> None:
    cluster = make_etcd({b"/a": b"large", b"/b": b"large"})
    plan = compare_and_plan(InMemoryEtcd(), cluster, tmp_path, KeyRestorePolicy(delete_extra=True)).plan
    cluster.put(b"/a", b"changed")
    applied = apply_key_plan(plan, as_snapshot(InMemoryEtcd()), cluster.live(), TransactionLimits())
    assert (applied.done["delete"], applied.left, cluster.sent) == (1, 1, [])


def test_a_failure_reports_the_progress(tmp_path: Path) -> None:
    snapshot, cluster = make_etcd({b"/%d" % number: b"x" for number in range(6)}), InMemoryEtcd()
    plan = compare_and_plan(snapshot, cluster, tmp_path).plan

    def fail(applied: KeyWriteProgress) -> None:
        if applied.processed == 4:
            raise TransientHostError("gone", remedy="bring it back")

    with pytest.raises(TransientHostError) as excinfo:
        apply_key_plan(plan, as_snapshot(snapshot), cluster.live(), TransactionLimits(operations=2), before_each=fail)
    assert excinfo.value.state == "4 of 6 keys processed; this run has changed 4"
    assert excinfo.value.remedy == "bring it back"
    assert plan.short in (excinfo.value.command or "")


def test_another_snapshot_is_noticed(tmp_path: Path) -> None:
    plan = compare_and_plan(make_etcd({b"/a": b"1", b"/b": b"2"}), InMemoryEtcd(), tmp_path).plan
    for other_data in ({b"/a": b"1", b"/b": b"3"}, {b"/a": b"1"}):
        with pytest.raises(SnapshotError, match="differs from the one"):
            apply_key_plan(plan, as_snapshot(make_etcd(other_data)), InMemoryEtcd().live(), TransactionLimits())


@pytest.mark.parametrize("key_count", [3, 300], ids=["with-all-around", "one-by-one"])
def test_values_are_found_in_both_ways_of_reading(key_count: int, tmp_path: Path) -> None:
    snapshot = make_etcd({b"/%04d" % number: b"v%d" % number for number in range(key_count)})
    cluster = make_etcd({key: value for key, value in snapshot.values.items() if key != b"/0001"})
    plan = compare_and_plan(snapshot, cluster, tmp_path).plan
    assert plan.write_count == 1
    apply_key_plan(plan, as_snapshot(snapshot), cluster.live(), TransactionLimits())
    assert cluster.values == snapshot.values


def test_leases_on_either_side_keep_a_key_from_being_touched() -> None:
    unleased_value, leased = make_key_value(b"/k", b"a"), make_key_value(b"/k", b"b", lease=9)
    overwrite_policy = KeyRestorePolicy("overwrite", delete_extra=True)
    assert [
        decide_key_outcome(pair, overwrite_policy)
        for pair in ((leased, None), (unleased_value, leased), (leased, unleased_value), (None, leased))
    ] == (["leased"] * 4)
    assert decide_key_outcome((leased, make_key_value(b"/k", b"b")), overwrite_policy) == "unchanged"
    leased_policy = replace(overwrite_policy, with_leased=True)
    assert [
        decide_key_outcome(pair, leased_policy) for pair in ((leased, None), (unleased_value, leased), (None, leased))
    ] == (["add", "overwrite", "delete"])


def test_a_plan_is_found_by_its_digest_and_only_unchanged(tmp_path: Path) -> None:
    plan = compare_and_plan(
        make_etcd({b"/a\xff": b"1"}), make_etcd({b"/z": b"2"}), tmp_path, KeyRestorePolicy(delete_extra=True)
    ).plan
    equal_plan = compare_and_plan(
        make_etcd({b"/a\xff": b"1"}), make_etcd({b"/z": b"2"}), tmp_path, KeyRestorePolicy(delete_extra=True)
    ).plan
    assert equal_plan.digest == plan.digest, "the same dry run twice is the same plan"
    for digest in (plan.short, plan.digest):
        loaded_plan = load_key_plan(tmp_path, digest)
        assert loaded_plan == plan
        assert [(write.key, write.what) for write in loaded_plan.iter_writes()] == [
            (b"/a\xff", "add"),
            (b"/z", "delete"),
        ]
    assert plan.path.stat().st_mode & 0o777 == 0o600
    for invalid_digest in ("", plan.digest[:6], "0" * 12, "*" * 12, "../../" + plan.short):
        with pytest.raises(InputError, match="no plan") as missing:
            load_key_plan(tmp_path, invalid_digest)
        assert "several workers" in (missing.value.remedy or ""), "in the UI, nobody can choose the machine"
    plan.path.write_bytes(plan.path.read_bytes().replace(b'"add"', b'"del"'))
    with pytest.raises(InputError, match="was changed"):
        load_key_plan(tmp_path, plan.short)
    old = time.time() - 15 * 86400
    os.utime(plan.path, (old, old))
    compare_and_plan(make_etcd({}), make_etcd({}), tmp_path)
    assert not plan.path.exists(), "old plans go"


UID = "8d0f6f6e-0000-4000-8000-00000000000"


@pytest.mark.parametrize(
    ("old", "expected_text"),
    [
        ({b"/registry/secrets/shop/a": b"k8s:enc:aescbc:v1:key1:xx"}, "1 value (aescbc key1)"),
        ({b"/b/pods/shop/web-1": protobuf_object("web-1", "p", ("ReplicaSet", "web", "r"))}, "set --kubernetes-prefix"),
        ({b"/registry/secrets/shop/a": protobuf_object("a", "s", ("Gadget", "g", "g"))}, "owners can't be located"),
    ],
    ids=["encrypted", "another-prefix", "unknown-kind"],
)
def test_the_plan_warns_about_owners_that_it_could_not_check(
    old: dict[bytes, bytes], expected_text: str, tmp_path: Path
) -> None:
    assert expected_text in "\n".join(
        map(str, compare_and_plan(make_etcd(old), InMemoryEtcd(), tmp_path).plan.warnings)
    )


def test_owners_are_written_before_their_dependents(tmp_path: Path) -> None:
    deployment = protobuf_object("web", UID + "1")
    replicas = json_object("web-5d", UID + "2", ("Deployment", "web", UID + "1"))
    pod = protobuf_object("web-5d-x", UID + "3", ("ReplicaSet", "web-5d", UID + "2"))
    pod_key, set_key, deployment_key = (
        b"/registry/a/s/pod",
        b"/registry/replicasets/s/web-5d",
        b"/registry/deployments/s/web",
    )
    old = {pod_key: pod, set_key: replicas, deployment_key: deployment}
    encrypted = {b"/registry/secrets/s/x": b"k8s:enc:aescbc:v1:key1:xx"}
    plan = compare_and_plan(make_etcd({**old, **encrypted, b"/plain": b"x"}), InMemoryEtcd(), tmp_path).plan
    assert load_key_plan(tmp_path, plan.digest).waves == plan.waves
    assert plan.waves == {deployment_key: 1, set_key: 1, b"/registry/secrets/s/x": 2, pod_key: 3}, (
        "a controller is not kept waiting"
    )
    now = InMemoryEtcd()
    applied = apply_key_plan(
        plan, as_snapshot(make_etcd({**old, **encrypted, b"/plain": b"x"})), now.live(), TransactionLimits(), pause=0.0
    )
    assert (applied.done["add"], applied.lost) == (5, 0)
    assert "restart kube-controller-manager" in str(
        KeysWrittenReport.from_progress(make_cluster(), plan, applied, RestoreKeys())
    )
    written_keys = sorted(now.data, key=lambda key: now.data[key].mod_revision)
    assert written_keys[-1] == b"/registry/a/s/pod"
    assert written_keys.index(deployment_key) < written_keys.index(set_key)
    assert compare_and_plan(make_etcd({b"/plain": b"x"}), InMemoryEtcd(), tmp_path).plan.waves == {}
    waves = compare_and_plan(
        make_etcd({**encrypted, b"/registry/serviceaccounts/s/ci": deployment}), InMemoryEtcd(), tmp_path
    ).plan.waves
    assert waves == dict.fromkeys(encrypted, 1), "it may be the account's token"


def test_lost_leases_are_reported(tmp_path: Path) -> None:
    plan = compare_and_plan(
        make_etcd({b"/a": b"1"}, {b"/a"}), InMemoryEtcd(), tmp_path, KeyRestorePolicy(with_leased=True)
    ).plan
    assert "restored without their lease: 1 key" in plan.warnings[0]


def test_the_plan_says_what_is_known_of_the_snapshot(tmp_path: Path) -> None:
    """A time may be approximate."""
    selection, now = build_key_selection(prefixes=[""]), make_etcd({b"/a": b"b"})
    old = replace(as_snapshot(make_etcd({b"/a": b"a"})), notes=("the time is approximate",))
    header = replace(HEADER, spans=selection.ranges_to_read)
    plan = compare_keyspaces(
        old, current_keyspace(now.live()), selection, PLAIN, header, tmp_path, get=now.values.get
    ).plan
    assert plan.warnings == ("the time is approximate",)


@pytest.mark.parametrize("make", [protobuf_object, json_object])
@pytest.mark.parametrize("present", ["", "u1", "u2"], ids=["deleted", "still-terminating", "created-again"])
def test_objects_that_were_being_deleted_are_not_restored(make: Any, present: str, tmp_path: Path) -> None:
    """Kubernetes would delete them again: a Namespace with all that is in it now."""
    namespace, settings = b"/registry/namespaces/shop", b"/registry/configmaps/shop/settings"
    old = make_etcd({namespace: make("shop", "u1", deleted=1_797_775_200), settings: b"old"})
    now = make_etcd({namespace: make("shop", present)} if present else {})
    overwrite_policy = KeyRestorePolicy("overwrite", delete_extra=True, with_leased=True)
    plan = compare_and_plan(old, now, tmp_path, overwrite_policy).plan
    assert [line.key for line in plan.iter_writes()] == [settings]
    assert plan.counts["terminating"][0] == 1
    way_out = "shop. To restore them, use the state before that: --from 'at 2026-12-20 13:59:59 UTC'"
    assert any(way_out in text for text in plan.warnings) == (present != "u1")
    old.put(b"/registry/persistentvolumeclaims/lab/old", make("old", "u3", deleted=1_797_000_000))
    warnings = "\n".join(map(str, compare_and_plan(old, now, tmp_path, overwrite_policy).plan.warnings))
    assert ("--from" in warnings) == (present == "u1"), "the state before both may be far too old for one"


@pytest.mark.parametrize("make", [protobuf_object, json_object])
def test_objects_that_controllers_have_replaced_are_restored_only_by_name(make: Any, tmp_path: Path) -> None:
    """With the old Pods, a ReplicaSet would have too many, and delete the running ones. Data can't be replaced."""
    jobs, pods = b"/registry/jobs/shop/report-1", b"/registry/pods/shop/"
    data = {
        b"/registry/configmaps/shop/settings": make("settings", "u1"),
        b"/registry/persistentvolumeclaims/shop/data": make("data", "u5", ("ReplicaSet", "web", "u9")),
        b"/registry/secrets/shop/password": make("password", "u6", ("ReplicaSet", "web", "u9")),
    }
    old = {
        **data,
        pods + b"web-0": make("web-0", "u2", ("ReplicaSet", "web", "u9")),
        jobs: make("report-1", "u3", ("CronJob", "report", "u8")),
        pods + b"report-1-x": make("report-1-x", "u4", ("Job", "report-1", "u3")),
    }
    controllers = {
        b"/registry/replicasets/shop/web": make("web", "u9"),
        b"/registry/cronjobs/shop/report": make("report", "u8"),
    }

    shop = build_key_selection(namespaces=["shop"])

    def added(now: dict[bytes, bytes], selection: KeySelection = shop, rules: KeyRestorePolicy = PLAIN) -> set[bytes]:
        return {
            line.key
            for line in compare_and_plan(
                make_etcd(old | controllers), make_etcd(now), tmp_path, rules, selection
            ).plan.iter_writes()
        }

    assert added(controllers) == {*data}
    assert added(controllers, rules=KeyRestorePolicy(delete_extra=True)) == {*old}, "the new Pods are deleted"
    assert added(controllers, build_key_selection(resources=["pods", "jobs"])) == set()
    assert added(controllers, build_key_selection([jobs.decode()])) == {jobs}
    assert added({}) == {*data, jobs, *controllers}, "the restored controllers create the Pods"
    with pytest.raises(Refused, match="replicasets/shop/web, which was created again"):
        added({key: make("x", "other") for key in controllers})
    pod = {"apiVersion": "v1", "kind": "Pod", "name": "web-0", "uid": "u2"}
    endpoint = b"/registry/cilium.io/ciliumendpoints/shop/web-0"
    old[endpoint] = json.dumps({"metadata": {"name": "web-0", "uid": "u7", "ownerReferences": [pod]}}).encode()
    assert added(controllers) == {*data}, "it belonged to a Pod that was replaced"
    assert added(controllers | {pods + b"web-0": old[pods + b"web-0"]}) == {*data, endpoint}


def test_values_whose_encryption_key_is_no_longer_used_are_refused(tmp_path: Path) -> None:
    """The API server could list no Secrets at all if it lacks the key."""
    old = make_etcd({b"/registry/secrets/shop/a": b"k8s:enc:aescbc:v1:key1:xx"})
    rotated_values = {b"/registry/secrets/kube-system/b": b"k8s:enc:aescbc:v1:key2:xx"}
    with pytest.raises(Refused, match="aescbc key1, which none of the current secrets uses") as excinfo:
        compare_and_plan(old, make_etcd(rotated_values), tmp_path)
    assert "--accept old-encryption-key" in (excinfo.value.remedy or "")
    assert (
        compare_and_plan(
            old, make_etcd(rotated_values), tmp_path, KeyRestorePolicy(accept=("old-encryption-key",))
        ).plan.write_count
        == 1
    )
    values_in_use = {**rotated_values, b"/registry/secrets/kube-system/c": b"k8s:enc:aescbc:v1:key1:yy"}
    for now in ({}, values_in_use):
        assert compare_and_plan(old, make_etcd(now), tmp_path).plan.write_count == 1
