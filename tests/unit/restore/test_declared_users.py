"""Who has access after a restore with ``clients``, and what its plan says about that."""

import tempfile
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import bcrypt
import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import SettingHistory
from tasks.base.config.shared_settings import compute_value_digest
from tasks.data.clients.declared_users import diff_users, list_stored_clients
from tasks.data.cluster.state import build_cluster_state
from tasks.data.copies import SnapshotChoice
from tasks.data.snapshots import judge_cluster_file
from tasks.data.snapshots.database import DatabaseEdits, DatabaseReader
from tasks.data.snapshots.database.bolt_file import create_empty_bolt_file
from tasks.data.snapshots.database.contents import edit_database, read_database_contents
from tasks.machines.etcd.members import UNUSED_AUTH, AuthStatus
from tasks.machines.etcd.users import AuthSetup, StoredUsers
from tasks.machines.hosts.facts import FileFact
from tasks.machines.hosts.history_file import history_file_path
from tasks.operations.restore import declared_users, prepare
from tasks.operations.restore.auth import AuthPlace, PreviousAuth
from tasks.operations.restore.declared_users import plan_restored_users
from tasks.operations.restore.model import RestoreRequest
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.hosts.simulation import bare_host_facts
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
NEWEST = PreviousAuth(AuthStatus(True, REVISION), "member", "etcd-01", TIMELINE)


def restore_users(
    earlier: Cluster, cluster: Cluster, previous: PreviousAuth | None, scratch: Path, *, has_hosts: bool = False
) -> tuple[StoredUsers, str]:
    """Restore the users of an earlier file, where no other copy is left; return the result, and the notes."""
    setup = diff_users(earlier, {}, AuthSetup(), lambda *_: "none").target
    return restore_data(StoredUsers(REVISION, setup, {"app": b"hash"}), cluster, previous, scratch, has_hosts=has_hosts)


def restore_data(
    data: StoredUsers,
    cluster: Cluster,
    previous: PreviousAuth | None,
    scratch: Path,
    *,
    has_hosts: bool = False,
    stored_lines: Iterable[str] = (),
) -> tuple[StoredUsers, str]:
    """With ``has_hosts``, they have the history, but not ``stored_lines``, and no data."""
    path = create_empty_database(Path(tempfile.mkdtemp(dir=scratch)) / "snapshot.db")
    edit_database(path, DatabaseEdits(users=data))
    source = make_source(path=path, contents=read_database_contents(path), timeline=TIMELINE)
    facts = {host.name: bare_host_facts(cluster, host) for host in cluster.hosts if has_hosts}
    for host in cluster.with_only_hosts(facts).hosts:
        content, name = "\n".join(cluster.file_status.history.lines).encode(), history_file_path(host)
        facts[host.name].files[name] = FileFact(name, "file", content=content)
    cluster = replace(cluster, file_status=judge_cluster_file(cluster, SettingHistory(frozenset(stored_lines))))
    users = plan_restored_users(build_cluster_state(cluster, facts, {}, {}, (), ()), source, previous)
    edit_database(path, DatabaseEdits(users=users.changed))
    with DatabaseReader.open(path) as reader:
        return reader.read_users(), "\n".join(map(str, users.notes))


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
    assert ("gone-kube-apiserver-etcd-client" in users.setup.users) == is_newest
    assert ("gone-etcdctl" in users.setup.users, "remove the user gone-etcdctl" in notes) == (False, True)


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
    monkeypatch.setenv("OLD", "old password")
    monkeypatch.setenv("NEW", "new password")
    (earlier,), cluster = use_files(
        "clients: {app: {admin: true, password: 'env:OLD'}, guest: {admin: true}}",
        "clients: {app: {prefixes: [/app], password: 'env:NEW'}, new: {admin: true}}",
    )
    users, notes = restore_users(earlier, cluster, None, tmp_path)
    assert {"app", "guest", "new"} & users.setup.users.keys() == {"app", "new"}
    assert "root" not in users.setup.users["app"]
    assert (users.hashes["app"] != b"hash", "LOCKED" in notes, "guest LOSES ACCESS" in notes) == (True, False, True)


def test_the_hosts_show_which_access_only_the_current_file_has_and_it_stays(tmp_path: Path) -> None:
    text = "clients: {guest: {admin: true}, web: {prefixes: [/a, /old], read_only: true}}"
    current_text = "clients: {app: {admin: true, password: 'env:UNSET_PASSWORD'}, web: {prefixes: [/a, /new]}}"
    (earlier, current), outdated = use_files(text, current_text, text)
    users, _ = restore_users(current, outdated, NEWEST, tmp_path, has_hosts=True)
    assert users.setup == diff_users(current, {}, AuthSetup(), lambda *_: "none").target
    assert users.hashes == {"app": b"hash"}

    users, _ = restore_users(earlier, outdated, NEWEST, tmp_path, has_hosts=True)  # the history supplies nothing
    assert {name: client.prefixes for name, client in list_stored_clients(users.setup).items()} == {"web": ("/a",)}

    users, notes = restore_users(current, outdated, None, tmp_path, has_hosts=True)  # app may have been removed since
    assert (list(list_stored_clients(users.setup)), "app LOSES ACCESS" in notes) == (["web"], True)


@pytest.mark.parametrize(("secret", "result"), [("first", "second"), ("second", "second"), ("third", "third")])
def test_a_replaced_password_does_not_return_whatever_its_reference_is(
    secret: str, result: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, setup = load_cluster_text(MINIMAL + CLIENTS.replace("UNSET_", "")), AuthSetup()
    for password in ("first", "second"):
        monkeypatch.setenv("PASSWORD", password)
        setup = diff_users(cluster, {}, setup, lambda *_: "other").target
    assert "first" not in str(setup)
    data = StoredUsers(REVISION, setup, {"app": bcrypt.hashpw(b"second", bcrypt.gensalt(4))})

    monkeypatch.setenv("OTHER_NAME", secret)
    cluster = load_cluster_text(MINIMAL + CLIENTS.replace("UNSET_PASSWORD", "OTHER_NAME"))
    users, notes = restore_data(data, cluster, NEWEST, tmp_path)
    assert bcrypt.checkpw(result.encode(), users.hashes["app"])
    assert ("its secret has an earlier one" in notes) == (secret == "first")
    users, notes = restore_data(data, cluster, None, tmp_path)
    assert ("app" not in users.hashes) == ("app is LOCKED" in notes) == (secret == "first")


@pytest.mark.parametrize("has_hosts", [True, False])
def test_only_hosts_can_show_that_clients_were_dropped_and_authentication_may_stay_off(
    has_hosts: bool, tmp_path: Path
) -> None:
    text = "clients: {app: {admin: true}, guest: {admin: true}}"
    _, outdated = use_files(text, "", text)
    without_guest = load_cluster_text(MINIMAL + "clients: {app: {admin: true}}")
    setup = replace(diff_users(without_guest, {}, AuthSetup(), lambda *_: "none").target, is_enabled=False)
    users, _ = restore_data(StoredUsers(REVISION, setup, {}), outdated, NEWEST, tmp_path, has_hosts=has_hosts)
    assert (users.setup.is_enabled, list(list_stored_clients(users.setup))) == (not has_hosts, ["app"])


def test_a_file_from_before_clients_revives_no_removed_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    texts = ("clients: {app: {admin: true}, guest: {admin: true}}", "clients: {app: {admin: true}}", "")
    used, outdated = use_files(*texts)
    path = create_empty_database(tmp_path / "snapshot.db")
    setup = diff_users(used[0], {}, AuthSetup(), lambda *_: "none").target
    edit_database(path, DatabaseEdits(users=StoredUsers(REVISION, setup, {})))
    source = make_source(path=path, contents=read_database_contents(path), timeline=TIMELINE)

    monkeypatch.setattr(prepare, "check_source_allowed", lambda *_: None)
    request = RestoreRequest(SnapshotChoice(file=str(path)), (), creates_cluster=True, clone=True)
    restore = prepare.prepare_restore(build_cluster_state(outdated, {}, {}, {}, (), ()), source, request, tmp_path)
    with DatabaseReader.open(restore.excerpt) as reader:
        assert {"app", "guest"} & reader.read_users().setup.users.keys() == {"app"}


def test_without_any_history_a_removed_client_stays_removed(tmp_path: Path) -> None:
    earlier, current = (load_cluster_text(f"{MINIMAL}clients: {text}") for text in ("{guest: {admin: true}}", "{}"))
    setup = AuthSetup()
    for cluster in (earlier, current):
        setup = diff_users(cluster, {}, setup, lambda *_: "none").target
    users, notes = restore_data(StoredUsers(REVISION, setup, {}), earlier, NEWEST, tmp_path)
    assert ("guest" in users.setup.users, "guest was removed, and stays so" in notes) == (False, True)


@pytest.mark.parametrize("has_records", [True, False])
@pytest.mark.parametrize("place", ["member", "snapshot"])
def test_a_password_from_before_the_records_does_not_return(
    place: AuthPlace, has_records: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = load_cluster_text(MINIMAL + CLIENTS)
    setup = diff_users(cluster, {}, AuthSetup(), lambda *_: "none").target  # its password is not recorded
    monkeypatch.setenv("UNSET_PASSWORD", "second")
    changes = diff_users(cluster, {}, setup, lambda *_: "other")
    assert not changes.earlier_passwords
    assert diff_users(cluster, {}, changes.target, lambda *_: "other").earlier_passwords == {"app"}

    monkeypatch.setenv("UNSET_PASSWORD", "first")
    data = StoredUsers(REVISION, changes.target if has_records else setup, {"app": hash_text("second")})
    users, notes = restore_data(data, cluster, replace(NEWEST, place=place), tmp_path)
    # After a total loss, the secret may also be later than the last backup.
    assert (users.hashes, "app is LOCKED" in notes) == ((data.hashes, False) if place == "member" else ({}, True))
    assert restore_data(users._replace(revision=REVISION), cluster, NEWEST, tmp_path)[0].hashes == users.hashes


def hash_text(password: str) -> bytes:
    return bcrypt.hashpw(password.encode(), bcrypt.gensalt(4))


def apply_files(*texts: str) -> list[AuthSetup]:
    """Return the users after the bootstrap with each file."""
    setups = [AuthSetup()]
    for text in texts:
        setups.append(diff_users(load_cluster_text(MINIMAL + text), {}, setups[-1], lambda *_: "none").target)
    return setups[1:]


def set_newest_users(monkeypatch: pytest.MonkeyPatch, setup: AuthSetup, **hashes: bytes) -> None:
    monkeypatch.setattr(declared_users, "read_previous_users", lambda *_: StoredUsers(REVISION + 1, setup, hashes))


@pytest.mark.parametrize("clients", ["clients: {}\n", ""])
def test_a_removed_login_is_not_created_again_and_its_successor_stays(
    clients: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PASSWORD", "first")
    old, new = (f"client_login: {{user: {name}, password: 'env:PASSWORD'}}\n" for name in ("old", "new"))
    *_, setup = apply_files(f"{old}clients: {{}}", f"{new}clients: {{}}")
    data = StoredUsers(REVISION, setup, {"new": b"hash"})
    users, notes = restore_data(data, load_cluster_text(MINIMAL + old + clients), NEWEST, tmp_path)
    assert (users.setup.users, users.hashes, "client_login is outdated" in notes) == (setup.users, data.hashes, True)


@pytest.mark.parametrize(("secret", "result"), [("first", "second"), ("second", "second"), ("third", "third")])
def test_the_login_gets_a_new_password_but_no_replaced_one(
    secret: str, result: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PASSWORD", "first")
    (setup,) = apply_files(text := "client_login: {user: root, password: 'env:PASSWORD'}\nclients: {}")
    monkeypatch.setenv("PASSWORD", secret)
    data = StoredUsers(REVISION, setup, {"root": hash_text("second")})
    users, _ = restore_data(data, load_cluster_text(MINIMAL + text), NEWEST, tmp_path)
    assert bcrypt.checkpw(result.encode(), users.hashes["root"])


def test_access_that_ended_before_clients_were_dropped_does_not_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier, newest = apply_files(
        "clients: {app: {admin: true}, guest: {admin: true}, web: {prefixes: [/a, /b]}}",
        "clients: {app: {prefixes: [/app]}, web: {prefixes: [/a]}}",
    )
    set_newest_users(monkeypatch, newest, app=b"second")
    earlier = replace(earlier, users={**earlier.users, "by-hand": frozenset()})
    data = StoredUsers(REVISION, earlier, {"app": b"first", "guest": b"first", "by-hand": b"own"})
    users, notes = restore_data(data, load_cluster_text(MINIMAL), NEWEST, tmp_path)
    assert users.setup.users == {**newest.users, "by-hand": frozenset()}
    assert list_stored_clients(users.setup) == list_stored_clients(newest)
    assert (users.hashes, notes) == ({"app": b"second", "by-hand": b"own"}, "guest was removed, and stays so")


@pytest.mark.parametrize(
    "forged", ["99:+:clients[guest] 99:{admin}:clients[guest].admin", "99:-:clients", "99:-:clients[app].read_only"]
)
def test_a_forged_record_in_a_store_revives_no_access_that_the_hosts_know_to_have_ended(
    forged: str, tmp_path: Path
) -> None:
    text = "clients: {app: {prefixes: [/a], read_only: true}}"
    (earlier, _), cluster = use_files("clients: {app: {prefixes: [/a]}, guest: {admin: true}}", text, text)
    lines = forged.format(admin=compute_value_digest("clients[guest].admin", True)).split()
    data = StoredUsers(REVISION, diff_users(earlier, {}, AuthSetup(), lambda *_: "none").target, {})
    users, _ = restore_data(data, cluster, NEWEST, tmp_path, has_hosts=True, stored_lines=lines)
    assert users == restore_data(data, cluster, NEWEST, tmp_path, has_hosts=True)[0]
    assert {name: client.read_only for name, client in list_stored_clients(users.setup).items()} == {"app": True}


def test_a_forged_record_does_not_close_a_cluster_that_has_never_had_clients(tmp_path: Path) -> None:
    data = StoredUsers(REVISION, AuthSetup(), {})
    assert restore_data(data, load_cluster_text(MINIMAL), NEWEST, tmp_path, stored_lines=["1:+:clients"])[0] == data
