"""Hosts are reset to what they had two minor versions ago."""

import re
import shlex
import tempfile
from pathlib import Path

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import DiskImage, LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    KILLED_CLI,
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


@pytest.fixture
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


def read_current_version(host: LabHost) -> str:
    """Return the version that systemd would start."""
    return host.exec("/opt/bin/etcd --version").split()[2]


def assert_recovered(trio: RunningCluster) -> None:
    assert_healthy(trio.hosts)
    for host in trio.hosts:
        assert NEW in etcdctl(host, "endpoint status")
        assert etcdctl(host, "get after-upgrade --print-value-only").strip() == "kept"


@pytest.mark.usefixtures("old_images")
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


@pytest.mark.parametrize(
    ("reset_count", "flow", "last_point_on_old_data"),
    [(1, "replace-member", "start/*/switch"), (2, "disaster-restore", "start/*/hold")],
)
def test_hosts_from_old_images_get_the_version_of_the_others_only_with_their_data(
    trio: RunningCluster, old_images: dict[str, DiskImage], reset_count: int, flow: str, last_point_on_old_data: str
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
    # An old member's log may have all writes, and be chosen.
    accept = " --accept other-version" if flow == "disaster-restore" else ""
    options = shlex.split(report["command"].replace("--plan", "--confirm prod-a") + accept)[3:]

    killed = trio.product.run(flow, *options, program=(*KILLED_CLI, last_point_on_old_data))
    assert killed.code < 0, killed.output
    assert {read_current_version(host) for host in reset_hosts} == {OLD}

    if flow == "disaster-restore":  # once they are held, no error of etcd shows that they are too old
        killed = trio.product.run(flow, *options, program=(*KILLED_CLI, "start/*/use"))
        assert killed.code < 0, killed.output
    killed = trio.product.run(flow, *options, program=(*KILLED_CLI, "done/*/use"))
    assert killed.code < 0, killed.output
    command = trio.product.run("check-cluster").json["command"]
    assert command.startswith(f"etcd-flows {flow} ")
    repair = trio.product.run_printed_command(command + accept)
    assert repair.code == 0, repair.output
    assert_recovered(trio)


def test_a_restore_that_is_rolled_back_starts_the_previous_version(trio: RunningCluster) -> None:
    trio.product.run_ok("snapshot-backup")
    trio.update_etcd_settings(version=NEXT)
    # A member is not held while its program runs outside the unit, too.
    trio.hosts[0].exec("systemd-run --unit gateway /opt/bin/etcd gateway start")
    restore = trio.product.run(
        "disaster-restore", "--snapshot", "latest", "--accept", "other-version", "--confirm", "prod-a"
    )
    assert "the members run on their previous data" in restore.output
    assert_healthy(trio.hosts)
    for host in trio.hosts:
        assert OLD in etcdctl(host, "endpoint status")


def test_a_host_that_misses_the_switch_gets_the_version_with_the_restored_data(trio: RunningCluster) -> None:
    trio.product.run_ok("snapshot-backup")
    trio.update_etcd_settings(version=NEXT)
    restore = ("disaster-restore", "--snapshot", "latest", "--accept", "other-version", "--confirm", "prod-a")
    assert trio.product.run(*restore, program=(*KILLED_CLI, "done/etcd-01/switch")).code < 0
    for program in ("etcd", "etcdctl", "etcdutl"):  # as if it had not responded
        trio.hosts[2].exec(f"ln -sf etcd-v{OLD}/{program} /opt/bin/{program}")
    assert read_current_version(trio.hosts[2]) == OLD
    repair = trio.product.run_printed_command(trio.product.run("check-cluster").json["command"])
    assert repair.code == 0, repair.output
    assert_healthy(trio.hosts)
    assert NEXT in etcdctl(trio.hosts[2], "endpoint status")
