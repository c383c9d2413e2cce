"""The reason why etcd does not start is quoted from systemd or etcd, for several kinds of damage to one host."""

import re
import time

import pytest

from tasks.base.config.cluster import Host
from tasks.base.config.load import load_cluster
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.service_logs import explain_service_failure
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import ClusterCli, main_pid
from tests.support.cli.fixtures import MakeProduct

UNIT = "/etc/systemd/system/etcd.service"
DROP_IN = f"{UNIT}.d/override.conf"


@pytest.fixture(scope="module")
def member(lab: Lab, make_product: MakeProduct) -> tuple[ClusterCli, LabHost, Host]:
    product, (host,) = make_product(), lab.boot_fresh_hosts(1)
    product.write_cluster_file([host], etcd={"start_timeout": 30, "release": {"source": str(product.mirror)}})
    product.bootstrap()
    return product, host, load_cluster(product.file).cluster.hosts[0]


def test_an_unreadable_program_is_refused_before_a_member_is_stopped(member: tuple[ClusterCli, LabHost, Host]) -> None:
    product, host, _ = member
    before = main_pid(host)
    host.exec("chmod 750 /opt")
    product.write_cluster_file([host], etcd={"quota": "1GiB", "release": {"source": str(product.mirror)}})
    refusal = product.run("bootstrap-cluster")
    assert refusal.code == 3, refusal.output
    assert "may not execute /opt/bin/etcd: permission denied" in refusal.errors[0]["message"]
    assert main_pid(host) == before
    host.exec("systemctl restart --no-block etcd")
    wait_until("the start has failed", lambda: "Failed to execute" in host.exec("journalctl -u etcd --no-pager"), 60)
    texts = [
        finding["text"] for finding in product.run("check-cluster").json["findings"] if finding["check"] == "service"
    ]
    assert "Failed to execute /opt/bin/etcd: Permission denied" in texts[0]
    host.exec("chmod 755 /opt")


@pytest.mark.parametrize(
    ("damage", "repair", "words"),
    [
        ("mv /opt/bin/etcd /opt/etcd", "mv /opt/etcd /opt/bin/etcd", ["/opt/bin/etcd", "No such file or directory"]),
        pytest.param(
            f"mv {UNIT} /root/unit; ln -s /dev/null {UNIT}",
            f"mv -T /root/unit {UNIT}",
            ["masked"],
            marks=pytest.mark.extended,
        ),
        pytest.param(
            "sed -i s/^etcd:/other:/ /etc/passwd",
            "sed -i s/^other:/etcd:/ /etc/passwd",
            ["217/USER|user credentials"],
            marks=pytest.mark.extended,
        ),
        ("chown root: /var/lib/etcd", "chown etcd: /var/lib/etcd", ["/var/lib/etcd", "permission denied"]),
        ("chmod 600 /etc/etcd/pki/peer.key", "chmod 640 /etc/etcd/pki/peer.key", ["peer.key: permission denied"]),
        pytest.param(
            "mv /etc/etcd/etcd.env /root",
            "mv /root/etcd.env /etc/etcd",
            ["environment files"],
            marks=pytest.mark.extended,
        ),
    ],
)
def test_the_reason_for_a_failed_start_is_quoted(
    member: tuple[ClusterCli, LabHost, Host], damage: str, repair: str, words: list[str]
) -> None:
    _, host, host_config = member
    host.exec(f"systemctl stop etcd; {damage}; systemctl daemon-reload; systemctl --no-block start etcd || :")
    try:
        deadline = time.monotonic() + 60  # for systemd to try the start, and for the journal to have the reason
        while True:
            report = host.exec(get_host_kind(host_config).report_failure_script())
            reason = explain_service_failure(report)
            if all(re.search(word, reason) for word in words):
                break
            assert time.monotonic() < deadline, f"{reason}: {report}"
            time.sleep(0.5)
    finally:
        host.exec(f"systemctl stop etcd; {repair}; systemctl daemon-reload; systemctl start etcd")
