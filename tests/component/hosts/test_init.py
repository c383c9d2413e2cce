"""``etcd-flows init``, run by a user whose SSH configuration has the hosts."""

from pathlib import Path

import pytest
from click.testing import Result

from deployments.cli.cluster_file_text import render_cluster_file
from deployments.cli.ssh_config import SshConfigEntry, read_configured_login, read_ssh_config
from tasks.base.config.load import load_cluster
from tasks.errors import InputError
from tests.support.cli.outputs import invoke
from tests.support.ssh.client import SshClient
from tests.support.ssh.sshd import USER, Sshd

pytestmark = pytest.mark.component

HOST_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDtEpErAyEFzCoXrEqNCBQB0rGRL0BLtDQfBqTEw3WUi"


def test_init_writes_a_cluster_file_only_after_the_host_key_is_confirmed_and_the_login_works(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    known_hosts = tmp_path / ".ssh/known_hosts"
    monkeypatch.setenv("HOME", str(tmp_path))
    config = tmp_path / "config"
    config.write_text(f"Host node-1\n  HostName {sshd.address}\n  Port {sshd.port}\n  User ops\n  IdentityFile none\n")
    program = tmp_path / "bin/ssh"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec /usr/bin/ssh -F {config} "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program.parent}:/usr/bin:/bin")

    def init(answers: str) -> Result:
        return invoke(["init", "prod-a", "node-1"], answers)

    refusal = init(f"{tmp_path}/backups\n")  # no answer, as without a terminal
    assert refusal.exit_code == 2
    assert "was not confirmed" in refusal.output
    assert "SHA256:" in refusal.output
    assert not known_hosts.exists()
    assert not (tmp_path / "prod-a.yaml").exists()

    refused_login = init(f"{tmp_path}/backups\ny\n")
    assert refused_login.exit_code == 1
    assert "unknown whether etcd runs there" in refused_login.output
    assert not (tmp_path / "prod-a.yaml").exists()

    config.write_text(config.read_text().replace("User ops", f"User {USER}\n  IdentityFile {sshd.directory}/login"))
    result = init(f"{tmp_path}/backups\ny\n")
    assert "etcd-flows bootstrap-cluster prod-a.yaml --plan" in result.output, result.output
    assert known_hosts.read_text().split()[:3] == [sshd.known_hosts_name, *sshd.public_key().split()]
    cluster = load_cluster("prod-a").cluster
    (host,) = cluster.hosts
    assert (host.name, host.address, host.ssh.user, host.ssh.port) == ("node-1", sshd.address, USER, sshd.port)
    assert host.ssh.host_key == sshd.public_key()
    assert cluster.snapshots.schedule
    assert [store.directory for store in cluster.snapshots.stores] == [tmp_path / "backups"]
    assert "exists already" in init("\n").output


@pytest.mark.parametrize(
    ("logins", "expected"),
    [
        (
            {
                "10.0.0.11": SshConfigEntry("10.0.0.11", "ubuntu"),
                "10.0.0.12": SshConfigEntry("10.0.0.12", "ubuntu"),
            },
            ["{name: etcd-01, address: 10.0.0.11}", "{name: etcd-02, address: 10.0.0.12}", "ssh: {user: ubuntu}"],
        ),
        (
            {
                "a.example.com": SshConfigEntry("10.0.0.11", "ops", "2222", jump=SshConfigEntry("gate", "x", "23")),
                "b": SshConfigEntry("10.0.0.12", "root", key="~/.ssh/b"),
                "c": SshConfigEntry("c", "root", jump=SshConfigEntry("gate", "x")).with_host_keys([HOST_KEY] * 2),
            },
            [
                "{name: a, address: 10.0.0.11, ssh: {user: ops, port: 2222, jump: {address: gate, user: x, port: 23}}}",
                "{name: b, address: 10.0.0.12, ssh: {user: root, key: ~/.ssh/b}}",
                f"jump: {{address: gate, host_key: {HOST_KEY}, user: x}}, host_key: {HOST_KEY}}}}}",
            ],
        ),
    ],
    ids=["the same login", "different logins"],
)
def test_the_rendered_cluster_file_has_the_answers(
    logins: dict[str, SshConfigEntry], expected: list[str], tmp_path: Path
) -> None:
    text = render_cluster_file("prod-a", logins, "s3://backups/etcd/")
    for line in expected:
        assert line in text
    (tmp_path / "prod-a.yaml").write_text(text)
    (store,) = load_cluster(tmp_path / "prod-a.yaml").cluster.snapshots.stores
    assert store.s3
    assert (store.s3.bucket, store.s3.prefix) == ("backups", "etcd/")


def test_a_new_host_behind_a_proxy_command_gets_an_alias(ssh_client: SshClient) -> None:
    ssh_client.configure("Host etcd-11\nHostName 10.1.0.11\nUser ops\nProxyCommand false\nConnectTimeout 40")
    assert read_configured_login("etcd-11", "10.1.0.11") == {"alias": "etcd-11", "user": "ops", "connect_timeout": 40}
    assert read_configured_login("etcd-11", "10.1.0.11:2222")["alias"] == "ssh://etcd-11:2222"
    ssh_client.configure("Host 10.*\nProxyJump gate\nHost gate\nProxyCommand false")
    assert read_configured_login("etcd-11", "10.1.0.11") == {"alias": "10.1.0.11", "connect_timeout": 30}


def test_jump_hosts_that_form_a_loop_are_refused(ssh_client: SshClient) -> None:
    ssh_client.configure("Host a\nProxyJump b\nHost b\nProxyJump a")
    with pytest.raises(InputError, match="form a loop"):
        read_ssh_config("a")
