"""etcd is upgraded and downgraded while a client writes continuously. The tests share a cluster, and run in order."""

import json
import shutil
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    CLI,
    KILLED_CLI,
    RunningCluster,
    assert_healthy,
    assert_member_is_clean,
    bootstrap_with_store,
    data_dir,
    etcdctl,
    lose_data,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.etcd.background_writer import BackgroundWriter
from tests.support.etcd.debian_etcd import VERSION as FIRST
from tests.support.etcd.debian_etcd import require_etcd_34

OLD, NEXT, NEW = NEWEST_ETCD_VERSIONS.values()


@pytest.fixture(scope="module")
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Three members of the oldest line."""
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), version=OLD)


@pytest.fixture
def writer(trio: RunningCluster) -> Iterator[BackgroundWriter]:
    """A client that writes continuously; no write may be lost, or need more than two attempts."""
    (status,) = json.loads(etcdctl(trio.hosts[0], "endpoint status -w json"))
    revision = status["Status"]["header"]["revision"]
    before = read_hash_and_members(trio, revision)
    with BackgroundWriter(trio.product, trio.hosts) as writer:
        yield writer
    assert read_hash_and_members(trio, revision) == before


def read_hash_and_members(trio: RunningCluster, revision: int) -> tuple[int, list[dict[str, Any]]]:
    """Hash of the data at a revision, which all members have, and the member list."""
    for host in trio.hosts:
        etcdctl(host, "get probe")  # linearizable: the member has the revision
    hashes = json.loads(etcdctl(trio.hosts[0], f"endpoint hashkv --cluster --rev={revision} -w json"))
    assert len(hashes) == len(trio.hosts)
    (data_hash,) = {entry["HashKV"]["hash"] for entry in hashes}
    members = json.loads(etcdctl(trio.hosts[0], "member list -w json"))["members"]
    return data_hash, sorted(members, key=lambda entry: str(entry["name"]))


def running_versions(trio: RunningCluster) -> list[str]:
    """Return the versions that the members run."""
    statuses = (json.loads(etcdctl(host, "endpoint status -w json")) for host in trio.hosts)
    return [status["Status"]["version"] for (status,) in statuses]


@pytest.mark.extended  # test_maintenance.py rolls a member back, too
def test_a_member_that_does_not_start_rolls_all_members_back(trio: RunningCluster, writer: BackgroundWriter) -> None:
    """The run is killed when one member has the new version; the next run finds a broken program on another."""
    product, leader = trio.product, trio.leader()
    first, second = trio.others(leader)
    trio.update_etcd_settings(version=NEXT)
    killed_cli = (*KILLED_CLI, f"done/{first.name}/restart")
    assert product.run("upgrade-cluster", "--accept", "no-rehearsal", program=killed_cli).code < 0
    program = f"/opt/bin/etcd-v{NEXT}/etcd"
    second.exec(f"mv {program} /root/etcd; printf '#!/bin/sh\\n[ \"$1\" = --version ] || exit 1\\n' >{program}")
    second.exec(f"echo 'exec echo etcd Version: {NEXT}' >>{program}; chmod 755 {program}")
    failure = product.run("upgrade-cluster")
    assert failure.code == 1, failure.output
    (error,) = failure.errors
    assert (error["host"], error["state"]) == (second.name, f"all members run etcd {OLD} again, and are healthy")
    assert running_versions(trio) == [OLD] * 3
    second.exec(f"mv /root/etcd {program}")


def test_an_upgrade_passes_through_all_minor_versions_without_losing_a_write(
    trio: RunningCluster, writer: BackgroundWriter
) -> None:
    trio.update_etcd_settings(version=NEW)
    refusal = trio.product.run("bootstrap-cluster")
    assert refusal.code == 3, refusal.output
    assert refusal.errors[0]["remedy"] == f"etcd-flows upgrade-cluster {trio.product.file}"
    trio.product.run_ok("upgrade-cluster")
    assert running_versions(trio) == [NEW] * 3
    assert NEW in trio.product.run_ok("show", "latest", program=(*CLI, "snapshots")).stdout
    assert_healthy(trio.hosts)


@pytest.mark.extended  # the same steps as an upgrade
def test_a_downgrade_needs_its_flag_and_loses_no_write(trio: RunningCluster, writer: BackgroundWriter) -> None:
    trio.update_etcd_settings(version=NEXT)
    assert trio.product.run("upgrade-cluster").code == 3
    trio.product.run_ok("upgrade-cluster", "--downgrade")
    assert running_versions(trio) == [NEXT] * 3
    for host in trio.hosts:
        assert_member_is_clean(host)
    assert trio.product.bootstrap().json["plan"]["empty"]


@pytest.mark.extended  # the same upgrades
def test_a_cluster_from_etcd_3_4_upgrades_after_replacements_and_restores(lab: Lab, make_product: MakeProduct) -> None:
    """Created by etcd 3.4, whose log one member still has; later restored twice. Members are replaced in between."""
    old = bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), version=OLD)
    program = require_etcd_34() / "etcd"
    for host in old.hosts:
        empty = f"cd {data_dir(host)}; systemctl stop etcd; rm -r member; install -o etcd /dev/null start-empty"
        host.exec(empty)
        shutil.copy2(program, host.root / f"opt/bin/etcd-v{OLD}/old")
        host.exec(f"cd /opt/bin/etcd-v{OLD}; mv etcd new; mv old etcd")
    for host in old.hosts:
        host.exec("systemctl start --no-block etcd")
    wait_until("etcd 3.4 serves", lambda: old.hosts[0].exec_result("etcdctl put from 3.4").returncode == 0, 60)
    assert running_versions(old) == [FIRST] * 3
    for host in old.hosts:
        host.exec(f"systemctl stop etcd; cd /opt/bin/etcd-v{OLD}; mv new etcd; systemctl start --no-block etcd")
    wait_until("it serves", lambda: all(host.exec_result("etcdctl get from").returncode == 0 for host in old.hosts), 60)

    def replace(host: LabHost) -> None:
        lose_data(host)
        old.product.run_ok("replace-member", host.name, "--confirm", "prod-a")

    def upgrade(version: str) -> None:
        old.update_etcd_settings(version=version)
        with BackgroundWriter(old.product, old.hosts):
            old.product.run_ok("upgrade-cluster")
        assert running_versions(old) == [version] * 3
        assert {etcdctl(host, "get from --print-value-only") for host in old.hosts} == {"3.4\n"}

    replace(old.hosts[1])
    replace(old.hosts[2])
    upgrade(NEXT)
    for _ in range(2):
        for host in old.hosts[1:]:
            lose_data(host)
        old.product.run_ok("disaster-restore", "--confirm", "prod-a")
    replace(old.hosts[0])
    upgrade(NEW)


@pytest.mark.extended  # a cluster of its own
def test_the_last_member_is_rolled_back_only_until_it_has_joined(lab: Lab, make_product: MakeProduct) -> None:
    """First its new program does not start; then it joins, and a hook fails. At last, a snapshot of 3.5 is restored."""
    hooks = {"after_restart": "! test -e /root/fail"}
    old = bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), version=OLD, maintenance=hooks)
    product, upgrade = old.product, ("upgrade-cluster", "--accept", "no-rehearsal")
    etcdctl(old.hosts[0], "put from 3.5")
    old.update_etcd_settings(version=NEXT)

    last = old.leader()
    assert product.run(*upgrade, program=(*KILLED_CLI, f"start/{last.name}/leadership")).code < 0
    program = f"/opt/bin/etcd-v{NEXT}/etcd"
    last.exec(f"mv {program} /root/etcd; printf '#!/bin/sh\\n[ \"$1\" = --version ] || exit 1\\n' >{program}")
    last.exec(f"echo 'exec echo etcd Version: {NEXT}' >>{program}; chmod 755 {program}")
    (error,) = product.run(*upgrade).errors
    assert error["state"] == f"all members run etcd {OLD} again, and are healthy", error
    assert running_versions(old) == [OLD] * 3
    last.exec(f"mv /root/etcd {program}")

    last = old.leader()
    last.exec("touch /root/fail")
    (error,) = product.run(*upgrade).errors
    assert error["state"].startswith(f"all members have etcd {NEXT}. Nothing was rolled back"), error
    assert running_versions(old) == [NEXT] * 3
    last.exec("rm /root/fail")

    old.update_etcd_settings(version=NEW)
    product.run_ok(*upgrade)
    assert NEW in product.run_ok("show", "latest", program=(*CLI, "snapshots")).stdout
    etcdctl(old.hosts[0], "put from 3.7")
    (snapshot_id, *_) = (
        snapshot["id"]
        for snapshot in product.run_ok("list", program=(*CLI, "snapshots")).json["snapshots"]
        if snapshot["etcd_version"] == OLD
    )
    restore = ("disaster-restore", "--snapshot", snapshot_id, "--confirm", "prod-a")
    assert product.run(*restore).errors[0]["remedy"].endswith("--accept other-version")
    product.run_ok(*restore, "--accept", "other-version")
    assert (running_versions(old), etcdctl(old.hosts[1], "get from --print-value-only")) == ([NEW] * 3, "3.5\n")


@pytest.mark.extended  # clusters of their own
@pytest.mark.parametrize("size", [1, 2])
def test_without_a_quorum_the_last_member_is_left_with_a_version_that_opens_its_data(
    lab: Lab, make_product: MakeProduct, size: int
) -> None:
    """First its new program does not start; then it joins, and a hook stops it."""
    hooks = {"after_restart": "! test -e /root/fail || { rm /root/fail; sleep 6; systemctl stop etcd; false; }"}
    old = bootstrap_with_store(make_product(), lab.boot_fresh_hosts(size), version=OLD, maintenance=hooks)
    product, upgrade = old.product, ("upgrade-cluster", "--accept", "no-rehearsal")
    old.update_etcd_settings(version=NEXT)

    last = old.leader()
    assert product.run(*upgrade, program=(*KILLED_CLI, f"start/{last.name}/leadership")).code < 0
    program = f"/opt/bin/etcd-v{NEXT}/etcd"
    last = next(host for host, version in zip(old.hosts, running_versions(old), strict=True) if version == OLD)
    last.exec(f"mv {program} /root/etcd; printf '#!/bin/sh\\n[ \"$1\" = --version ] || exit 1\\n' >{program}")
    last.exec(f"echo 'exec echo etcd Version: {NEXT}' >>{program}; chmod 755 {program}")
    (error,) = product.run(*upgrade).errors
    assert error["state"] == f"all members run etcd {OLD} again, and are healthy", error
    assert running_versions(old) == [OLD] * size
    last.exec(f"mv /root/etcd {program}")

    assert product.run(*upgrade, program=(*KILLED_CLI, f"start/{old.leader().name}/leadership")).code < 0
    last = next(host for host, version in zip(old.hosts, running_versions(old), strict=True) if version == OLD)
    last.exec("touch /root/fail")
    (error,) = product.run(*upgrade).errors
    assert error["state"].startswith(f"all members have etcd {NEXT}. Nothing was rolled back"), error
    product.follow_advice()
    assert running_versions(old) == [NEXT] * size


@pytest.mark.extended  # a cluster of its own
def test_a_host_from_an_old_image_gets_the_settings_of_its_new_version(lab: Lab, make_product: MakeProduct) -> None:
    """etcd 3.7 ignores the settings with which 3.5 turns on its corruption checks."""
    cluster = bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), version=OLD)
    product, host = cluster.product, cluster.hosts[2]
    paths = "/opt/bin /etc/etcd /var/lib/etcd /var/lib/etcd-flows"
    host.exec(f"systemctl stop etcd; tar -cPf /root/image.tar {paths}; systemctl start etcd")
    cluster.update_etcd_settings(version=NEW)
    product.run_ok("upgrade-cluster", "--accept", "no-rehearsal")
    content = yaml.safe_load(product.file.read_text())
    del content["etcd"]["version"]
    product.write(content)
    product.run_ok("snapshot-backup")
    for repair in (("replace-member", host.name), ("disaster-restore", "--snapshot", "latest")):
        host.exec(f"systemctl stop etcd; rm -rf {paths}; tar -xpPf /root/image.tar")
        product.run_ok(*repair, "--confirm", "prod-a")
        assert running_versions(cluster) == [NEW] * 3
        assert product.bootstrap("--plan").json["plan"]["phases"] == [], repair
