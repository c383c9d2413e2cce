"""One run of enable-monitoring, from a cluster without metrics to Grafana: with the stand-in, and with the real
release.

The tests of each release share one cluster, and run in order.
"""

import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import CliResult, ClusterCli
from tests.support.cli.fixtures import MakeProduct
from tests.support.monitoring.grafana import official_grafana_release, stand_in_grafana_release
from tests.support.monitoring.monitored_cluster import (
    install_alertmanager_templates,
    release_settings,
    wait_for_monitoring,
)

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

DASHBOARD_UIDS = {"etcd-backup", "etcd-cluster", "etcd-latency", "etcd-member"}
CHOSEN_PASSWORD = "a $ecret; of #our own"


@dataclass
class GrafanaSite:
    """One member, whose host is also the monitoring host."""

    product: ClusterCli
    host: LabHost
    content: dict[str, Any]

    def enable(self, code: int = 0, **keys: Any) -> CliResult:
        """Run enable-monitoring with these keys of the cluster file replaced."""
        self.product.write(self.content | keys)
        result = self.product.run("enable-monitoring")
        assert result.code == code, result.output
        return result

    def enable_with_grafana(self, grafana: object) -> CliResult:
        """Run enable-monitoring with this value of ``monitoring.grafana``."""
        return self.enable(monitoring=self.content["monitoring"] | {"grafana": grafana})

    def etcd_pid(self) -> str:
        """The member's process."""
        return self.host.exec("systemctl show -p MainPID etcd")


@pytest.fixture(scope="module", params=[stand_in_grafana_release, official_grafana_release], ids=["stand-in", "real"])
def site(request: pytest.FixtureRequest, lab: Lab, make_product: MakeProduct) -> GrafanaSite:
    programs = release_settings() | {"grafana": {"release": request.param()}}
    programs["prometheus"]["interval"] = "1s"
    product, (host,) = make_product(), lab.boot_fresh_hosts(1)
    content = product.write_cluster_file([host])
    product.bootstrap()
    return GrafanaSite(product, host, content | {"monitoring": {"host": {"machine": host.name}, **programs}})


@contextmanager
def open_tunnel(access: dict[str, Any]) -> Iterator[None]:
    """Run the ssh command of the report, until the block ends."""
    ssh, *arguments = shlex.split(access["tunnel"])
    options = ["-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "-oExitOnForwardFailure=yes"]
    urls = [httpx.URL(url) for url in access["urls"].values()]

    def is_listening(url: httpx.URL) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((url.host, url.port)) == 0

    with subprocess.Popen([ssh, *options, *arguments]) as process:
        try:
            wait_for_monitoring(lambda: all(map(is_listening, urls)), "that the tunnel is open")
            yield
        finally:
            process.terminate()


def search_dashboards(access: dict[str, Any], password: str) -> httpx.Response:
    """Ask Grafana for its dashboards, as its administrator."""
    url = f"{access['urls']['Grafana']}/api/search?type=dash-db"
    return httpx.get(url, auth=(access["grafana_user"], password), trust_env=False, timeout=60)


def test_no_member_is_restarted_if_a_release_is_missing(site: GrafanaSite, tmp_path: Path) -> None:
    pid = site.etcd_pid()
    monitoring = site.content["monitoring"] | {"grafana": {"release": {"source": str(tmp_path)}}}
    assert "no checksum found for grafana" in site.enable(code=1, monitoring=monitoring).errors[0]["message"]
    assert site.etcd_pid() == pid


def test_other_changes_in_the_cluster_file_are_not_applied_with_the_metrics(site: GrafanaSite) -> None:
    pid = site.etcd_pid()
    (error,) = site.enable(code=3, etcd=site.content["etcd"] | {"quota": "64MiB"}).errors
    assert "ETCD_QUOTA_BACKEND_BYTES" in error["message"]
    assert "bootstrap-cluster" in error["remedy"]
    assert site.etcd_pid() == pid


def test_a_member_that_cannot_serve_its_metrics_gets_its_settings_back(site: GrafanaSite) -> None:
    hosts = [site.content["hosts"][0] | {"metrics_address": "198.18.0.250"}]
    (error,) = site.enable(code=1, hosts=hosts).errors
    assert "has its previous settings again and is healthy" in error["state"]


def test_a_firewall_is_named_only_once_the_member_serves_its_metrics(site: GrafanaSite) -> None:
    rule = f"INPUT -p tcp -d {site.host.address} --dport 2381 -j REJECT --reject-with tcp-reset"
    site.host.exec(f"iptables -I {rule}")
    (error,) = site.enable(code=3).errors
    site.host.exec(f"iptables -D {rule}")
    assert error["remedy"].startswith(f"allow connections from {site.host.name} to http://{site.host.address}:2381")
    assert "etcd_server_has_leader 1" in site.host.exec(f"curl -sf http://{site.host.address}:2381/metrics")


def test_a_program_that_does_not_start_is_reported_with_its_whole_reason(site: GrafanaSite) -> None:
    """Debian's Alertmanager lacks its templates."""
    message = site.enable(code=1).errors[0]["message"]
    assert message.startswith("Alertmanager does not start: ")
    assert ".tmpl: no such file or directory" in message
    assert "not ready after" not in message
    install_alertmanager_templates(site.host)


def test_a_grafana_that_does_not_start_is_reported_with_its_reason(site: GrafanaSite) -> None:
    site.host.exec("chown root: /var/lib/grafana")
    message = site.enable(code=1).errors[0]["message"]
    assert message.startswith("Grafana does not start: ")
    assert "permission denied" in message
    assert "level=info" not in message
    site.host.exec("chown grafana: /var/lib/grafana")


def test_the_printed_urls_work_with_the_printed_command_and_the_generated_password(site: GrafanaSite) -> None:
    result = site.enable()
    access = result.json["access"]
    password_file = Path(access["grafana_password_source"].removeprefix("file:"))
    password = password_file.read_text()
    with open_tunnel(access):
        assert {dashboard["uid"] for dashboard in search_dashboards(access, password).json()} == DASHBOARD_UIDS
        assert search_dashboards(access, "admin").status_code == 401
        for title in ("Prometheus", "Alertmanager"):
            assert httpx.get(f"{access['urls'][title]}/-/ready", trust_env=False, timeout=60).is_success
    assert password_file.stat().st_mode & 0o777 == 0o600
    assert site.host.exec("stat -c '%a %U:%G' /etc/grafana/admin.password").strip() == "640 root:grafana"
    assert password not in result.output + site.host.exec("journalctl -o cat --no-pager")
    assert site.enable().json["plan"]["empty"]
    assert site.product.run_ok("bootstrap-cluster", "--plan").json["plan"]["empty"]

    password_file.unlink()  # as for another operator, or another cluster on this host
    site.enable()
    assert password_file.read_text() == password


def test_a_password_from_the_cluster_file_replaces_the_one_in_the_grafana_database(site: GrafanaSite) -> None:
    site.product.environ["GRAFANA_PASSWORD"] = CHOSEN_PASSWORD
    result = site.enable_with_grafana(site.content["monitoring"]["grafana"] | {"password": "env:GRAFANA_PASSWORD"})
    assert CHOSEN_PASSWORD not in result.output
    with open_tunnel(result.json["access"]):
        assert search_dashboards(result.json["access"], CHOSEN_PASSWORD).is_success


def test_grafana_false_removes_only_grafana_and_keeps_its_data(site: GrafanaSite) -> None:
    assert list(site.enable_with_grafana(False).json["access"]["urls"]) == ["Prometheus", "Alertmanager"]
    assert site.host.exec("systemctl is-active grafana prometheus; true").split() == ["inactive", "active"]
    paths = "/etc/grafana /opt/etcd-flows/grafana-* /var/lib/grafana/grafana.db"
    assert site.host.exec(f"ls -d {paths} 2>/dev/null; true").split() == ["/var/lib/grafana/grafana.db"]
