"""Members that were set up by hand, with what is unusual about such setups combined in few clusters."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import join_advice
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
    result = site.product.run_ok("check-cluster", "--verbose")
    assert result.json["diagnosis"] == "healthy"
    assert {finding["level"] for finding in result.json["findings"] if finding["check"] == "latency"} == {"ok"}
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


def test_a_member_that_exits_while_it_joins_is_reported_and_removed_and_can_then_be_rebuilt(
    site: ExternalCluster,
) -> None:
    first, lost, _ = site.hosts
    lose_member(LAYOUT, lost)
    site.wait(first)
    with add_setting(site, 1, "cipher-suites: [TLS_MISTYPED]"):
        (error,) = site.product.run("replace-member", lost.name, "--confirm", "prod-a").errors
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
