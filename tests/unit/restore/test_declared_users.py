"""Who has access after a restore with ``clients``, and what its plan says about that."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import SettingHistory
from tasks.data.clients.declared_users import diff_users
from tasks.data.clients.stored_users import StoredUsers, encode_auth_buckets, read_stored_users
from tasks.data.cluster.state import build_cluster_state
from tasks.data.snapshots.bundle.current_file import judge_cluster_file
from tasks.data.snapshots.database.bolt_file import BoltFile, create_empty_bolt_file
from tasks.data.snapshots.database.contents import DatabaseEdits, edit_database, read_database_contents
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.machines.etcd.users import AuthSetup
from tasks.operations.restore import prepare
from tasks.operations.restore.auth import PreviousAuth
from tasks.operations.restore.declared_users import plan_restored_users
from tasks.operations.restore.model import RestoreRequest, SnapshotChoice
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.restore.sources import make_source
from tests.support.snapshots.etcd_tools import create_empty_database


@pytest.mark.parametrize(("previous", "is_named"), [(UNUSED_AUTH, True), (AuthStatus(True, 9), False)])
def test_a_restore_that_closes_an_open_cluster_names_who_loses_access(
    previous: AuthStatus, is_named: bool, tmp_path: Path
) -> None:
    cluster = load_cluster_text(f"{MINIMAL}clients: {{}}\npki: {{state_dir: {tmp_path}}}\n")
    source = make_source(path=tmp_path / "snapshot.db")
    create_empty_bolt_file(source.database.path)
    state = build_cluster_state(cluster, {}, {}, {}, (), ())
    users = plan_restored_users(state, source, PreviousAuth(previous, "member", "etcd-01"))
    assert any("LOSE ACCESS" in str(note) for note in users.notes) == is_named


CLIENTS = "clients: {app: {admin: true, password: 'env:UNSET_PASSWORD'}, kube-apiserver: {admin: true}}\n"
REVISION, TIMELINE = 9, 20261101000000


def restore_users(
    earlier: Cluster, cluster: Cluster, previous: PreviousAuth | None, scratch: Path
) -> tuple[StoredUsers, str]:
    """Restore the users of an earlier file, where no other copy is left; return the result, and the notes."""
    path = create_empty_database(scratch / "snapshot.db")
    setup = diff_users(earlier, {}, AuthSetup(), lambda *_: "none").target
    edit_database(path, DatabaseEdits(buckets=encode_auth_buckets(setup, {"app": b"hash"}, REVISION)))
    source = make_source(path=path, contents=read_database_contents(path), timeline=TIMELINE)
    users = plan_restored_users(build_cluster_state(cluster, {}, {}, {}, (), ()), source, previous)
    edit_database(path, DatabaseEdits(buckets=users.buckets))
    with BoltFile(path) as file:
        return read_stored_users(file), "\n".join(map(str, users.notes))


@pytest.mark.parametrize(
    ("previous", "is_newest"),
    [
        (PreviousAuth(AuthStatus(True, REVISION), "member", "etcd-01", TIMELINE), True),
        (PreviousAuth(AuthStatus(True, REVISION + 1), "member", "etcd-01", TIMELINE), False),
        (PreviousAuth(AuthStatus(True, REVISION), "member", "etcd-01", TIMELINE + 1), False),
        (PreviousAuth(AuthStatus(True, 0), "member", "etcd-01", TIMELINE), False),
        (None, False),
    ],
)
def test_access_that_the_file_does_not_show_is_restored_only_from_the_newest_users(
    previous: PreviousAuth | None, is_newest: bool, tmp_path: Path
) -> None:
    cluster = load_cluster_text(MINIMAL + CLIENTS)
    earlier = replace(cluster, hosts=(*cluster.hosts, replace(cluster.hosts[0], name="gone")))
    users, notes = restore_users(earlier, cluster, previous, tmp_path)
    assert (users.hashes, "app is LOCKED" in notes) == ({"app": b"hash"} if is_newest else {}, not is_newest)
    assert ("gone-kube-apiserver-etcd-client" in users.roles) == is_newest
    assert ("gone-etcdctl" in users.roles, "remove the user gone-etcdctl" in notes) == (False, True)


def use_files(*texts: str) -> tuple[list[Cluster], Cluster]:
    """Return the files that the history knows, and the last one, which is compared with it."""
    *used, last = (load_cluster_text(MINIMAL + text).with_version("3.6.16") for text in texts)
    history = SettingHistory()
    for cluster in used:
        history = judge_cluster_file(cluster, history).record([""])
    return used, replace(last, file_status=judge_cluster_file(last, history))


def test_a_history_that_is_older_than_the_file_revives_no_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NEW", "new password")
    (earlier,), cluster = use_files(
        "clients: {app: {admin: true, password: 'env:OLD'}, guest: {admin: true}}",
        "clients: {app: {prefixes: [/app], password: 'env:NEW'}, new: {admin: true}}",
    )
    users, notes = restore_users(earlier, cluster, None, tmp_path)
    assert {"app", "guest", "new"} & users.roles.keys() == {"app", "new"}
    assert "root" not in users.roles["app"]
    assert (users.hashes["app"] != b"hash", "LOCKED" in notes) == (True, False)


def test_a_copy_with_clients_that_were_dropped_since_only_takes_access_away(tmp_path: Path) -> None:
    text = "clients: {app: {admin: true, password: 'env:UNSET_PASSWORD'}}"
    used, outdated = use_files(text.replace("{app", "{guest: {admin: true}, app"), "", text)
    users, _ = restore_users(used[0], outdated, None, tmp_path)
    assert (users.hashes, "root" in users.roles["app"], "guest" in users.roles) == ({"app": b"hash"}, True, False)

    path = create_empty_database(tmp_path / "open.db")
    source = make_source(path=path, contents=read_database_contents(path))
    assert not plan_restored_users(build_cluster_state(outdated, {}, {}, {}, (), ()), source, None).buckets


def test_a_file_from_before_clients_revives_no_removed_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    texts = ("clients: {app: {admin: true}, guest: {admin: true}}", "clients: {app: {admin: true}}", "")
    used, outdated = use_files(*texts)
    path = create_empty_database(tmp_path / "snapshot.db")
    setup = diff_users(used[0], {}, AuthSetup(), lambda *_: "none").target
    edit_database(path, DatabaseEdits(buckets=encode_auth_buckets(setup, {}, REVISION)))
    source = make_source(path=path, contents=read_database_contents(path), timeline=TIMELINE)

    monkeypatch.setattr(prepare, "check_source_allowed", lambda *_: None)
    request = RestoreRequest(SnapshotChoice(file=str(path)), (), creates_cluster=True, clone=True)
    restore = prepare.prepare_restore(build_cluster_state(outdated, {}, {}, {}, (), ()), source, request, tmp_path)
    with BoltFile(restore.excerpt) as file:
        assert {"app", "guest"} & read_stored_users(file).roles.keys() == {"app"}
