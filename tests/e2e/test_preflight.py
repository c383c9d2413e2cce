"""Problems of hosts are reported with a remedy before anything is changed."""

import json
import urllib.request
from collections.abc import Callable
from typing import Any

import pytest

from tests.lab.base import Image
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import CliResult, ClusterCli, assert_healthy, describe_footprint
from tests.support.cli.fixtures import MakeProduct
from tests.support.prefect.server import PrefectServer

Fresh = Callable[[int], list[LabHost]]
FindingJson = dict[str, Any]
_TRACES = """systemctl list-units --all --no-legend 'etcd-flows*'
find / /run /tmp -xdev -name '*etcd-flows-preflight*'
ss -Hltn '( sport >= 2379 and sport <= 2381 )'
"""


def find_leftovers(host: LabHost) -> str:
    """Return the units, files and listeners that a preflight has left."""
    return host.exec(_TRACES)


def findings_of(result: CliResult, check: str, *levels: str) -> list[FindingJson]:
    """Return the findings of one check, optionally only those of ``levels``."""
    findings = result.json["findings"]
    return [f for f in findings if f["check"] == check and (not levels or f["level"] in levels)]


def test_bare_hosts_pass_and_stay_unchanged(fresh_hosts: Fresh, product: ClusterCli) -> None:
    hosts = fresh_hosts(3)
    product.write_cluster_file(hosts)
    invalid_waiver = product.run("bootstrap-cluster", "--accept", "disk-sped")
    assert invalid_waiver.code == 2
    assert "did you mean disk-speed?" in invalid_waiver.errors[0]["remedy"]
    assert "no safety check 'reachable'" in product.run("bootstrap-cluster", "--accept", "reachable").output
    hosts[0].add_disk(600)  # the disk is measured where the data will be, also if that is a mount point
    product.write_cluster_file(hosts, etcd={"quota": "100MiB"})
    before = [describe_footprint(host) for host in hosts]
    result = product.run_ok("preflight-cluster")
    assert [describe_footprint(host) for host in hosts] == before
    assert [find_leftovers(host) for host in hosts] == ["", "", ""]
    assert findings_of(result, "connectivity", "warning", "error") == []
    assert sorted(f["host"] for f in findings_of(result, "connectivity")) == [host.name for host in hosts]
    assert all("2 other members, in " in finding["text"] for finding in findings_of(result, "connectivity"))
    assert all("fsync p99 " in finding["text"] for finding in findings_of(result, "disk-speed"))
    assert findings_of(result, "ports", "ok")[0]["text"] == "2379, 2380, 2381: free"
    assert "(" not in str({finding["check"] for finding in result.json["findings"]})


class WaivedBootstrap:
    """Three hosts with two faults, bootstrapped in spite of one of them."""

    def __init__(self, product: ClusterCli, hosts: list[LabHost]) -> None:
        self.product, self.hosts = product, hosts
        product.write_cluster_file(hosts)
        hosts[0].add_disk(400)
        hosts[2].exec("systemd-run -q --unit=squatter systemd-socket-activate --accept -l [::]:2379 /bin/true")
        wait_until("it listens", lambda: "2379" in hosts[2].exec("ss -Hltn"), 60)
        self.before = [describe_footprint(host) for host in hosts]
        self.plan_result = product.run("bootstrap-cluster", "--plan", as_json=False)
        self.refusal = product.run("bootstrap-cluster")
        self.partly_waived = product.run("bootstrap-cluster", "--accept", "disk-space")
        self.after = [describe_footprint(host) for host in hosts]
        hosts[2].exec("systemctl stop squatter")
        self.result = product.bootstrap("--accept", "disk-space")


@pytest.fixture(scope="module")
def waived_bootstrap(lab: Lab, make_product: MakeProduct, prefect_server: PrefectServer) -> WaivedBootstrap:
    product = make_product()
    product.environ["PREFECT_API_URL"] = prefect_server.url
    return WaivedBootstrap(product, lab.boot_fresh_hosts(3))


@pytest.mark.extended  # its fixture runs four bootstraps
def test_two_errors_are_reported_together_and_nothing_is_changed(waived_bootstrap: WaivedBootstrap) -> None:
    assert waived_bootstrap.refusal.code == 3
    message_by_host = {error["host"]: error["message"].partition(":")[0] for error in waived_bootstrap.refusal.errors}
    assert message_by_host == {"etcd-01": "disk-space", "etcd-03": "ports"}
    assert all(error["state"] == "nothing was changed on any host" for error in waived_bootstrap.refusal.errors)
    assert waived_bootstrap.after == waived_bootstrap.before
    table = [line.split() for line in waived_bootstrap.refusal.stderr.splitlines()]
    assert {tuple(line[:3]) for line in table} >= {("error", "disk-space", "etcd-01"), ("error", "ports", "etcd-03")}


@pytest.mark.extended  # its fixture runs four bootstraps
def test_a_plan_reports_preflight_errors(waived_bootstrap: WaivedBootstrap) -> None:
    assert waived_bootstrap.plan_result.code == 3
    assert "prepare the hosts" in waived_bootstrap.plan_result.stdout
    assert "would be refused" in waived_bootstrap.plan_result.stdout
    assert "[::]:2379 is in use" in waived_bootstrap.plan_result.stderr


@pytest.mark.extended  # its fixture runs four bootstraps
def test_a_waiver_lets_the_bootstrap_continue_and_is_recorded(
    waived_bootstrap: WaivedBootstrap, prefect_server: PrefectServer
) -> None:
    assert [error["host"] for error in waived_bootstrap.partly_waived.errors] == ["etcd-03"], (
        "only what was waived is waived"
    )
    assert_healthy(waived_bootstrap.hosts)
    (finding,) = [f for f in waived_bootstrap.result.json["preflight"] if f["level"] == "waived"]
    assert (finding["check"], finding["host"]) == ("disk-space", "etcd-01")
    assert any(
        "accepted by the operator: disk-space: etcd-01" in note
        for note in waived_bootstrap.result.json["plan"]["notes"]
    )
    request = urllib.request.Request(  # noqa: S310 - our own server
        f"{prefect_server.url}/artifacts/filter",
        data=json.dumps({"artifacts": {"key": {"like_": "prod-a-"}}, "sort": "CREATED_DESC", "limit": 9}).encode(),
        headers={"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request, timeout=10) as answer:  # noqa: S310
        artifacts_by_key = {artifact["key"]: artifact["data"] for artifact in json.load(answer)[::-1]}
    assert "accepted by the operator" in artifacts_by_key["prod-a-bootstrap-cluster-plan"]
    assert "waived" in str(artifacts_by_key["prod-a-preflight"])


@pytest.mark.extended  # its fixture runs four bootstraps
def test_a_converged_cluster_gets_no_preflight(waived_bootstrap: WaivedBootstrap) -> None:
    for host in waived_bootstrap.hosts:
        host.exec("journalctl --rotate -q; journalctl --vacuum-time=1s -q")
    answer = waived_bootstrap.product.bootstrap().json
    assert answer["plan"]["empty"] is True
    assert answer["preflight"] == []
    assert all("etcd-flows-preflight" not in host.exec("journalctl --no-pager") for host in waived_bootstrap.hosts)


@pytest.mark.extended  # its fixture runs four bootstraps
def test_a_running_member_is_not_disturbed(waived_bootstrap: WaivedBootstrap) -> None:
    before = [host.exec("systemctl show etcd -p MainPID -p NRestarts") for host in waived_bootstrap.hosts]
    result = waived_bootstrap.product.run_ok("preflight-cluster", "--accept", "disk-space")
    assert [host.exec("systemctl show etcd -p MainPID -p NRestarts") for host in waived_bootstrap.hosts] == before
    assert {finding["text"] for finding in findings_of(result, "ports")} == {"2379, 2380, 2381: used by the member"}
    assert all("not measured" in finding["text"] for finding in findings_of(result, "disk-speed"))
    assert findings_of(result, "connectivity", "warning", "error") == [], "the members themselves are connected to"
    waived_bootstrap.hosts[0].exec("systemctl stop etcd")
    result = waived_bootstrap.product.run_ok("preflight-cluster", "--accept", "disk-space")
    assert findings_of(result, "connectivity", "warning", "error") == [], (
        "the host of a stopped one refuses connections"
    )
    waived_bootstrap.hosts[0].exec("systemctl start etcd")
    assert_healthy(waived_bootstrap.hosts)


#: Only firewalld starts at boot. debootstrap can't resolve its dependency on logind by itself.
WITH_FIREWALLS = Image(extra_packages=("firewalld", "libpam-systemd", "ufw"))
_STOP_FIREWALLD = "systemctl disable --now firewalld"


@pytest.mark.extended  # needs an image of its own; tests/unit/preflight/test_firewall.py has the rules
def test_the_printed_commands_open_firewalld_and_ufw_for_a_bootstrap(lab: Lab, product: ClusterCli) -> None:
    hosts = lab.boot_fresh_hosts(3, (WITH_FIREWALLS,))
    hosts[0].exec("systemctl start firewalld && firewall-cmd --permanent --zone=work --change-interface=eth0")
    hosts[0].exec("firewall-cmd --permanent --zone=work --add-service=etcd-client && firewall-cmd --reload")
    hosts[1].exec(f"{_STOP_FIREWALLD} && ufw allow 22/tcp && ufw --force enable")
    hosts[2].exec(f"{_STOP_FIREWALLD} && ufw allow 22/tcp && ufw default reject && ufw --force enable")
    product.write_cluster_file(hosts)

    def list_rules() -> list[str]:
        return [host.exec("iptables -S; firewall-cmd --list-all-zones || true") for host in hosts]

    rules_before = list_rules()
    findings = findings_of(product.run("preflight-cluster"), "firewall")
    refusal = product.run("bootstrap-cluster")
    assert list_rules() == rules_before
    assert [(finding["level"], finding["text"]) for finding in findings] == [
        ("error", "firewalld (zone work) is active, and has no rule for 2380/tcp (peers)"),
        ("error", "ufw is active, and has no rule for 2379/tcp (clients), 2380/tcp (peers)"),
        ("warning", "ufw is active, and has no rule for 2379/tcp (clients), 2380/tcp (peers)"),
    ]
    assert any("sudo ufw allow 2379,2380/tcp" in error["remedy"] for error in refusal.errors), refusal.errors

    for host, finding in zip(hosts, findings, strict=True):
        host.exec(finding["remedy"].split("`")[1])
    hosts[0].exec("firewall-cmd --reload")  # forgets what is not permanent, as a reboot does
    preflight = product.bootstrap().json["preflight"]
    assert [finding["level"] for finding in preflight if finding["check"] == "firewall"] == ["ok"] * 3
    assert_healthy(hosts)
