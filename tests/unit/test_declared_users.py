"""Which changes of ``clients`` take access away, and what a cluster file may declare."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.hosts import ClientCertificate
from tasks.base.config.load import ClusterFileError
from tasks.data.clients.declared_users import CREATED_ROLE, UserChanges, diff_users
from tasks.data.clients.user_steps import list_lockouts
from tasks.machines.etcd.users import AuthSetup, list_auth_requests
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.etcd.pki import write_certificates


def diff(clients: str, current: AuthSetup) -> UserChanges:
    return diff_users(load_cluster_text(f"{MINIMAL}clients: {{{clients}}}\n"), {}, current, lambda *_: "none")


@pytest.mark.parametrize(
    ("before", "after", "takes_access"),
    [
        ("", "a: {admin: true}", False),
        ("a: {prefixes: [/a/]}", "a: {prefixes: [/a/, /b/]}", False),
        ("a: {prefixes: [/a/b/]}", "a: {prefixes: [/a/]}", False),
        ("a: {prefixes: [/a/], read_only: true}", "a: {prefixes: [/a/]}", False),
        ("a: {prefixes: [/a/]}", "a: {admin: true}", False),
        ("a: {prefixes: [/a/]}", "a: {prefixes: [/a/b/]}", True),
        ("a: {prefixes: [/a/]}", "a: {prefixes: [/a/], read_only: true}", True),
        ("a: {admin: true}", "a: {prefixes: [/]}", True),
        ("a: {admin: true}", "", True),
    ],
)
def test_only_a_change_that_narrows_access_needs_a_confirmation(before: str, after: str, takes_access: bool) -> None:
    changes = diff(after, diff(before, AuthSetup()).target)
    assert (changes.changed_users, changes.takes_access_from("a")) == (["a"], takes_access)
    assert diff(after, changes.target).is_empty


def test_a_user_that_was_made_by_hand_stays_when_its_client_leaves_the_file() -> None:
    by_hand = AuthSetup(users={"a": frozenset(), "b": frozenset({"mine"})}, roles={"mine": frozenset()})
    changes = diff("", diff("a: {prefixes: [/a/]}", by_hand).target)
    assert (changes.foreign_users, changes.target.users["b"]) == (["a", "b"], by_hand.users["b"])


@pytest.mark.parametrize(("client", "user"), [("a", "a"), ("kube-apiserver", "kube-apiserver-etcd-client")])
def test_an_admin_that_was_made_by_hand_loses_access_with_its_entry(client: str, user: str) -> None:
    by_hand = AuthSetup(users={user: frozenset(), "b": frozenset({"root"})})
    changes = diff("", diff(f"{client}: {{admin: true}}", by_hand).target)
    assert (changes.target.users[user], changes.takes_access_from(user)) == (frozenset(), True)
    assert changes.target.users["b"] == {"root"}


@pytest.mark.parametrize(("user", "takes_access"), [("gone-etcdctl", False), ("previous-login", True)])
def test_of_our_own_users_only_that_of_a_host_is_removed_without_a_confirmation(user: str, takes_access: bool) -> None:
    setup = diff("", AuthSetup()).target
    changes = diff("", replace(setup, users={**setup.users, user: frozenset({CREATED_ROLE, "root"})}))
    assert (changes.changed_users, changes.takes_access_from(user)) == ([user], takes_access)


@pytest.mark.parametrize("roles", [None, frozenset[str](), frozenset({CREATED_ROLE, "root"})])
def test_the_name_of_a_server_certificate_keeps_the_role_root_but_never_gets_it(
    roles: frozenset[str] | None, tmp_path: Path
) -> None:
    cluster = load_cluster_text(f"{MINIMAL}clients: {{}}\n")
    name = cluster.hosts[0].name
    write_certificates(tmp_path, name)
    files = ClientCertificate(ca=tmp_path / "ca.crt", cert=tmp_path / f"{name}.crt", key=tmp_path / f"{name}.key")
    current = AuthSetup(users={} if roles is None else {name: roles})
    changes = diff_users(replace(cluster, client_certificate=files), {}, current, lambda *_: "none")
    assert changes.target.users.get(name) == roles


def test_a_removed_user_is_recognized_when_it_is_created_again() -> None:
    setup = diff("", diff("a: {admin: true}", AuthSetup()).target).target
    by_hand = replace(setup, users={**setup.users, "a": frozenset({"root"}), "b": frozenset({"root"})})
    changes = diff("", by_hand)
    assert (changes.ended_users, changes.foreign_users, changes.takes_access_from("a")) == (["a"], ["b"], True)
    assert diff("a: {admin: true}", by_hand).ended_users == []


@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_removed_login_returns_only_with_a_confirmation(is_enabled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PASSWORD", "pw")
    cluster = load_cluster_text(f"{MINIMAL}clients: {{}}\nclient_login: {{user: old, password: 'env:PASSWORD'}}")
    first = diff_users(cluster, {}, diff("", AuthSetup()).target, lambda *_: "none")
    assert list_lockouts(cluster, first) == []
    setup = replace(diff("", first.target).target, is_enabled=is_enabled)
    step, *_ = list_lockouts(cluster, diff_users(cluster, {}, setup, lambda *_: "none"))
    assert step.summary == "create the user old: all permissions, although it was REMOVED"


def test_a_password_that_is_not_text_counts_as_unreadable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("APP_PASSWORD", "caf\udce9")
    passwords = diff("a: {admin: true, password: 'env:APP_PASSWORD'}", AuthSetup()).passwords
    assert (passwords.values, list(passwords.errors)) == ({}, ["a"])


def test_authentication_is_enabled_last() -> None:
    changes = diff("a: {prefixes: [/a/]}", AuthSetup())
    assert [*list_auth_requests(changes.current, changes.target, ())][-1].method == "AuthEnable"


@pytest.mark.parametrize(
    ("rest", "message"),
    [
        ("clients: {a: {}}", "may use no keys"),
        ("clients: {a: {prefixes: ['']}}", "a prefix is"),
        ("clients: {a: {prefixes: [/a/*]}}", "a prefix is"),
        ("clients: {a: {prefix: [/a/]}}", "did you mean `prefixes`"),
        ("clients: {a: {admin: true, read_only: true}}", "can't limit an admin"),
        ("clients: {a: {admin: true, password: hunter2}}", "env:NAME"),
        ("clients: {prometheus: {admin: true}}", "uses this name"),
        ("clients: {kube-apiserver: {prefixes: [/registry/]}}", "compacts"),
        ("clients: {}\netcd: {existing: etcd.service}", "another tool"),
    ],
)
def test_a_client_that_would_not_get_what_it_says_is_refused(rest: str, message: str) -> None:
    with pytest.raises(ClusterFileError) as caught:
        load_cluster_text(f"{MINIMAL}{rest}\n")
    assert message in "\n".join(map(str, caught.value.problems))
