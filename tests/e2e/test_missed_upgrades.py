"""Hosts are reset to what they had two minor versions ago."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

import pytest

from tasks.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import DiskImage
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    RunningCluster,
    assert_healthy,
    bootstrap_with_store,
    etcdctl,
    join_advice,
    wait_for_crash_loop,
)
from tests.support.cli.fixtures import MakeProduct

pytestmark = pytest.mark.extended  # tests/unit/advice has the same states

OLD, NEXT, NEW = NEWEST_ETCD_VERSIONS.values()


@pytest.fixture
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), version=OLD)


@pytest.fixture(autouse=True)
def old_images(lab: Lab, trio: RunningCluster) -> dict[str, DiskImage]:
    """Take an image of each host; then upgrade the cluster, and write a key."""
    directory = Path(tempfile.mkdtemp(dir=lab.directory))
    images = {host.name: host.save_image(directory / host.name) for host in trio.hosts}
    for host in trio.hosts:
        host.exec("cp -a /opt/bin /opt/old-bin")
    trio.update_etcd_settings(version=NEW)
    trio.product.run_ok("upgrade-cluster", "--accept", "no-rehearsal")
    etcdctl(trio.hosts[0], "put after-upgrade kept")
    return images


def assert_recovered(trio: RunningCluster) -> None:
    assert_healthy(trio.hosts)
    for host in trio.hosts:
        assert NEW in etcdctl(host, "endpoint status")
        assert etcdctl(host, "get after-upgrade --print-value-only").strip() == "kept"


def test_old_programs_on_all_hosts_are_replaced_one_minor_version_at_a_time(trio: RunningCluster) -> None:
    for host in trio.hosts:
        host.exec("systemctl stop etcd; rm -r /opt/bin; mv /opt/old-bin /opt/bin")
    for host in trio.hosts:
        host.exec("systemctl start --no-block etcd")
    for host in trio.hosts:
        wait_for_crash_loop(host)
    for version in (NEXT, NEW):
        report = trio.product.run("check-cluster").json
        assert re.findall(r'version: "(.*)"', join_advice(report)) == [version], join_advice(report)
        trio.update_etcd_settings(version=version)
        trio.product.run_printed_command(report["command"])
    assert_recovered(trio)


@pytest.mark.parametrize(("reset_count", "flow"), [(1, "replace-member"), (2, "disaster-restore")])
def test_hosts_from_old_images_get_the_data_and_the_version_of_the_others(
    trio: RunningCluster, old_images: dict[str, DiskImage], reset_count: int, flow: str
) -> None:
    reset_hosts = trio.hosts[-reset_count:]
    for host in reset_hosts:
        host.load_image(old_images[host.name])
    for host in trio.hosts[:-reset_count]:
        host.exec("systemctl restart --no-block etcd")  # or the leader would remember how long their logs were
    for host in reset_hosts:
        host.boot()
    for host in reset_hosts:
        wait_for_crash_loop(host)
    report = trio.product.run("check-cluster").json
    assert f"its etcd {OLD} is too old for the cluster" in join_advice(report)
    assert report["command"].startswith(f"etcd-flows {flow} ")
    repair = trio.product.run_printed_command(report["command"])
    if "--accept other-version" in repair.output:  # an old member's log may have all writes, and be chosen
        repair = trio.product.run_printed_command(report["command"] + " --accept other-version")
    assert repair.code == 0, repair.output
    assert_recovered(trio)
