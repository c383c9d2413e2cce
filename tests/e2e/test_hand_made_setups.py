"""Members that were set up by hand, with what is unusual about such setups combined in few clusters."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import find_alternative, join_advice
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters import other_units
from tests.support.existing_clusters.external_cluster import ExternalCluster
from tests.support.existing_clusters.password_cluster import build_password_cluster, lose_member

LAYOUT, CONFIG = other_units.WITH_LOG_FILE, "/srv/db.yml"
RESTORE = ("disaster-restore", "--snapshot", "latest", "--confirm", "prod-a")


@pytest.fixture(scope="module")
def site(lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]) -> ExternalCluster:
    """It has a configuration file with lists, a log file, a password, and a server's certificate without clientAuth."""
    programs = etcd_binaries(NEWEST_ETCD_VERSIONS["3.6"])
    site = build_password_cluster(LAYOUT, lab.boot_fresh_hosts(3), programs, make_product(), "for-backups")
    site.etcdctl(site.hosts[0], "put kept before")
    site.product.run_ok("snapshot-backup")
    return site


@contextmanager
def add_setting(site: ExternalCluster, number: int, line: str) -> Iterator[None]:
    site.hosts[number].exec(f"cp -p {CONFIG} /root/db.yml; echo '{line}' >>{CONFIG}")
    try:
        yield
    finally:
        site.hosts[number].exec(f"cp -p /root/db.yml {CONFIG}")


def list_processes(site: ExternalCluster) -> list[str]:
    return [host.exec("pidof etcd") for host in site.hosts]


def test_the_cluster_is_healthy_and_no_secret_is_shown(site: ExternalCluster) -> None:
    result = site.product.run("check-cluster", "--verbose")
    assert result.json["diagnosis"] == "healthy"
    assert [promise["state"] for promise in result.json["promises"][:3]] == ["kept"] * 3
    assert "never-shown" not in result.output
    assert "PRIVATE KEY" not in result.output


def test_a_refused_login_is_no_lost_quorum_and_no_restore_is_started(site: ExternalCluster) -> None:
    product, processes = site.product, list_processes(site)
    content = yaml.safe_load(product.file.read_text())
    product.write(content | {"client_certificate": {"ca": content["client_certificate"]["ca"]}})
    try:
        report, restore = product.run("check-cluster").json, product.run(*RESTORE)
    finally:
        product.write(content)
    assert report["diagnosis"] == "members-not-asked", report
    assert "/srv/tls/db.pem is not for clients" in join_advice(report)
    assert "client_certificate" in restore.errors[0]["message"], restore.output
    assert list_processes(site) == processes


def test_force_new_cluster_in_a_configuration_file_is_named_before_any_member_stops(site: ExternalCluster) -> None:
    processes = list_processes(site)
    with add_setting(site, 0, "force-new-cluster: true"):
        results = [site.product.run("check-cluster"), site.product.run(*RESTORE)]
    for result in results:
        assert result.code != 0
        assert f"force-new-cluster is set in {CONFIG}" in result.output
    assert list_processes(site) == processes


def test_a_member_that_does_not_start_or_exits_is_reported_and_removed_and_can_then_be_rebuilt(
    site: ExternalCluster,
) -> None:
    first, lost, _ = site.hosts
    lose_member(LAYOUT, lost)
    site.wait(first)
    replacement = ("replace-member", lost.name, "--confirm", "prod-a")
    lost.exec("systemctl mask etcd-flows-join")
    (error,) = site.product.run(*replacement).errors
    lost.exec("systemctl unmask etcd-flows-join")
    assert "etcd-flows-join" in error["message"], error
    assert "removed from the member list again" in error["state"], error
    assert len(site.etcdctl(first, "member list").splitlines()) == 2
    with add_setting(site, 1, "cipher-suites: [TLS_MISTYPED]"):
        (error,) = site.product.run(*replacement).errors
    assert "etcd does not stay up" in error["message"], error
    assert "TLS_MISTYPED" in error["message"], error
    assert len(site.etcdctl(first, "member list").splitlines()) == 2
    assert len(site.product.follow_advice()) == 1
    assert site.value("kept") == ["before"] * 3
    assert lost.exec("find /run -maxdepth 1 -name 'etcd-flows-join*'") == ""


def test_the_cluster_is_restored(site: ExternalCluster) -> None:
    site.etcdctl(site.hosts[0], "put kept after")
    site.product.run_ok(*RESTORE)
    assert site.value("kept") == ["before"] * 3
    site.assert_unchanged()


def install_programs(host: LabHost, programs: Path) -> None:
    """Do what a package does."""
    host.exec(f"systemctl stop {LAYOUT.unit}")
    for name in ("etcd", "etcdctl"):
        shutil.copy(programs / name, host.root / LAYOUT.programs.strip("/") / name)
    host.exec(f"systemctl reset-failed; systemctl start --no-block {LAYOUT.unit}")


@pytest.mark.extended  # a cluster of its own
def test_old_keys_of_the_v2_api_are_named_and_both_ways_out_work(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    hosts, layout = lab.boot_fresh_hosts(3), other_units.WITHOUT_TLS
    files = {**layout.files, CONFIG: f"{layout.files[CONFIG]}snapshot-count: 5\nenable-v2: true\n"}
    old, new = (etcd_binaries(NEWEST_ETCD_VERSIONS[series]) for series in ("3.5", "3.6"))
    other_units.install_cluster(replace(layout, files=files), hosts, old)
    site = ExternalCluster.discover(make_product(), hosts, layout.etcdctl_command, "/etc/systemd/system/db.service")
    hosts[0].exec(f"ETCDCTL_API=2 /srv/bin/etcdctl --endpoints=http://{hosts[0].address}:2379 set /old key")
    for _ in range(12):
        site.etcdctl(hosts[0], "put kept before")
    site.product.run_ok("snapshot-backup")

    def upgrade() -> dict[str, Any]:
        for host in hosts:
            host.exec(f"sed -i /enable-v2/d {CONFIG}")
            install_programs(host, new)
        for host in hosts:
            host.exec(f"until systemctl -q is-failed {layout.unit}; do sleep 0.2; done")
        return site.product.run("check-cluster").json

    report = upgrade()
    assert report["diagnosis"] == "upgrade-refused", report
    assert "keys of the old v2 API" in report["headline"]
    for host in hosts:
        install_programs(host, old)
    site.wait(hosts[0])
    site.product.follow_advice()
    assert site.value("kept") == ["before"] * 3

    restore = site.product.run_printed_command(find_alternative(upgrade(), "disaster-restore"))
    assert restore.code == 0, restore.output
    lose_member(layout, hosts[1])
    site.wait(hosts[0])
    assert [command.split()[1] for command in site.product.follow_advice()] == ["replace-member"]
    assert site.value("kept") == ["before"] * 3
    site.assert_unchanged()


@pytest.mark.extended  # a cluster of its own
def test_members_with_self_made_certificates_that_advertise_all_addresses_are_managed_over_ssh(
    lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    """Their unit runs a shell, and has only flags."""
    flags = (
        "--name {name} --data-dir /srv/data --auto-tls --peer-auto-tls --initial-cluster {initial} "
        "--listen-client-urls https://0.0.0.0:2379 --advertise-client-urls https://0.0.0.0:2379 "
        "--listen-peer-urls https://{address}:2380 --initial-advertise-peer-urls https://{address}:2380"
    )
    path, unit = next(iter(other_units.BY_HAND.files.items()))
    unit = unit.replace("/srv/bin/etcd --config-file /srv/db.yml", f'/bin/sh -c "exec /srv/bin/etcd {flags}"')
    hosts, layout = lab.boot_fresh_hosts(3), replace(other_units.BY_HAND, files={path: unit}, is_self_signed=True)
    other_units.install_cluster(layout, hosts, etcd_binaries(NEWEST_ETCD_VERSIONS["3.6"]))
    for host in hosts:
        host.exec(f"rm -r {layout.pki}")
    site = ExternalCluster.discover(make_product(), hosts, layout.etcdctl_command, path)
    assert "0.0.0.0" not in site.product.file.read_text()
    site.etcdctl(hosts[0], "put kept before")
    site.product.run_ok("snapshot-backup")
    site.assert_unchanged()
    lose_member(layout, hosts[1])
    site.wait(hosts[0])
    assert [command.split()[1] for command in site.product.follow_advice()] == ["replace-member"]
    site.etcdctl(hosts[0], "put kept after")
    site.product.run_ok(*RESTORE)
    assert site.value("kept") == ["before"] * 3
    site.assert_unchanged()
