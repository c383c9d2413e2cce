"""Undoing an accident: exactly what was changed in it, unless it was changed again since."""

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import batched
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tasks.base.config.load import load_cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.output.keys import format_key_argument
from tasks.data.cluster.keyspace import current_keyspace, keyspace_at
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.failover import MemberClients
from tasks.operations.undo.apply import TransactionLimits, apply_key_plan
from tasks.operations.undo.change_log import read_change_log
from tasks.operations.undo.compare import compare_keyspaces
from tasks.operations.undo.plan import KeyPlanHeader, KeyRestorePolicy, key_plans_dir
from tasks.operations.undo.selection import build_key_selection, select_all_keys
from tasks.operations.undo.undo import read_changes_to_undo
from tests.support.cli.outputs import invoke
from tests.support.etcd.members import raw_client
from tests.support.keys.key_spaces import protobuf_object
from tests.support.keys.seeded_cluster import SeededCluster, back_up_with_changes, create_seeded_cluster
from tests.support.snapshots.etcd_tools import save_snapshot

pytestmark = pytest.mark.component

#: What one transaction writes; None deletes the key.
Change = dict[str, str | None]
State = dict[str, str]


@dataclass(frozen=True)
class Accident:
    """Transactions, of which some were a mistake: from the first to the last of these indexes."""

    history: list[Change]
    first: int
    last: int

    def state(self, count: int) -> State:
        """The keys after a number of transactions."""
        values: State = {}
        for change in self.history[:count]:
            values |= {key: value for key, value in change.items() if value is not None}
            values = {key: value for key, value in values.items() if change.get(key, value) is not None}
        return values

    def changed_keys(self, first: int, last: int) -> set[str]:
        """The keys that these transactions have written or deleted."""
        return {
            key
            for number in range(first, last + 1)
            for key, value in self.history[number].items()
            if value is not None or key in self.state(number)
        }

    def expected_after_undo(self, *, overwrite: bool) -> State:
        """Return the keys that are expected after the undo."""
        before, now = self.state(self.first), self.state(len(self.history))
        keys = self.changed_keys(self.first, self.last)
        if not overwrite:
            keys -= self.changed_keys(self.last + 1, len(self.history) - 1)
        return {key: value for key, value in now.items() if key not in keys} | {
            key: value for key, value in before.items() if key in keys
        }


@st.composite
def accidents(draw: st.DrawFn) -> Accident:
    change = st.dictionaries(st.sampled_from("ab"), st.sampled_from(["1", "2", None]), min_size=1, max_size=3)
    history = draw(st.lists(change, min_size=1, max_size=9))
    last = draw(st.integers(0, len(history) - 1))
    return Accident(history, draw(st.integers(0, last)), last)


def write(client: EtcdClient, change: Change) -> int:
    """Write a change in one transaction; returns the cluster's revision afterwards."""
    operations = raw_client(client).transactions
    requests = [
        operations.delete(key) if value is None else operations.put(key, value) for key, value in change.items()
    ]
    raw_client(client).transaction(compare=[], success=requests, failure=[])
    return client.newest_revision()


@pytest.fixture(scope="module")
def seeded(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[SeededCluster]:
    seeded_cluster = create_seeded_cluster(tmp_path_factory.mktemp("undo"), etcd_release_dir)
    yield seeded_cluster
    seeded_cluster.member.stop()


@settings(
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow], deadline=None, max_examples=100
)
@given(accidents(), st.booleans(), st.booleans())
def test_any_accident_in_any_history_is_undone(
    seeded: SeededCluster, accident: Accident, overwrite: bool, named: bool
) -> None:
    cluster = load_cluster(seeded.file).cluster
    with connect_to_members(cluster) as members:

        def keys() -> State:
            with seeded.client() as client:
                return {item.key.decode()[6:]: item.value.decode() for item in client.get_prefix(b"/undo/")}

        with seeded.client() as client:
            raw_client(client).delete_prefix("/undo/")
            revisions = [client.newest_revision()]
            for change in accident.history:
                revisions.append(write(client, {f"/undo/{key}": value for key, value in change.items()}))
        assert keys() == accident.state(len(accident.history))
        first, last = revisions[accident.first] + 1, revisions[accident.last + 1]
        if first <= last:  # otherwise, there were only deletions of keys that did not exist
            undo(seeded, members, f"{first}..{last}", overwrite=overwrite, named=named)
        assert keys() == accident.expected_after_undo(overwrite=overwrite)


def undo(seeded: SeededCluster, members: MemberClients, revisions: str, *, overwrite: bool, named: bool) -> None:
    """Undo the revisions as the flow does, but without a run."""
    cluster, selection = (
        load_cluster(seeded.file).cluster,
        build_key_selection(prefixes=["/undo/"]) if named else select_all_keys("/registry"),
    )
    changes = read_changes_to_undo(cluster, selection, revisions)
    selection = replace(selection, among=changes.keys)
    snapshot = keyspace_at(members, changes.before)
    assert snapshot
    comparison = compare_keyspaces(
        snapshot,
        current_keyspace(members),
        selection,
        KeyRestorePolicy("overwrite" if overwrite else "skip"),
        KeyPlanHeader("prod-a", members.cluster_id, snapshot.name, (), selection.ranges_to_read, str(changes)),
        key_plans_dir(cluster.pki),
        get=members.get,
        undo=changes,
    )
    apply_key_plan(comparison.plan, snapshot, members, TransactionLimits())


def run(*words: str) -> str:
    result = invoke(words)
    assert result.exit_code == 0, (result.output, result.exc_info)
    return result.stdout


def run_printed_command(seeded: SeededCluster, prefix: str, count: int = 1) -> str:
    """Run the commands that ``history`` prints, and apply their plans; return all that it has printed."""
    file = str(seeded.file)
    listing = run("history", file, "--prefix", prefix)
    commands = re.findall("etcd-flows (restore-keys .*)", listing)
    assert len(commands) == count, listing
    for command in commands:
        plan_report = json.loads(run(*shlex.split(command), "--json"))
        run("restore-keys", file, "--apply", plan_report["plan"], "--confirm", "prod-a")
    return listing


def test_the_command_that_history_prints_undoes_the_change(seeded: SeededCluster) -> None:
    """Two mistakes in a row: a wrong value, and a deleted key."""
    before = {b"/config/shop/db_url": b"good", b"/config/shop/other": b"kept", b"/config/shop/replicas": b"3"}
    with seeded.client() as client:
        for key, value in before.items():
            client.put(key, value)
        client.put(b"/config/shop/db_url", b"wrong")
        raw_client(client).delete(b"/config/shop/replicas")
        run_printed_command(seeded, "/config/")
        assert {item.key: item.value for item in client.get_prefix(b"/config/shop/")} == before
    listing = run("history", str(seeded.file), "--prefix", "/config/")
    assert "an undo: 2 keys restored by restore-keys" in listing
    assert "etcd-flows restore-keys" not in listing


def test_a_plan_with_only_conflicts_ends_by_saying_that_it_restores_nothing(seeded: SeededCluster) -> None:
    with seeded.client() as client:
        _, revision, _ = (client.put(b"/conflict/a", value) for value in (b"good", b"wrong", b"later"))
    output = run("restore-keys", str(seeded.file), "--undo", str(revision))
    assert "This plan restores nothing: it leaves 1 key with later changes unchanged." in output
    assert "nothing to do" not in output


def test_compacted_changes_are_found_by_comparing_with_a_backup(tmp_path: Path, etcd_release_dir: Path) -> None:
    seeded = create_seeded_cluster(tmp_path, etcd_release_dir)
    words, before = ("history", str(seeded.file), "--prefix", "/app/"), {b"/app/a": b"good", b"/app/b": b"good"}
    try:
        with seeded.client() as client:
            assert run(*words) == "No change of these keys was found.\n"
            write(client, dict.fromkeys(map(bytes.decode, before), "good"))
            seeded.member.etcdctl("compact", str(client.put(b"/later", b"")))
            result = invoke(words)
            assert (result.exit_code, "It is unknown what they did" in result.stdout) == (1, True)
            backup = seeded.back_up()
            write(client, {"/app/a": "wrong", "/app/b": "wrong", "/app/new": "kept"})
            revision = client.put(b"/later", b"")
            seeded.member.etcdctl("compact", str(revision))
            listing = run_printed_command(seeded, "/app/")
            assert f"compacted the changes up to revision {revision}.\nBetween backup {backup}" in listing
            assert {item.key: item.value for item in client.get_prefix(b"/app/")} == before | {b"/app/new": b"kept"}
            seeded.member.etcdctl("compact", str(client.newest_revision()))
            assert "To undo it" not in run(*words), "the safety snapshot has the mistake"
            write(client, {"/app/a": "wrong", "/app/b": None})
            seeded.member.etcdctl("compact", str(client.put(b"/later", b"")))
            run_printed_command(seeded, "/app/", count=2)  # for the deleted key, and for the changed one
            assert {item.key: item.value for item in client.get_prefix(b"/app/")} == before | {b"/app/new": b"kept"}
    finally:
        seeded.member.stop()


def test_a_mistake_is_found_although_later_backups_have_it(tmp_path: Path, etcd_release_dir: Path) -> None:
    """As on the next morning. The undo uses the last backup before the mistake, and keeps a later change."""
    seeded = create_seeded_cluster(tmp_path, etcd_release_dir)
    nights: list[dict[str, str | None]] = [
        {"/app/a": "old", "/app/b": "old"},
        {"/app/a": "good"},
        {"/app/a": None},
        {"/app/b": "wanted"},
        {"/other": "unrelated"},
    ]
    try:
        with seeded.client() as client:
            backups = []
            for changes in nights:
                write(client, changes)
                backups.append(seeded.back_up())
            seeded.member.etcdctl("compact", str(client.put(b"/later", b"")))
            report = json.loads(run("history", str(seeded.file), "--prefix", "/app/", "--json"))
            later_change, mistake = (incident for incident in report["comparison"]["incidents"] if incident["command"])
            assert f"--from {backups[2]}" in later_change["command"]
            plan_report = json.loads(run(*shlex.split(mistake["command"])[1:], "--json"))
            run("restore-keys", str(seeded.file), "--apply", plan_report["plan"], "--confirm", "prod-a")
            assert [item.value for item in client.get_prefix(b"/app/")] == [b"good", b"wanted"]
    finally:
        seeded.member.stop()


def test_history_needs_neither_a_request_for_each_key_nor_their_values(
    tmp_path: Path, etcd_release_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seeded, keys = create_seeded_cluster(tmp_path, etcd_release_dir), [f"/app/{number:03}" for number in range(600)]
    send, requests = EtcdClient._send, list[object]()

    def count_and_send(*arguments: Any, **options: Any) -> Any:
        requests.append(arguments)
        return send(*arguments, **options)

    try:
        with seeded.client() as client:
            for value in ("old", "good", "wrong"):
                seeded.back_up()
                seeded.member.etcdctl("compact", str(client.put(b"/later", b"")))
                for batch in batched(keys, 100, strict=True):
                    write(client, dict.fromkeys(batch, value * 100))
            monkeypatch.setattr(EtcdClient, "_send", count_and_send)
            report = json.loads(run("history", str(seeded.file), "--prefix", "/app/", "--json"))
            assert len(requests) < len(keys) / 5
            assert [version["bytes"] for version in report["versions"]] == [500] * len(keys)
            cluster, selection = load_cluster(seeded.file).cluster, build_key_selection(prefixes=["/app/"])
            with connect_to_members(cluster) as members:
                log = read_change_log(cluster, members, selection, RecoveryTarget(), print)
            assert {(len(change.version.value), len(change.previous or b"")) for change in log.changes} == {(32, 32)}
            for incident in report["incidents"]:
                requests.clear()
                plan_report = json.loads(run(*shlex.split(incident["command"])[1:], "--json"))
                run("restore-keys", str(seeded.file), "--apply", plan_report["plan"], "--confirm", "prod-a")
                assert len(requests) < len(keys) / 5
            assert {item.value for item in client.get_prefix(b"/app/")} == {b"good" * 100}
            assert "restored by restore-keys" in run("history", str(seeded.file), "--prefix", "/app/")
    finally:
        seeded.member.stop()


def test_keys_deleted_by_a_cluster_restore_can_be_restored(seeded: SeededCluster) -> None:
    """The newest state before the restore counts, not one before an earlier deletion."""
    snapshot_path, host = seeded.root / "before.db", seeded.member.host
    with seeded.client() as client:
        save_snapshot(client, snapshot_path)
        with back_up_with_changes(seeded):
            client.put(b"svc/url", b"old")
            client.put(b"svc/tmp", b"x")
            raw_client(client).delete(b"svc/tmp")
            client.put(b"svc/url", b"new")
    seeded.member.stop()
    shutil.rmtree(host.paths.data_dir)
    peer = ("--initial-cluster", f"{host.name}={host.peer_url}", "--initial-advertise-peer-urls", host.peer_url)
    words = ("--data-dir", host.paths.data_dir, "--name", host.name, "--initial-cluster-token", "restored", *peer)
    etcdutl = Path(host.paths.install_dir) / "etcdutl"
    subprocess.run([etcdutl, "snapshot", "restore", snapshot_path, *words], check=True, capture_output=True)
    seeded.member.start()
    listing = run_printed_command(seeded, "svc/")
    assert "(before a restore)" in listing
    with seeded.client() as client:
        assert {item.key: item.value for item in client.get_prefix(b"svc/")} == {b"svc/url": b"new"}


def test_a_compacted_accident_is_undone_from_stored_changes(seeded: SeededCluster) -> None:
    """Its changes are stored, and the values before it."""
    file = str(seeded.file)
    with seeded.client() as client:
        client.put(b"/compacted/a", b"good")
        with back_up_with_changes(seeded):
            accident_revision = client.put(b"/compacted/a", b"wrong")
            client.put(b"/compacted/b", b"later")
        seeded.member.etcdctl("compact", str(client.newest_revision()))
        plan_report = json.loads(run("restore-keys", file, "--undo", str(accident_revision), "--json"))
        run("restore-keys", file, "--apply", plan_report["plan"], "--confirm", "prod-a")
        assert {item.key: item.value for item in client.get_prefix(b"/compacted/")} == {
            b"/compacted/a": b"good",
            b"/compacted/b": b"later",
        }


@pytest.mark.extended  # tests/unit/test_fuzz.py has the parsers alone
@pytest.mark.parametrize("depth", [95, 190, 100_000])
def test_a_deeply_nested_value_is_listed_shown_and_restored(seeded: SeededCluster, depth: int) -> None:
    file, key = str(seeded.file), f"/registry/persistentvolumes/nested-{depth}"
    head = b'{"apiVersion":"v1","kind":"PersistentVolume","metadata":{"uid":"u"},"spec":'
    original_value, changed_value = (
        head + b'{"a":' * depth + leaf + b"}" * (depth + 1) for leaf in (b'"good"', b'"wrong"')
    )
    with seeded.client() as client:
        client.put(key.encode(), original_value)
        revision = str(client.put(key.encode(), changed_value))
        assert "wrong" in run("history", file, key, "--show", revision)
        assert "good" in run("history", file, key, "--diff", revision)
        plan_report = json.loads(
            run("restore-keys", file, "--undo", revision, "--resource", "pv", "--resource", "pvc", "--json")
        )
        run("restore-keys", file, "--apply", plan_report["plan"], "--confirm", "prod-a")
        assert [item.value for item in client.get_prefix(key.encode())] == [original_value]


@pytest.mark.extended  # like the tests with a real API server, in which a namespace is deleted only once
def test_a_namespace_that_was_deleted_twice_is_restored_as_it_was_last(seeded: SeededCluster) -> None:
    """Only the first deletion is in the stored changes, and in the history that the snapshot has."""
    file, key = str(seeded.file), b"/registry/namespaces/twice"
    with seeded.client() as client:
        with back_up_with_changes(seeded):
            client.put(key, protobuf_object("twice", "first"))
            raw_client(client).delete(key)
            client.put(key, protobuf_object("twice", "second"))
        seeded.back_up()
        raw_client(client).delete(key)
        seeded.member.etcdctl("compact", str(client.put(b"/later", b"")))
        run("restore-keys", file, "--undelete", "twice", "--confirm", "prod-a")
        assert [item.value for item in client.get_prefix(key)] == [protobuf_object("twice", "second")]
    for name, reason in (("shop", "no deletion of it was found"), ("typo", "neither in the known changes")):
        assert reason in invoke(["restore-keys", file, "--undelete", name]).output


def test_the_printed_command_restores_keys_with_any_bytes_and_no_others(seeded: SeededCluster) -> None:
    names = (b"\0", b"\xff", b"\n", "\u00a0\u202e".encode(), b"it's ", *(b"\xfe/%d" % number for number in range(5)))
    lost = {b"/bytes/%d" % len(name) + name for name in names}
    lookalikes = {b"/bytes/1\\xff", "/bytes/1\ufffd".encode()}
    with seeded.client() as client:
        for key in lost | lookalikes:
            client.put(key, b"v")
        revision = raw_client(client).delete_prefix(b"/bytes/").header.revision
        incident = run("history", str(seeded.file), "--json", *map(format_key_argument, lost))
        command = json.loads(incident)["incidents"][0]["command"]
        assert f"--undo {revision}" in command
        plan_report = json.loads(run(*shlex.split(command)[1:], "--json"))
        run("restore-keys", str(seeded.file), "--apply", plan_report["plan"], "--confirm", "prod-a")
        assert {item.key for item in client.get_prefix(b"/bytes/")} == lost
