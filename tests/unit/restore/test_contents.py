"""What a snapshot contains besides keys: what refuses a restore, and how its file is prepared."""

import struct
from dataclasses import replace
from pathlib import Path
from typing import Any

import bcrypt
import pytest

from tasks.base.config.hosts import ClientLogin
from tasks.base.config.recovery_target import FALLBACK_LEASE_TTL_SECONDS
from tasks.base.config.secrets import SecretRef
from tasks.base.overrides import Override
from tasks.data.copies import RestoreSource
from tasks.data.copies.loss_text import list_loss_statements
from tasks.data.snapshots.database import Database, DatabaseContents
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile
from tasks.data.snapshots.database.contents import edit_database, read_database_contents
from tasks.data.snapshots.database.excerpt import compute_patch
from tasks.data.snapshots.segments.rebuild import write_compacted_copy
from tasks.errors import Refused
from tasks.machines.etcd.leases import GrantedLease
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS, AuthStatus
from tasks.machines.etcd.users import PasswordUser
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.restore.checks import restore_source_errors
from tasks.operations.restore.contents import (
    REVOKED_TTL_BY_LEASE_OPTION,
    corrupt_snapshot_errors,
    is_near_quota,
    plan_database_changes,
    restored_quota_notes,
    snapshot_contents_notes,
)
from tasks.operations.restore.prepare import write_restored_files
from tasks.operations.restore.previous_data import compute_planned_loss
from tests.support.config import etcd_specs as specs
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.restore.restores import make_restore, make_state
from tests.support.restore.sources import make_cluster, make_database, make_restored_data, make_source
from tests.support.snapshots.etcd_tools import create_empty_database

LEADER = GrantedLease("a1", 30, (b"/db/main/leader", b"/db/main/members/pg1", b"/locks/x/leader"))
EVENTS = GrantedLease("b2", 3600, tuple(b"/registry/events/default/%d" % n for n in range(40)))
MASTER = GrantedLease("c3", 15, (b"/registry/masterleases/10.0.0.1",))
LONG = GrantedLease("d4", 90_000, (b"token",))
FULL = DatabaseContents(200, 200, 0, 100, (LONG, EVENTS, LEADER, MASTER), (), False, (), (), "3.6", 5, 2, ("a",))
NAMES = ("etcd-01", "etcd-02", "etcd-03")
USERS = ("etcd-flows-operator", "etcd-01-etcdctl", "etcd-02-etcdctl", "etcd-03-etcdctl")


def source(contents: DatabaseContents) -> RestoreSource:
    return make_source("file:a.db", revision=200, contents=contents)


def test_the_notes_escape_what_clients_have_put_into_keys() -> None:
    lease = GrantedLease("a1", 30, (b"/a\n\xff/leader", b"/a\n\xff/members/pg1"))
    notes = snapshot_contents_notes(
        make_cluster(), make_restored_data(make_cluster(), contents=replace(FULL, leases=(lease,)))
    )
    assert all(str(note).isprintable() for note in notes), notes
    assert sum("\\xff/" in note for note in notes) == 2, "among the leases, and as Patroni's scope"


def test_data_that_may_be_damaged_is_refused() -> None:
    (error,) = corrupt_snapshot_errors(source(replace(FULL, alarms=("CORRUPT",))), ())
    assert "its cluster detected different data on its members" in error.message
    assert "--accept corrupt" in (error.remedy or "")


def test_data_that_etcd_can_serve_is_not_refused() -> None:
    usable_contents = replace(FULL, alarms=("NOSPACE",))
    assert corrupt_snapshot_errors(source(usable_contents), ()) == ()
    right = replace(usable_contents, alarms=("CORRUPT", "NOSPACE"))
    assert corrupt_snapshot_errors(source(right), ["corrupt"]) == ()
    assert plan_database_changes(right, 0, ()).clear_alarms, "members would refuse to serve it"


@pytest.mark.parametrize(
    ("choice", "revoked"), [("", (EVENTS, LEADER, MASTER)), ("keep", ()), ("drop", (LONG, EVENTS, LEADER, MASTER))]
)
def test_the_plan_names_the_leases_that_are_restored_and_those_that_are_not(
    choice: str, revoked: tuple[GrantedLease, ...]
) -> None:
    data = make_restored_data(make_cluster(), contents=FULL, revoked_ttl=REVOKED_TTL_BY_LEASE_OPTION[choice])
    assert plan_database_changes(FULL, REVOKED_TTL_BY_LEASE_OPTION[choice], ()).revoke == revoked
    loss = compute_planned_loss(replace(make_restore(make_state("runs", "runs", "runs")), data=data))
    notes = "\n".join([*list_loss_statements(loss), *map(str, snapshot_contents_notes(make_cluster(), data))])
    assert ("lost: keys with a lease" in notes, "lost: nothing\n" in notes) == (bool(revoked), not revoked)
    assert ("restored with their full TTL" in notes) == (choice != "drop")
    assert "40 keys below /registry/events/ (TTL 1 h" in notes
    assert "1 key without a path (TTL 1 d 1 h)" in notes, "a name without a path may be a secret"
    assert "delete the keys `sync` and `failover` below /db/main/; then start Patroni" in notes


@pytest.mark.parametrize("choice", REVOKED_TTL_BY_LEASE_OPTION)
def test_the_lease_of_a_backup_is_dropped_without_a_word(choice: str) -> None:
    contents = replace(FULL, leases=(GrantedLease("77", WITNESS_TTL_SECONDS),))
    data = make_restored_data(make_cluster(), contents=contents, revoked_ttl=REVOKED_TTL_BY_LEASE_OPTION[choice])
    assert plan_database_changes(contents, data.revoked_ttl, ()).revoke == contents.leases
    loss = compute_planned_loss(replace(make_restore(make_state("runs", "runs", "runs")), data=data))
    assert "lease" not in str([*list_loss_statements(loss), *snapshot_contents_notes(make_cluster(), data)])


def test_the_ttl_of_a_lease_that_ended_later_is_unknown() -> None:
    """A revoked lease of 30 days is rebuilt with a short one, so `--leases keep` does not save its keys for long."""
    with_ended_lease = replace(FULL, leases=(GrantedLease("77", FALLBACK_LEASE_TTL_SECONDS, (b"/acme/tenant",)),))
    notes = snapshot_contents_notes(
        make_cluster(), make_restored_data(make_cluster(), "20261124T143000Z-6f3a9c1e@8", contents=with_ended_lease)
    )
    assert any("is unknown: 1 min is used" in note for note in notes)


@pytest.mark.parametrize("contents", [{"leases": (EVENTS,)}, {"leases": (MASTER,)}, {"encrypted": ("aescbc key1",)}])
def test_the_notes_say_what_kubernetes_needs_before_the_restore(contents: dict[str, Any]) -> None:
    notes = "\n".join(
        map(
            str,
            snapshot_contents_notes(
                make_cluster(),
                make_restored_data(make_cluster(), contents=replace(replace(FULL, leases=()), **contents)),
            ),
        )
    )
    assert "stop kube-controller-manager (otherwise CronJobs that have run since the snapshot will run again)" in notes
    assert (
        "set status.lastScheduleTime of all CronJobs to the current time, then start kube-controller-manager" in notes
    )
    assert ("encrypted with aescbc key1: BEFORE the restore" in notes) == ("encrypted" in contents)


def test_nobody_is_told_to_restart_controllers_that_the_restore_restarts() -> None:
    data = make_restored_data(make_cluster(), contents=FULL)
    notes = "\n".join(map(str, snapshot_contents_notes(make_cluster(), data, starts_kubernetes=True)))
    assert "CronJobs that have run since the snapshot will run again" in notes
    assert "kube-controller-manager" not in notes


ON: dict[str, Any] = {"auth_enabled": True, "auth_revision": 7, "users": USERS, "root_users": USERS}
OFF = AuthStatus(is_enabled=False, revision=7)


@pytest.mark.parametrize(
    ("contents", "previous_auth", "expected_notes"),
    [
        ({}, PreviousAuth(OFF, "member", "a"), []),
        ({}, PreviousAuth(OFF, "snapshot", "s1"), ["if you enabled it later"]),
        (ON, None, ["authentication is enabled, with the snapshot's 4 users"]),
        (ON | {"root_users": USERS[:3]}, None, ["; added for etcd-flows: etcd-03-etcdctl"]),
    ],
)
def test_the_notes_say_who_has_access_after_the_restore(
    contents: dict[str, Any], previous_auth: PreviousAuth | None, expected_notes: list[str]
) -> None:
    data = make_restored_data(make_cluster(), contents=replace(FULL, leases=(), **contents))
    notes = snapshot_contents_notes(make_cluster(), data, previous_auth)
    assert len(notes) == len(expected_notes)
    assert all(part in note for part, note in zip(expected_notes, notes, strict=True)), notes


def test_without_quorum_the_plan_says_that_authentication_may_be_lost() -> None:
    """Once it is enabled without users for etcd-flows, all backups fail: the newest one is from before."""
    (note,) = snapshot_contents_notes(make_cluster(), make_restored_data(make_cluster()))
    assert "off in the snapshot: if you enabled it later, create the users again" in note
    assert snapshot_contents_notes(make_cluster(), make_restored_data(make_cluster(), clone=True)) == ()


def put(revision: int, key: bytes, lease: int, value: bytes = b"x") -> tuple[bytes, bytes]:
    number = bytes([revision])
    record = b"\x0a%c%b\x10%b\x18%b\x20\x01\x2a%c%b" % (len(key), key, number, number, len(value), value)
    return struct.pack(">QcQ", revision, b"_", 0), record + (b"\x30%c" % lease if lease else b"")


def test_only_the_keys_that_live_values_need_are_named(tmp_path: Path) -> None:
    db = create_empty_database(tmp_path / "db")
    values = b"k8s:enc:aescbc:v1:key1:\0\n", b"k8s:enc:aescbc:v1:key2:\0\n", b"k8s:enc:kms:v2:vault:\0", b"k8s:enc"
    with BoltEditor(db) as editor:
        editor.replace(
            b"key", [put(2, b"a", 0, values[0]), *(put(3 + n, b"abc"[n : n + 1], 7, values[1 + n]) for n in range(3))]
        )
        editor.commit()
    contents = read_database_contents(db)
    assert contents.encrypted == ("aescbc key2", "kms vault")


def test_missing_users_are_added_to_the_file(tmp_path: Path) -> None:
    """New hosts have new names, and the cluster in which their users could be created is lost."""
    db = create_empty_database(tmp_path / "db")
    with BoltEditor(db) as editor:
        editor.replace(b"auth", [(b"authEnabled", b"\x01"), (b"authRevision", struct.pack(">Q", 7))])
        editor.replace(
            b"authUsers",
            [(b"root", b"\x0a\x04root\x1a\x04root"), (b"etcd-01-etcdctl", b"\x0a\x0fetcd-01-etcdctl")][::-1],
        )
        editor.commit()
    before = read_database_contents(db)
    assert (before.auth_revision, before.root_users) == (7, ("root",))
    assert before.auth_enabled
    edit_database(db, plan_database_changes(before, 0, NAMES))
    users = tuple(sorted({"root", *USERS}))
    assert read_database_contents(db) == replace(before, users=users, root_users=users)


LOGIN = ClientLogin(user="root", password=SecretRef("env", "ETCD_PASSWORD"))
OLD_ROOT = PasswordUser("root", bcrypt.hashpw(b"old", bcrypt.gensalt(4)))


@pytest.mark.parametrize(
    ("users", "password", "expected_note"),
    [
        ({}, "old", ""),
        ({}, "new", "the snapshot has another password for root than the one in env:ETCD_PASSWORD"),
        ({"password_users": ()}, "new", "the snapshot has another password for root"),
        ({"root_users": ()}, "old", "the user root lacks the role root"),
        ({"users": (), "root_users": (), "password_users": ()}, "old", "the snapshot has no user root"),
    ],
    ids=["same", "changed", "no password", "no role", "no user"],
)
def test_the_plan_says_if_the_login_differs_from_the_snapshot(
    users: dict[str, Any], password: str, expected_note: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ETCD_PASSWORD", password)
    root: dict[str, Any] = {"users": ("root",), "root_users": ("root",), "password_users": (OLD_ROOT,)}
    contents = replace(FULL, leases=(), **ON | root | users)
    cluster = replace(make_cluster(), client_login=LOGIN)
    _, *notes = snapshot_contents_notes(cluster, make_restored_data(cluster, contents=contents))
    assert [expected_note in note for note in notes] == ([True] if expected_note else [])
    edits, repeated_edits = (plan_database_changes(contents, 0, NAMES, login=LOGIN) for _ in range(2))
    assert (bool(edits), edits.admins) == (bool(expected_note), ())
    assert edits == repeated_edits, "a run that continues gives the other members the same data"


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [
        ("", True),
        ("client_certificate: {ca: ca.crt}", True),
        ("client_certificate: {ca: ca.crt, cert: root.crt, key: root.key}", False),
        ("client_login: {user: root, password: env:ETCD_PASSWORD}", False),
    ],
)
def test_data_with_users_is_not_restored_without_a_way_to_log_in(settings: str, is_refused: bool) -> None:
    cluster = load_cluster_text(f"{MINIMAL}etcd: {{existing: etcd.service}}\n{settings}\n")
    errors = restore_source_errors(cluster, source(replace(FULL, **ON)), "", list(Override))
    assert ["client_login" in (error.remedy or "") for error in errors] == ([True] if is_refused else [])


@pytest.mark.parametrize(
    ("users", "added"), [(USERS[:3], ()), (("root",), USERS[:3])], ids=["deleted", "never created"]
)
def test_a_lost_host_does_not_get_back_the_access_that_was_taken_away(
    users: tuple[str, ...], added: tuple[str, ...]
) -> None:
    """Deleting its user is the only way to lock out a stolen certificate. It rejoins with replace-member."""
    contents = replace(FULL, **ON)
    contents = replace(contents, users=users, root_users=users)
    assert plan_database_changes(contents, 0, NAMES[:2]).admins == added


def test_keys_with_short_leases_are_left_out_of_a_copy(tmp_path: Path) -> None:
    db, scratch = create_empty_database(tmp_path / "given.db"), tmp_path / "scratch"
    scratch.mkdir()
    with BoltEditor(db) as editor:
        editor.replace(b"lease", [(struct.pack(">Q", 7), b"\x08\x07\x10\x1e")])
        editor.replace(b"key", [put(2, b"leader", 7), put(3, b"kept", 0)])
        editor.commit()
    before = db.read_bytes()
    database = Database.from_file(db)
    edits = plan_database_changes(database.contents, REVOKED_TTL_BY_LEASE_OPTION[""], NAMES)
    file, excerpt = write_restored_files(make_cluster(), database, edits, scratch)
    patch = compute_patch(file.path, excerpt)
    assert db.read_bytes() == before, "a member's data is stored as it was read"
    patch.apply(db)
    after = read_database_contents(db)
    assert (after.revision, after.keys, after.leases) == (4, 1, ())
    assert edits.deleted_keys == {b"leader"}


def test_a_large_database_is_restored_without_its_history(tmp_path: Path) -> None:
    """Continuous backups have every change since the snapshot, which the cluster had compacted."""
    db = create_empty_database(tmp_path / "given.db")
    with BoltEditor(db) as editor:
        tombstone = (struct.pack(">QcQ", 9, b"_", 0) + b"t", b"\x0a\x04gone")
        editor.replace(
            b"key", [*(put(revision, b"renewed", 0) for revision in range(2, 8)), put(8, b"gone", 0), tombstone]
        )
        editor.commit()
    restored_cluster = specs.make_cluster(quota="1MiB")
    assert [is_near_quota(restored_cluster, count) for count in (900_000, 950_000)] == [False, True]
    write_compacted_copy(db, db)
    with BoltFile(db) as file:
        assert [struct.unpack(">Q", key[:8])[0] for key, _ in file.items(b"key")] == [7, 9]
    after = read_database_contents(db)
    assert (after.revision, after.keys, after.compact_revision) == (9, 1, 9)
    data = make_restored_data(restored_cluster, compacted=True)
    assert restored_quota_notes(restored_cluster, data) == ()
    (note,) = restored_quota_notes(
        restored_cluster, replace(data, file=make_database(size=1_000_000))
    )  # the lost cluster served with that size
    assert "may soon refuse all writes: set etcd.quota to 2MiB or more" in note
    with pytest.raises(Refused, match="the restored cluster would refuse all writes"):
        restored_quota_notes(restored_cluster, replace(data, file=make_database(size=1_100_000)))
