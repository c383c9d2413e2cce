"""Hosts with ``ssh.alias``, which OpenSSH's own program reaches. ``test_shell.py`` runs its scripts that way, too."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tasks.errors import AccessDenied, CommandTimeout, HostUnreachable, InputError, TransientHostError
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import Shell, close_all_connections
from tasks.machines.ssh.tunnel import open_socket_via_host
from tests.lab.system import wait_until
from tests.support.ports import free_port
from tests.support.ssh.client import SshClient, read_public_key
from tests.support.ssh.sshd import USER, Sshd

pytestmark = pytest.mark.component

HOLD_CONNECTION = """
import sys
from tasks.base.config.cluster import SshSettings
from tasks.machines.ssh.openssh import OpenSshConnection
connection = OpenSshConnection("node", SshSettings(address="node.invalid", alias="node", user=sys.argv[1]))
connection.open()
print("open", flush=True)
sys.stdin.read()
"""


def test_all_commands_share_one_login_even_with_one_session(
    make_sshd: Callable[..., Sshd], ssh_client: SshClient
) -> None:
    sshd = make_sshd(options=("MaxSessions 1",))
    shell = Shell(ssh_client.add_host(sshd))
    assert [shell.run(f"echo {number}").text for number in range(20)] == [str(number) for number in range(20)]
    assert shell.run("exit 255", check=False).code == 255
    assert (sshd.directory / "log").read_text().count("Accepted publickey") == 1
    close_all_connections()
    wait_until("the connection has ended", lambda: not sshd.sessions(), 30)


def test_the_host_gets_neither_the_agent_nor_a_terminal(sshd: Sshd, ssh_client: SshClient) -> None:
    agent = ssh_client.start_agent(ssh_client.create_key("other"))
    host = ssh_client.add_host(sshd, f"IdentityAgent {agent}\nForwardAgent yes\nRequestTTY force\nRemoteCommand top")
    assert Shell(host).run('echo "${SSH_AUTH_SOCK-no agent}, ${SSH_TTY-no terminal}"').text == "no agent, no terminal"


def test_host_keys_are_verified_whatever_the_configuration_says(sshd: Sshd, ssh_client: SshClient) -> None:
    options = (
        "StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nNoHostAuthenticationForLocalhost yes\nLogLevel QUIET"
    )
    with pytest.raises(AccessDenied, match="Host key verification failed"):
        Shell(ssh_client.add_host(sshd, options)).run("true")
    assert Shell(ssh_client.add_host(sshd, options, host_key=sshd.public_key("rsa"))).run("true").ok
    other_key = read_public_key(ssh_client.create_key("other"))
    with pytest.raises(AccessDenied, match=r"not the one in ssh\.host_key: received SHA256:"):
        Shell(ssh_client.add_host(sshd, host_key=other_key)).run("true")


@pytest.mark.parametrize(
    ("options", "error_type", "words"),
    [
        ("PubkeyAuthentication no", AccessDenied, "Permission denied"),
        ("ProxyCommand sh -c 'echo your session has expired >&2'", HostUnreachable, "your session has expired"),
        ("NoSuchOption yes", InputError, "nosuchoption"),
    ],
)
def test_a_failed_login_has_the_reason_that_ssh_gives(
    sshd: Sshd, ssh_client: SshClient, options: str, error_type: type[Exception], words: str
) -> None:
    with pytest.raises(error_type, match=words):
        Shell(ssh_client.add_host(sshd, options)).run("true")


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP], ids=["cut", "hanging"])
def test_a_connection_that_fails_during_a_command_is_a_transient_error(
    sshd: Sshd, ssh_client: SshClient, monkeypatch: pytest.MonkeyPatch, signal_number: int
) -> None:
    monkeypatch.setattr("tasks.machines.ssh.shell.TIMEOUT_GRACE_SECONDS", 1.0)
    shell = Shell(ssh_client.add_host(sshd))
    shell.run("true")
    with pytest.raises(TransientHostError) as excinfo:
        shell.run(f"{sshd.kill_sessions_command(signal_number)}; sleep 1", timeout=3)
    assert is_transient_host_error(excinfo.value)
    assert "may have run" in str(excinfo.value.state)
    assert shell.run("echo back").text == "back"


def test_a_command_that_hangs_is_not_repeated(
    make_sshd: Callable[..., Sshd], ssh_client: SshClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tasks.machines.ssh.shell.TIMEOUT_GRACE_SECONDS", -7.0)
    with pytest.raises(CommandTimeout, match="did not end within 1 s"):
        Shell(ssh_client.add_host(make_sshd(options=("MaxSessions 1",)))).run("sleep 8", timeout=8)


def test_a_killed_run_leaves_no_connection_and_no_files(sshd: Sshd, ssh_client: SshClient) -> None:
    ssh_client.add_host(sshd, ssh_client.proxy_command(sshd))
    scratch = ssh_client.home / "tmp"
    scratch.mkdir()
    command, environ = [sys.executable, "-c", HOLD_CONNECTION, USER], os.environ | {"TMPDIR": str(scratch)}
    with subprocess.Popen(command, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        assert run.stdout
        assert run.stdout.readline() == b"open\n"
        assert sshd.sessions()
        assert [path.stat().st_mode & 0o077 for path in scratch.iterdir()] == [0]
        run.kill()
    wait_until("nothing is left", lambda: not sshd.sessions() and not list(scratch.iterdir()), 30)


def test_ports_are_forwarded_or_the_refusal_is_named(
    sshd: Sshd, make_sshd: Callable[..., Sshd], ssh_client: SshClient
) -> None:
    host = ssh_client.add_host(sshd)
    with open_socket_via_host(host, sshd.address, sshd.port, 30) as stream:
        stream.shutdown(socket.SHUT_WR)
        assert stream.makefile("rb").read().startswith(b"SSH-2.0-")
    destination = ("127.0.0.1", free_port())
    with socket.create_server(destination) as server, ThreadPoolExecutor() as threads:
        threads.submit(lambda: server.accept()[0].close())  # the tunnel's test of the port
        with open_socket_via_host(host, *destination, 30):
            server.accept()[0].close()
    with pytest.raises(HostUnreachable, match="Connection refused"), open_socket_via_host(host, *destination, 30):
        pass
    strict_host = ssh_client.add_host(make_sshd("strict", options=("AllowTcpForwarding no",)))
    with pytest.raises(AccessDenied, match="AllowTcpForwarding"), open_socket_via_host(strict_host, "127.0.0.1", 1, 30):
        pass
