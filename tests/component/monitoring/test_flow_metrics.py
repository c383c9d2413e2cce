"""The metrics of real flows, read by a real node_exporter, and scraped and evaluated by a real Prometheus."""

import json
import math
import re
import subprocess
import time
from typing import Any

import pytest

from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI, NAMES
from tests.support.monitoring.dashboard_queries import PanelQuery, list_panel_queries, list_query_variables
from tests.support.monitoring.programs import require_program
from tests.support.monitoring.scraped_cluster import (
    MAX_BACKUP_AGE_SECONDS,
    ScrapedCluster,
    wait_until_firing,
    wait_until_resolved,
)
from tests.support.prefect.server import PrefectServer, query_api

pytestmark = pytest.mark.component


def query_value(scraped: ScrapedCluster, name: str, labels: str = "") -> float | None:
    """Return the current value of a metric in Prometheus."""
    series = scraped.prometheus.query(f'etcd_flows_{name}{{job="flows", cluster="demo"{labels}}}')
    return float(series[0]["value"][1]) if series else None


def assert_event_received(server: PrefectServer, event: str, word: str) -> None:
    """Assert that Prefect has received the event, with ``word`` in its payload."""

    def has_arrived() -> bool:
        response: Any = query_api(server, "/events/filter", {"filter": {"event": {"name": [event]}}})
        return any(word in json.dumps(event_record["payload"]) for event_record in response["events"])

    wait_until(f"{event} with {word}", has_arrived, 20)


def test_a_backup_a_check_and_a_drill_publish_metrics(scraped: ScrapedCluster) -> None:
    members, server = scraped.members, scraped.prometheus
    backup = members.run("snapshot-backup", code=0)
    manifest = backup["stores"]["local"]
    assert backup["metrics_error"] == ""
    assert_event_received(scraped.recorder, "etcd-flows.snapshot.completed", backup["snapshot"])
    server.wait_until(lambda: query_value(scraped, "backup_success") == 1)
    local = ', store="local"'
    assert query_value(scraped, "snapshots", local) == 1
    assert query_value(scraped, "snapshot_taken_timestamp_seconds", local) == manifest["started"]
    assert query_value(scraped, "snapshot_revision", local) == manifest["revision_min"]
    assert query_value(scraped, "snapshot_database_bytes", local) == manifest["db_bytes"]
    assert query_value(scraped, "snapshot_level", local) == 1
    assert query_value(scraped, "drill_success") is None
    members.check_members()
    drill_report = members.run("restore-drill")
    assert_event_received(scraped.recorder, "etcd-flows.drill.completed", backup["snapshot"])
    server.wait_until(lambda: query_value(scraped, "snapshot_level", local) == 3)
    assert query_value(scraped, "drill_duration_seconds") == pytest.approx(drill_report["seconds"], abs=0.001)
    assert query_value(scraped, "snapshot_verified_taken_timestamp_seconds", local) == manifest["started"]
    assert query_value(scraped, "rto_target_seconds") == 300
    for member in ("etcd-01", "etcd-02", "etcd-03"):
        offset = query_value(scraped, "clock_offset_seconds", f', member="{member}"')
        assert offset is not None
        assert abs(offset) < 5
    with members.continuous_backup():
        server.wait_until(lambda: query_value(scraped, "changes_stored_timestamp_seconds", local) is not None, 90)
    days = server.query("min by (certificate) (etcd_flows_certificate_not_after_timestamp_seconds - time()) / 86400")
    days_left = {series["metric"]["certificate"]: float(series["value"][1]) for series in days}
    assert days_left["ca"] == pytest.approx(3650, abs=2)
    assert {name: round(number / 10) for name, number in days_left.items() if name != "ca"}.keys() >= {"server", "peer"}
    assert days_left["server"] == pytest.approx(365, abs=2)


RESTORE_PANELS = "etcd_flows_restore_"
#: Panels that may be empty in a healthy cluster; the restore panels are also empty until there is a restore.
EMPTY_BY_DESIGN = {
    "etcd-backup: Last confirmed",  # only with a heartbeat
    "etcd-backup: Last withheld",
    "etcd-cluster: Alerts",
    "etcd-cluster: Alerts that fire",
    "etcd-cluster: Certificates of applications",
    "etcd-cluster: Requests that fail",
    "etcd-latency: Failures between members",
}
VARIABLE_VALUES = {"cluster": "demo", "member": "etcd-0[123]", "__rate_interval": "2m"}


def generate_load(scraped: ScrapedCluster) -> None:
    """Send all kinds of requests for some seconds, and run one defragmentation and one snapshot."""
    members = scraped.members
    for number in range(30):
        members.etcdctl(NAMES[number % 3], f"put /dashboards/{number} {'x' * 1000}")
        time.sleep(0.1)
    for command in (
        "get --prefix /dashboards/",
        "del /dashboards/0",
        "lease grant 600",
        "defrag",
        f"snapshot save {members.root}/load.db",
    ):
        members.etcdctl("etcd-02", command)


def query_values_by_member(scraped: ScrapedCluster, expr: str) -> dict[str, float]:
    """Return the result of a panel's query, by member."""
    return {
        series["metric"].get("instance", ""): float(series["value"][1]) for series in scraped.prometheus.query(expr)
    }


def panel_query(title: str) -> str:
    """Return the only query of a panel."""
    (expression,) = (query.expr for query in list_panel_queries(VARIABLE_VALUES) if query.panel == title)
    return expression


def find_empty_panels(scraped: ScrapedCluster, queries: list[PanelQuery]) -> set[str]:
    """Run the queries as Grafana does, for up to a minute, and return the panels that are still empty."""
    server = scraped.prometheus

    def answer(query: PanelQuery, times: dict[str, str]) -> list[dict[str, Any]]:
        if query.instant:
            return server.query(query.expr)
        series: list[dict[str, Any]] = server.get("query_range", query=query.expr, **times)["result"]
        return series

    def numbers(series: dict[str, Any]) -> bool:
        return any(not math.isnan(float(number)) for _, number in series.get("values", [series.get("value")]))

    end = time.monotonic() + 60
    while True:
        now = time.time()
        times = {"start": f"{now - 5}", "end": f"{now}", "step": "1"}
        empty_panels = {
            query.panel for query in queries if not any(map(numbers, answer(query, times)))
        } - EMPTY_BY_DESIGN
        if not empty_panels or time.monotonic() > end:
            return empty_panels
        time.sleep(1)


def test_no_panel_of_the_dashboards_is_empty(scraped: ScrapedCluster) -> None:
    server = scraped.prometheus
    up_query = 'count(up{job="etcd"} == 1) == 3'  # Prometheus finds its targets some seconds after its start
    server.wait_until(lambda: bool(server.query(up_query)), 60)
    generate_load(scraped)
    for name, label, series in list_query_variables(VARIABLE_VALUES):
        label_values = server.get(f"label/{label}/values", **{"match[]": series})
        assert label_values == {"cluster": ["demo"], "instance": list(NAMES)}[label], name
    queries = [query for query in list_panel_queries(VARIABLE_VALUES) if RESTORE_PANELS not in query.expr]
    assert not find_empty_panels(scraped, queries)
    assert len(queries) > 100


def test_dashboards_show_the_values_that_etcd_reports(scraped: ScrapedCluster) -> None:
    members, server = scraped.members, scraped.prometheus
    statuses = {name: json.loads(members.etcdctl(name, "endpoint status -w json"))[0]["Status"] for name in NAMES}
    (leader,) = (name for name in NAMES if statuses[name]["header"]["member_id"] == statuses[name]["leader"])
    count_output = members.etcdctl("etcd-01", "get '' --from-key --count-only -w fields")
    keys = float(count_output.rpartition('"Count" : ')[2])
    revision = {name: float(statuses[name]["header"]["revision"]) for name in NAMES}
    server.wait_until(lambda: query_values_by_member(scraped, panel_query("etcd-cluster: Revision")) == revision, 60)
    assert query_values_by_member(scraped, panel_query("etcd-cluster: Leader")) == {leader: 1}
    assert query_values_by_member(scraped, panel_query("etcd-cluster: Keys")) == dict.fromkeys(NAMES, keys)
    assert query_values_by_member(scraped, panel_query("etcd-cluster: In use")) == {
        name: statuses[name]["dbSizeInUse"] for name in NAMES
    }
    size = max(statuses[name]["dbSize"] for name in NAMES)
    quota = scraped.members.cluster.etcd.quota
    assert query_values_by_member(scraped, panel_query("etcd-cluster: Quota used"))[""] == pytest.approx(size / quota)
    assert query_values_by_member(scraped, panel_query("etcd-cluster: Members down")) == {"": 0}
    assert query_values_by_member(scraped, panel_query("etcd-cluster: Failures tolerated")) == {"": 1}


def test_the_file_follows_the_conventions_of_prometheus(scraped: ScrapedCluster) -> None:
    process = subprocess.run(
        [require_program("promtool"), "check", "metrics"],
        input=scraped.file.read_bytes(),
        capture_output=True,
        check=False,
        timeout=60,
    )
    assert (process.returncode, process.stdout, process.stderr) == (0, b"", b"")


def test_only_this_cluster_is_scraped_and_only_once(scraped: ScrapedCluster) -> None:
    other_file = scraped.file.with_name("etcd_flows_other.prom")
    other_file.write_text('etcd_flows_backup_success{cluster="other"} 0\n')
    try:
        time.sleep(3)
        assert len(scraped.prometheus.query("etcd_flows_backup_success")) == 1
        assert not scraped.prometheus.query('{__name__=~"node_.*"}')
    finally:
        other_file.unlink()


def test_an_old_backup_is_an_alert_until_a_new_one_is_listed(scraped: ScrapedCluster) -> None:
    server = scraped.prometheus
    old = ("EtcdBackupTooOld", "firing")
    server.wait_until(lambda: old in server.alerts(), MAX_BACKUP_AGE_SECONDS + 60)
    (alert,) = (
        a["annotations"] | a["labels"]
        for a in server.get("alerts")["alerts"]
        if (a["labels"]["alertname"], a["labels"]["severity"]) == ("EtcdBackupTooOld", "warning")
    )
    assert alert["store"] == "local"
    assert "store local was taken" in alert["description"]
    scraped.members.run("snapshot-backup")
    server.wait_until(lambda: not any(name == "EtcdBackupTooOld" for name, _ in server.alerts()), 60)


@pytest.mark.extended  # alert_cases.py has the rule
def test_a_failed_backup_fires_an_alert_and_keeps_the_previous_metrics(scraped: ScrapedCluster) -> None:
    members, server = scraped.members, scraped.prometheus
    snapshot_time = query_value(scraped, "snapshot_taken_timestamp_seconds")
    last_success = query_value(scraped, "backup_succeeded_timestamp_seconds")
    backups = members.root / "backups"
    moved_dir = backups.rename(members.root / "away")
    backups.write_text("no directory any more")
    try:
        members.run("snapshot-backup", code=1)
        assert_event_received(scraped.recorder, "etcd-flows.snapshot.failed", "local")
        server.wait_until(lambda: ("EtcdBackupFailed", "firing") in server.alerts(), 60)
        assert query_value(scraped, "store_readable") == 0
        assert query_value(scraped, "snapshot_taken_timestamp_seconds") == snapshot_time
        assert query_value(scraped, "backup_succeeded_timestamp_seconds") == last_success
    finally:
        backups.unlink()
        moved_dir.rename(backups)
    members.run("prune-snapshots")
    server.wait_until(lambda: query_value(scraped, "store_readable") == 1, 60)
    assert query_value(scraped, "backup_success") == 0, "only a good backup ends that"


@pytest.mark.extended  # like the backup that fails
def test_a_backup_succeeds_although_its_metrics_cannot_be_written(scraped: ScrapedCluster) -> None:
    directory = scraped.file.parent
    moved_dir = directory.rename(directory.with_name("moved"))
    try:
        backup = scraped.members.run("snapshot-backup", code=0)
        assert re.search("could not write .*: No such file", backup["metrics_error"])
        assert "the result of this run is not reported to Prometheus" in backup["stderr"]
        findings = scraped.members.check_members()["findings"]
        assert [finding["level"] for finding in findings if finding["check"] == "metrics"] == ["warning"]
    finally:
        moved_dir.rename(directory)


@pytest.mark.extended  # alert_cases.py has the rule, and tests/unit/snapshots/test_heads.py when keys count as lost
def test_lost_keys_are_an_alert_and_a_warning_of_the_drill_until_the_pin_is_removed(scraped: ScrapedCluster) -> None:
    members = scraped.members
    members.etcdctl("etcd-01", "del --prefix /dashboards/")
    for number in range(30):
        members.etcdctl("etcd-01", f"put /lost/{number} x")
    snapshot_id = members.run("snapshot-backup", code=0)["snapshot"]
    members.etcdctl("etcd-01", "del --prefix /lost/")
    members.run("snapshot-backup", code=0)
    assert_event_received(scraped.recorder, "etcd-flows.keys.lost", snapshot_id)
    wait_until_firing(scraped, "EtcdKeysLost")
    (warning,) = members.run("restore-drill", code=0)["warnings"]
    assert f"--from {snapshot_id}" in warning

    members.run("unpin", snapshot_id, program=(*CLI, "snapshots"))
    members.check_members()
    wait_until_resolved(scraped, "EtcdKeysLost")
    assert members.run("restore-drill", code=0)["warnings"] == []


@pytest.mark.extended  # tests/unit/monitoring/test_flow_metrics.py has a restore's metrics
def test_a_restore_publishes_metrics_that_its_panels_show(scraped: ScrapedCluster) -> None:
    members, server = scraped.members, scraped.prometheus
    queries = [query for query in list_panel_queries(VARIABLE_VALUES) if RESTORE_PANELS in query.expr]
    assert len(queries) == 5
    assert all(not server.query(query.expr) for query in queries)
    members.run("snapshot-backup")
    restored = members.run("disaster-restore", "--snapshot", "latest", "--confirm", "demo")
    server.wait_until(lambda: query_value(scraped, "restore_success") == 1, 60)
    assert not find_empty_panels(scraped, queries)
    values_by_panel = {query.panel: server.query(query.expr)[0]["value"][1] for query in queries}
    seconds_until_writable = restored["seconds_until_writable"]
    assert float(values_by_panel["etcd-backup: Until writable"]) == pytest.approx(seconds_until_writable, abs=0.001)
    seconds_until_verified = restored["seconds_until_verified"]
    assert float(values_by_panel["etcd-backup: Until verified"]) == pytest.approx(seconds_until_verified, abs=0.001)
