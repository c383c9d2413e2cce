"""Wherever ``ssh HOST true`` works, the installed program's ``init`` and a backup over SSH do, and nowhere else."""

import json
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import pytest
import yaml

from tasks.base.config.release import RELEASES_VARIABLE
from tests.support.ci.wheel import install_from_readme
from tests.support.ports import free_ports
from tests.support.ssh.client import SshClient, describe_server, read_public_key, sign_key
from tests.support.ssh.sshd import USER, Sshd

pytestmark = pytest.mark.component


def run_installed(directory: Path, environ: dict[str, str], *words: str) -> subprocess.CompletedProcess[str]:
    command = [str(install_from_readme() / "etcd-flows"), *words]
    return subprocess.run(command, cwd=directory, env=environ, input="", capture_output=True, text=True, timeout=300)


@dataclass(frozen=True)
class RunningMember:
    """A member on loopback. Only its host has a certificate for it, so that a backup needs SSH."""

    host_entry: dict[str, Any]
    environ: dict[str, str]


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory, etcd_release_dir: Path) -> Iterator[RunningMember]:
    home = tmp_path_factory.mktemp("member")
    ports = dict(zip(("client_port", "peer_port", "metrics_port"), free_ports(3), strict=True))
    entry = {"name": "node", "address": "127.0.0.1", "service": "supervisor", "prefix": str(home / "node"), **ports}
    file = {"name": "prod-a", "hosts": [entry | {"connection": "local"}], "ssh": {"sudo": "none"}}
    (home / "prod-a.yaml").write_text(yaml.safe_dump(file))
    releases = {RELEASES_VARIABLE: str(etcd_release_dir)}
    environ = {"HOME": str(home), "PATH": "/usr/bin:/bin", **releases}
    try:
        result = run_installed(home, environ, "bootstrap-cluster", "prod-a")
        assert result.returncode == 0, result.stdout + result.stderr
        yield RunningMember(entry, releases)
    finally:
        run_installed(home, environ, "destroy-cluster", "prod-a", "--confirm", "prod-a", "--delete-data")


@dataclass
class Site:
    """A user, and the servers that a row of the table starts."""

    client: SshClient
    make_sshd: Callable[..., Sshd]

    def start_server(self, name: str = "node", *options: str, is_known: bool = True, kind: str = "ed25519") -> Sshd:
        """Start a server that accepts the key ``login`` in its directory."""
        sshd = self.make_sshd(name, options=options, key_types=(kind,))
        if is_known:
            self.client.trust(sshd.known_hosts_name, sshd.public_key(kind))
        return sshd

    def authorize(self, sshd: Sshd, line: str) -> None:
        """Replace the server's authorized keys."""
        (sshd.directory / "authorized").write_text(f"{line}\n")


def describe_login(sshd: Sshd) -> str:
    return f"{describe_server(sshd)}\nIdentityFile {sshd.directory}/login"


Outcome = Literal["settings", "alias", "refused"]
#: By name: a function that sets up a site and returns the options of ``Host node``; and what the file gets.
CONFIGURATIONS: dict[str, tuple[Callable[[Site], str], Outcome]] = {}


def configuration(outcome: Outcome) -> Callable[[Callable[[Site], str]], None]:
    return lambda set_up: CONFIGURATIONS.update({set_up.__name__: (set_up, outcome)})


@configuration("settings")
def key_with_passphrase_in_agent(site: Site) -> str:
    sshd, key = site.start_server(), site.client.create_key("locked", "open sesame")
    site.authorize(sshd, read_public_key(key))
    site.client.environ["SSH_AUTH_SOCK"] = str(site.client.start_agent(key, passphrase="open sesame"))
    return f"{describe_server(sshd)}\nIdentityFile {key}"


@configuration("settings")
def fork_after_authentication(site: Site) -> str:
    sshd, key = site.start_server(), site.client.create_key("plain")
    site.authorize(sshd, read_public_key(key))
    return f"{describe_server(sshd)}\nIdentityFile {key}\nForkAfterAuthentication yes"


@configuration("settings")
def first_of_two_keys_with_odd_name(site: Site) -> str:
    sshd, key = site.start_server(), site.client.create_key("work, #1: key")
    site.authorize(sshd, read_public_key(key))
    return f'{describe_server(sshd)}\nIdentityFile "{key}"\nHost *\nIdentityFile {site.client.create_key("other")}'


@configuration("alias")
def second_of_two_keys(site: Site) -> str:
    return f"IdentityFile {site.client.create_key('other')}\n{describe_login(site.start_server())}"


@configuration("alias")
def user_certificate(site: Site) -> str:
    sshd, key, authority = site.start_server(), site.client.create_key("key"), site.client.create_key("ca")
    site.authorize(sshd, f"cert-authority {read_public_key(authority)}")
    certificate = sign_key(authority, key, USER).rename(site.client.home / "issued")
    return f"{describe_server(sshd)}\nIdentityFile {key}\nCertificateFile {certificate}"


@configuration("alias")
def host_certificate(site: Site) -> str:
    sshd, authority = site.start_server(is_known=False), site.client.create_key("ca")
    sshd.stop()
    sshd.options = (f"HostCertificate {sign_key(authority, sshd.directory / 'host_ed25519', sshd.address, '-h')}",)
    site.client.trust("@cert-authority *", read_public_key(authority))
    return describe_login(sshd.start())


@configuration("alias")
def proxy_command(site: Site) -> str:
    sshd = site.start_server(is_known=False)
    site.client.trust("localhost", sshd.public_key())
    return f"HostName localhost\n{site.client.proxy_command(sshd)}\nIdentityFile {sshd.directory}/login"


@configuration("settings")
def two_jump_hosts(site: Site) -> str:
    node, inner, outer = (site.start_server(name) for name in ("node", "inner", "outer"))
    return (
        f"{describe_login(node)}\nProxyJump outer,ssh://{USER}@inner:{inner.port}\n"
        f"Host inner\n{describe_login(inner)}\nHost outer\n{describe_login(outer)}"
    )


@configuration("alias")
def jump_host_behind_proxy_command(site: Site) -> str:
    node, gate = site.start_server(), site.start_server("gate")
    return (
        f"{describe_login(node)}\nProxyJump gate\nHost gate\n{describe_login(gate)}\n{site.client.proxy_command(gate)}"
    )


@configuration("settings")
def new_host_without_ed25519_behind_jump_host(site: Site) -> str:
    node, gate = site.start_server(is_known=False, kind="ecdsa"), site.start_server("gate", kind="rsa")
    return (
        f"{describe_login(node)}\nStrictHostKeyChecking accept-new\nProxyJump gate\nHost gate\n{describe_login(gate)}"
    )


@configuration("alias")
def identity_agent(site: Site) -> str:
    sshd = site.start_server()
    return f"{describe_server(sshd)}\nIdentityAgent {site.client.start_agent(sshd.directory / 'login')}"


@configuration("settings")
def host_key_alias_hashed_in_second_file_by_include_and_match(site: Site) -> str:
    sshd, file, included = site.start_server(is_known=False), site.client.home / "my hosts", site.client.home / "more"
    site.client.trust("compute.42", sshd.public_key(), file)
    subprocess.run(["ssh-keygen", "-Hf", str(file)], capture_output=True, check=True)
    options = f'HostKeyAlias compute.42\nUserKnownHostsFile {site.client.known_hosts} "{file}"'
    included.write_text(f"Match originalhost node exec true\n{describe_login(sshd)}\n{options}\n")
    return f"Include {included}"


@configuration("alias")
def host_keys_are_never_stored(site: Site) -> str:
    sshd = site.start_server(is_known=False)
    options = "StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel FATAL"
    return f"{describe_login(sshd)}\n{options}\n{site.client.proxy_command(sshd)}"


@configuration("alias")
def algorithms_that_paramiko_lacks(site: Site) -> str:
    return describe_login(site.start_server("node", "Ciphers chacha20-poly1305@openssh.com"))


@configuration("alias")
def only_an_open_master_connection(site: Site) -> str:
    sshd = site.start_server()
    site.client.start_master("-p", str(sshd.port), "-i", str(sshd.directory / "login"), sshd.address)
    return f"{describe_server(sshd)}\nControlPath {site.client.directory}/master"


@configuration("refused")
def key_with_passphrase_without_agent(site: Site) -> str:
    sshd, key = site.start_server(), site.client.create_key("locked", "open sesame")
    site.authorize(sshd, read_public_key(key))
    return f"{describe_server(sshd)}\nIdentityFile {key}"


@configuration("refused")
def changed_host_key(site: Site) -> str:
    sshd = site.start_server(is_known=False)
    site.client.trust(sshd.known_hosts_name, read_public_key(site.client.create_key("previous")))
    return describe_login(sshd)


@configuration("refused")
def revoked_host_key(site: Site) -> str:
    sshd = site.start_server()
    site.client.trust("@revoked *", sshd.public_key())
    return describe_login(sshd)


@configuration("refused")
def unknown_host_key(site: Site) -> str:
    return describe_login(site.start_server(is_known=False))


@pytest.mark.skipif(USER != "root", reason="NOT RUN: init needs root or sudo on the host, which is this machine")
@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_init_and_a_backup_work_exactly_where_ssh_does(
    name: str, ssh_client: SshClient, make_sshd: Callable[..., Sshd], member: RunningMember
) -> None:
    set_up, outcome = CONFIGURATIONS[name]
    ssh_client.configure(f"Host node\n{set_up(Site(ssh_client, make_sshd))}")
    home, environ = ssh_client.home, ssh_client.environ | member.environ
    (home / "backups").mkdir()
    init = run_installed(home, environ, "init", "prod-a", "node", "--backups", "backups")
    assert ssh_client.can_log_in("node") == (outcome != "refused")  # after init, since ssh may store the host's key
    output, path = init.stdout + init.stderr, home / "prod-a.yaml"
    if outcome == "refused":
        assert init.returncode in (1, 2), output
        assert any(cause in output for cause in ("ssh-add", "Host key verification failed", "was not confirmed"))
        assert not path.exists()
        return
    assert init.returncode == 0, output
    file = yaml.safe_load(path.read_text())
    (host,) = file["hosts"]
    assert ("alias" in host["ssh"]) == ("needs your SSH configuration" in output) == (outcome == "alias")
    if outcome == "settings":
        ssh_client.configure("ProxyCommand false")  # the file is enough
        ssh_client.known_hosts.unlink(missing_ok=True)
    host |= member.host_entry
    path.write_text(yaml.safe_dump(file))
    backup = run_installed(home, environ, "snapshot-backup", "prod-a", "--json")
    assert backup.returncode == 0, backup.stdout + backup.stderr
    assert json.loads(backup.stdout)["plan"]["method"] == "host"
    assert list((home / "backups").rglob("*.age"))
