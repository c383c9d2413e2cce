"""Every kind of secret is set by every kind of reference, and none of them leaks.

Searched: all output, debug logs, Prefect's database (with artifacts and parameters) and files, processes on hosts and
worker, journals, and every file that was written, with its mode.
"""

import base64
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.lab.hosts import LabHost
from tests.support.cli.checks import has_no_error
from tests.support.cli.cluster_cli import CliResult, ClusterCli, assert_healthy
from tests.support.leaks.canaries import (
    SAMPLES,
    Canaries,
    Leak,
    WorkerSampler,
    find_leaks_on_disk,
    find_leaks_on_host,
    sample_host_processes,
)
from tests.support.prefect.server import PrefectServer

PKI = "etc/etcd/pki"
#: Secrets can reach Prefect's database through a block, a log line, an artifact or a parameter.
SAVE_BLOCK = "import sys; from prefect.blocks.system import Secret; Secret(value=sys.stdin.read()).save(sys.argv[1])"
LEAKY_FLOW = """
import sys
from prefect import flow
from prefect.artifacts import create_markdown_artifact
@flow
def leaky(word: str):
    create_markdown_artifact(word, key="leak")
leaky(sys.stdin.read())
"""


class CanaryOperator:
    """An operator whose secrets are in the environment, in files and in blocks."""

    def __init__(self, product: ClusterCli, canaries: Canaries) -> None:
        self.product = product
        self.canaries = canaries
        self.values: dict[str, str] = {}
        self.environ = {"PREFECT_LOGGING_LEVEL": "DEBUG", "TMPDIR": str(product.directory / "tmp")}
        for name in ("secrets", "tmp"):
            (product.directory / name).mkdir(mode=0o700)

    def env(self, name: str) -> str:
        """A secret in the environment; returns the reference."""
        variable = name.upper().replace("-", "_")
        reference = f"env:{variable}"
        self.environ[variable] = self.values[reference] = self.canaries.new(name)
        return reference

    def file(self, name: str) -> str:
        """A secret in a file."""
        reference = f"file:secrets/{name}"
        path = self.product.directory / "secrets" / name
        path.touch(0o600)
        path.write_text(self.canaries.new(name))
        self.values[reference] = path.read_text()
        return reference

    def block(self, name: str) -> str:
        """A secret in a Prefect block."""
        reference = f"block:{name}"
        self.values[reference] = self.canaries.new(name)
        self.python(SAVE_BLOCK, self.values[reference], name)
        return reference

    def ssh_key(self, name: str, passphrase: str) -> tuple[Path, str]:
        """An SSH key under the passphrase behind a reference; its file and its public half."""
        path, word = self.product.directory / "secrets" / name, self.values[passphrase]
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", word, "-f", path], check=True)
        self.canaries.add_key(name, path.read_bytes(), word)
        return path, path.with_suffix(".pub").read_text()

    def python(self, code: str, word: str, *words: str) -> None:
        """Run Python against the operator's Prefect, with a secret on its standard input."""
        argv, env = [sys.executable, "-c", code, *words], self.product.environment()
        subprocess.run(argv, input=word, env=env, check=True, text=True, timeout=60, capture_output=True)

    def run(self, *words: str, as_json: bool = True, **environ: str) -> CliResult:
        """Run a command with debug logging."""
        options: dict[str, Any] = {**self.environ, **environ}
        return self.product.run(*words, "--verbose", as_json=as_json, **options)


def describe_cluster(operator: CanaryOperator, hosts: list[LabHost]) -> None:
    """Describe two members: one with a password login; one with a key, a bastion and a sudo password."""
    first, second, bastion = hosts
    login, passphrase = operator.env("login-password"), operator.env("key-passphrase")
    jump, sudo = operator.file("jump-password"), operator.block("sudo-password")
    for host, user, password in ((first, "typist", login), (bastion, "passer", jump)):
        host.add_user(user, password=operator.values[password], key=False)
        host.set_sshd_option("PasswordAuthentication yes")
    second.allow_ssh_only_from(bastion)
    second.add_user("careful", sudo="password", password=operator.values[sudo])
    key, public = operator.ssh_key("ssh-key", passphrase)
    second.write("/home/careful/.ssh/authorized_keys", public)
    content = operator.product.write_cluster_file(hosts[:2], name="prod-canary")
    jump_settings = bastion.jump_spec("passer", key=None, password=jump)
    login_by_key = {"key": str(key), "key_passphrase": passphrase, "sudo_password": sudo, "jump": jump_settings}
    content["hosts"] = [
        first.ssh_spec("typist", key=None, agent=False, password=login),
        second.ssh_spec("careful", agent=False, **login_by_key),
    ]
    content["pki"]["passphrase"] = operator.file("ca-passphrase")
    operator.product.write(content)


def register_host_keys(canaries: Canaries, host: LabHost) -> set[Leak]:
    """Add the host's private keys to the canaries: they may appear only in their own files."""
    places = set()
    for path in sorted((host.root / PKI).glob("*.key")):
        name = f"{path.stem} of {host.name}"
        canaries.add_key(name, path.read_bytes())
        places.add(Leak(name, f"{PKI}/{path.name}", 0o640 if path.stem in ("server", "peer") else 0o600))
    return places


@pytest.mark.extended  # tests/component/test_serve.py looks for secrets too, without hosts
def test_no_secret_leaks_into_output_processes_journals_or_files(
    fresh_hosts: Callable[[int], list[LabHost]], visible_product: ClusterCli, prefect_server: PrefectServer
) -> None:
    product = visible_product
    hosts, canaries = fresh_hosts(3), Canaries()
    product.forked = False  # the run's own entries in /proc are searched
    operator = CanaryOperator(product, canaries)
    describe_cluster(operator, hosts)
    with sample_host_processes(hosts), WorkerSampler() as worker:
        failed_login = operator.run("bootstrap-cluster", LOGIN_PASSWORD=canaries.new("wrong-password"))
        runs = [
            failed_login,
            operator.run("bootstrap-cluster", as_json=False),
            operator.run("check-cluster"),
            operator.run("destroy-cluster", "--plan"),
        ]
    assert [run.code for run in runs] == [1, 0, 1, 0], runs
    assert has_no_error(runs[2].json), "the check has failed only because there is no backup"
    assert_healthy(hosts[:2])
    assert "DEBUG" in runs[1].stderr, "Prefect and paramiko said all they can"

    home = {name: Leak(name, f"secrets/{name}", 0o600) for name in ("jump-password", "ca-passphrase")}
    ca_key = (product.state_dir / "ca.key").read_bytes()
    canaries.add_key("ca-key", ca_key, operator.values["file:secrets/ca-passphrase"])
    assert (product.state_dir / "ca.key").stat().st_mode & 0o777 == 0o600
    canaries.add_key("operator-key", (product.state_dir / "client.key").read_bytes())
    places = {host.name: register_host_keys(canaries, host) for host in hosts}
    assert [len(keys) for keys in places.values()] == [5, 5, 0]

    for run in runs:
        assert canaries.find_in(run.output.encode()) == set()
    assert worker.leaks(canaries) == set()
    for host in hosts:
        search_result = host.exec_result(f"grep -aq 'etcd-flows-[0-9a-f]' {SAMPLES}").returncode == 0
        assert search_result == (host in hosts[:2]), (
            "the sampler saw our commands, of which there are none on the bastion"
        )
        assert find_leaks_on_host(canaries, host) == places[host.name]
    assert find_leaks_on_disk(canaries, prefect_server.home) == set()
    assert find_leaks_on_disk(canaries, product.directory) == {
        *home.values(),
        Leak("operator-key", "state/client.key", 0o600),
    }

    assert_planted_leaks_are_found(operator, hosts[0], prefect_server)


def assert_planted_leaks_are_found(operator: CanaryOperator, host: LabHost, prefect_server: PrefectServer) -> None:
    """Leak secrets into a process, a journal, a file and Prefect's database, and find them."""
    word = operator.values
    with sample_host_processes([host]), WorkerSampler() as worker:
        host.exec("sh -c 'sleep 0.4; :' sh \"$(cat)\"", stdin=word["env:LOGIN_PASSWORD"])
        subprocess.run(["sh", "-c", "sleep 0.3; :", "sh", word["env:KEY_PASSPHRASE"]], check=True)
    host.exec("systemd-cat cat", stdin=word["file:secrets/jump-password"])
    host.write("/etc/leak", base64.b64encode(b"x" + word["file:secrets/ca-passphrase"].encode()).decode(), 0o644)
    operator.python(LEAKY_FLOW, word["block:sudo-password"])
    leaks = find_leaks_on_host(operator.canaries, host)
    assert Leak("login-password", SAMPLES[1:], 0o644) in leaks
    assert Leak("jump-password", "the journal") in leaks
    assert Leak("ca-passphrase", "etc/leak", 0o644) in leaks
    assert Leak("key-passphrase", "a command line") in worker.leaks(operator.canaries)
    in_database = {leak.secret for leak in find_leaks_on_disk(operator.canaries, prefect_server.home)}
    assert in_database == {"sudo-password"}
