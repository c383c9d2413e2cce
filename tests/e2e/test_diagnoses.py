"""Causes that are not in the data: each is named first, and following the steps ends in a healthy cluster.

The tests share one cluster, and run in order. Each leaves it healthy.
"""

import re
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPSConnection
from typing import Any

import pytest
import yaml

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    STATE_FILE,
    RunningCluster,
    assert_healthy,
    bootstrap_with_store,
    data_dir,
    etcdctl,
    join_advice,
    lose_data,
    main_pid,
    wait_for_crash_loop,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.robustness.site import is_serving

pytestmark = pytest.mark.extended  # a cluster of its own; tests/unit/advice/ has the decisions

DROP_IN = "/etc/systemd/system/etcd.service.d/by-hand.conf"
CONFIRM = ("--confirm", "prod-a")


@pytest.fixture(scope="module")
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    hosts = lab.boot_fresh_hosts(3)
    for host in hosts:
        host.add_disk(2048)
    trio = bootstrap_with_store(make_product(), hosts)
    etcdctl(trio.hosts[0], "put kept since-the-bootstrap")
    return trio


def expect(running: RunningCluster, diagnosis: str) -> dict[str, Any]:
    """Assert the diagnosis of check-cluster, and return its report."""
    report = running.product.run("check-cluster").json
    print(join_advice(report))
    assert report["diagnosis"] == diagnosis
    return report


def list_flows(report: dict[str, Any]) -> list[str]:
    """Return the names of all commands that a report advises or offers."""
    return [step["command"].split()[1] for step in (*report["steps"], *report["alternatives"]) if step["command"]]


def find_shell_command(report: dict[str, Any]) -> str:
    """Return the command for the host in the first step."""
    return str(re.findall("`(.*?)`", report["steps"][0]["text"])[0])


def run_advised_command(running: RunningCluster, report: dict[str, Any]) -> None:
    result = running.product.run_printed_command(report["command"])
    assert result.code == 0, result.output


def assert_recovered(running: RunningCluster) -> None:
    """Assert that the cluster is healthy, and has its data."""
    wait_until("all serve", lambda: all(map(is_serving, running.hosts)), 90)
    expect(running, "healthy")
    assert_healthy(running.hosts)
    assert etcdctl(running.hosts[0], "get kept --print-value-only") == "since-the-bootstrap\n"


def restart_with(hosts: list[LabHost], setting: str) -> None:
    """Restart members with a setting of their unit; without one, with the unit as it was."""
    for host in hosts:
        host.exec(f"mkdir -p $(dirname {DROP_IN})")
        host.write(DROP_IN, f"[Service]\n{setting}\n")
        host.exec(f"{'' if setting else f'rm {DROP_IN}; '}systemctl daemon-reload; systemctl restart --no-block etcd")


@contextmanager
def leaked_connections(running: RunningCluster) -> Iterator[None]:
    """Open connections until no member accepts any more. Each makes a request: etcd closes those that stay silent."""
    pki = running.product.state_dir
    context = ssl.create_default_context(cafile=pki / "ca.crt")
    context.load_cert_chain(pki / "client.crt", pki / "client.key")
    with ExitStack() as stack:
        for host in running.hosts:
            with suppress(TimeoutError):
                while True:
                    connection = stack.enter_context(
                        closing(HTTPSConnection(host.address, 2379, timeout=5, context=context))
                    )
                    connection.request("GET", "/version")
                    connection.getresponse().read()
        yield


def test_a_client_that_leaks_connections_is_named_and_backups_continue(trio: RunningCluster) -> None:
    restart_with(trio.hosts, "LimitNOFILE=400")
    assert_recovered(trio)
    with leaked_connections(trio):
        report = expect(trio, "connections-exhausted")
        assert ("QUORUM LOST" in report["headline"], list_flows(report)) == (False, [])
        assert report["steps"][0]["text"].startswith("Restart the client at 198.18.0.1,")
        trio.product.run_ok("snapshot-backup")
        assert trio.product.run("disaster-restore", *CONFIRM).json["diagnosis"] == "connections-exhausted"
    restart_with(trio.hosts, "")
    assert_recovered(trio)


def test_a_network_that_loses_large_packets_is_named_and_no_restore_stops_a_member(trio: RunningCluster) -> None:
    for host in trio.hosts:
        host.drop_large_packets_from(*trio.others(host))
        host.exec("systemctl restart --no-block etcd")
    try:
        report = expect(trio, "peers-unreachable")
        assert ("MTU" in report["steps"][0]["text"], list_flows(report)) == (True, [])
        processes = [main_pid(host) for host in trio.hosts]
        refusal = trio.product.run("disaster-restore", "--snapshot", "latest", *CONFIRM)
        assert (refusal.code, "large ones are lost" in refusal.output) == (3, True), refusal.output
        assert [main_pid(host) for host in trio.hosts] == processes
    finally:
        for host in trio.hosts:
            host.reconnect()
    assert_recovered(trio)


@pytest.mark.parametrize("copied", [".", "member"], ids=["with its record", "only etcd's files"])
def test_a_member_with_a_copy_of_its_neighbors_directory_is_rebuilt(trio: RunningCluster, copied: str) -> None:
    original, host = trio.hosts[1], trio.hosts[2]
    target = data_dir(host)
    original.exec(f"systemctl stop etcd; tar -cf /root/copy.tar -C {data_dir(original)} {copied}; systemctl start etcd")
    (host.root / "root/copy.tar").write_bytes((original.root / "root/copy.tar").read_bytes())
    host.exec(f"systemctl stop etcd; rm -r {target}/member; tar -xf /root/copy.tar -C {target}")
    host.exec(f"chown -R etcd: {target}; timeout 20 systemctl start etcd || :")
    report = expect(trio, "member-copied")
    assert f"{host.name} has a copy of the data directory of {original.name}" in report["headline"]
    host.exec("systemctl stop etcd")
    run_advised_command(trio, report)
    trio.product.follow_advice()  # if the copy has run, the original is listed under its name
    assert_recovered(trio)


def test_an_etcd_that_was_started_by_hand_is_stopped_and_not_adopted(trio: RunningCluster) -> None:
    host = trio.hosts[0]
    start = f"set -a; . /etc/etcd/etcd.env; . {STATE_FILE}; /opt/bin/etcd; sleep 1000"
    host.exec(f"systemctl stop etcd; systemd-run --unit=tmux /bin/sh -c '{start}'")
    wait_until("it serves", lambda: is_serving(host), 60)
    host.exec("systemctl start --no-block etcd")
    report = expect(trio, "started-by-hand")
    assert list_flows(report) == ["bootstrap-cluster"]
    host.exec(find_shell_command(report))
    wait_until("it has ended", lambda: not host.exec("pgrep -u root -x etcd", check=False), 60)
    run_advised_command(trio, report)
    host.exec("systemctl stop tmux")
    assert_recovered(trio)


def test_locked_databases_are_named_together_with_the_lost_quorum(trio: RunningCluster) -> None:
    for host in trio.hosts[:2]:
        host.exec(f"systemctl stop etcd; systemd-run flock {data_dir(host)}/member/snap/db sleep 1000")
    trio.hosts[0].exec("systemctl start --no-block etcd")  # it waits for the lock
    report = expect(trio, "database-locked")
    assert report["headline"] == "QUORUM LOST: Another program has locked etcd's database on etcd-01, etcd-02."
    for host, step in zip(trio.hosts[:2], report["steps"], strict=False):
        host.exec(re.findall("`(.*?)`", step["text"])[0])
    run_advised_command(trio, report)
    assert_recovered(trio)


def test_a_wrong_clock_is_named_and_no_certificate_is_renewed_for_it(trio: RunningCluster) -> None:
    """All lab hosts share one clock, so their ``date`` is replaced."""
    for host in trio.hosts:
        host.write("/usr/local/bin/date", '#!/bin/sh\nexec /usr/bin/date -d "400 days" "$@"\n', 0o755)
    report = expect(trio, "clock-wrong")
    for host in trio.hosts:
        host.exec("rm /usr/local/bin/date")
    assert report["headline"] == "WRONG CLOCK: the time on this machine is 400 d behind all hosts."
    assert list_flows(report) == []
    assert_recovered(trio)


def test_a_host_that_lacks_the_members_address_is_told_so(trio: RunningCluster) -> None:
    host, content = trio.hosts[1], trio.product.file.read_text()
    settings = yaml.safe_load(content)
    settings["hosts"][1]["ssh"]["address"] = host.address2
    trio.product.write(settings)
    host.exec(f"systemctl stop etcd; ip address del {host.address}/24 dev eth0; systemctl start --no-block etcd")
    try:
        report = expect(trio, "address-missing")
    finally:
        host.exec(f"ip address add {host.address}/24 dev eth0")
        trio.product.file.write_text(content)
    assert report["headline"] == f"{host.name} lacks its address {host.address}."
    run_advised_command(trio, report)
    assert_recovered(trio)


def test_a_changed_data_dir_is_set_back_to_what_it_was(trio: RunningCluster) -> None:
    trio.update_etcd_settings(data_dir="/srv/etcd")
    report = expect(trio, "data-dir-changed")
    trio.update_etcd_settings(data_dir=re.findall(r"data_dir: (\S+) again", report["steps"][0]["text"])[0])
    assert_recovered(trio)


def test_frozen_members_are_continued_and_not_restored(trio: RunningCluster) -> None:
    for host in trio.hosts[:2]:
        host.exec("kill -STOP $(pidof etcd)")
    report = expect(trio, "process-frozen")
    for host, step in zip(trio.hosts[:2], report["steps"], strict=True):
        host.exec(find_shell_command({"steps": [step]}))
    assert_recovered(trio)


def test_a_member_whose_disk_does_not_respond_is_not_rebuilt(trio: RunningCluster) -> None:
    leader = trio.leader()
    host = trio.others(leader)[0]
    host.slow_down_disk(600_000)
    try:
        etcdctl(leader, "put while frozen")
        assert list_flows(expect(trio, "disk-stalled")) == []
    finally:
        host.restore_disk_speed()
    assert_recovered(trio)


def test_a_firewall_in_front_of_the_client_port_is_named(trio: RunningCluster) -> None:
    host = trio.hosts[0]
    host.block_client_port()
    try:
        assert list_flows(expect(trio, "client-port-blocked")) == []
    finally:
        host.reconnect()
    assert_recovered(trio)


def test_another_program_on_the_peer_port_is_named(trio: RunningCluster) -> None:
    host = trio.hosts[2]
    gateway = f"/opt/bin/etcd gateway start --endpoints=127.0.0.1:1 --listen-addr={host.address}:2380"
    host.exec(f"systemctl stop etcd; systemd-run --unit=relay {gateway}; sleep 2; systemctl start --no-block etcd")
    report = expect(trio, "port-taken")
    assert "relay.service" in report["steps"][0]["text"]
    host.exec("systemctl stop relay")
    run_advised_command(trio, report)
    assert_recovered(trio)


def test_members_that_refuse_each_others_certificates_are_named(trio: RunningCluster) -> None:
    """A second address, which is not in the certificate, has become the one that each host connects from."""
    second_addresses = {host.name: f"198.18.0.{200 + number}" for number, host in enumerate(trio.hosts)}
    for host in trio.hosts:
        host.exec(f"ip address add {second_addresses[host.name]}/24 dev eth0")
        for other in trio.others(host):
            host.exec(f"ip route add {other.address} dev eth0 src {second_addresses[host.name]}")
        host.exec("systemctl restart --no-block etcd")
    try:
        wait_until(
            "they have started", lambda: trio.product.run("check-cluster").json["diagnosis"] != "member-busy", 90
        )
        assert list_flows(expect(trio, "peers-refuse")) == []
    finally:
        for host in trio.hosts:
            host.exec(f"ip address del {second_addresses[host.name]}/24 dev eth0")
    assert_recovered(trio)


def test_a_member_that_can_not_join_from_its_address_is_not_replaced_again(trio: RunningCluster) -> None:
    host = trio.hosts[2]
    address = "198.18.0.210"  # no other host has had it, so no ARP cache sends the responses elsewhere
    lose_data(host)
    host.exec(f"ip address add {address}/24 dev eth0")
    try:
        for other in trio.others(host):
            host.exec(f"ip route add {other.address} dev eth0 src {address}")
        assert f"from {address}" in join_advice(expect(trio, "peers-unreachable"))
        refusal = trio.product.run("replace-member", host.name, *CONFIRM)
        assert refusal.code == 3
        assert f"from {address}" in refusal.errors[0]["message"]
    finally:
        host.exec(f"ip address del {address}/24 dev eth0")
    trio.product.follow_advice()
    assert_recovered(trio)


def test_members_whose_connections_a_partition_has_stalled_are_waited_for(trio: RunningCluster) -> None:
    """TCP doubles its pause after each attempt, so after 30 s it is about as long again."""
    for host in trio.hosts[:2]:
        host.partition_from(*trio.others(host))
    time.sleep(30)
    for host in trio.hosts[:2]:
        host.reconnect()
    report = trio.product.run("check-cluster").json
    print(join_advice(report))
    assert report["diagnosis"] in ("member-busy", "healthy"), "a retransmission may have been due just then"
    assert_recovered(trio)


def test_members_that_exit_for_an_unknown_reason_are_left_to_the_operator(trio: RunningCluster) -> None:
    restart_with(trio.hosts, "ExecStart=\nExecStart=/opt/bin/etcd --no-such-flag")
    for host in trio.hosts:
        wait_for_crash_loop(host)
    report = expect(trio, "member-exits")
    assert ("no-such-flag" in report["details"][0], list_flows(report)) == (True, ["bootstrap-cluster"])
    assert trio.product.run_printed_command(report["command"]).code == 1
    assert expect(trio, "member-exits")["steps"] == report["steps"], "a failed repair changes nothing"
    restart_with(trio.hosts, "")
    assert_recovered(trio)


def test_a_voter_with_a_wrong_address_is_named_and_no_write_is_lost(lab: Lab, make_product: MakeProduct) -> None:
    single = bootstrap_with_store(make_product(), lab.boot_fresh_hosts(1))
    etcdctl(single.hosts[0], "put kept since-the-bootstrap")
    member_id = etcdctl(single.hosts[0], "member add typo --peer-urls https://198.18.0.99:2380").split()[1]
    report = expect(single, "voter-never-started")
    assert f"{member_id} at https://198.18.0.99:2380" in report["headline"]
    run_advised_command(single, report)
    assert_recovered(single)
