"""A real Prometheus with the files as they are written, scraping three real members over TLS."""

import contextlib
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import yaml

from deployments.cli.commands.monitoring import write_changed_files
from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import MonitoringSettings
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tasks.operations.monitoring.prometheus import render_prometheus_files, scrape_tls_dir_name
from tasks.operations.monitoring.rules import build_alert_rule_groups
from tests.support.etcd.members import Member, prepare_members
from tests.support.monitoring.servers import Prometheus, run_prometheus

pytestmark = pytest.mark.component

#: Metrics that appear only after the first such event, or once a member has had peers for a while.
EVENTS = {"grpc_server_handled_total"}


@dataclass
class ScrapedMembers:
    cluster: Cluster
    members: list[Member]
    server: Prometheus
    folder: Path


@pytest.fixture(scope="module")
def scraped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScrapedMembers]:
    root = tmp_path_factory.mktemp("watched")
    host_fields = {"metrics_address": "127.0.0.2", "metrics_scheme": "https"}
    members = prepare_members(root, DEFAULT_ETCD_VERSION, 3, host_fields, quota=4 << 20)
    for member in members:
        member.start(ready=False)
    cluster = replace(members[0].cluster, monitoring=MonitoringSettings())
    directory = root / "prometheus"
    write_changed_files(directory / "etcd", render_prometheus_files(cluster))
    tls = directory / "etcd" / str(scrape_tls_dir_name(cluster))
    tls.mkdir()
    pki = Path(members[0].host.paths.pki_dir)
    shutil.copy(pki / "ca.crt", tls / "ca.crt")
    for kind in ("crt", "key"):
        shutil.copy(pki / f"etcdctl-etcd-client.{kind}", tls / f"client.{kind}")
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["etcd/*.rules.yml"],
        "scrape_config_files": ["etcd/*.scrape.yml"],
    }
    try:
        for member in members:
            member.wait()
        with run_prometheus(directory, yaml.safe_dump(config)) as server:
            yield ScrapedMembers(cluster, members, server, directory)
    finally:
        for member in members:
            member.stop()


def test_all_members_are_up_under_their_labels(scraped: ScrapedMembers) -> None:
    server = scraped.server
    server.wait_until(lambda: len(server.query("up == 1")) == 3)
    targets = server.get("targets", state="active")["activeTargets"]
    assert {target["scrapeUrl"] for target in targets} == {f"{m.host.scrape_url}/metrics" for m in scraped.members}
    labels = [target["labels"] for target in targets]
    assert sorted(label["instance"] for label in labels) == ["m1", "m2", "m3"]
    assert {(label["job"], label["cluster"]) for label in labels} == {("etcd", "prod-a")}
    assert {len(label) for label in labels} == {3}, "etcd's own rules expect series of members to differ in instance"


def test_real_members_have_every_metric_that_a_rule_asks_for(scraped: ScrapedMembers) -> None:
    server = scraped.server
    queried_metrics = {
        name
        for group in build_alert_rule_groups(scraped.cluster)
        for rule in group["rules"]
        for name in re.findall(r"([a-z][a-z_]+)\{", rule["expr"])
    }
    assert len(queried_metrics) > 12
    server.wait_until(
        lambda: all(len({s["metric"]["instance"] for s in server.query(n)}) == 3 for n in queried_metrics - EVENTS)
    )
    for group in server.get("rules")["groups"]:
        assert {rule["health"] for rule in group["rules"]} <= {"ok", "unknown"}, group
    server.wait_until(lambda: not server.alerts())  # the first rule evaluation can precede the first scrape


def _fill(client: EtcdClient) -> None:
    for number in range(200):
        client.put(f"fill/{number}".encode(), b"x" * 100_000)


@pytest.mark.extended  # test_rules.py has these alerts
def test_a_full_quota_and_a_lost_quorum_are_noticed(scraped: ScrapedMembers) -> None:
    server, members = scraped.server, scraped.members
    with members[0].client() as client:
        with pytest.raises(EtcdFlowsError, match="space"):
            _fill(client)
        refusals = 'grpc_server_handled_total{instance="m1", grpc_code="ResourceExhausted"} > 0'
        server.wait_until(lambda: bool(server.query(refusals)))
        # A counter that begins with 1 has no increase yet (Prometheus, functions, increase).
        with contextlib.suppress(EtcdFlowsError):
            client.put(b"again", b"x")
    # Not before a minute has passed without a successful write.
    server.wait_until(lambda: ("EtcdNoSpace", "firing") in server.alerts(), 100)
    assert ("EtcdQuotaNearlyUsed", "pending") in server.alerts()
    for member in members[1:]:
        member.stop()
    quorum_alerts = {("EtcdMemberDown", "pending"), ("EtcdQuorumLost", "pending"), ("EtcdNoLeader", "pending")}
    server.wait_until(lambda: quorum_alerts <= server.alerts())
