"""enable-monitoring with real Prometheus and Alertmanager, from the members' metrics to the receivers of alerts.

Grafana is a stand-in here; see test_grafana.py. The tests share one cluster, and run in order.
"""

import json
import time
from collections.abc import Iterator

import pytest

from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import describe_tree, find_leftovers
from tests.support.cli.fixtures import MakeProduct
from tests.support.monitoring import monitored_cluster, sinks
from tests.support.monitoring.monitored_cluster import (
    ALERTMANAGER,
    PAGING_KEY,
    SLACK_KEY,
    TOKEN,
    MonitoredCluster,
    wait_for_monitoring,
)
from tests.support.monitoring.sinks import WebhookSink
from tests.support.prefect.server import PrefectServer

CONFIG = (
    "/etc/prometheus",
    "/etc/alertmanager",
    "/etc/grafana",
    "/etc/systemd/system",
    "/var/lib/etcd-flows/monitoring",
)


@pytest.fixture(scope="module")
def hook(lab: Lab) -> Iterator[WebhookSink]:
    with sinks.webhook_sink(monitored_cluster.LAB_GATEWAY) as sink:
        yield sink


@pytest.fixture(scope="module")
def site(lab: Lab, make_product: MakeProduct, hook: WebhookSink) -> Iterator[MonitoredCluster]:
    with monitored_cluster.monitored_lab_cluster(lab, make_product, hook) as monitored:
        yield monitored


def read_monitoring_finding(site: MonitoredCluster) -> str:
    checks = site.product.run("check-cluster").json["findings"]
    return next(str(check["text"]) for check in checks if check["check"] == "monitoring")


def test_monitoring_is_installed_and_every_receiver_gets_a_test_alert(
    site: MonitoredCluster, hook: WebhookSink
) -> None:
    plan = site.product.run_ok("enable-monitoring", "--plan").json["plan"]
    restarts = [phase for phase in plan["phases"] if phase["task"] == "restart-member"]
    assert sorted(phase["name"] for phase in restarts) == [f"restart {host.name}" for host in site.hosts]
    assert [phase["name"] for phase in plan["phases"] if phase not in restarts] == [
        "verify that all members are healthy",
        "prepare the monitoring host",
        "configure the monitoring",
        "start or reload the monitoring",
        "verify that Prometheus scrapes the members",
        "verify Grafana",
        "test the receivers",
    ]
    assert site.monitoring_host.exec("ls /etc/prometheus /opt/etcd-flows 2>/dev/null; true") == ""
    assert read_monitoring_finding(site).endswith("is not installed")

    result = site.enable()
    assert {(target["state"], target["health"]) for target in result.json["targets"]} == {("up", "healthy")}
    assert [target["member"] for target in result.json["targets"]] == [host.name for host in site.hosts]
    assert list(result.json["access"]["urls"]) == ["Grafana", "Prometheus", "Alertmanager"]
    assert hook.alerts("EtcdFlowsTest", "firing"), "the test alert"
    assert hook.tokens == {f"Bearer {TOKEN}"}
    # The first of each: the test alert is resolved later.
    message = next(post for post in hook.slack if "EtcdFlowsTest" in json.dumps(post))
    assert message["channel"] == "#etcd"
    event = next(event for event in hook.pages["/pagerduty"] if "EtcdFlowsTest" in json.dumps(event))
    assert (event["routing_key"], event["payload"]["severity"]) == (PAGING_KEY, "info")
    page = next(page for page in hook.pages["/opsgenie/v2/alerts"] if "EtcdFlowsTest" in json.dumps(page))
    assert page["priority"] == "P3"
    wait_for_monitoring(lambda: hook.alerts("EtcdWatchdog", "firing"), "the heartbeat")
    mail = next(mail for mail in site.mail.received if "EtcdFlowsTest" in mail.subject)  # a busy machine raises others
    assert (mail.to, mail.sender, mail.encrypted) == (["oncall@example.com"], "etcd@example.com", True)
    assert "test alert from etcd-flows to mail; nothing is wrong with prod-a" in mail.text
    assert site.mail.refused == 0
    users = site.monitoring_host.exec("ps -o user:20= -o comm= -e")
    for name in ("prometheus", "alertmanager", "grafana"):
        assert f"{name} {name}" in " ".join(users.split()), users
    assert find_leftovers(site.monitoring_host) == []


@pytest.mark.extended  # needs a Prefect server, too
def test_a_paused_cluster_has_one_silence(site: MonitoredCluster, prefect_server: PrefectServer) -> None:
    server_environ = {"PREFECT_API_URL": prefect_server.url}  # which holds back the schedules
    assert site.product.run_ok("pause", "--until", "2h", **server_environ).json["alerts_silenced"]
    site.product.run_ok("pause", "--until", "1h", **server_environ)
    query = f"silence query --alertmanager.url {ALERTMANAGER} -o json cluster=prod-a"
    (silence,) = json.loads(site.monitoring_host.exec(f"$(echo /opt/etcd-flows/alertmanager-*/amtool) {query}"))
    assert silence["comment"] == "paused by etcd-flows"
    site.product.run_ok("pause", "--until", "now", **server_environ)
    assert json.loads(site.monitoring_host.exec(f"$(echo /opt/etcd-flows/alertmanager-*/amtool) {query}")) == []


def test_secrets_are_only_in_files_that_others_cannot_read(site: MonitoredCluster) -> None:
    for secret, receivers in ((TOKEN, 2), (SLACK_KEY, 1), (PAGING_KEY, 2), (site.mail.password, 1)):
        words = f"grep -rl {secret} /etc /var/lib/etcd-flows /opt/etcd-flows 2>/dev/null; true"
        paths = site.monitoring_host.exec(words).split()
        assert len(paths) == receivers, paths
        modes = site.monitoring_host.exec(f"stat -c '%a %U:%G' {' '.join(paths)}").splitlines()
        assert set(modes) == {"640 root:alertmanager"}
        logs = site.monitoring_host.exec("cat /proc/[0-9]*/cmdline | tr '\\0' ' '; journalctl -o cat --no-pager")
        assert secret not in logs


def test_members_serve_metrics_to_the_monitoring_host_but_not_without_a_certificate(site: MonitoredCluster) -> None:
    """Over https, by the certificate that was issued for Prometheus."""
    folder = "/etc/prometheus/clusters/etcd-prod-a.tls"
    assert site.monitoring_host.exec(f"stat -c '%a %U:%G' {folder}/client.key").strip() == "640 root:prometheus"
    curl = f"curl -s -m 20 --cacert {folder}/ca.crt"
    client = f"--cert {folder}/client.crt --key {folder}/client.key"
    for host in site.hosts:
        url = f"https://{host.address}:2381"
        responses = {
            path: site.monitoring_host.exec(f"{curl} -f {client} {url}/{path}")
            for path in ("livez", "readyz", "health")
        }
        assert responses["livez"].strip() == responses["readyz"].strip() == "ok"
        assert json.loads(responses["health"])["health"] == "true"
        assert "etcd_server_has_leader 1" in site.monitoring_host.exec(f"{curl} -f {client} {url}/metrics")
        assert site.monitoring_host.exec_result(f"{curl} {url}/metrics").returncode != 0
    scraped = {row["metric"]["instance"] for row in site.query('up{job="etcd", cluster="prod-a"} == 1')}
    assert scraped == {host.name for host in site.hosts}


def test_a_rerun_has_nothing_to_do(site: MonitoredCluster) -> None:
    before, pids = describe_tree(site.monitoring_host, *CONFIG), site.pids()
    result = site.enable()
    assert result.json["plan"]["empty"] is True
    assert describe_tree(site.monitoring_host, *CONFIG) == before
    assert site.pids() == pids


def test_metrics_of_the_flows_reach_prometheus(site: MonitoredCluster) -> None:
    """check-cluster writes it on the monitoring host over SSH, where node_exporter reads it."""
    site.product.run_ok("snapshot-backup")
    check_report = site.product.check_members().json
    assert "the result of this run is not reported to Prometheus" not in json.dumps(check_report)
    expiry_metric = 'etcd_flows_certificate_not_after_timestamp_seconds{cluster="prod-a"}'
    names = {host.name for host in site.hosts} | {site.monitoring_host.address}  # Prometheus has one, too
    wait_for_monitoring(
        lambda: {row["metric"].get("member") for row in site.query(expiry_metric)} == names, "the certificates' ends"
    )
    for host in site.hosts:
        openssl = "openssl x509 -enddate -noout -in /etc/etcd/pki/server.crt | cut -d= -f2"
        until = int(host.exec(f'date -d "$({openssl})" +%s'))
        host_rows = [row for row in site.query(expiry_metric) if row["metric"]["member"] == host.name]
        assert until in {int(float(row["value"][1])) for row in host_rows}
    assert find_leftovers(site.monitoring_host) == []


@pytest.mark.extended  # one of many refusals before any change
def test_another_node_exporter_on_the_port_is_named_before_anything_changes(site: MonitoredCluster) -> None:
    """With it on the port, ours would restart forever while Prometheus scrapes the wrong one."""
    other_exporter = "$(echo /opt/etcd-flows/node_exporter-*/node_exporter) --web.listen-address=:9111"
    site.monitoring_host.exec(f"systemd-run -q --unit theirs {other_exporter}")
    wait_for_monitoring(
        lambda: site.monitoring_host.exec_result("curl -sf 127.0.0.1:9111/metrics").returncode == 0, "that it listens"
    )
    exporter_settings, before = (
        site.content["monitoring"]["node_exporter"],
        describe_tree(site.monitoring_host, *CONFIG),
    )
    site.update_monitoring_settings(node_exporter={**exporter_settings, "port": 9111})
    refusal = site.enable(code=3)
    assert "port 9111, for node_exporter, is in use by node_exporter (pid " in refusal.errors[0]["message"]
    assert "systemctl disable --now theirs.service" in refusal.errors[0]["remedy"]
    assert describe_tree(site.monitoring_host, *CONFIG) == before
    site.update_monitoring_settings(node_exporter=exporter_settings)
    site.monitoring_host.exec("systemctl stop theirs")


@pytest.mark.extended  # the first test has one that is not installed
def test_a_prometheus_that_is_down_is_noticed(site: MonitoredCluster) -> None:
    site.monitoring_host.exec("systemctl stop prometheus")
    assert "Prometheus does not respond" in read_monitoring_finding(site)
    site.monitoring_host.exec("systemctl start prometheus")
    wait_for_monitoring(
        lambda: read_monitoring_finding(site) == "Prometheus has metrics from all members", "that it is back"
    )


def test_a_cluster_that_never_ran_is_refused_and_fires_no_alert(
    site: MonitoredCluster, make_product: MakeProduct, hook: WebhookSink
) -> None:
    keys = {name: site.content["monitoring"][name] for name in ("prometheus", "alertmanager", "node_exporter")}
    receivers = [{"name": "oncall", "webhook": {"url": f"{hook.url}/other"}}]
    other, before = make_product(), describe_tree(site.monitoring_host, *CONFIG)
    monitoring = {"host": {"machine": site.monitoring_host.name}, "receivers": receivers, **keys}
    other.write_cluster_file([site.monitoring_host], name="prod-c", monitoring=monitoring)
    refusal = other.run("enable-monitoring")
    assert refusal.code == 3, refusal.output
    assert "bootstrap-cluster" in refusal.errors[0]["remedy"]
    assert describe_tree(site.monitoring_host, *CONFIG) == before


@pytest.mark.extended  # it waits for several scrapes
@pytest.mark.parametrize("verb", ["bootstrap-cluster", "replace-member"])
def test_targets_follow_a_member_that_moved(site: MonitoredCluster, verb: str) -> None:
    """As after a new address in the cluster file: Prometheus is not reloaded."""
    (moved, *_), pids = site.hosts, site.pids()
    path = "/etc/prometheus/clusters/etcd-prod-a.targets.yml"
    site.monitoring_host.exec(f"sed -i s/{moved.address}:/198.18.0.250:/ {path}")
    state = f'up{{job="etcd", instance="{moved.name}"}}'
    wait_for_monitoring(
        lambda: [row["value"][1] for row in site.query(state)] == ["0"], "that its former address is scraped"
    )
    words: tuple[str, ...] = (verb,)
    if verb == "replace-member":
        words = (verb, moved.name, "--confirm", "prod-a")
        moved.exec("systemctl stop etcd; . /var/lib/etcd-flows/timeline.env; rm -r $ETCD_DATA_DIR/member")
    result = site.product.run(*words, as_json=False)
    assert "Prometheus scrapes the members in the cluster file" in result.output
    wait_for_monitoring(lambda: [row["value"][1] for row in site.query(state)] == ["1"], "that it is scraped again")
    assert site.pids() == pids
    assert site.enable().json["plan"]["empty"] is True


def test_member_down_and_quorum_alerts_fire_and_resolve(site: MonitoredCluster, hook: WebhookSink) -> None:
    """While a second member is down, the lost quorum is reported, and the alerts for single members are inhibited."""
    first, second = site.hosts[1:]
    first.power_cut()
    wait_for_monitoring(
        lambda: site.was_notified("EtcdMemberDown", "firing", member=first.name), "that a member is down"
    )
    wait_for_monitoring(lambda: hook.alerts("TeamMemberGone", "firing"), "the team's own alert")
    result = site.enable(code=1)
    assert result.json["plan"]["empty"] is True, "a member that is down is no reason to change anything"
    targets = {target["member"]: (target["state"], target["health"]) for target in result.json["targets"]}
    assert targets[first.name] == ("down", "no response (HostUnreachable)")
    assert {targets[host.name] for host in site.hosts if host is not first} == {("up", "healthy")}
    pending = "/var/lib/etcd-flows/monitoring/prometheus.pending"
    site.monitoring_host.exec(f"touch {pending}")
    plan = site.product.run_ok("enable-monitoring", "--plan").output
    assert [host.name for host in site.hosts if f"{host.name}: no response" in plan] == [first.name], plan
    site.monitoring_host.exec(f"rm {pending}")

    second.exec("systemctl stop etcd")
    wait_for_monitoring(lambda: site.was_notified("EtcdQuorumLost", "firing"), "that the quorum is lost")
    suppressed_states = {first.name: "suppressed", second.name: "suppressed"}
    wait_for_monitoring(
        lambda: site.alert_states("EtcdMemberDown") == suppressed_states, "that it silences what follows from it"
    )
    # With these short delays, it may have been sent before the last member noticed that it has no leader.
    notification_count = len(hook.alerts("EtcdMemberDown", "firing"))
    time.sleep(4)  # four times Alertmanager's group interval
    assert len(hook.alerts("EtcdMemberDown", "firing")) == notification_count

    second.exec("systemctl start --no-block etcd")
    first.boot()
    for alert in ("EtcdQuorumLost", "EtcdMemberDown"):
        wait_for_monitoring(lambda alert=alert: site.was_notified(alert, "resolved"), f"that {alert} is over")  # type: ignore[misc]
    wait_for_monitoring(lambda: hook.alerts("TeamMemberGone", "resolved"), "that the team's alert is over")


def test_old_backup_alert_fires_until_there_is_a_new_backup(site: MonitoredCluster) -> None:
    """The last one was made some tests ago, and may be half a minute old."""
    wait_for_monitoring(
        lambda: site.was_notified("EtcdBackupTooOld", "firing", store="local"), "that the backup is old"
    )
    site.product.run_ok("snapshot-backup")
    wait_for_monitoring(
        lambda: site.was_notified("EtcdBackupTooOld", "resolved", store="local"), "that there is a new one"
    )


def test_removing_the_last_cluster_uninstalls_the_programs(site: MonitoredCluster) -> None:
    """Their data is kept."""
    plan = site.product.run_ok("enable-monitoring", "--remove", "--plan").json["plan"]
    assert [phase["name"] for phase in plan["phases"]] == [f"stop monitoring prod-a on {site.monitoring_host.address}"]
    assert site.product.run_ok("enable-monitoring", "--remove").json["applied"] is True
    units = " ".join(monitored_cluster.UNITS)
    assert set(site.monitoring_host.exec(f"systemctl is-active {units}; true").split()) == {"inactive"}
    directories = "/opt/etcd-flows /etc/alertmanager /etc/prometheus /etc/grafana"
    assert site.monitoring_host.exec(f"ls -d {directories} 2>/dev/null; true") == ""
    assert site.monitoring_host.exec("ls /var/lib/prometheus/wal").strip()
    assert site.product.run_ok("enable-monitoring", "--remove").json["applied"] is False
