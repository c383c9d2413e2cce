"""Where the cluster file and the user's SSH configuration disagree about a host with ``ssh.alias``."""

import pytest

from deployments.cli.commands import doctor
from tasks.errors import AccessDenied, HostUnreachable
from tasks.machines.ssh.shell import Shell
from tests.support.config.cluster_files import load_cluster_text
from tests.support.ssh.client import SshClient, read_public_key
from tests.support.ssh.sshd import USER, Sshd

pytestmark = pytest.mark.component


def describe_slow_proxy(sshd: Sshd, client: SshClient) -> str:
    relay = client.proxy_command(sshd).removeprefix("ProxyCommand ")
    return f"ProxyCommand sh -c 'sleep 2; exec {relay}'"


def test_no_command_in_the_configuration_adds_to_a_pinned_key(sshd: Sshd, ssh_client: SshClient) -> None:
    options = f"KnownHostsCommand /bin/cat {sshd.write_known_hosts()}"
    other_key = read_public_key(ssh_client.create_key("other"))
    with pytest.raises(AccessDenied, match=r"not the one in ssh\.host_key"):
        Shell(ssh_client.add_host(sshd, options, host_key=other_key)).run("true")


def test_the_error_for_a_slow_proxy_names_the_timeout(sshd: Sshd, ssh_client: SshClient) -> None:
    options = describe_slow_proxy(sshd, ssh_client)
    with pytest.raises(HostUnreachable, match=r"more than 1 s, raise ssh\.connect_timeout"):
        Shell(ssh_client.add_host(sshd, options, connect_timeout=1)).run("true")
    assert Shell(ssh_client.add_host(sshd, options, connect_timeout=30)).run("true").ok


def test_doctor_waits_as_long_as_the_cluster_file_allows(
    sshd: Sshd, ssh_client: SshClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "DOCTOR_TIMEOUT_SECONDS", 1.0)
    ssh_client.add_host(sshd, describe_slow_proxy(sshd, ssh_client))
    login = f"{{alias: node, user: {USER}, sudo: none, connect_timeout: 600}}"
    cluster = load_cluster_text(f"name: a\nhosts: [{{name: node, address: 127.0.0.1, ssh: {login}}}]\n")
    checks = [check for check in doctor._list_cluster_checks("a", cluster) if check.name == "logins"]
    assert [finding.level for finding in doctor.run_doctor_checks(checks)] == ["ok"]
