"""A cluster that is unusual in every way: newest etcd, no IPv4, two networks, odd names, sudo with a password."""

import json
from pathlib import Path

import pytest

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import ClusterCli, assert_member_is_clean, etcdctl
from tests.support.prefect.server import PrefectServer

#: Names with every allowed character at each end, of the maximum length, and one that YAML reads as a boolean.
NAMES = ("_etcd.A-1", "NO", "m" * 63)
PASSWORD, WRONG = "correct-horse-7351", "wrong-battery-9264"
#: Records the command lines and environments of all processes.
WATCH = "while :; do for p in /proc/[0-9]*; do cat $p/cmdline $p/environ; done 2>/dev/null; sleep 0.05; done"


def file_contains(path: Path, word: str) -> bool:
    return path.is_file() and word.encode() in path.read_bytes()


def assert_not_leaked(host: LabHost, word: str, *places: Path) -> None:
    """Assert that ``word`` has appeared in no process, journal or file."""
    assert host.exec_result(f"grep -aq {word} /root/seen").returncode == 1
    assert host.exec_result(f"journalctl --no-pager | grep -q {word}").returncode == 1
    assert not [path for place in places for path in place.rglob("*") if file_contains(path, word)]


@pytest.mark.extended  # like the bootstrap in test_cluster.py
def test_a_cluster_with_ipv6_odd_names_and_a_sudo_password_is_built(
    lab: Lab, visible_product: ClusterCli, prefect_server: PrefectServer
) -> None:
    product = visible_product
    hosts, version = lab.boot_fresh_hosts(3), NEWEST_ETCD_VERSIONS["3.6"]
    for host in hosts:
        host.exec("for nic in eth0 eth1; do ip -4 addr flush dev $nic; done")
    first = hosts[0]
    first.add_user("careful", sudo="password", password=PASSWORD)
    content = product.write_cluster_file(hosts, version=version)
    content["hosts"][0] = first.ssh_spec("careful", sudo_password="env:SUDO_PASSWORD")
    for entry, host, name in zip(content["hosts"], hosts, NAMES, strict=True):
        entry |= {"name": name, "address": host.address6, "peer_address": host.address6_2}
    product.write(content)
    product.environ["SUDO_PASSWORD"] = WRONG
    refusal = product.run("bootstrap-cluster")
    assert refusal.code == 1, refusal.output
    assert "sudo refused the password of careful" in refusal.errors[0]["message"]
    assert "ssh.sudo_password" in refusal.errors[0]["remedy"]
    first.exec(f"systemd-run -q --unit=watch --property=StandardOutput=truncate:/root/seen sh -c {WATCH!r}")
    product.environ["SUDO_PASSWORD"] = PASSWORD
    result = product.bootstrap("--verbose")
    first.exec("systemctl stop watch")
    assert "etcd-flows-" in first.exec("tr '\\0' ' ' </root/seen | grep -o 'etcd-flows-[0-9a-f]*' | head -1"), "it saw"
    for word in (PASSWORD, WRONG):
        assert word not in refusal.output + result.output
        assert_not_leaked(first, word, product.directory, prefect_server.home)

    assert [member["name"] for member in result.json["members"]] == list(NAMES)
    assert {member["version"] for member in result.json["members"]} == {version}
    health = json.loads(etcdctl(first, "endpoint health --cluster -w json"))
    assert sorted(entry["endpoint"] for entry in health) == [f"https://[{host.address6}]:2379" for host in hosts]
    assert all(entry["health"] for entry in health), health
    for host, name in zip(hosts, NAMES, strict=True):
        assert_member_is_clean(host, name)
        listening = {line.split()[3] for line in host.exec("ss -Htlnp").splitlines() if '"etcd"' in line}
        peers = f"[{host.address6_2}]:2380"
        assert listening == {f"[{host.address6}]:2379", "127.0.0.1:2379", peers, "127.0.0.1:2381"}
        log = host.exec("journalctl -u etcd -o cat --no-pager")
        for complaint in ("unrecognized environment variable", "deprecated", '"level":"error"', '"level":"fatal"'):
            assert complaint not in log, [line for line in log.splitlines() if complaint in line]
    assert product.bootstrap().json["plan"]["empty"]
