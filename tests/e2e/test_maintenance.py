"""A running cluster is maintained while clients write: settings, databases, certificates. All on the same cluster."""

import ssl
from contextlib import ExitStack

import pytest
import yaml

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    CLI,
    KILLED_CLI,
    RunningCluster,
    assert_healthy,
    bootstrap_with_store,
    cluster_id,
    etcdctl,
    find_leftovers,
    main_pid,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.etcd.background_writer import BackgroundWriter

COMMANDS = {"before_restart": "echo stopped >>/root/neighbour", "after_restart": "echo started >>/root/neighbour"}
FILL = "head -c 1000000 /dev/urandom | base64 -w0 | head -c 1000000 >/tmp/value; for n in $(seq {}); do "


@pytest.fixture(scope="module")
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), etcd={"quota": "64MiB"}, maintenance=COMMANDS)


def test_settings_change_member_by_member(trio: RunningCluster) -> None:
    """Also the address of the metrics, which are served on the second network then."""
    product, hosts, before = trio.product, trio.hosts, [main_pid(host) for host in trio.hosts]
    identity, leader = cluster_id(hosts[0]), trio.leader()
    colleagues_file = product.file.read_text()
    trio.update_etcd_settings(heartbeat_ms=150, election_ms=1500, memory_low="300M")
    content = yaml.safe_load(product.file.read_text())
    for entry, host in zip(content["hosts"], hosts, strict=True):
        entry["metrics_address"] = host.address2
    product.write(content | {"monitoring": {"metrics": {"scheme": "http"}}})
    plan = product.bootstrap("--plan").json["plan"]
    assert [main_pid(host) for host in hosts] == before
    changes = [phase for phase in plan["phases"] if phase["name"].startswith("change ")]
    assert [phase["name"] for phase in changes][2:] == [f"change {leader.name}, the leader"]
    assert "- ETCD_HEARTBEAT_INTERVAL=100" in [line for step in changes[0]["steps"] for line in step["changes"]]
    with BackgroundWriter(product, hosts):
        product.bootstrap()
    assert all(pid != old for pid, old in zip([main_pid(host) for host in hosts], before, strict=True))
    assert cluster_id(hosts[0]) == identity
    for host in hosts:
        assert "ETCD_HEARTBEAT_INTERVAL=150" in host.exec("tr '\\0' '\\n' </proc/$(pidof etcd)/environ")
        assert host.exec("systemctl show etcd -p MemoryLow --value").strip() == str(300 << 20)
        assert not find_leftovers(host)
    _assert_metrics_on_second_network(hosts)
    assert product.bootstrap("--plan").json["plan"]["empty"]

    current_file, before = product.file.read_text(), [main_pid(host) for host in hosts]
    product.file.write_text(colleagues_file)
    refusal = product.run("bootstrap-cluster")
    product.file.write_text(current_file)
    assert (refusal.code, [main_pid(host) for host in hosts]) == (3, before)
    assert "earlier values of etcd.election_ms, etcd.heartbeat_ms, etcd.memory_low" in refusal.errors[0]["message"]


def _assert_metrics_on_second_network(hosts: list[LabHost]) -> None:
    """Assert that metrics are served only at that address, and on loopback as before."""
    for host, other in zip(hosts, (*hosts[1:], hosts[0]), strict=True):
        url = f"-m 5 http://{host.address2}:2381"
        assert "etcd_server_has_leader 1" in other.exec(f"curl -sf {url}/metrics")
        for path in ("health", "livez", "readyz"):
            other.exec(f"curl -sf {url}/{path}")
        assert other.exec_result(f"curl -sf -m 2 http://{host.address}:2381/metrics").returncode != 0
        assert "etcd_server_has_leader 1" in host.exec("curl -sf http://127.0.0.1:2381/metrics")


@pytest.mark.extended  # tests/unit/flows has the steps that undo a change
def test_a_bad_setting_stops_at_the_first_member_and_is_rolled_back(trio: RunningCluster) -> None:
    hosts, original_text = trio.hosts, trio.product.file.read_text()
    paths = ("/etc/etcd/etcd.env", "/etc/systemd/system/etcd.service")
    contents = [[host.read(path) for path in paths] for host in hosts]
    trio.update_etcd_settings(extra={"ETCD_MAX_REQUEST_BYTES": "not-a-number"})
    result = trio.product.run("bootstrap-cluster")
    trio.product.file.write_text(original_text)
    assert result.code == 1
    (error,) = result.errors
    assert "not-a-number" in error["message"]
    assert "has its previous settings again and is healthy" in error["state"]
    assert [[host.read(path) for path in paths] for host in hosts] == contents
    assert_healthy(hosts)
    assert trio.product.bootstrap("--plan").json["plan"]["empty"]


@pytest.mark.extended  # the next test defragments, too
def test_defragmentation_fails_no_write(trio: RunningCluster) -> None:
    product, hosts = trio.product, trio.hosts
    hosts[0].exec(FILL.format(40) + "etcdctl put fill/$n </tmp/value >/dev/null || exit 1; done")
    etcdctl(hosts[0], "del fill/ --prefix")
    hosts[0].exec("etcdctl compact --physical $(etcdctl get x -w json | sed 's/.*\"revision\":\\([0-9]*\\).*/\\1/')")
    assert product.run_ok("maintain-cluster").json["plan"]["empty"], "not for 40 MB"
    with BackgroundWriter(product, hosts):
        killed_run = product.run("maintain-cluster", "--all", program=(*KILLED_CLI, "done/etcd-02/defragment"))
        assert killed_run.code < 0, killed_run.output
        assert hosts[1].read("/root/neighbour").split()[-1] == "stopped"
        product.run_ok("maintain-cluster")
        assert hosts[1].read("/root/neighbour").split()[-1] == "started"
        result = product.run_ok("maintain-cluster", "--all").json
    assert all(database["bytes_after"] < 10_000_000 for database in result["databases"]), result["databases"]
    assert {host.read("/root/neighbour").split()[-1] for host in hosts} == {"started"}
    assert_healthy(hosts)
    assert product.bootstrap().json["plan"]["empty"]


def fill_database(host: LabHost) -> None:
    """Overwrite three keys until etcd refuses writes."""
    fill_result = host.exec_result(
        FILL.format(100) + "etcdctl put events/$((n % 3)) </tmp/value >/dev/null || exit 1; done"
    )
    assert fill_result.returncode == 1
    assert "NOSPACE" in etcdctl(host, "alarm list")


def test_a_full_database_accepts_writes_again(trio: RunningCluster) -> None:
    product, host = trio.product, trio.hosts[0]
    fill_database(host)
    result = product.run_ok("maintain-cluster").json
    assert_healthy(trio.hosts)
    assert etcdctl(host, "alarm list") == ""
    assert result["largest"][0]["prefix"] == "events/"
    assert result["largest"][0]["writes"] > 30
    listing = product.run_ok("list", program=(*CLI, "snapshots")).json["snapshots"]
    assert [snapshot["kind"] for snapshot in listing] == ["safety"], "the overwritten values can still be restored"


@pytest.mark.extended  # tests/component/etcd/test_connection.py has the requests, through a tunnel and with etcdctl
def test_backups_and_keys_need_only_ssh(trio: RunningCluster) -> None:
    product, hosts = trio.product, trio.hosts
    rule = "INPUT -p tcp --dport 2379 ! -i lo -j DROP"
    etcdctl(hosts[0], "put kept before")
    with ExitStack() as stack:
        for host in hosts:
            host.exec(f"iptables -I {rule}")
            stack.callback(host.exec, f"iptables -D {rule}")
        assert product.run_ok("snapshot-backup").json["plan"]["method"] == "host"
        etcdctl(hosts[0], "del kept")
        plan = product.run_ok("restore-keys", "--from", "latest", "--key", "kept").json["plan"]
        product.run_ok("restore-keys", "--apply", plan, "--confirm", "prod-a")
    assert etcdctl(hosts[0], "get kept --print-value-only").strip() == "before"
    assert not any(find_leftovers(host) for host in hosts)


@pytest.mark.extended  # like maintain-cluster's way out, with which it shares all steps but the restarts
def test_a_larger_quota_lets_a_full_database_accept_writes_again(trio: RunningCluster) -> None:
    fill_database(trio.hosts[0])
    report = trio.product.run("check-cluster").json
    assert (report["diagnosis"], report["command"].split()[1]) == ("database-full", "maintain-cluster")
    trio.update_etcd_settings(quota="128MiB")
    trio.product.bootstrap()
    assert etcdctl(trio.hosts[0], "alarm list") == ""
    assert_healthy(trio.hosts)


def served_certificates(hosts: list[LabHost]) -> set[str]:
    """Return the certificates that the members present to clients and to peers."""
    return {ssl.get_server_certificate((host.address, port), timeout=10) for host in hosts for port in (2379, 2380)}


def test_certificates_are_renewed_without_a_restart(trio: RunningCluster) -> None:
    product, hosts = trio.product, trio.hosts
    assert product.run_ok("renew-certificates").json["plan"]["empty"]
    before, pids = served_certificates(hosts), [main_pid(host) for host in hosts]
    assert len(before) == 6
    assert product.run("renew-certificates", "--all", program=(*KILLED_CLI, "done/etcd-02/pki")).code < 0
    product.run_ok("renew-certificates", "--all")
    assert not served_certificates(hosts) & before
    assert [main_pid(host) for host in hosts] == pids
    assert_healthy(hosts)


@pytest.mark.extended  # like the renewal that succeeds
def test_a_member_that_does_not_read_the_new_files_is_noticed(trio: RunningCluster) -> None:
    product, (first, second, third) = trio.product, trio.hosts
    env = "/etc/etcd/etcd.env"
    second.exec(
        f"cp -a /etc/etcd/pki /etc/etcd/old; cp -a {env} /root/env; sed -i s,/etc/etcd/pki,/etc/etcd/old, {env}"
    )
    second.exec("systemctl restart etcd")
    before = served_certificates([third])
    failure = product.run("renew-certificates", "--all")
    assert failure.code == 1, failure.output
    assert failure.errors[0]["host"] == second.name
    assert "port 2379 still serves" in failure.errors[0]["message"]
    assert served_certificates([third]) == before, "it ends at the first member that has a problem"
    second.exec(f"cp -a /root/env {env}; systemctl restart etcd; rm -r /etc/etcd/old")
    assert_healthy([first, second, third])
