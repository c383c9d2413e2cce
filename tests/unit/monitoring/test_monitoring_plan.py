"""The plan of enable-monitoring, on a simulated host."""

import hashlib
import json
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from tasks.base.config.cluster import Cluster
from tasks.errors import InputError, Refused
from tasks.machines.pki.authority import create_ca
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.pki.writing import pki_files_to_write as written_by
from tasks.machines.preflight.probe import ListeningSocket
from tasks.operations.monitoring import alertmanager
from tasks.operations.monitoring.actions import ConfigureMonitoringProgram
from tasks.operations.monitoring.checks import monitoring_setup_errors
from tasks.operations.monitoring.facts import MonitoringUnitFact
from tasks.operations.monitoring.files import (
    MonitoringInputs,
    monitoring_host,
    plan_prometheus_client_cert,
    render_program_files,
)
from tasks.operations.monitoring.programs import ALERTMANAGER, PROMETHEUS, program_arguments
from tasks.operations.monitoring.rules import build_alert_rule_groups
from tasks.operations.monitoring.verification import VerifyAlertReceivers
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.monitoring.plans import apply_monitoring_plan, make_monitored_cluster
from tests.support.monitoring.simulated_host import SimulatedMonitoringHost
from tests.support.plans.examples import plan_example_monitoring
from tests.support.plans.outline import list_task_names

pytestmark = pytest.mark.slow

HOOK = "receivers: [{name: ops, webhook: {url: 'http://h/', token: env:TOKEN}}]"
TOKEN = "/etc/alertmanager/clusters/etcd-prod-a.ops.token"


def make_secrets(text: bytes = b"env:TOKEN") -> MonitoringInputs:
    return MonitoringInputs({}, {TOKEN: hashlib.sha256(text).hexdigest()})


def planned_step_names(
    host: SimulatedMonitoringHost, monitored_cluster: Cluster, inputs: MonitoringInputs | None = None
) -> list[str]:
    return [step.name for step in host.plan(monitored_cluster, inputs).steps]


def test_a_new_host_is_installed_configured_started_verified_and_tested_in_this_order() -> None:
    plan = plan_example_monitoring()
    services = ("node_exporter", "alertmanager", "prometheus", "grafana")
    accounts_and_releases = [f"{service}-{kind}" for kind in ("account", "release") for service in services]
    member_phases, host_phases = plan.phases[:4], plan.phases[4:]
    assert [phase.task for phase in member_phases] == ["check-member", *["restart-member"] * 3]
    assert {phase.hosts for phase in host_phases} == {("10.0.0.21",)}
    assert [(phase.task, phase.name, [step.name for step in phase.steps]) for phase in host_phases] == [
        ("install-programs", "prepare the monitoring host", accounts_and_releases),
        (
            "configure-programs",
            "configure the monitoring",
            ["grafana-password", *(f"{service}-config" for service in services)],
        ),
        ("start-programs", "start or reload the monitoring", [f"{service}-run" for service in services]),
        ("verify-targets", "verify that Prometheus scrapes the members", ["targets"]),
        ("verify-grafana", "verify Grafana", ["grafana"]),
        ("test-receivers", "test the receivers", ["receivers"]),
    ]


def test_one_run_sets_up_a_new_host_and_its_plan_shows_no_secret() -> None:
    plan = SimulatedMonitoringHost().plan(make_monitored_cluster(HOOK), make_secrets())
    assert "TOKEN" not in str([step.summary for step in plan.steps])
    apply_monitoring_plan(make_monitored_cluster(HOOK), make_secrets())
    (hourly,) = plan.notes
    assert "need an hourly check-cluster" in hourly
    assert "the cluster file has no receivers" in SimulatedMonitoringHost().plan(make_monitored_cluster()).notes[0]


@pytest.mark.parametrize(
    ("socket", "words"),
    [
        (
            ListeningSocket("::", 9100, 77, "prometheus-node", "prometheus-node-exporter.service"),
            "prometheus-node (pid 77, ",
        ),
        (
            ListeningSocket("127.0.0.1", 9093, 78, "java", "session-1.scope"),
            "port 9093, for Alertmanager, is in use by java",
        ),
        (ListeningSocket("127.0.0.1", 9090), "port 9090, for Prometheus, is in use by an unknown process"),
        (ListeningSocket("10.0.0.21", 9100, 77, "other", "other.service"), ""),
        (ListeningSocket("127.0.0.1", 9100, 77, "node_exporter", "node_exporter.service"), ""),
    ],
)
def test_a_port_in_use_is_refused_with_the_process_that_uses_it(socket: ListeningSocket, words: str) -> None:
    monitored_cluster = make_monitored_cluster()
    errors = monitoring_setup_errors(
        monitored_cluster, replace(SimulatedMonitoringHost().facts(monitored_cluster), sockets=(socket,)), None
    )
    assert [words in str(error) for error in errors] == ([True] if words else [])


def test_links_in_alerts_lead_to_where_people_reach_prometheus() -> None:
    monitored_cluster = make_monitored_cluster(
        "prometheus: {external_url: 'https://p.example.com/etcd/'}, alertmanager: {port: 9999}"
    )
    monitor = monitoring_host(monitored_cluster)
    flags = program_arguments(monitor, PROMETHEUS)
    assert {"--web.external-url=https://p.example.com/etcd", "--web.route-prefix=/"} <= set(flags)
    assert "--web.external-url=http://127.0.0.1:9999" in program_arguments(monitor, ALERTMANAGER)
    (page,) = (
        file.content
        for file in render_program_files(monitored_cluster, PROMETHEUS, MonitoringInputs({}, {}), {}, None)
        if "pages" in file.path
    )
    for group in build_alert_rule_groups(monitored_cluster):
        for rule in group["rules"]:
            url, _, place = rule["annotations"]["runbook_url"].partition("#")
            assert url == "https://p.example.com/etcd/user/alerts.html"
            assert f'id="{place}"'.encode() in (page or b"")


def test_a_run_interrupted_after_any_step_is_completed_by_the_next() -> None:
    monitored_cluster, inputs = make_monitored_cluster(HOOK), make_secrets()
    uninterrupted_host = apply_monitoring_plan(monitored_cluster, inputs)
    for step_count in range(len(SimulatedMonitoringHost().plan(monitored_cluster, inputs).steps)):
        host = SimulatedMonitoringHost()
        for step in host.plan(monitored_cluster, inputs).steps[:step_count]:
            host.apply_step(step)
        plan = host.plan(monitored_cluster, inputs)
        assert not plan.empty, step_count
        for step in plan.steps:
            host.apply_step(step)
        assert host.plan(monitored_cluster, inputs).empty, step_count
        assert (host.files, host.units) == (uninterrupted_host.files, uninterrupted_host.units), step_count


def test_a_changed_interval_reloads_and_a_changed_argument_restarts() -> None:
    host = apply_monitoring_plan(make_monitored_cluster())
    plan = host.plan(make_monitored_cluster("prometheus: {interval: 30s}"))
    assert {step.summary for step in plan.steps if step.name.endswith("-run")} == {
        "reload Prometheus",
        "restart Grafana",  # whose data source has the interval
        "reload Alertmanager",  # whose record for the cluster contains the interval
    }
    assert "verify-targets" in list_task_names(plan)
    plan = host.plan(make_monitored_cluster("prometheus: {retention_time: 90d}"))
    assert "restart Prometheus" in [step.summary for step in plan.steps]


def test_a_member_added_to_the_file_becomes_a_target() -> None:
    host = apply_monitoring_plan(make_monitored_cluster())
    larger_cluster_text = (
        MINIMAL + "  - {name: etcd-04, address: 10.0.0.14}\nmonitoring: {host: {machine: 10.0.0.21}}\n"
    )
    plan = host.plan(load_cluster_text(larger_cluster_text))
    (config,) = [step.action for step in plan.steps if isinstance(step.action, ConfigureMonitoringProgram)]
    (targets,) = [file for file in config.files if file.path.endswith("targets.yml")]
    assert b"10.0.0.14:2381" in (targets.content or b"")
    assert "verify-targets" in list_task_names(plan)


def test_another_version_is_installed_next_to_the_old_one_and_started() -> None:
    host = apply_monitoring_plan(make_monitored_cluster())
    step_names = planned_step_names(host, make_monitored_cluster("alertmanager: {version: 0.34.0}"))
    assert step_names == ["alertmanager-release", "alertmanager-config", "alertmanager-run", "targets", "grafana"]


def test_a_program_that_was_tampered_with_is_installed_again() -> None:
    monitored_cluster = make_monitored_cluster()
    host = apply_monitoring_plan(monitored_cluster)
    host.put(
        f"{PROMETHEUS.release_dir(monitoring_host(monitored_cluster).prometheus.version)}/promtool", b"other", 0o755
    )
    assert planned_step_names(host, monitored_cluster) == ["prometheus-release", "prometheus-run", "targets", "grafana"]


def test_a_stopped_program_is_started_and_verified() -> None:
    monitored_cluster = make_monitored_cluster()
    host = apply_monitoring_plan(monitored_cluster)
    host.units[PROMETHEUS.unit] = replace(host.units[PROMETHEUS.unit], active=False, marker="")
    assert planned_step_names(host, monitored_cluster) == ["prometheus-run", "targets", "grafana"]


def test_only_changed_receivers_get_a_test_alert() -> None:
    host = apply_monitoring_plan(make_monitored_cluster(HOOK), make_secrets())
    assert "receivers" not in planned_step_names(
        host, make_monitored_cluster(HOOK + ", prometheus: {interval: 30s}"), make_secrets()
    )
    plan = host.plan(make_monitored_cluster(HOOK), make_secrets(b"another"))
    (config,) = [step.action for step in plan.steps if isinstance(step.action, ConfigureMonitoringProgram)]
    assert [file.path for file in config.files] == [TOKEN]
    assert [step.action.receivers for step in plan.steps if isinstance(step.action, VerifyAlertReceivers)] == [
        (("ops", "etcd-prod-a-ops"),)
    ]


def test_two_clusters_share_a_host_and_leave_each_other_alone() -> None:
    first, second = (
        make_monitored_cluster(HOOK),
        make_monitored_cluster("receivers: [{name: b, webhook: {url: 'http://b/'}}]", name="prod-b"),
    )
    host = apply_monitoring_plan(first, make_secrets())
    before = {path: fact for path, fact in host.files.items() if "prod-a" in path}
    apply_monitoring_plan(second, host=host)
    assert {path: fact for path, fact in host.files.items() if "prod-a" in path} == before
    assert host.plan(first, make_secrets()).empty
    config = yaml.safe_load(host.files["/etc/alertmanager/alertmanager.yml"].content or b"")
    assert [first["name"] for first in config["receivers"]] == ["nobody", "etcd-prod-a-ops", "etcd-prod-b-b"]


def test_different_settings_of_another_cluster_are_noted() -> None:
    host = apply_monitoring_plan(make_monitored_cluster(name="prod-b"))
    note, *_ = host.plan(make_monitored_cluster("prometheus: {retention_time: 90d}")).notes
    assert "prod-b" in note
    assert "retention 30d" in note


def test_only_obsolete_files_of_this_cluster_are_removed() -> None:
    host = apply_monitoring_plan(make_monitored_cluster())
    clusters = PROMETHEUS.clusters_dir
    for name in ("etcd-prod-a.own-1.rules.yml", "etcd-prod-ab.own-1.rules.yml", "etcd-prod-a.tls"):
        host.put(f"{clusters}/{name}", b"")
    (config,) = [
        s.action for s in host.plan(make_monitored_cluster()).steps if isinstance(s.action, ConfigureMonitoringProgram)
    ]
    assert config.remove == (f"{clusters}/etcd-prod-a.own-1.rules.yml",)


@pytest.mark.parametrize(
    ("severity", "pattern"),
    [("info", "info|warning|critical"), ("warning", "warning|critical"), ("critical", "critical")],
)
def test_alerts_are_routed_by_severity(severity: str, pattern: str) -> None:
    monitored_cluster = make_monitored_cluster(
        f"receivers: [{{name: a, severity: {severity}, webhook: {{url: 'http://x/'}}}}]"
    )
    test, alert_route = json.loads(
        alertmanager.render_alertmanager_fragment(monitored_cluster, monitoring_host(monitored_cluster))
    )["routes"]
    assert f'severity=~"{pattern}"' in alert_route["matchers"]
    assert alert_route["continue"] is True
    assert "continue" not in test


def test_secrets_are_files_and_never_text() -> None:
    monitored_cluster = make_monitored_cluster(
        "receivers: [{name: a, slack: {url: env:S, channel: '#x'}}, {name: b, email: {to: a@b.c, sender: d@e.f, "
        "server: 'm:25', user: u, password: env:P}}, {name: c, webhook: {secret_url: env:H}}]"
    )
    part = alertmanager.render_alertmanager_fragment(monitored_cluster, monitoring_host(monitored_cluster))
    for secret in alertmanager.receiver_secret_files(monitored_cluster, monitoring_host(monitored_cluster)):
        assert secret.path in part
    assert len(alertmanager.receiver_secret_files(monitored_cluster, monitoring_host(monitored_cluster))) == 3
    assert not {f"env:{name}" for name in "SPH"} & set(part.split('"'))


def test_a_modified_part_is_refused() -> None:
    host = apply_monitoring_plan(make_monitored_cluster(HOOK), make_secrets())
    host.put("/etc/alertmanager/clusters/etcd-x.json", b"{}")
    with pytest.raises(Refused, match="was not written by etcd-flows"):
        host.plan(make_monitored_cluster(HOOK), make_secrets())


def test_foreign_units_and_configurations_are_refused() -> None:
    host, monitored_cluster = apply_monitoring_plan(make_monitored_cluster()), make_monitored_cluster()
    assert monitoring_setup_errors(monitored_cluster, host.facts(monitored_cluster), None) == ()
    host.units[PROMETHEUS.unit] = MonitoringUnitFact(True, True, True, "/lib/systemd/system/prometheus.service")
    host.put("/etc/alertmanager/alertmanager.yml", b"route: {}\n")
    errors = monitoring_setup_errors(monitored_cluster, host.facts(monitored_cluster), None)
    assert [str(error).splitlines()[0] for error in errors] == [
        "10.0.0.21: /etc/alertmanager/alertmanager.yml already exists, and etcd-flows did not create it",
        "10.0.0.21: prometheus.service (/lib/systemd/system/prometheus.service) already exists, and etcd-flows did not "
        "create it",
    ]


def test_the_newer_version_is_kept_until_no_cluster_requires_it() -> None:
    older, newer = (
        make_monitored_cluster("prometheus: {version: 3.5.3}"),
        make_monitored_cluster("prometheus: {version: 3.10.0}", name="prod-b"),
    )
    host = apply_monitoring_plan(older)
    apply_monitoring_plan(newer, host=host)
    plan = host.plan(older)
    assert plan.empty, [step.summary for step in plan.steps]
    assert "Prometheus 3.10.0 is kept" in plan.notes[0]
    assert host.plan(newer).empty
    apply_monitoring_plan(make_monitored_cluster("prometheus: {version: 3.5.3}", name="prod-b"), host=host)
    assert "prometheus-3.5.3" in (host.files[PROMETHEUS.unit_file].content or b"").decode()
    assert host.plan(older).empty


def test_a_newer_version_that_was_never_installed_is_ignored() -> None:
    older, newer = (
        make_monitored_cluster("prometheus: {version: 3.5.3}"),
        make_monitored_cluster("prometheus: {version: 3.10.0}", name="prod-b"),
    )
    host = apply_monitoring_plan(older)
    for step in host.plan(newer).steps:
        if step.name != "prometheus-release":
            host.apply_step(step)
    apply_monitoring_plan(older, host=host)
    assert "prometheus-3.5.3" in (host.files[PROMETHEUS.unit_file].content or b"").decode()


def test_metrics_over_https_need_the_ca_on_the_worker() -> None:
    monitored_cluster = make_monitored_cluster(metrics="https")
    (refusal,) = monitoring_setup_errors(monitored_cluster, SimulatedMonitoringHost().facts(monitored_cluster), None)
    assert "there is no CA" in str(refusal)


def test_prometheus_gets_its_own_client_certificate_and_a_half_written_one_is_replaced(tmp_path: Path) -> None:
    monitoring = "monitoring: {host: {machine: 10.0.0.21}, metrics: {scheme: https}}\n"
    monitored_cluster, host = (
        load_cluster_text(f"{MINIMAL}pki: {{state_dir: {tmp_path}/state}}\n{monitoring}"),
        SimulatedMonitoringHost(),
    )
    authority, now = create_ca(monitored_cluster.pki, monitored_cluster.name, datetime.now(UTC)), datetime.now(UTC)
    step = plan_prometheus_client_cert(monitored_cluster, host.facts(monitored_cluster).host, authority)
    assert step is not None
    assert isinstance(step.action, WriteCertificates)
    written = written_by(step.action, authority, [(leaf, authority.issue(leaf, now)) for leaf in step.action.leaves])
    for written_count, file in enumerate(written, 1):
        host.put(file.path, file.content, file.mode, file.group)
        next_step = plan_prometheus_client_cert(monitored_cluster, host.facts(monitored_cluster).host, authority)
        assert (next_step is None) == (written_count == len(written)), file.path
    key = "/etc/prometheus/clusters/etcd-prod-a.tls/client.key"
    assert (host.files[key].mode, host.files[key].group) == (0o640, "prometheus")


def test_without_a_monitoring_host_there_is_nothing_to_plan() -> None:
    with pytest.raises(InputError, match="no monitoring host"):
        monitoring_host(load_cluster_text(MINIMAL + "monitoring: {}\n"))


def test_a_wildcard_address_is_reached_on_loopback() -> None:
    monitored_cluster = load_cluster_text(MINIMAL + "monitoring: {host: {machine: local, listen_address: '::'}}\n")
    monitor = monitoring_host(monitored_cluster)
    assert "--web.listen-address=[::]:9090" in program_arguments(monitor, PROMETHEUS)
    (config,) = [
        s.action
        for s in SimulatedMonitoringHost().plan(monitored_cluster).steps
        if isinstance(s.action, ConfigureMonitoringProgram) and s.action.name == "prometheus"
    ]
    (main,) = [file for file in config.files if file.path.endswith("prometheus.yml")]
    assert b"'[::1]:9093'" in (main.content or b"")
