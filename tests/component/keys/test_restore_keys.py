"""Restoring keys into a running member: concurrent writes are kept, a killed run resumes, etcd's limits are met."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.data.cluster.keyspace import ALL_KEYS_RANGE, Keyspace, current_keyspace, open_snapshot_keyspace
from tasks.data.copies import find_snapshot
from tasks.data.kubernetes.keys import parse_kubernetes_metadata
from tasks.data.snapshots import open_repository
from tasks.errors import HostError, InputError, TransientHostError
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import ConditionalWrite
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tasks.operations.undo.apply import KeyWriteProgress, TransactionLimits, apply_key_plan
from tasks.operations.undo.compare import KeyComparison, compare_keyspaces
from tasks.operations.undo.plan import KeyPlanHeader, KeyRestorePolicy, key_plans_dir
from tasks.operations.undo.selection import KeySelection, build_key_selection
from tasks.operations.undo.source import KeySource, open_keyspaces
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.etcd.members import Member, raw_client
from tests.support.keys.key_spaces import json_object, protobuf_object
from tests.support.keys.seeded_cluster import DATA, LEASED, PODS, SeededCluster, create_seeded_cluster
from tests.support.snapshots.backup_runner import list_entries

pytestmark = pytest.mark.component
ROOT = Path(__file__).parents[3]
MANY = {b"/many/%05d" % number: b"value %d " % number + b"x" * 200 for number in range(1000)}


@pytest.fixture(scope="module")
def seeded(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[SeededCluster]:
    seeded_cluster = create_seeded_cluster(tmp_path_factory.mktemp("keys"), etcd_release_dir)
    with seeded_cluster.client() as client:
        for key, value in MANY.items():
            client.put(key, value)
        client.put(b"/large", os.urandom(1_500_000))
        for number in range(4):
            client.put(b"/rather/%d" % number, os.urandom(400_000))
    yield seeded_cluster
    seeded_cluster.member.stop()


@dataclass
class OpenKeyspaces:
    """An open snapshot, and the live cluster."""

    cluster: Cluster
    snapshot: Keyspace
    live: MemberClients

    def plan(
        self, selection: KeySelection, rules: KeyRestorePolicy | None = None, operations: int = 128
    ) -> KeyComparison:
        return compare_keyspaces(
            self.snapshot,
            current_keyspace(self.live),
            selection,
            rules or KeyRestorePolicy(),
            KeyPlanHeader(
                "prod-a", self.live.cluster_id, self.snapshot.name, selection.words, selection.ranges_to_read
            ),
            key_plans_dir(self.cluster.pki),
            limits=TransactionLimits(operations),
            get=lambda key: (
                item.value if (item := self.live.call_with_failover(lambda client: client.get(key))) else None
            ),
        )


@contextmanager
def open_snapshot_and_cluster(seeded: SeededCluster, snapshot: str) -> Iterator[OpenKeyspaces]:
    cluster = load_cluster(seeded.file).cluster
    with open_repository(cluster) as repository:
        entry = find_snapshot(repository.catalogs, snapshot)
        with (
            open_snapshot_keyspace(repository, entry, seeded.root) as space,
            connect_to_members(cluster) as members,
        ):
            yield OpenKeyspaces(cluster, space, members)


@pytest.fixture(scope="module")
def snapshot(seeded: SeededCluster) -> str:
    return seeded.back_up()


@pytest.fixture(scope="module")
def shared_keyspaces(seeded: SeededCluster, snapshot: str) -> Iterator[OpenKeyspaces]:
    with open_snapshot_and_cluster(seeded, snapshot) as sides:
        yield sides


@pytest.fixture
def keyspaces(shared_keyspaces: OpenKeyspaces) -> Iterator[OpenKeyspaces]:
    """The keyspaces; the cluster is reset to the snapshot after the test."""
    yield shared_keyspaces
    everything, rules = build_key_selection(prefixes=[""]), KeyRestorePolicy("overwrite", delete_extra=True)
    apply_key_plan(
        shared_keyspaces.plan(everything, rules).plan,
        shared_keyspaces.snapshot,
        shared_keyspaces.live,
        TransactionLimits(),
    )
    assert shared_keyspaces.plan(everything, rules).plan.write_count == 0


def test_deleted_keys_are_restored_and_no_other_key_is_changed(seeded: SeededCluster, keyspaces: OpenKeyspaces) -> None:
    with seeded.client() as client:
        for pod in PODS:
            raw_client(client).delete(pod)
        client.put(b"/registry/configmaps/shop/settings", b"newer")
        client.put(b"/registry/pods/shop/web-9", b"newest")
        before = client.status().revision
        namespace_plan = keyspaces.plan(build_key_selection(namespaces=["shop"])).plan
        counts = {outcome: keys for outcome, (keys, _) in namespace_plan.counts.items() if keys}
        assert counts == {"add": 3, "unchanged": 6, "conflict": 1, "extra": 1}
        selection = build_key_selection(resources=["pods", "configmaps"], namespaces=["shop"])
        comparison = keyspaces.plan(selection)
        assert client.status().revision == before, "a dry run writes nothing"
        counts = {outcome: keys for outcome, (keys, _) in comparison.plan.counts.items() if keys}
        assert counts == {"add": 3, "conflict": 1, "extra": 1}
        applied = apply_key_plan(comparison.plan, keyspaces.snapshot, keyspaces.live, TransactionLimits())
        assert applied.done == {"add": 3, "overwrite": 0, "delete": 0}
        assert client.status().revision == before + 1, "one transaction"
        for pod in PODS:
            restored_value = client.get(pod)
            assert restored_value is not None
            assert (restored_value.value, restored_value.lease) == (DATA[pod], 0)
        settings = client.get(b"/registry/configmaps/shop/settings")
        assert settings is not None
        assert settings.value == b"newer"
        wider_plan = keyspaces.plan(selection, KeyRestorePolicy("overwrite", delete_extra=True))
        assert [(change.change.key[-5:], change.what) for change in wider_plan.listed_changes] == [
            (b"tings", "overwrite"),
            (b"web-9", "delete"),
        ]
        apply_key_plan(wider_plan.plan, keyspaces.snapshot, keyspaces.live, TransactionLimits())
        assert client.get(b"/registry/pods/shop/web-9") is None


def test_concurrent_writes_are_never_overwritten(seeded: SeededCluster, keyspaces: OpenKeyspaces) -> None:
    """Each key that the writer changed after the plan keeps the writer's value; all others get the snapshot's."""
    with seeded.client() as client:
        raw_client(client).delete_prefix(b"/many/")
        for key in list(MANY)[::2]:
            client.put(key, b"before the dry run")
    plan = keyspaces.plan(build_key_selection(prefixes=["/many/"]), KeyRestorePolicy("overwrite")).plan
    assert (plan.counts["add"][0], plan.counts["overwrite"][0]) == (500, 500)
    written: list[bytes] = []
    stop, writer_started = threading.Event(), threading.Event()

    def writer() -> None:
        with seeded.client() as client:
            for key in reversed(MANY):
                if stop.is_set():
                    return
                client.put(key, b"theirs")
                written.append(key)
                writer_started.set()

    thread = threading.Thread(target=writer)
    thread.start()
    assert writer_started.wait(10)
    applied = apply_key_plan(plan, keyspaces.snapshot, keyspaces.live, TransactionLimits(operations=10))
    stop.set()
    thread.join()
    assert applied.processed == len(MANY)
    assert applied.left >= 1
    assert applied.left + sum(applied.done.values()) == len(MANY)
    with seeded.client() as client:
        now = {item.key: item.value for item in client.get_prefix(b"/many/")}
    assert now == {**MANY, **dict.fromkeys(written, b"theirs")}
    assert {key for key, _ in applied.unwritten_reasons} <= set(written)


def test_a_run_killed_between_batches_is_completed_by_the_next(seeded: SeededCluster, keyspaces: OpenKeyspaces) -> None:
    keys = 64
    with seeded.client() as client:
        raw_client(client).delete_prefix(b"/many/")
    plan = keyspaces.plan(build_key_selection(prefixes=["/many/"])).plan
    words = [sys.executable, "-m", "tests.support.keys.killed_between_batches", str(seeded.file), plan.short, "32"]
    killed = subprocess.run([*words, str(keys)], cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    with seeded.client() as client:
        assert len(client.get_prefix(b"/many/")) == keys
        client.put(b"/many/00999", b"somebody else, in the meantime")
    halfway = keyspaces.plan(build_key_selection(prefixes=["/many/"])).plan
    assert (halfway.counts["unchanged"][0], halfway.counts["add"][0]) == (keys, 999 - keys)
    second_run = subprocess.run([*words, "-1"], cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert second_run.stdout.split() == [str(999 - keys), str(keys), "1"], second_run.stderr
    with seeded.client() as client:
        now = {item.key: item.value for item in client.get_prefix(b"/many/")}
    assert now == {**MANY, b"/many/00999": b"somebody else, in the meantime"}


@contextmanager
def garbage_collector(seeded: SeededCluster) -> Iterator[None]:
    """Delete, as Kubernetes does, every object whose owners do not exist."""
    stop = threading.Event()

    def collect() -> None:
        with seeded.client() as client:
            while not stop.wait(0.01):
                objects = [
                    (item.key, parse_kubernetes_metadata(item.value)) for item in client.get_prefix(b"/registry/")
                ]
                existing_uids = {value.uid for _, value in objects}
                for key, value in objects:
                    if value.owners and existing_uids.isdisjoint(owner.uid for owner in value.owners):
                        raw_client(client).delete(key)

    thread = threading.Thread(target=collect)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_dependents_survive_the_garbage_collector(seeded: SeededCluster, keyspaces: OpenKeyspaces) -> None:
    """Four levels of owners, with a collector that deletes orphans immediately; dependents sort before owners."""
    prefix = b"/registry/owned/"
    owner = {prefix + b"z": protobuf_object("z", "z-uid")}
    first = {prefix + b"m%03d" % n: protobuf_object(f"m{n}", f"m-uid-{n}", ("Z", "z", "z-uid")) for n in range(100)}
    second = {
        prefix + b"b%03d" % n: json_object(f"b{n}", f"b-uid-{n}", ("M", f"m{n}", f"m-uid-{n}")) for n in range(100)
    }
    third = {prefix + b"a": protobuf_object("a", "a-uid", ("B", "b7", "b-uid-7"))}
    everything = {**owner, **first, **second, **third}
    with seeded.client() as client:
        for key, value in everything.items():
            client.put(key, value)
        with open_snapshot_and_cluster(seeded, seeded.back_up()) as earlier_sides:
            raw_client(client).delete_prefix(prefix)
            plan = earlier_sides.plan(build_key_selection(prefixes=[prefix.decode()]), operations=10).plan
            unordered = replace(plan, waves={})
            with garbage_collector(seeded):
                careless = apply_key_plan(
                    unordered,
                    earlier_sides.snapshot,
                    earlier_sides.live,
                    TransactionLimits(operations=10),
                    before_each=lambda _: time.sleep(0.05),
                )
                assert careless.lost > 0, "in the order of their keys, most are deleted again, and that is reported"
                assert "deleted again" in careless.unwritten_reasons[0][1]
            # The first collector has ended: it would keep deleting the orphans that it had listed.
            raw_client(client).delete_prefix(prefix)
            with garbage_collector(seeded):
                applied = apply_key_plan(
                    plan, earlier_sides.snapshot, earlier_sides.live, TransactionLimits(operations=10), pause=0.3
                )
                assert (applied.done["add"], applied.lost) == (len(everything), 0)
            assert {item.key: item.value for item in client.get_prefix(prefix)} == everything
        raw_client(client).delete_prefix(prefix)


def test_leased_keys_are_restored_only_on_request(seeded: SeededCluster, keyspaces: OpenKeyspaces) -> None:
    with seeded.client() as client:
        raw_client(client).delete(LEASED)
        lock = b"/registry/leases/held"
        seeded.put_leased(lock, "a lock that someone holds now")
        selection = build_key_selection(prefixes=["/registry/"])
        safe_policy = KeyRestorePolicy("overwrite", delete_extra=True)
        comparison = keyspaces.plan(selection, safe_policy)
        assert {change.change.key for change in comparison.listed_changes if change.what == "leased"} == {LEASED, lock}
        assert comparison.plan.write_count == 0
        leased_plan = keyspaces.plan(selection, KeyRestorePolicy(with_leased=True)).plan
        assert any("restored without their lease: 1 key" in text for text in leased_plan.warnings)
        apply_key_plan(leased_plan, keyspaces.snapshot, keyspaces.live, TransactionLimits())
        restored_value = client.get(LEASED)
        assert restored_value is not None
        assert (restored_value.value, restored_value.lease) == (b"happened", 0)
        raw_client(client).delete(lock)


def test_the_largest_values_that_etcd_accepts_are_restored(seeded: SeededCluster, keyspaces: OpenKeyspaces) -> None:
    with seeded.client() as client:
        before = client.hash_kv().revision
        raw_client(client).delete(b"/large")
        raw_client(client).delete_prefix(b"/rather/")
        plan = keyspaces.plan(build_key_selection(keys=["/large"], prefixes=["/rather/"])).plan
        applied = apply_key_plan(plan, keyspaces.snapshot, keyspaces.live, TransactionLimits())
        assert (applied.done["add"], applied.too_large) == (5, 0)
        assert client.status().revision - before == 2 + 3, "1.5 MB alone, 400 KB by two"
        raw_client(client).delete_prefix(b"/rather/")
        careless = keyspaces.plan(build_key_selection(prefixes=["/rather/"])).plan
        applied = apply_key_plan(careless, keyspaces.snapshot, keyspaces.live, TransactionLimits(bytes=100 << 20))
        assert applied.done["add"] == 4, "what etcd finds too large is cut in two"


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_pages_and_writes_work_in_every_supported_etcd(version: str, make_members: Callable[..., list[Member]]) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        largest_writes = [ConditionalWrite(b"/most/%03d" % number, 0, b"x") for number in range(129)]
        with pytest.raises(HostError, match="too many operations"):
            client.write_if(largest_writes)
        assert client.write_if(largest_writes[:128])
        assert not client.write_if(largest_writes[:128])
        *read_items, missing = client.read([*(write.key for write in largest_writes[:127]), b"/nowhere"])
        items = [item for item in read_items if item]
        assert ([item.value for item in items], missing) == ([b"x"] * 127, None)
        assert client.read([b"/most/000"], keys_only=True) == (replace(items[0], value=b""),)
        assert client.write_if([ConditionalWrite(b"/most/000", items[0].mod_revision, None)])
        now = client.page(b"", None, 2)
        assert ([item.key for item in now.items], now.more) == ([b"/most/001", b"/most/002"], True)
        before = client.page(b"/most/", b"/most/001", 9, revision=now.revision - 1)
        assert [item.key for item in before.items] == [b"/most/000"]
        space, keys = Keyspace("now", now.revision - 1, client), [write.key for write in largest_writes]
        assert [item.key for item in space.read_keys(keys)] == keys[:128]
        assert member.etcdctl("compact", str(now.revision)).returncode == 0
        for compacted_items in (space.items([ALL_KEYS_RANGE]), space.read_keys(keys)):
            with pytest.raises(TransientHostError, match="compacted"):
                list(compacted_items)


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
@pytest.mark.parametrize("setting", ["ETCD_MAX_TXN_OPS=5", "ETCD_QUOTA_BACKEND_BYTES=1"])
def test_many_keys_are_read_from_a_member_that_limits_transactions(
    version: str, setting: str, make_members: Callable[..., list[Member]]
) -> None:
    (member,) = make_members(version)
    keys = [b"/some/%02d" % number for number in range(40)]
    member.start()
    with member.client() as client:
        assert client.write_if([ConditionalWrite(key, 0, b"x") for key in keys])
    member.stop()
    with Path(member.host.paths.env_file).open("a") as settings:
        settings.write(f"{setting}\n")
    member.start(ready=False)  # a full one never is
    with member.client() as client:
        assert [item.key for item in current_keyspace(MemberClients([client], "")).read_keys(keys)] == keys


def test_a_member_that_dies_during_the_writes_is_skipped(
    keyspaces: OpenKeyspaces, make_members: Callable[..., list[Member]]
) -> None:
    """The target is an empty cluster of three. The member that takes the writes is killed, and another takes over."""
    members = make_members(members=3)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    with members[0].client() as first, members[1].client() as second, members[2].client() as third:
        target = OpenKeyspaces(keyspaces.cluster, keyspaces.snapshot, MemberClients([first, second, third], "c1"))
        plan = target.plan(build_key_selection(prefixes=["/many/"])).plan
        assert plan.counts["add"][0] == len(MANY)
        killed: list[int] = []

        def kill(applied: KeyWriteProgress) -> None:
            if applied.processed >= 256 and not killed:
                killed.append(applied.processed)
                members[0].stop()

        applied = apply_key_plan(plan, keyspaces.snapshot, target.live, TransactionLimits(), before_each=kill)
        assert killed
        assert (applied.processed, applied.left) == (len(MANY), 0)
        assert {item.key: item.value for item in third.get_prefix(b"/many/")} == MANY


class RestoreKeysRunner:
    """``etcd-flows restore-keys`` of this cluster, in this process."""

    def __init__(self, seeded: SeededCluster) -> None:
        self._file = str(seeded.file)

    def __call__(self, *words: str, code: int = 0) -> Any:
        result = invoke(["restore-keys", self._file, *words, "--json"])
        assert result.exit_code == code, (result.output, result.exc_info)
        return assert_matches_schema("restore-keys", result.stdout)


def test_the_flow_compares_applies_and_reports(seeded: SeededCluster, snapshot: str, keyspaces: OpenKeyspaces) -> None:
    run = RestoreKeysRunner(seeded)
    pods = ("--from", snapshot[:16], "--resource", "pods", "--namespace", "shop")
    with seeded.client() as client:
        for pod in PODS:
            raw_client(client).delete(pod)
        client.put(PODS[2], b"another")
        refusal = run(*pods, "--on-conflict", "fail", code=3)
        assert PODS[2].decode() in refusal["errors"][0]["message"]
        plan_report = run(*pods)
        assert {outcome: count["keys"] for outcome, count in plan_report["counts"].items() if count["keys"]} == {
            "add": 2,
            "conflict": 1,
        }
        assert plan_report["chosen"] == ["--resource", "pods", "--namespace", "shop"]
        assert run("--apply", plan_report["plan"], code=3)["errors"][0]["state"] == "nothing was changed"
        assert client.get(PODS[0]) is None
        client.put(PODS[1], b"somebody was faster")
        apply_arguments = ("--apply", plan_report["plan"], "--confirm", "prod-a")
        written = run(*apply_arguments, code=1)
        assert (written["done"]["add"], written["left"], written["keys_left"][0]["key"]) == (1, 1, PODS[1].decode())
        assert [item.value for item in client.get_prefix(b"/registry/pods/shop/")] == [
            DATA[PODS[0]],
            b"somebody was faster",
            b"another",
        ]
        safety = next(entry for entry in list_entries(seeded.store) if entry.id == written["safety_snapshot"])
        assert safety.kind == "safety"
        second_run = run(*apply_arguments, code=1)
        assert (second_run["done"]["add"], second_run["already"], second_run["left"]) == (0, 1, 1)
        output = invoke(["restore-keys", str(seeded.file), *apply_arguments]).output
        assert "not restored, as planned: 1 key with later changes" in output
        run(*apply_arguments, "--key", "/x", code=2)


def test_a_plan_can_be_applied_after_the_cluster_has_compacted_the_old_values(seeded: SeededCluster) -> None:
    run = RestoreKeysRunner(seeded)
    with seeded.client() as client:
        revision = client.put(b"/deleted", b"value")
        raw_client(client).delete(b"/deleted")
        choice = ("--from", f"at revision {revision}", "--key", "/deleted")
        plan_report = run(*choice)
        snapshot_count = len(list_entries(seeded.store))
        assert run(*choice)["warnings"] == plan_report["warnings"] == []
        assert len(list_entries(seeded.store)) == snapshot_count, "one snapshot is enough"
        assert seeded.member.etcdctl("compact", str(client.newest_revision())).returncode == 0
        written = run("--apply", plan_report["plan"], "--confirm", "prod-a")
        assert written["done"]["add"] == 1
        item = client.get(b"/deleted")
        assert item is not None
        assert item.value == b"value"


def test_a_revision_from_before_a_rollback_is_read_from_its_snapshot(tmp_path: Path, etcd_release_dir: Path) -> None:
    """The cluster has not reached it: a restore adds a billion to the revisions, and a rollback undoes that."""
    seeded = create_seeded_cluster(tmp_path, etcd_release_dir)
    try:
        with seeded.client() as client:
            client.put(b"/rolled-back", b"1")
            revision = client.newest_revision()
        seeded.back_up()
        seeded.member.stop()
        shutil.rmtree(seeded.member.host.paths.data_dir)
        seeded.member.start()
        cluster = load_cluster(seeded.file).cluster
        with ExitStack() as stack:
            keyspaces = open_keyspaces(stack, cluster, KeySource(f"at revision {revision}"))
            assert keyspaces.snapshot.revision == revision > current_keyspace(keyspaces.live).revision
            with pytest.raises(InputError, match="not yet at 2000000000"):
                open_keyspaces(stack, cluster, KeySource("at revision 2000000000"))
    finally:
        seeded.member.stop()
