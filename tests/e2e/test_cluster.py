"""Three bare hosts become one healthy cluster, which checks and further bootstraps leave unchanged."""

import json
from dataclasses import dataclass
from typing import Any

import pytest

from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.checks import list_broken_promises
from tests.support.cli.cluster_cli import (
    PRODUCT_PATHS,
    CliResult,
    ClusterCli,
    assert_healthy,
    assert_member_is_clean,
    cluster_id,
    describe_footprint,
    describe_tree,
    etcdctl,
    main_pid,
    read_timeline,
)
from tests.support.cli.fixtures import MakeProduct

KEYS = {
    "server": ("root:etcd", "640"),
    "peer": ("root:etcd", "640"),
    "etcdctl-etcd-client": ("root:root", "600"),
    "apiserver-etcd-client": ("root:root", "600"),
    "metrics-etcd-client": ("root:root", "600"),
}


@dataclass
class BuiltCluster:
    product: ClusterCli
    hosts: list[LabHost]
    early_backup: CliResult
    plan_result: CliResult
    bare_footprints: list[str]
    after_plan: list[str]
    result: CliResult


@pytest.fixture(scope="module")
def built_cluster(lab: Lab, make_product: MakeProduct) -> BuiltCluster:
    """Three hosts: first backed up too early, and only planned for; then bootstrapped."""
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    bare_footprints = [describe_footprint(host) for host in hosts]
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings)
    early_backup = product.run("snapshot-backup")
    product.write_cluster_file(hosts)
    plan_result = product.bootstrap("--plan")
    after_plan = [describe_footprint(host) for host in hosts]
    return BuiltCluster(product, hosts, early_backup, plan_result, bare_footprints, after_plan, product.bootstrap())


def test_a_backup_before_the_bootstrap_says_that_the_cluster_is_not_set_up(built_cluster: BuiltCluster) -> None:
    (error,) = built_cluster.early_backup.errors
    assert error["message"] == "this cluster is not set up yet: none of its hosts has etcd"
    assert error["remedy"] == f"etcd-flows bootstrap-cluster {built_cluster.product.file} --plan"


def test_a_plan_changes_nothing_on_bare_hosts(built_cluster: BuiltCluster) -> None:
    assert built_cluster.after_plan == built_cluster.bare_footprints
    answer = built_cluster.plan_result.json
    assert answer["ok"] is True
    assert answer["applied"] is False
    phases = {phase["name"]: {step["name"] for step in phase["steps"]} for phase in answer["plan"]["phases"]}
    assert phases["prepare the hosts"] == {"account", "release", "pki", "config"}
    assert phases["start the members"] == {"start"}
    assert phases["wait until the members are ready"] == {"gate"}


def test_three_members_are_one_healthy_cluster(built_cluster: BuiltCluster) -> None:
    assert_healthy(built_cluster.hosts)
    answer = built_cluster.result.json
    assert (answer["ok"], answer["applied"]) == (True, True)
    assert [member["name"] for member in answer["members"]] == ["etcd-01", "etcd-02", "etcd-03"]
    assert {member["cluster_id"] for member in answer["members"]} == {cluster_id(host) for host in built_cluster.hosts}
    assert sum(member["leader"] for member in answer["members"]) == 1
    assert {member["version"] for member in answer["members"]} == {DEFAULT_ETCD_VERSION}
    (uuid,) = {read_timeline(host)["uuid"] for host in built_cluster.hosts}
    assert uuid


def test_the_hosts_have_both_kinds_of_sh(built_cluster: BuiltCluster) -> None:
    assert [host.exec("readlink /bin/sh").strip() for host in built_cluster.hosts] == ["dash", "bash", "dash"]


def test_etcd_runs_as_its_own_user_and_starts_at_boot(built_cluster: BuiltCluster) -> None:
    for host in built_cluster.hosts:
        assert_member_is_clean(host)
        pid, restarts = main_pid(host)
        assert host.exec(f"stat -c %U:%G /proc/{pid}").strip() == "etcd:etcd"
        assert restarts == "0"


def test_installed_files_have_the_expected_owners_and_modes(built_cluster: BuiltCluster) -> None:
    ownership = {f"/etc/etcd/pki/{name}.key": owner for name, owner in KEYS.items()}
    ownership |= {f"/etc/etcd/pki/{name}.crt": ("root:root", "644") for name in ("ca", *KEYS)}
    ownership |= {
        "/etc/etcd/etcd.env": ("root:etcd", "640"),
        "/etc/etcd/etcdctl.env": ("root:root", "600"),
        "/etc/systemd/system/etcd.service": ("root:root", "644"),
        "/usr/local/bin/etcdctl": ("root:root", "755"),
        "/opt/bin/etcd": ("root:root", "755"),
        "/opt/bin/etcdctl": ("root:root", "755"),
        "/opt/bin/etcdutl": ("root:root", "755"),
        "/var/lib/etcd": ("etcd:etcd", "700"),
    }
    for host in built_cluster.hosts:
        lines = [line.split() for line in host.exec(f"stat -Lc '%n %U:%G %a' {' '.join(ownership)}").splitlines()]
        assert {path: (owner, mode) for path, owner, mode in lines} == ownership
        assert host.exec("runuser -u nobody -- cat /etc/etcd/pki/server.key 2>&1; true").endswith("denied\n")


def test_the_ca_key_stays_with_the_operator(built_cluster: BuiltCluster) -> None:
    key = built_cluster.product.state_dir / "ca.key"
    assert key.stat().st_mode & 0o777 == 0o600
    assert built_cluster.product.state_dir.stat().st_mode & 0o777 == 0o700
    secret = key.read_text().splitlines()[1]
    for host in built_cluster.hosts:
        assert host.exec("find / -xdev -name 'ca.key*' -not -path '/proc/*'") == ""
        assert (
            host.exec_result(f"grep -rqsF {secret} {' '.join(PRODUCT_PATHS)} /root /home /tmp /var/tmp").returncode == 1
        )


def test_metrics_answer_on_loopback_only(built_cluster: BuiltCluster) -> None:
    for host in built_cluster.hosts:
        assert "etcd_server_has_leader 1" in host.exec("curl -sf http://127.0.0.1:2381/metrics")
        assert json.loads(host.exec("curl -sf http://127.0.0.1:2381/health"))["health"] == "true"
        for address in (host.address, host.address2):
            assert host.exec_result(f"curl -sf -m 2 http://{address}:2381/metrics").returncode != 0


def test_etcd_listens_only_on_the_configured_addresses(built_cluster: BuiltCluster) -> None:
    for host in built_cluster.hosts:
        assert listen_addresses(host) == {
            f"{host.address}:2379",
            "127.0.0.1:2379",
            f"{host.address}:2380",
            "127.0.0.1:2381",
        }


def listen_addresses(host: LabHost) -> set[str]:
    """Return the addresses on which etcd accepts connections."""
    return {line.split()[3] for line in host.exec("ss -Hltnp").splitlines() if '"etcd"' in line}


def test_a_client_without_a_certificate_is_refused(built_cluster: BuiltCluster) -> None:
    host = built_cluster.hosts[0]
    ca = "--cacert /etc/etcd/pki/ca.crt"
    pair = "--cert /etc/etcd/pki/etcdctl-etcd-client.crt --key /etc/etcd/pki/etcdctl-etcd-client.key"
    assert host.exec_result(f"curl -sf {ca} https://{host.address}:2379/version").returncode != 0
    assert DEFAULT_ETCD_VERSION in host.exec(f"curl -sf {ca} {pair} https://{host.address}:2379/version")
    assert host.exec_result(f"curl -sf {ca} https://{host.address}:2380/version").returncode != 0


def test_check_reports_no_problem(built_cluster: BuiltCluster) -> None:
    before = [describe_tree(host, "/etc", "/opt", "/usr/local", "/var/lib/etcd-flows") for host in built_cluster.hosts]
    answer = built_cluster.product.check_members().json
    assert (answer["ok"], answer["cluster"], answer["verdict"]) == (False, "prod-a", "warning"), "no store"
    assert list_broken_promises(answer) == ["is backed up", "can be restored"]
    assert {frozenset(finding) for finding in answer["findings"]} == {
        frozenset({"level", "check", "host", "text", "remedy"})
    }
    checks = {finding["check"] for finding in answer["findings"]}
    assert {"service", "disk", "clock", "leader", "version", "raft", "database", "membership", "alarms"} <= checks
    assert {"certificates", "drift", "latency", "network latency", "data", "backups"} <= checks
    assert [
        describe_tree(host, "/etc", "/opt", "/usr/local", "/var/lib/etcd-flows") for host in built_cluster.hosts
    ] == before


def problem_findings(built_cluster: BuiltCluster) -> list[dict[str, Any]]:
    """Return the findings of check-cluster that are not ok, except the one about the missing store."""
    findings: list[dict[str, Any]] = built_cluster.product.run("check-cluster").json["findings"]
    return [finding for finding in findings if finding["level"] != "ok" and finding["check"] != "backups"]


def test_check_reports_a_stopped_member_a_wrong_mode_and_an_alarm(built_cluster: BuiltCluster) -> None:
    first, second, third = built_cluster.hosts
    second.exec("systemctl stop etcd")
    third.exec("chmod 644 /etc/etcd/pki/server.key")
    findings = problem_findings(built_cluster)
    second.exec("systemctl start etcd")
    third.exec("chmod 640 /etc/etcd/pki/server.key")
    assert {finding["host"] for finding in findings if finding["level"] == "error"} == {second.name}
    assert all(finding["remedy"] for finding in findings if finding["level"] == "error")
    assert any("owner or mode" in finding["text"] for finding in findings if finding["host"] == third.name)
    member = first.exec("etcdctl member list -w fields | sed -n 's/\"ID\" : //p' | head -1").strip()
    first.exec(
        # the only way to raise an alarm from outside is the API itself; the gateway speaks it in JSON
        "curl -s --max-time 5 --cacert /etc/etcd/pki/ca.crt --cert /etc/etcd/pki/etcdctl-etcd-client.crt"
        " --key /etc/etcd/pki/etcdctl-etcd-client.key https://127.0.0.1:2379/v3/maintenance/alarm"
        f' -d \'{{"action": 1, "memberID": "{member}", "alarm": 1}}\''
    )
    (alarm,) = (finding for finding in problem_findings(built_cluster) if finding["check"] == "alarms")
    first.exec("etcdctl alarm disarm")
    assert "NOSPACE" in alarm["text"]
    assert "the database is full" in alarm["remedy"]


def test_check_reports_a_network_that_has_just_become_slow(built_cluster: BuiltCluster) -> None:
    host = built_cluster.hosts[2]
    host.slow_down_network(300)
    findings = problem_findings(built_cluster)
    host.restore_network_speed()
    warnings = [
        finding for finding in findings if (finding["check"], finding["level"]) == ("network latency", "warning")
    ]
    assert warnings
    assert all(host.name == warning["host"] or f"leader, {host.name}," in warning["text"] for warning in warnings)


def test_a_second_run_does_nothing_at_all(built_cluster: BuiltCluster) -> None:
    paths = ("/etc", "/opt", "/usr/local", "/var/lib/etcd-flows")
    files, pids = (
        [describe_tree(host, *paths) for host in built_cluster.hosts],
        [main_pid(host) for host in built_cluster.hosts],
    )
    revision = etcdctl(built_cluster.hosts[0], "endpoint status -w fields")
    answer = built_cluster.product.bootstrap().json
    assert answer["plan"]["empty"] is True
    assert answer["applied"] is False
    assert [member["name"] for member in answer["members"]] == ["etcd-01", "etcd-02", "etcd-03"]
    assert [describe_tree(host, *paths) for host in built_cluster.hosts] == files
    assert [main_pid(host) for host in built_cluster.hosts] == pids
    line = '"Revision" :'
    now = etcdctl(built_cluster.hosts[0], "endpoint status -w fields")
    assert [x for x in now.splitlines() if x.startswith(line)] == [
        x for x in revision.splitlines() if x.startswith(line)
    ]


def test_text_output_lists_all_endpoints(built_cluster: BuiltCluster) -> None:
    text = built_cluster.product.bootstrap(as_json=False).stdout
    assert "nothing to do" in text
    for host in built_cluster.hosts:
        assert f"https://{host.address}:2379" in text


def test_logs_and_etcdctl_cover_all_members(built_cluster: BuiltCluster) -> None:
    """Their logs, and etcdctl on the operator's machine."""
    lines = built_cluster.product.run_ok("logs", "--since", "1h").json["lines"]
    assert {line["member"] for line in lines} == {host.name for host in built_cluster.hosts}
    assert [line["time"] for line in lines] == sorted(line["time"] for line in lines)
    assert {"info", ""} <= {line["level"] for line in lines}, "etcd's own lines, and systemd's"
    newest = built_cluster.product.run_ok("logs", "--lines", "1").json["lines"]
    assert newest[0]["time"] > lines[len(lines) // 2]["time"], "not the first lines of the last hour"
    output = built_cluster.product.run_ok("etcdctl", "--", "endpoint", "health", as_json=False).stdout
    assert output.count("is healthy") == 3


def test_the_cluster_recovers_from_a_power_cut_of_all_hosts(built_cluster: BuiltCluster) -> None:
    etcdctl(built_cluster.hosts[0], "put before-the-cut kept")
    identity = cluster_id(built_cluster.hosts[0])
    for host in built_cluster.hosts:
        host.power_cut()
    for host in built_cluster.hosts:
        host.boot()

    def healthy() -> bool:
        return built_cluster.hosts[0].exec_result("etcdctl endpoint health --cluster").returncode == 0

    wait_until("the cluster is healthy again", healthy, 60)
    assert_healthy(built_cluster.hosts)
    assert etcdctl(built_cluster.hosts[2], "get before-the-cut --print-value-only") == "kept\n"
    assert cluster_id(built_cluster.hosts[0]) == identity


INSTALLED = (
    "/etc/etcd/etcd.env",
    "/etc/etcd/etcdctl.env",
    "/etc/etcd/pki/server.key",
    "/etc/systemd/system/etcd.service",
    "/usr/local/bin/etcdctl",
    "/opt/bin/etcd",
    "/opt/bin/etcdctl",
    "/opt/bin/etcdutl",
)


def test_destroy_keeps_the_data_unless_asked_to_delete_it(built_cluster: BuiltCluster) -> None:
    """Data is removed only on request; until then, the next bootstrap uses it."""
    product, hosts = built_cluster.product, built_cluster.hosts
    for words in (("--delete-data",), ("--confirm", "prod-b")):
        refusal = product.run("destroy-cluster", *words)
        assert refusal.code == 3, refusal.output
        assert "--confirm prod-a" in refusal.errors[0]["remedy"]
    identity = cluster_id(hosts[0])
    product.run_ok("destroy-cluster", "--confirm", "prod-a")
    for host in hosts:
        assert host.exec(f"ls -d {' '.join(INSTALLED)} 2>/dev/null; pidof etcd; true") == ""
        assert host.exec_result("systemctl cat etcd").returncode != 0
    product.bootstrap()
    assert_healthy(hosts)
    assert cluster_id(hosts[1]) == identity
    assert etcdctl(hosts[2], "get before-the-cut --print-value-only") == "kept\n"

    product.run_ok("destroy-cluster", "--confirm", "prod-a", "--delete-data")
    for host, footprint in zip(hosts, built_cluster.bare_footprints, strict=True):
        new = {line.split()[0] for line in describe_footprint(host).splitlines() if line.startswith("/")}
        old = {line.split()[0] for line in footprint.splitlines() if line.startswith("/")}
        assert {path for path in new - old if "etcd" in path} == set()
    assert (product.state_dir / "ca.key").exists(), "the CA is the operator's"
    (error,) = product.run("history", "/key").errors
    assert error["message"] == "etcd is not installed on any host of prod-a", "the CA shows that there was a cluster"
