"""etcd 3.6 keeps a removed member as a voter: check-cluster reports that, and its advice repairs it.

See design.md#voters.
"""

import json

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import RunningCluster, bootstrap_with_store, etcdctl, list_alternatives, lose_data
from tests.support.cli.fixtures import MakeProduct

pytestmark = pytest.mark.extended  # minutes; tests/unit/checks/test_voters.py has the findings and the advice

#: Until its last member has started, a new cluster has version 3.0, which stays in its log.
LATE_START = """
mkdir -p /etc/systemd/system/etcd.service.d
printf '[Service]\\nExecStartPre=+/bin/sleep 5\\n' >/etc/systemd/system/etcd.service.d/late.conf
"""


def accepts_writes(host: LabHost) -> bool:
    return etcdctl(host, "put probe x", check=False) == "OK\n"


@pytest.fixture
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Three members of etcd 3.6. Raft has forgotten that the third was replaced."""
    first, _, third = hosts = lab.boot_fresh_hosts(3)
    third.exec(LATE_START)
    trio = bootstrap_with_store(make_product(), hosts, version=NEWEST_ETCD_VERSIONS["3.6"])
    third.exec("rm /etc/systemd/system/etcd.service.d/late.conf; systemctl daemon-reload")
    for number in range(4):
        first.exec(f"head -c 600000 /dev/zero | etcdctl put large/{number}")
    lose_data(third)
    trio.product.run_ok("replace-member", third.name, "--confirm", "prod-a")
    for _ in range(2):
        for host in hosts:
            host.exec("systemctl stop etcd")
        for host in hosts:
            host.exec("systemctl start --no-block etcd")
        wait_until("the cluster accepts writes", lambda: accepts_writes(first), 60)
    return trio


@pytest.mark.parametrize("repair", ["upgrade", "restore"])
def test_the_advice_on_a_removed_voter_ends_with_a_cluster_that_survives_a_failure(
    trio: RunningCluster, repair: str
) -> None:
    product, (first, second, _) = trio.product, trio.hosts
    lease = json.loads(etcdctl(first, "lease grant 1000 -w json"))["ID"]
    etcdctl(first, f"put leased x --lease {lease:x}")
    report = product.run("check-cluster").json
    assert "lacks the member etcd-03" in report["headline"], report
    replacement = product.run_printed_command(report["command"])
    assert replacement.code == 0, replacement.output

    report = product.run("check-cluster").json
    assert report["headline"].startswith("WRONG VOTERS: raft still has the removed member"), report
    if repair == "upgrade":
        assert NEWEST_ETCD_VERSIONS["3.7"] in report["steps"][0]["text"]
        trio.update_etcd_settings(version=NEWEST_ETCD_VERSIONS["3.7"])
        result = product.run_printed_command(report["command"])
    else:
        assert "snapshot-backup" in report["alternatives"][0]["text"]
        product.run_ok("snapshot-backup")
        result = product.run_printed_command(*list_alternatives(report))
    assert result.code == 0, result.output

    findings = product.check_members().json["findings"]
    assert [finding["level"] for finding in findings if finding["check"] == "voters"] == ["ok"]
    second.exec("systemctl stop etcd")
    wait_until("two members accept writes", lambda: accepts_writes(first), 30)
    assert etcdctl(first, "get l --prefix --keys-only").split() == [*(f"large/{n}" for n in range(4)), "leased"]
