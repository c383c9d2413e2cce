"""Common faults are reported with their host and a remedy, and change nothing.

All tests share the same bare hosts. Faults that preflight checks find are in :mod:`tests.e2e.test_preflight`.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.machines.pki.authority import create_ca
from tests.lab import releases
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import ClusterCli, describe_footprint, describe_tree
from tests.support.cli.fixtures import MakeProduct
from tests.support.config import etcd_specs as specs

VERSION = releases.VERSIONS[0]


@dataclass
class BareHosts:
    """Bare hosts, for runs that must not change them."""

    product: ClusterCli
    hosts: list[LabHost]

    def assert_refused(self, code: int) -> dict[str, Any]:
        """Assert that a bootstrap exits with ``code`` and one error, and changes no host; return the error."""
        before = [describe_footprint(host) for host in self.hosts]
        result = self.product.run("bootstrap-cluster")
        assert result.code == code, result.output
        (error,) = result.errors
        assert error["remedy"]
        assert [describe_footprint(host) for host in self.hosts] == before
        return error


@pytest.fixture(scope="module")
def bare_hosts(lab: Lab, make_product: MakeProduct) -> BareHosts:
    return BareHosts(make_product(), lab.boot_fresh_hosts(2))


# --- the release ------------------------------------------------------------------------------------------------------


def etcd_section(product: ClusterCli, tmp_path: Path, source: str, **extra: object) -> dict[str, Any]:
    """Return the cluster file's ``etcd`` section, with this source and an empty cache."""
    return {"version": VERSION, "release": {"source": source, "cache": str(tmp_path / "cache"), **extra}}


def test_a_release_with_a_wrong_checksum_is_refused(bare_hosts: BareHosts, tmp_path: Path) -> None:
    source = str(bare_hosts.product.mirror)
    bare_hosts.product.write_cluster_file(
        bare_hosts.hosts, etcd=etcd_section(bare_hosts.product, tmp_path, source, sha256={VERSION: "0" * 64})
    )
    error = bare_hosts.assert_refused(1)
    assert "0" * 64 in error["message"]
    assert "etcd.release.sha256" in error["remedy"]


# --- the CA -----------------------------------------------------------------------------------------------------------


def make_ca(directory: Path, *, days: int = 3650, ago: int = 0) -> bytes:
    """Create a CA as a user would, ``ago`` days ago, and return its certificate."""
    settings = specs.make_cluster().pki.replace(state_dir=directory, ca_days=days)
    return create_ca(settings, "elsewhere", datetime.now(UTC) - timedelta(days=ago)).cert_pem


@pytest.fixture
def state_dir(bare_hosts: BareHosts) -> Iterator[Path]:
    """The operator's state directory, which is removed after the test."""
    yield bare_hosts.product.state_dir
    shutil.rmtree(bare_hosts.product.state_dir, ignore_errors=True)


def test_an_expired_ca_is_refused(bare_hosts: BareHosts, state_dir: Path) -> None:
    make_ca(state_dir, days=30, ago=60)
    bare_hosts.product.write_cluster_file(bare_hosts.hosts)
    error = bare_hosts.assert_refused(1)
    assert "the CA expired" in error["message"]
    assert error["remedy"]


def test_a_host_with_another_ca_is_refused(bare_hosts: BareHosts, state_dir: Path, tmp_path: Path) -> None:
    make_ca(state_dir)
    other_ca = make_ca(tmp_path / "theirs")
    bare_hosts.hosts[1].write("/etc/etcd/pki/ca.crt", other_ca.decode())
    bare_hosts.product.write_cluster_file(bare_hosts.hosts)
    error = bare_hosts.assert_refused(3)
    bare_hosts.hosts[1].exec("rm -r /etc/etcd")
    assert error["host"] == "etcd-02"
    assert "/etc/etcd/pki/ca.crt" in error["message"]


# --- logging in -------------------------------------------------------------------------------------------------------


def test_sudo_with_requiretty_fails_and_the_remedy_works(bare_hosts: BareHosts) -> None:
    host = bare_hosts.hosts[1]
    host.add_user("modem", sudo="nopasswd")
    host.exec("sed -i '1i Defaults requiretty' /etc/sudoers && visudo -c")
    content = bare_hosts.product.write_cluster_file(bare_hosts.hosts)
    content["hosts"][1] = host.ssh_spec("modem")
    bare_hosts.product.write(content)
    error = bare_hosts.assert_refused(1)
    assert error["host"] == "etcd-02"
    assert "requiretty" in error["message"]
    assert "!requiretty" in error["remedy"]
    # The remedy works.
    host.exec(error["remedy"].split("`")[1] + " && visudo -c")
    assert bare_hosts.product.run_ok("bootstrap-cluster", "--plan").json["plan"]["empty"] is False


@pytest.fixture
def agent(lab: Lab, tmp_path: Path) -> Iterator[str]:
    """An ssh-agent that holds the lab's key; its socket."""
    socket = str(tmp_path / "agent")
    process = subprocess.Popen(["ssh-agent", "-D", "-a", socket], stdout=subprocess.DEVNULL)
    try:
        add = ["ssh-add", "-q", str(lab.client_key)]
        env = {**os.environ, "SSH_AUTH_SOCK": socket}
        wait_until("it has the key", lambda: subprocess.run(add, env=env, check=False).returncode == 0, 60)
        yield socket
    finally:
        process.terminate()
        process.wait(10)


def test_a_key_from_the_ssh_agent_logs_in(bare_hosts: BareHosts, agent: str) -> None:
    content = bare_hosts.product.write_cluster_file(bare_hosts.hosts)
    content["hosts"][0] = bare_hosts.hosts[0].ssh_spec(key=None)
    bare_hosts.product.write(content)
    bare_hosts.assert_refused(1)
    bare_hosts.product.bootstrap("--plan", SSH_AUTH_SOCK=agent)


def test_a_user_without_sudo_is_refused(bare_hosts: BareHosts) -> None:
    host = bare_hosts.hosts[1]
    host.add_user("guest", sudo="none")
    content = bare_hosts.product.write_cluster_file(bare_hosts.hosts)
    content["hosts"][1] = host.ssh_spec("guest")
    bare_hosts.product.write(content)
    assert "sudo" in bare_hosts.assert_refused(1)["message"]


# --- the hosts --------------------------------------------------------------------------------------------------------


def test_foreign_data_is_refused_and_left_unchanged(bare_hosts: BareHosts) -> None:
    """Neither the data of an unknown etcd nor other files are changed, on any host."""
    product, hosts = bare_hosts.product, bare_hosts.hosts
    product.write_cluster_file(hosts)
    hosts[0].exec("mkdir -p /var/lib/etcd/member/snap /var/lib/etcd/member/wal; touch /var/lib/etcd/member/wal/0-0.wal")
    hosts[0].exec("head -c 100000 /dev/urandom >/var/lib/etcd/member/snap/db")
    hosts[1].write("/var/lib/etcd/customers.db", "precious\n")
    before = [describe_tree(host, "/var/lib/etcd") + describe_footprint(host) for host in hosts]
    for words in (("bootstrap-cluster",), ("destroy-cluster", "--confirm", "prod-a", "--delete-data")):
        result = product.run(*words)
        assert result.code == 3, result.output
        message_by_host = {error["host"]: error["message"] for error in result.errors}
        assert "unknown cluster" in message_by_host["etcd-01"]
        assert "customers.db" in message_by_host["etcd-02"]
    assert [describe_tree(host, "/var/lib/etcd") + describe_footprint(host) for host in hosts] == before
    for host in hosts:
        host.exec("rm -rf /var/lib/etcd")


def test_all_problems_of_a_cluster_file_are_reported_without_its_secrets(bare_hosts: BareHosts) -> None:
    """All problems are reported together, by line, before any host is contacted."""
    bare_hosts.product.file.write_text(
        "name: prod-a\nhosts:\n  - {name: etcd-01, address: 198.18.0.11}\n  - {name: etcd-01, adress: 198.18.0.12}\n"
        "ssh: {sudo_password: hunter2-in-plain}\n"
    )
    result = bare_hosts.product.run("bootstrap-cluster", as_json=False)
    assert (result.code, result.stdout) == (2, "")
    for expected in ("cluster.yaml:4", "did you mean", "address", "sudo_password"):
        assert expected in result.stderr, result.stderr
    assert "hunter2" not in result.stderr
    assert "Traceback" not in result.stderr
