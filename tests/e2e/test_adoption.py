"""Clusters of other tools are adopted while clients write, and get their previous setup back with the current data."""

import httpx
import pytest
import yaml

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    KILLED_CLI,
    assert_healthy,
    assert_member_is_clean,
    describe_footprint,
    etcdctl,
    find_leftovers,
    join_advice,
    lose_data,
    main_pid,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters.adoption import CONFIRM, LAYOUTS, VERSION, AdoptableCluster, Binaries

CLIENT = "[Unit]\nRequires={unit}\nAfter={unit}\n[Service]\nExecStart=/bin/sleep infinity\n"


def fingerprint_host(host: LabHost) -> tuple[list[str], tuple[str, str]]:
    """Describe what a plan must not change. The data is left out: listing alarms goes through raft, and writes."""
    return [line for line in describe_footprint(host).splitlines() if "/member/" not in line], main_pid(host)


@pytest.mark.extended  # three minutes for each tool; tests/unit/adoption/test_adoption.py has the plans
@pytest.mark.parametrize("tool", ["etcdadm", *LAYOUTS])
def test_adoption_and_return_to_the_previous_setup_keep_members_and_data(
    tool: str, lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    adoption = AdoptableCluster.create(tool, make_product(), lab.boot_fresh_hosts(3), etcd_binaries(VERSION))
    members = adoption.members()
    for host in adoption.hosts:
        host.write("/etc/systemd/system/client.service", CLIENT.format(unit=adoption.unit))
        host.exec("systemctl start client")
    (refusal,) = adoption.product.run("adopt-cluster", "--plan").errors
    assert "remove `existing`" in refusal["remedy"]
    adoption.prepare()
    assert "adopt-cluster" in adoption.product.run("bootstrap-cluster").errors[0]["remedy"]
    with adoption.background_writes():
        adoption.product.run_ok("adopt-cluster", *CONFIRM)
    assert adoption.members() == members
    adoption.assert_adopted()
    for host in adoption.hosts:
        host.exec("systemctl is-active client && systemctl restart client")
    etcdctl(adoption.hosts[0], "put kept ours")
    adoption.product.run_ok("destroy-cluster", *CONFIRM)
    assert f"set `existing: {adoption.unit}`" in join_advice(adoption.product.run("check-cluster").json)
    assert [host.exec("systemctl is-active client") for host in adoption.hosts] == ["active\n"] * 3
    adoption.assert_not_adopted()
    assert (adoption.members(), adoption.external.value("kept")) == (members, ["ours"] * 3)


@pytest.mark.extended  # each of these flows has its own tests
def test_all_flows_work_on_an_adopted_cluster(lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries) -> None:
    """It was restored before, too. The previous setup gets the newest data, and only if it can open that."""
    adoption = AdoptableCluster.create("by hand", make_product(), lab.boot_fresh_hosts(3), etcd_binaries(VERSION))
    product, first = adoption.product, adoption.hosts[0]
    product.run_ok("snapshot-backup")
    product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)
    adoption.prepare()
    product.run_ok("adopt-cluster", *CONFIRM)
    adoption.update_cluster_file(existing=adoption.unit)
    assert "remove `existing`" in join_advice(product.run("check-cluster").json)
    adoption.update_cluster_file(existing=None)
    first.exec("rm /etc/systemd/system/multi-user.target.wants/etcd.service")  # as 0.3.0 has left it
    assert "will not start at boot" in str(product.run("check-cluster").json["findings"])
    product.run_ok("bootstrap-cluster")
    assert "will not start at boot" not in str(product.run("check-cluster").json["findings"])
    product.run_ok("renew-certificates", "--all")
    product.run_ok("replace-member", "etcd-02", *CONFIRM)
    assert adoption.hosts[1].exec(f"systemctl is-active {adoption.unit}") == "active\n"
    product.run_ok("snapshot-backup")
    product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)
    first.power_cut()
    first.boot()
    adoption.external.wait(first)
    assert_member_is_clean(first)
    adoption.update_cluster_file(version=NEWEST_ETCD_VERSIONS["3.6"])
    product.run_ok("upgrade-cluster")
    (refusal,) = product.run("destroy-cluster", *CONFIRM).errors
    assert f'set `version: "{VERSION}"`' in refusal["remedy"], refusal
    adoption.update_cluster_file(version=VERSION)
    product.run_ok("upgrade-cluster", "--downgrade")
    etcdctl(first, "put kept newest")
    first.exec("mv /srv/bin/etcd /root/")
    (refusal,) = product.run("destroy-cluster", *CONFIRM).errors
    assert "would not start without /srv/bin/etcd" in refusal["message"], refusal
    assert_healthy(adoption.hosts)
    first.exec("mv /root/etcd /srv/bin/")
    product.run_ok("destroy-cluster", *CONFIRM)
    adoption.assert_not_adopted()
    assert adoption.external.value("kept") == ["newest"] * 3


@pytest.mark.extended  # like the rollback of a changed setting
def test_a_member_that_does_not_start_gets_its_setup_back(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    adoption = AdoptableCluster.create("Debian", make_product(), lab.boot_fresh_hosts(3), etcd_binaries(VERSION))
    adoption.prepare()
    before = [fingerprint_host(host) for host in adoption.hosts]
    adoption.update_cluster_file(extra={"ETCD_MAX_TXN_OPS": "many"})
    adoption.product.run_ok("adopt-cluster", "--plan")
    assert [fingerprint_host(host) for host in adoption.hosts] == before
    with adoption.background_writes():
        (error,) = adoption.product.run("adopt-cluster", *CONFIRM).errors
    assert "has its previous settings again and is healthy" in error["state"], error
    adoption.update_cluster_file(extra=None)
    assert [command.split()[1] for command in adoption.product.follow_advice()] == ["adopt-cluster"]
    adoption.assert_adopted()
    adoption.product.run_ok("destroy-cluster", "--delete-data", *CONFIRM)
    for host in adoption.hosts:
        assert host.exec_result("pidof etcd || systemctl is-enabled etcd || ls /var/lib/etcd/*").returncode != 0
        assert not find_leftovers(host)


@pytest.mark.extended  # like the other interruptions
def test_a_quorum_lost_during_the_adoption_is_restored_in_the_previous_setup(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    adoption = AdoptableCluster.create("kubespray", make_product(), lab.boot_fresh_hosts(3), etcd_binaries(VERSION))
    adoption.prepare()
    assert adoption.product.run("adopt-cluster", *CONFIRM, program=(*KILLED_CLI, "done/etcd2/restart")).code < 0
    adoption.external.wait(adoption.hosts[1])
    etcdctl(adoption.hosts[0], "put kept newest")
    for host in adoption.hosts[1:]:
        lose_data(host)
    command = adoption.product.run("check-cluster").json["command"]
    refusals = adoption.product.run("adopt-cluster", *CONFIRM).errors
    assert {refusal["remedy"].endswith(command) for refusal in refusals} == {True}
    assert adoption.product.run_printed_command(command).code == 0
    adoption.update_cluster_file(existing=adoption.unit)
    adoption.product.follow_advice()
    assert adoption.external.value("kept") == ["newest"] * 3


@pytest.mark.extended  # like the other interruptions
def test_the_advice_ends_for_faults_in_the_setup_of_another_tool_and_during_its_adoption(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    adoption = AdoptableCluster.create("Debian", make_product(), lab.boot_fresh_hosts(3), etcd_binaries(VERSION))
    check_untrusted_etcdctl_is_no_lost_quorum(adoption)
    check_database_of_root_is_given_back(adoption)
    check_replaced_host_ends_the_adoption(adoption)


def check_untrusted_etcdctl_is_no_lost_quorum(adoption: AdoptableCluster) -> None:
    for host in adoption.hosts:
        host.exec("chown 1000 /usr/bin/etcdctl")
    report = adoption.product.run("check-cluster").json
    assert report["headline"].endswith("could not be asked, so the state of etcd there is unknown."), join_advice(
        report
    )
    refusal = adoption.product.run("disaster-restore", "--accept", "failed-start", *CONFIRM)
    assert (refusal.code, "could not be asked" in refusal.output) == (3, True), refusal.output
    for host in adoption.hosts:
        host.exec(report["details"][0].partition("run on the host: ")[2])
    adoption.product.check_members()


def check_database_of_root_is_given_back(adoption: AdoptableCluster) -> None:
    product, host = adoption.product, adoption.hosts[0]
    host.exec("systemctl stop etcd; chown root: /var/lib/etcd/default/member/snap/db")
    assert product.run_printed_command(product.run("check-cluster").json["command"]).code == 1
    report = product.run("check-cluster").json
    assert report["headline"] == f"etcd does not start on {host.name}: its files belong to root.", join_advice(report)
    host.exec(report["steps"][0]["text"].split("`")[1])
    assert product.run_printed_command(report["command"]).code == 0
    product.check_members()


def check_replaced_host_ends_the_adoption(adoption: AdoptableCluster) -> None:
    product, members = adoption.product, adoption.members()
    adoption.prepare()
    assert product.run("adopt-cluster", *CONFIRM, program=(*KILLED_CLI, "done/*/gate")).code < 0
    host = next(host for host in adoption.hosts if "Written by" not in host.exec("systemctl cat etcd"))
    unit = LAYOUTS["Debian"].setup[2]
    host.exec(f"systemctl disable --now etcd; mv {unit} /root/; systemctl daemon-reload")
    host.exec("rm -rf /var/lib/etcd/default/* /var/lib/etcd-flows")
    assert product.run("replace-member", host.name, *CONFIRM).code == 3
    assert "set `existing`" not in product.run("adopt-cluster", *CONFIRM).output
    assert [command.split()[1] for command in product.follow_advice()] == ["destroy-cluster"]
    assert f"set `existing: {adoption.unit}`" in join_advice(product.run("check-cluster").json)
    adoption.update_cluster_file(existing=adoption.unit)
    assert f"Set up etcd on {host.name}" in join_advice(product.run("check-cluster").json)
    host.exec(f"mv /root/{adoption.unit} {unit}; systemctl daemon-reload")
    assert [command.split()[1] for command in product.follow_advice()] == ["replace-member"]
    product.check_members()
    assert len(adoption.members().splitlines()) == len(members.splitlines())


@pytest.mark.extended  # a cluster of its own
def test_metrics_stay_where_their_prometheus_scrapes_them(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    (host,) = hosts = lab.boot_fresh_hosts(1)
    adoption = AdoptableCluster.create("etcdadm", make_product(), hosts, etcd_binaries(VERSION))
    adoption.prepare()
    url = f"http://{host.address}:2381"
    host.exec(f"echo ETCD_LISTEN_METRICS_URLS={url} >>/etc/etcd/etcd.env; systemctl restart etcd")
    (refusal,) = adoption.product.run("adopt-cluster", "--plan").errors
    content = yaml.safe_load(adoption.product.file.read_text())
    content["hosts"][0] |= yaml.safe_load(refusal["remedy"].split("`")[1])
    adoption.product.write(content)
    adoption.product.run_ok("adopt-cluster", *CONFIRM)
    adoption.assert_adopted()
    assert "etcd_server_has_leader 1" in httpx.get(f"{url}/metrics", trust_env=False).text
