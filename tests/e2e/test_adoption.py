"""Clusters of other tools are adopted while clients write, and get their previous setup back with the current data."""

from __future__ import annotations

import pytest

from tasks.etcd.versions import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    KILLED,
    assert_healthy,
    assert_settled,
    etcdctl,
    footprint,
    leftovers,
    lose_data,
    main_pid,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters.adoption import LAYOUTS, SURE, VERSION, Adoption, Binaries

CLIENT = "[Unit]\nRequires={unit}\nAfter={unit}\n[Service]\nExecStart=/bin/sleep infinity\n"


def untouched(host: LabHost) -> tuple[list[str], tuple[str, str]]:
    """What a plan must not change. etcd writes to its data when it is asked for alarms: that goes through raft."""
    return [line for line in footprint(host).splitlines() if "/member/" not in line], main_pid(host)


@pytest.mark.parametrize(
    "tool", ["etcdadm", *(pytest.param(name, marks=pytest.mark.extended) for name in LAYOUTS)]
)  # etcdadm's files are where ours are, so it has the most to put back
def test_there_and_back(tool: str, lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries) -> None:
    one = Adoption.of(tool, make_product(), lab.fresh(3), etcd_binaries(VERSION))
    members = one.members()
    for host in one.hosts:
        host.write("/etc/systemd/system/client.service", CLIENT.format(unit=one.unit))
        host.exec("systemctl start client")
    (refused,) = one.product.run("adopt-cluster", "--plan").errors
    assert "remove `existing`" in refused["remedy"]
    one.prepare()
    assert "adopt-cluster" in one.product.run("bootstrap-cluster").errors[0]["remedy"]
    with one.writing():
        one.product.must("adopt-cluster", *SURE)
    assert one.members() == members
    one.assert_ours()
    for host in one.hosts:
        host.exec("systemctl is-active client && systemctl restart client")
    etcdctl(one.hosts[0], "put kept ours")
    one.product.must("destroy-cluster", *SURE)
    assert f"set `existing: {one.unit}`" in one.product.run("check-cluster").json["headline"]
    assert [host.exec("systemctl is-active client") for host in one.hosts] == ["active\n"] * 3
    one.assert_theirs()
    assert (one.members(), one.theirs.value("kept")) == (members, ["ours"] * 3)


@pytest.mark.extended  # each of these flows has its own tests
def test_an_adopted_cluster_is_like_our_own(lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries) -> None:
    """It was restored before, too. The previous setup gets the newest data, and only if it can open that."""
    one = Adoption.of("by hand", make_product(), lab.fresh(3), etcd_binaries(VERSION))
    product, first = one.product, one.hosts[0]
    product.must("snapshot-backup")
    product.must("disaster-restore", "--snapshot", "latest", *SURE)
    one.prepare()
    product.must("adopt-cluster", *SURE)
    one.set(existing=one.unit)
    assert "remove `existing`" in product.run("check-cluster").json["headline"]
    one.set(existing=None)
    product.must("renew-certificates", "--all")
    product.must("replace-member", "etcd-02", *SURE)
    assert one.hosts[1].exec(f"systemctl is-active {one.unit}") == "active\n"
    product.must("snapshot-backup")
    product.must("disaster-restore", "--snapshot", "latest", *SURE)
    first.power_cut()
    first.boot()
    one.theirs.wait(first)
    assert_settled(first)
    one.set(version=NEWEST_ETCD_VERSIONS["3.6"])
    product.must("upgrade-cluster")
    (refused,) = product.run("destroy-cluster", *SURE).errors
    assert f'set `version: "{VERSION}"`' in refused["remedy"], refused
    one.set(version=VERSION)
    product.must("upgrade-cluster", "--downgrade")
    etcdctl(first, "put kept newest")
    first.exec("mv /srv/bin/etcd /root/")
    (refused,) = product.run("destroy-cluster", *SURE).errors
    assert "would not start without /srv/bin/etcd" in refused["message"], refused
    assert_healthy(one.hosts)
    first.exec("mv /root/etcd /srv/bin/")
    product.must("destroy-cluster", *SURE)
    one.assert_theirs()
    assert one.theirs.value("kept") == ["newest"] * 3


@pytest.mark.extended  # like the rollback of a changed setting
def test_a_member_that_does_not_start_gets_its_setup_back(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    one = Adoption.of("Debian", make_product(), lab.fresh(3), etcd_binaries(VERSION))
    one.prepare()
    before = [untouched(host) for host in one.hosts]
    one.set(extra={"ETCD_MAX_TXN_OPS": "many"})
    one.product.must("adopt-cluster", "--plan")
    assert [untouched(host) for host in one.hosts] == before
    with one.writing():
        (failed,) = one.product.run("adopt-cluster", *SURE).errors
    assert "has its previous settings again and is healthy" in failed["state"], failed
    one.set(extra=None)
    assert [command.split()[1] for command in one.product.follow_advice()] == ["adopt-cluster"]
    one.assert_ours()
    one.product.must("destroy-cluster", "--delete-data", *SURE)
    for host in one.hosts:
        assert host.exec_result("pidof etcd || systemctl is-enabled etcd || ls /var/lib/etcd/*").returncode != 0
        assert not leftovers(host)


@pytest.mark.extended  # like the other interruptions
def test_a_quorum_that_is_lost_in_the_middle_is_restored_in_the_previous_setup(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries
) -> None:
    one = Adoption.of("kubespray", make_product(), lab.fresh(3), etcd_binaries(VERSION))
    one.prepare()
    assert one.product.run("adopt-cluster", *SURE, program=(*KILLED, "done/etcd-02/restart")).code < 0
    one.theirs.wait(one.hosts[1])
    etcdctl(one.hosts[0], "put kept newest")
    for host in one.hosts[1:]:
        lose_data(host)
    command = one.product.run("check-cluster").json["command"]
    assert {refused["command"] for refused in one.product.run("adopt-cluster", *SURE).errors} == {command}
    assert one.product.type(command).code == 0
    one.set(existing=one.unit)
    one.product.follow_advice()
    assert one.theirs.value("kept") == ["newest"] * 3
