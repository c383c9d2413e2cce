"""Grafana on the monitoring host: its release, its password, when it is removed, and its URL."""

import json
from pathlib import Path

import httpx
import pytest

from tasks.base.config.release import ReleaseSpec
from tasks.errors import InputError
from tasks.machines.releases.fetch import fetch_product_release
from tasks.machines.releases.sources import list_release_sources
from tasks.operations.monitoring.access import describe_monitoring_access
from tasks.operations.monitoring.checks import monitoring_setup_errors
from tasks.operations.monitoring.files import read_monitoring_inputs
from tasks.operations.monitoring.grafana_verification import find_grafana_problems
from tasks.operations.monitoring.programs import GRAFANA
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.etcd.release_archives import fake_elf, file_sha256, write_archive
from tests.support.monitoring.plans import apply_monitoring_plan, make_monitored_cluster
from tests.support.monitoring.simulated_host import SimulatedMonitoringHost

DASHBOARD_UIDS = ("etcd-backup", "etcd-cluster", "etcd-latency", "etcd-member")
NO_DATA = 'the query up{job="etcd", cluster="prod-a"} returns no data'
TARBALL = "grafana-12.4.2.linux-amd64.tar.gz"


def test_the_official_release_has_its_own_checksum_file() -> None:
    (source,) = list_release_sources(GRAFANA.product, "official", "12.4.2", "amd64")
    assert source.tarball == f"https://dl.grafana.com/oss/release/{TARBALL}"
    assert source.sums == f"{source.tarball}.sha256"


@pytest.mark.parametrize(
    ("top", "checksum_text"),
    [("grafana-v12.4.2", "{}"), ("grafana-12.4.2", "{}  dist/grafana_12.4.2_24388279614_linux_amd64.tar.gz\n")],
)
def test_both_layouts_of_grafana_releases_are_accepted(tmp_path: Path, top: str, checksum_text: str) -> None:
    files = {f"{top}/bin/grafana": fake_elf("grafana"), f"{top}/packaging/wrappers/grafana": b"#!/bin/sh"}
    tarball = write_archive(tmp_path / "mirror" / TARBALL, files)
    Path(f"{tarball}.sha256").write_text(checksum_text.format(file_sha256(tarball)))
    spec = ReleaseSpec("12.4.2", str(tarball.parent), None, tmp_path / "cache")
    assert fetch_product_release(GRAFANA.product, spec, "amd64").binaries["grafana"].member == f"{top}/bin/grafana"


@pytest.mark.parametrize("password", ["admin", "two\nlines of it", " padded password"])
def test_a_weak_or_unusable_password_is_refused(monkeypatch: pytest.MonkeyPatch, password: str) -> None:
    monkeypatch.setenv("GRAFANA_PASSWORD", password)
    with pytest.raises(InputError, match="can't be Grafana's password"):
        read_monitoring_inputs(make_monitored_cluster("grafana: {password: env:GRAFANA_PASSWORD}"))


@pytest.mark.parametrize(
    ("uids", "values", "problems"),
    [
        (DASHBOARD_UIDS, [[1644488152084], [1]], ()),
        (DASHBOARD_UIDS[1:], [[1644488152084], [1]], ("the dashboard etcd-backup is missing",)),
        (DASHBOARD_UIDS, [], (NO_DATA,)),
        (DASHBOARD_UIDS, [[], []], (NO_DATA,)),
    ],
)
def test_a_missing_dashboard_and_a_query_without_data_fail_the_verification(
    uids: tuple[str, ...], values: list[list[int]], problems: tuple[str, ...]
) -> None:
    responses = {
        "/api/datasources/uid/etcd-flows": {"uid": "etcd-flows"},
        "/api/search": [{"uid": uid, "type": "dash-db"} for uid in uids],
        "/api/ds/query": {"results": {"A": {"frames": [{"schema": {"refId": "A"}, "data": {"values": values}}]}}},
    }

    def respond(request: httpx.Request) -> httpx.Response:
        return httpx.Response(200, stream=httpx.ByteStream(json.dumps(responses[request.url.path]).encode()))

    with httpx.Client(base_url="http://grafana", transport=httpx.MockTransport(respond)) as client:
        assert find_grafana_problems(client, "prod-a") == problems


def test_another_grafana_is_refused_and_with_grafana_false_left_alone() -> None:
    host = SimulatedMonitoringHost()
    host.put(GRAFANA.config_file, b"[server]\n")
    (error,) = monitoring_setup_errors(make_monitored_cluster(), host.facts(make_monitored_cluster()), None)
    assert "`monitoring.grafana: false`" in str(error.remedy)

    without_grafana = make_monitored_cluster("grafana: false")
    assert monitoring_setup_errors(without_grafana, host.facts(without_grafana), None) == ()
    apply_monitoring_plan(without_grafana, host=host).remove_cluster(without_grafana)
    assert [path for path in host.files if "grafana" in path] == [GRAFANA.config_file]
    assert host.files[GRAFANA.config_file].content == b"[server]\n"


@pytest.mark.parametrize("leaves_host", [False, True])
def test_grafana_stays_until_no_cluster_on_the_host_asks_for_it(leaves_host: bool) -> None:
    host = apply_monitoring_plan(
        make_monitored_cluster("grafana: false", name="prod-b"), host=apply_monitoring_plan(make_monitored_cluster())
    )
    assert host.units[GRAFANA.unit].active
    if leaves_host:
        host.remove_cluster(make_monitored_cluster())
    else:
        apply_monitoring_plan(make_monitored_cluster("grafana: false"), host=host)
    assert GRAFANA.unit not in host.units
    assert [path for path in host.files if "grafana" in path] == [GRAFANA.data_dir]


@pytest.mark.parametrize(
    ("monitoring", "grafana_url", "tunnel"),
    [
        (
            "host: {machine: 10.0.0.21}",
            "http://127.0.0.1:3000",
            "ssh -N -L 127.0.0.1:3000:127.0.0.1:3000 -L 127.0.0.1:9090:127.0.0.1:9090 "
            "-L 127.0.0.1:9093:127.0.0.1:9093 root@10.0.0.21",
        ),
        (
            "host: {machine: 10.0.0.21, listen_address: '::1', ssh: {user: ops, port: 2222, jump: {address: gate}}}, "
            "grafana: {external_url: 'https://g.example.com/'}, prometheus: {external_url: 'https://p.example.com/'}",
            "https://g.example.com",
            "ssh -N -L '[::1]:9093:[::1]:9093' -p 2222 -J ops@gate:22 ops@10.0.0.21",
        ),
        ("host: {machine: 10.0.0.21, listen_address: 0.0.0.0}", "http://10.0.0.21:3000", ""),
        ("host: {machine: local}, grafana: false", None, ""),
    ],
)
def test_urls_on_the_loopback_of_another_host_come_with_a_tunnel(
    monitoring: str, grafana_url: str | None, tunnel: str
) -> None:
    access = describe_monitoring_access(load_cluster_text(f"{MINIMAL}monitoring: {{{monitoring}}}\n"))
    assert (access.urls.get("Grafana"), access.tunnel) == (grafana_url, tunnel)
