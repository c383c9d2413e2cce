"""Logging in to a real sshd: keys, host keys, jump hosts, addresses."""

import getpass
import os
import socket
import stat
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.base.config.cluster import Host
from tasks.base.config.secrets import SecretRef
from tasks.base.local import service_account
from tasks.errors import AccessDenied, EtcdFlowsError, HostUnreachable, InputError
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import open_shell
from tests.support.ports import free_port
from tests.support.ssh.client import SshClient
from tests.support.ssh.sshd import Sshd, generate_key

pytestmark = pytest.mark.component


def run_echo(host: Host) -> str:
    with open_shell(host) as shell:
        return shell.run("echo hello").text


def assert_refused(host: Host, kind: type[EtcdFlowsError], *words: str) -> EtcdFlowsError:
    with pytest.raises(kind) as excinfo:
        run_echo(host)
    text = str(excinfo.value)
    for word in words:
        assert word in text
    assert text.startswith("etcd-01")
    assert excinfo.value.remedy
    assert not is_transient_host_error(excinfo.value) or issubclass(kind, HostUnreachable)
    return excinfo.value


def test_login_with_a_key_succeeds(sshd: Sshd) -> None:
    assert run_echo(sshd.host()) == "hello"


def test_the_service_is_told_how_to_get_access_to_a_new_host(
    sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_account, "ACCOUNT_NAME", getpass.getuser())
    assert_refused(sshd.host(key=generate_key(tmp_path / "other")), AccessDenied, "`etcd-flows service install ")


def test_a_refused_login_names_the_methods_that_were_tried(sshd: Sshd, tmp_path: Path) -> None:
    other = generate_key(tmp_path / "other")
    assert_refused(
        sshd.host(key=other), AccessDenied, "login as", str(other), "authorized_keys", f"127.0.0.1:{sshd.port}"
    )


def test_login_without_any_method_is_refused(sshd: Sshd) -> None:
    assert_refused(sshd.host(key=None), AccessDenied, "no key, agent or password")


@pytest.mark.parametrize("kind", ["ed25519", "rsa", "ecdsa"])
def test_an_encrypted_key_works_only_with_its_passphrase(
    sshd: Sshd, tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = generate_key(tmp_path / "locked", kind, "open sesame")
    (sshd.directory / "authorized").write_text(Path(f"{key}.pub").read_text())
    monkeypatch.setenv("KEY_PASSPHRASE", "open sesame")
    assert run_echo(sshd.host(key=key, key_passphrase=SecretRef("env", "KEY_PASSPHRASE"))) == "hello"
    assert_refused(sshd.host(key=key), InputError, "protected by a passphrase", "key_passphrase")
    monkeypatch.setenv("KEY_PASSPHRASE", "wrong-secret")
    # Different SSH settings than before; otherwise the pool would reuse the open connection.
    wrong_host = sshd.host(key=key, key_passphrase=SecretRef("env", "KEY_PASSPHRASE"), connect_timeout=4.0)
    error = assert_refused(wrong_host, InputError, "does not open")
    assert "wrong-secret" not in str(error)


def test_an_encrypted_key_is_left_to_the_agent_if_that_has_it(
    sshd: Sshd, ssh_client: SshClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, other_key = (ssh_client.create_key(name, "open sesame") for name in ("locked", "other"))
    (sshd.directory / "authorized").write_text(Path(f"{key}.pub").read_text())
    monkeypatch.setenv("SSH_AUTH_SOCK", str(ssh_client.start_agent(key, passphrase="open sesame")))
    assert run_echo(sshd.host(key=key, agent=True)) == "hello"
    assert_refused(sshd.host(key=other_key, agent=True), InputError, f"ssh-add {other_key}")


def test_unusable_key_files_are_reported(sshd: Sshd, tmp_path: Path) -> None:
    assert_refused(sshd.host(key=tmp_path / "none"), InputError, "does not exist")
    (tmp_path / "junk").write_text("not a key")
    (tmp_path / "junk").chmod(0o600)
    assert_refused(sshd.host(key=tmp_path / "junk"), InputError, "not a usable private key")
    (tmp_path / "directory").mkdir(mode=0o700)
    assert_refused(sshd.host(key=tmp_path / "directory"), InputError, "cannot be read")
    generate_key(tmp_path / "open").chmod(0o640)
    assert_refused(sshd.host(key=tmp_path / "open"), InputError, "other users can access", "chmod 600")


def test_unknown_host_key_is_refused_with_its_fingerprint(make_sshd: Callable[..., Sshd]) -> None:
    sshd = make_sshd()
    error = assert_refused(
        sshd.host(), AccessDenied, "SHA256:", "known_hosts", "host_key", "accept-new", sshd.public_key()
    )
    assert error.state == "nothing was sent to the host"
    assert not (sshd.directory / "known_hosts").exists()


def test_changed_host_key_is_refused(make_sshd: Callable[..., Sshd], tmp_path: Path) -> None:
    sshd = make_sshd()
    other = generate_key(tmp_path / "impostor")
    known_hosts = sshd.directory / "known_hosts"
    known_hosts.write_text(f"{sshd.known_hosts_name} {Path(f'{other}.pub').read_text()}")
    for policy in ("known_hosts", "accept-new"):
        error = assert_refused(sshd.host(host_keys=policy), AccessDenied, "received", "expected", "ssh-keygen -R")
        assert str(error).count("SHA256:") == 2
    assert len(known_hosts.read_text().splitlines()) == 1


def test_only_the_pinned_host_key_is_accepted(make_sshd: Callable[..., Sshd], tmp_path: Path) -> None:
    sshd = make_sshd()
    assert run_echo(sshd.host(host_key=sshd.public_key())) == "hello"
    assert run_echo(sshd.host(host_key=sshd.public_key("rsa") + " a comment")) == "hello"
    other = generate_key(tmp_path / "impostor")
    assert_refused(sshd.host(host_key=Path(f"{other}.pub").read_text()), AccessDenied, "ssh.host_key", "expected")


def test_a_weak_host_key_is_refused_even_if_it_is_pinned(make_sshd: Callable[..., Sshd]) -> None:
    sshd = make_sshd("weak", key_types=("rsa",))
    sshd.stop()
    command = ["ssh-keygen", "-q", "-t", "rsa", "-b", "1024", "-N", "", "-f", str(sshd.directory / "host_rsa")]
    subprocess.run(command, input=b"y\n", stdout=subprocess.DEVNULL, check=True)
    sshd.start()
    assert_refused(sshd.host(host_key=sshd.public_key("rsa")), AccessDenied, "has only 1024 bits")


@pytest.mark.parametrize("kinds", [("ed25519",), ("rsa",), ("ecdsa",), ("rsa", "ecdsa"), ("ecdsa", "ed25519")])
def test_the_host_is_asked_for_a_key_that_is_known(make_sshd: Callable[..., Sshd], kinds: tuple[str, ...]) -> None:
    sshd = make_sshd(key_types=("ed25519", "rsa", "ecdsa"))
    sshd.write_known_hosts(*kinds)
    assert run_echo(sshd.host()) == "hello"


def test_a_known_type_that_the_host_lacks_does_not_hide_the_one_it_has(make_sshd: Callable[..., Sshd]) -> None:
    sshd = make_sshd(key_types=("ed25519", "ecdsa"))
    extra = generate_key(sshd.directory / "gone", "rsa")
    known_hosts = sshd.write_known_hosts("ecdsa")
    known_hosts.write_text(f"{sshd.known_hosts_name} {Path(f'{extra}.pub').read_text()}{known_hosts.read_text()}")
    assert run_echo(sshd.host()) == "hello"


def test_a_new_host_key_is_stored_once(make_sshd: Callable[..., Sshd]) -> None:
    sshd = make_sshd()
    known_hosts = sshd.directory / "new" / "known_hosts"
    hosts = [sshd.host(host_keys="accept-new", known_hosts=known_hosts, connect_timeout=5.0 + n) for n in range(4)]
    threads = [threading.Thread(target=run_echo, args=(host,)) for host in hosts]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert known_hosts.read_text() == f"{sshd.known_hosts_name} {sshd.public_key()}\n"
    assert stat.S_IMODE(known_hosts.stat().st_mode) == 0o600
    assert run_echo(sshd.host(known_hosts=known_hosts)) == "hello"


def test_login_over_ipv6_succeeds(make_sshd: Callable[..., Sshd]) -> None:
    try:
        port = free_port("::1")
    except OSError:
        pytest.skip("no IPv6 loopback")
    sshd = make_sshd(address="::1", port=port)
    sshd.write_known_hosts()
    assert run_echo(sshd.host()) == "hello"
    assert_refused(sshd.host(known_hosts=Path("/nonexistent")), AccessDenied, f"[::1]:{port}")


def test_login_through_one_or_two_jump_hosts_succeeds(make_sshd: Callable[..., Sshd]) -> None:
    inner, outer, first = make_sshd("inner"), make_sshd("outer"), make_sshd("first")
    inner.write_known_hosts()
    jump = outer.jump()
    assert run_echo(inner.host(jump=jump)) == "hello"
    assert run_echo(inner.host(jump=jump.replace(jump=first.jump()))) == "hello"
    assert "Accepted publickey" in (first.directory / "log").read_text()


def test_jump_host_is_verified_too(make_sshd: Callable[..., Sshd]) -> None:
    inner, outer = make_sshd("inner"), make_sshd("outer")
    inner.write_known_hosts()
    error = assert_refused(
        inner.host(jump=outer.jump(host_key=inner.public_key())), AccessDenied, "not the expected one"
    )
    assert "jump host" in str(error)
    assert_refused(inner.host(jump=outer.jump(host_key=None)), AccessDenied, "the host key of the jump host")


def test_a_jump_host_that_does_not_forward_is_reported(make_sshd: Callable[..., Sshd]) -> None:
    inner, outer = make_sshd("inner"), make_sshd("outer", options=("AllowTcpForwarding no",))
    inner.write_known_hosts()
    assert_refused(inner.host(jump=outer.jump()), AccessDenied, "AllowTcpForwarding")


def test_an_unreachable_host_behind_a_jump_host_is_reported(make_sshd: Callable[..., Sshd]) -> None:
    inner, outer = make_sshd("inner"), make_sshd("outer")
    inner.write_known_hosts()
    inner.stop()
    assert_refused(inner.host(jump=outer.jump()), HostUnreachable, "jump host")


def test_a_closed_port_is_reported(sshd: Sshd) -> None:
    sshd.stop()
    assert_refused(sshd.host(), HostUnreachable, "connection refused", str(sshd.port))


def test_a_name_that_does_not_resolve_is_reported(sshd: Sshd) -> None:
    assert_refused(sshd.host(address="no-such-host.invalid"), HostUnreachable, "no-such-host.invalid", "resolved")


def test_a_server_that_is_not_sshd_is_reported(sshd: Sshd) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        assert_refused(
            sshd.host(port=silent_server.getsockname()[1], connect_timeout=1.0),
            HostUnreachable,
            "the port is open, but sent no SSH banner",
        )


def test_a_host_without_a_common_algorithm_is_reported(make_sshd: Callable[..., Sshd]) -> None:
    sshd = make_sshd(options=("Ciphers chacha20-poly1305@openssh.com",))
    sshd.write_known_hosts()
    assert_refused(sshd.host(), AccessDenied, "no common algorithm", "sshd_config")


def test_the_users_ssh_configuration_is_not_read(sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/config").write_text("Host *\n  Port 1\n  Hostname 192.0.2.1\n  ProxyCommand false\n")
    (tmp_path / ".fabric.yaml").write_text("port: 1\nrun: {dry: true}\n")
    (tmp_path / ".invoke.yaml").write_text("run: {dry: true}\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert os.environ["HOME"] == str(tmp_path)
    assert run_echo(sshd.host()) == "hello"
