"""The clients of a cluster: their users, their certificates, and their logins after a restore."""

import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from deployments.cli.commands import demo
from tasks.base.config.etcd import admin_common_names
from tasks.base.config.hosts import ClientLogin
from tasks.base.config.release import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tasks.errors import AccessDenied, EtcdFlowsError
from tasks.machines.etcd.client import EtcdClient, connect_etcd
from tasks.machines.etcd.rpc import ConditionalWrite
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster, run_loopback_cluster

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

CONFIRM = ("--confirm", "demo")
CLIENTS = """clients:
  app: {prefixes: [/app/, /ÿ], password: env:APP_PASSWORD}
  viewer: {prefixes: [/app/], read_only: true}
  kube-apiserver: {admin: true}
"""


def issue(members: LoopbackCluster, name: str, *options: str) -> None:
    members.run("client-certificate", name, "--dir", "keys", *options)


def connect(members: LoopbackCluster, certificate: str, user: str = "") -> EtcdClient:
    """A client with a certificate; with a user, it logs in with the password in ``APP_PASSWORD``."""
    ca, cert, key = (members.root / "keys" / name for name in ("ca.crt", f"{certificate}.crt", f"{certificate}.key"))
    login = ClientLogin.model_validate({"user": user, "password": "env:APP_PASSWORD"}) if user else None
    return connect_etcd(members.cluster.hosts[0].client_url, ca, cert, key, timeout=2, login=login)


def find_access(members: LoopbackCluster, certificate: str, key: str, user: str = "") -> str:
    """Return ``rw``, ``r``, or nothing."""
    access = ""
    with connect(members, certificate, user) as client:
        try:
            client.get(key.encode())
            access = "r"
            client.write_if([ConditionalWrite(key.encode(), 0, None)])
        except AccessDenied:
            return access
    return "rw"


def edit_file(members: LoopbackCluster, old: str, new: str) -> None:
    members.file.write_text(members.file.read_text().replace(old, new))


def list_problems(report: dict[str, Any], check: str) -> list[dict[str, Any]]:
    return [item for item in report["findings"] if item["check"] == check and item["level"] in ("warning", "error")]


def list_user_problems(members: LoopbackCluster) -> dict[str, str]:
    """The levels of the users' problems, by their texts, in a check that fails."""
    return {item["text"]: item["level"] for item in list_problems(members.run("check-cluster", code=1), "users")}


def test_declared_clients_get_their_access_and_keep_it_in_a_restore(
    etcd_release_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("APP_PASSWORD", "first secret")
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {"APP_PASSWORD": "first secret"}) as members:
        for name, *options in (("app", "--for", "patroni"), ("viewer",), ("forgotten",)):
            issue(members, name, *options)
        members.etcdctl(NAMES[0], "user add by-hand --no-password")
        open_snapshot, pids = members.run("snapshot-backup")["snapshot"], members.pids()
        members.file.write_text(members.file.read_text() + CLIENTS)

        notes = members.run("bootstrap-cluster", "--plan")["plan"]["notes"]
        assert [note.split(" LOSES")[0] for note in notes if "LOSE" in note] == ["app", "the certificate forgotten"]
        assert all(any(text in note for note in notes) for text in ("0.2.0", "by-hand", "--confirm"))
        assert "--confirm demo" in members.run("bootstrap-cluster", code=3)["errors"][0]["remedy"]
        assert find_access(members, "forgotten", "/app/a") == "rw"

        members.run("bootstrap-cluster", *CONFIRM)
        assert members.pids() == pids
        assert not members.run("bootstrap-cluster")["applied"]
        assert [find_access(members, "app", key, "app") for key in ("/app/a", "/ÿa", "/registry/a")] == ["rw", "rw", ""]
        assert [find_access(members, name, "/app/a") for name in ("viewer", "forgotten", "app")] == ["r", "", ""]

        edit_file(members, ", /ÿ]", "]")
        edit_file(members, "viewer: {prefixes: [/app/], read_only: true}", "forgotten: {prefixes: [/app/]}")
        members.environ["APP_PASSWORD"] = "second secret"
        closed_snapshot = members.run("snapshot-backup")["snapshot"]
        assert list_user_problems(members) == {
            "the password of app in etcd differs from its secret": "warning",
            "bootstrap-cluster would create the user forgotten: read and write /app/": "warning",
            "the user viewer is no longer in the cluster file, but has access": "error",
        }
        members.run("bootstrap-cluster", code=3)
        assert "secret" not in str(members.run("bootstrap-cluster", *CONFIRM))
        assert find_access(members, "app", "/app/a", "app") == ""
        monkeypatch.setenv("APP_PASSWORD", "second secret")
        assert [find_access(members, "app", key, "app") for key in ("/app/a", "/ÿa")] == ["rw", ""]
        assert [find_access(members, name, "/app/a") for name in ("viewer", "forgotten")] == ["", "rw"]
        assert "by-hand" in members.etcdctl(NAMES[0], "user list")

        del members.environ["APP_PASSWORD"]  # no backup has the second password
        report = members.run("disaster-restore", "--snapshot", closed_snapshot, *CONFIRM)
        assert any(note.startswith("app keeps the newest password") for note in report["plan"]["notes"])
        assert find_access(members, "app", "/app/a", "app") == "rw"
        assert [find_access(members, name, "/app/a") for name in ("viewer", "forgotten")] == ["", "rw"]

        members.etcdctl(NAMES[0], "user add viewer --no-password")
        members.etcdctl(NAMES[0], "user grant-role viewer root")
        assert list(list_user_problems(members).values()) == ["error"]
        members.etcdctl(NAMES[0], "auth disable")
        ((text, level),) = list_user_problems(members).items()
        assert ("authentication is off" in text, level) == (True, "error")
        assert text in members.run("check-cluster", code=1)["headline"]

        members.environ["APP_PASSWORD"] = "second secret"
        members.run("disaster-restore", "--snapshot", open_snapshot, *CONFIRM)
        assert [find_access(members, "app", key, "app") for key in ("/app/a", "/registry/a")] == ["rw", ""]
        assert not members.run("bootstrap-cluster")["applied"]


@pytest.mark.extended  # tests/unit/restore/test_declared_users.py has the rules
def test_a_removed_login_and_a_removed_client_stay_removed_in_restores_without_the_current_clients(
    etcd_release_dir: Path,
) -> None:
    login, clients = "client_login: {user: old, password: env:PW}\n", "clients: {guest: {admin: true}}\n"
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {"PW": "pw"}, login + clients) as members:
        earlier_text = members.file.read_text()
        restore = ("disaster-restore", "--snapshot", members.run("snapshot-backup")["snapshot"], "--again", *CONFIRM)
        members.file.write_text(earlier_text.replace(login + clients, "clients: {}\n"))
        members.run("bootstrap-cluster", *CONFIRM)
        users = members.etcdctl(NAMES[0], "user list").split()
        assert {"old", "guest"}.isdisjoint(users)

        edit_file(members, "clients: {}\n", "")
        members.run("bootstrap-cluster", *CONFIRM)
        assert "guest was removed, and stays so" in members.run(*restore)["plan"]["notes"]
        assert members.etcdctl(NAMES[0], "user list").split() == users

        members.file.write_text(earlier_text)
        for name in NAMES:
            demo.kill_processes_under(members.root / name)
        assert any("client_login is outdated" in note for note in members.run(*restore)["plan"]["notes"])
        assert members.etcdctl(NAMES[0], "user list").split() == users


@pytest.mark.extended  # the same requests as above, with the oldest etcd
def test_the_users_of_a_host_come_and_go_with_its_member(etcd_release_dir: Path) -> None:
    version = min(NEWEST_ETCD_VERSIONS.values())
    with run_loopback_cluster(etcd_release_dir, version, {"APP_PASSWORD": "pw"}, CLIENTS) as members:
        text, users = members.file.read_text(), members.etcdctl(NAMES[0], "user list").split()
        members.run("remove-member", NAMES[2], *CONFIRM)
        content = yaml.safe_load(text)
        members.file.write_text(yaml.safe_dump(content | {"hosts": content["hosts"][:2]}))
        (error,) = members.run("bootstrap-cluster", code=3)["errors"]
        assert error["message"].endswith(f"would remove the user {NAMES[2]}-kube-apiserver-etcd-client")
        members.run("bootstrap-cluster", *CONFIRM)
        assert NAMES[2] not in members.etcdctl(NAMES[0], "user list")

        members.file.write_text(text)
        members.run("add-member", NAMES[2], *CONFIRM)
        assert members.etcdctl(NAMES[2], "user list").split() == users
        phases = members.run("bootstrap-cluster", "--plan")["plan"]["phases"]
        assert not [phase for phase in phases if "users" in phase["name"]]


@pytest.mark.extended  # test_raft_index.py has the mechanism
@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_a_client_with_a_token_logs_in_again_after_each_restore(
    version: str, etcd_release_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Authentication is enabled by hand. The second restore reads a member's log, which the first has started."""
    monkeypatch.setenv("APP_PASSWORD", "pw")
    with run_loopback_cluster(etcd_release_dir, version, {}) as members:
        issue(members, "app", "--for", "patroni")
        members.etcdctl(NAMES[0], "user add app:pw")
        for user in ("root", *admin_common_names(NAMES[:2])):
            members.etcdctl(NAMES[0], f"user add {user} --no-password")
        for user in ("app", "root", *admin_common_names(NAMES[:2])):
            members.etcdctl(NAMES[0], f"user grant-role {user} root")
        members.run("remove-member", NAMES[2], *CONFIRM)
        members.etcdctl(NAMES[0], "auth enable")
        members.run("add-member", NAMES[2], *CONFIRM)
        members.run("snapshot-backup")

        for source, has_crashed in ((("--snapshot", "latest"), False), ((), True)):
            with connect(members, "app", "app") as earlier_client:
                for _ in range(300):
                    earlier_client.grant_lease(1)
            with connect(members, "app", "app") as client:
                client.write_if([ConditionalWrite(b"kept", 0, b"x")])
                if has_crashed:
                    crash_and_lose_two_members(members)
                    members.run("bootstrap-cluster", code=3)  # starts the last member, and advises the restore
                members.run("disaster-restore", *source, *CONFIRM)
                wait_until("the client is logged in again", partial(can_read, client), 20)
                assert (client.get(b"kept") is not None) == has_crashed


def crash_and_lose_two_members(members: LoopbackCluster) -> None:
    for name in NAMES:
        demo.kill_processes_under(members.root / name)
    for name in NAMES[1:]:
        for member_dir in Path(members.cluster.host(name).paths.data_dir).glob("**/member"):
            shutil.rmtree(member_dir)


def can_read(client: EtcdClient) -> bool:
    try:
        client.get(b"kept")
    except EtcdFlowsError:
        return False
    return True


@pytest.mark.extended  # tests/unit/checks/test_application_certificates.py has the rules
def test_an_expiring_certificate_is_named_on_every_machine_until_it_is_renewed_or_dismissed(
    etcd_release_dir: Path,
) -> None:
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {}) as members:
        issue(members, "api server", "--for", "kubernetes", "--days", "20")
        issue(members, "billing", "--days", "29")
        shutil.rmtree(members.root / "operator/certificates")  # as on a colleague's machine

        first, second = list_problems(members.check_members(), "certificates")
        assert "api server" in first["text"]
        assert "'api server' --for kubernetes --days 20" in first["text"] + first["remedy"]
        assert "billing --dismiss" in second["remedy"]
        (status,) = members.run("status", code=1)["clusters"]  # there is no backup
        assert round(status["certificate_days"]) == 20
        assert any("api server" in line for line in status["attention"])

        issue(members, "api server", "--for", "kubernetes")
        members.run("client-certificate", "billing", "--dismiss")
        assert list_problems(members.check_members(), "certificates") == []
        assert "api server" in members.run("client-certificate", "other", "--dismiss", code=2)["errors"][0]["remedy"]

        for stage in ("trust", "issue"):
            members.run("rotate-ca", "--stage", stage, *CONFIRM)
        retire = ("rotate-ca", "--stage", "retire", "--plan")
        assert any("api server" in note for note in members.run(*retire)["plan"]["notes"])
        issue(members, "api server", "--for", "kubernetes")
        assert not any("api server" in note for note in members.run(*retire)["plan"]["notes"])


def test_prometheus_gets_a_certificate_only_where_it_cannot_use_the_keys(etcd_release_dir: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {}) as members:
        plain = yaml.safe_load(members.file.read_text())
        hosts = [{**host, "metrics_address": f"127.0.9.{number}"} for number, host in enumerate(plain["hosts"], 1)]
        over_tls = yaml.safe_dump(plain | {"hosts": hosts, "monitoring": {"metrics": {"scheme": "https"}}})
        members.file.write_text(over_tls)
        for words in (("bootstrap-cluster",), ("monitoring", "export")):
            assert "can read and write all keys" in members.run(*words, code=3)["errors"][0]["message"]
        assert not (members.root / "export").exists()

        members.file.write_text(yaml.safe_dump(plain | {"clients": {}}))
        members.run("bootstrap-cluster", *CONFIRM)
        members.file.write_text(over_tls)  # without `clients`, a member is asked
        members.run("monitoring", "export")
        (members.root / "export/etcd-demo.tls").rename(members.root / "keys")
        assert find_access(members, "client", "/registry/a") == ""
