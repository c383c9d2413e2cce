"""The plan of enable-monitoring, played through on facts."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from tasks.config.cluster import Cluster
from tasks.errors import InputError, Refused
from tasks.monitoring import alertmanager
from tasks.monitoring.actions import ConfigureMonitoringProgram
from tasks.monitoring.checks import monitoring_setup_errors
from tasks.monitoring.facts import MonitoringUnitFact
from tasks.monitoring.files import MonitoringInputs, monitoring_host, plan_prometheus_client_cert, render_program_files
from tasks.monitoring.programs import ALERTMANAGER, PROMETHEUS, program_arguments
from tasks.monitoring.rules import build_alert_rule_groups
from tasks.monitoring.verification import VerifyAlertReceivers
from tasks.pki.authority import create_ca
from tasks.pki.plan import WriteCertificates
from tasks.pki.plan import pki_files_to_write as written_by
from tasks.preflight.probe import ListeningSocket
from tests.support.config.cluster_files import MINIMAL, cluster
from tests.support.monitoring.plans import settled, watched
from tests.support.monitoring.simulated_host import SimulatedMonitoringHost

HOOK = "receivers: [{name: ops, webhook: {url: 'http://h/', token: env:TOKEN}}]"
TOKEN = "/etc/alertmanager/clusters/etcd-prod-a.ops.token"


def secrets(text: bytes = b"env:TOKEN") -> MonitoringInputs:
    return MonitoringInputs({}, {TOKEN: hashlib.sha256(text).hexdigest()})


def names(host: SimulatedMonitoringHost, spec: Cluster, inputs: MonitoringInputs | None = None) -> list[str]:
    return [step.name for step in host.plan(spec, inputs).steps]


def test_a_new_host_is_installed_configured_started_verified_and_tested_in_this_order() -> None:
    plan = SimulatedMonitoringHost().plan(watched(HOOK), secrets())
    services = ("node_exporter", "alertmanager", "prometheus")
    accounts_and_releases = [f"{service}-{kind}" for kind in ("account", "release") for service in services]
    assert [(phase.task, phase.name, [step.name for step in phase.steps]) for phase in plan.phases] == [
        ("install-programs", "prepare the monitoring host", accounts_and_releases),
        ("configure-programs", "configure", [f"{service}-config" for service in services]),
        ("start-programs", "start or reload", [f"{service}-run" for service in services]),
        ("verify-targets", "verify", ["targets"]),
        ("test-receivers", "test the receivers", ["receivers"]),
    ]
    assert plan.hosts == ("10.0.0.21",)


def test_from_nothing_to_nothing_to_do() -> None:
    plan = SimulatedMonitoringHost().plan(watched(HOOK), secrets())
    assert "TOKEN" not in str([step.summary for step in plan.steps])
    settled(watched(HOOK), secrets())
    (hourly,) = plan.notes
    assert "need an hourly check-cluster" in hourly
    assert "the cluster file has no receivers" in SimulatedMonitoringHost().plan(watched()).notes[0]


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
    spec = watched()
    found = monitoring_setup_errors(spec, replace(SimulatedMonitoringHost().facts(spec), sockets=(socket,)), None)
    assert [words in str(each) for each in found] == ([True] if words else [])


def test_links_in_alerts_lead_to_where_people_reach_prometheus() -> None:
    spec = watched("prometheus: {external_url: 'https://p.example.com/etcd/'}, alertmanager: {port: 9999}")
    watch = monitoring_host(spec)
    flags = program_arguments(watch, PROMETHEUS)
    assert {"--web.external-url=https://p.example.com/etcd", "--web.route-prefix=/"} <= set(flags)
    assert "--web.external-url=http://127.0.0.1:9999" in program_arguments(watch, ALERTMANAGER)
    (page,) = (
        file.content
        for file in render_program_files(spec, PROMETHEUS, MonitoringInputs({}, {}), {}, None)
        if "pages" in file.path
    )
    for group in build_alert_rule_groups(spec):
        for rule in group["rules"]:
            url, _, place = rule["annotations"]["runbook_url"].partition("#")
            assert url == "https://p.example.com/etcd/user/alerts.html"
            assert f'id="{place}"'.encode() in (page or b"")


def test_cut_off_after_any_step_the_next_run_ends_in_the_same_place() -> None:
    spec, inputs = watched(HOOK), secrets()
    whole = settled(spec, inputs)
    for done in range(len(SimulatedMonitoringHost().plan(spec, inputs).steps)):
        host = SimulatedMonitoringHost()
        for step in host.plan(spec, inputs).steps[:done]:
            host.carry_out(step)
        plan = host.plan(spec, inputs)
        assert not plan.empty, done
        for step in plan.steps:
            host.carry_out(step)
        assert host.plan(spec, inputs).empty, done
        assert (host.files, host.units) == (whole.files, whole.units), done


def test_a_changed_interval_reloads_and_a_changed_argument_restarts() -> None:
    host = settled(watched())
    plan = host.plan(watched("prometheus: {interval: 30s}"))
    assert {step.summary for step in plan.steps if step.name.endswith("-run")} == {
        "reload Prometheus",
        "reload Alertmanager",  # whose part of the cluster notes what it wants of the host
    }
    assert plan.steps[-1].name == "targets"
    plan = host.plan(watched("prometheus: {retention_time: 90d}"))
    assert "restart Prometheus" in [step.summary for step in plan.steps]


def test_a_member_added_to_the_file_becomes_a_target() -> None:
    host = settled(watched())
    more = MINIMAL + "  - {name: etcd-04, address: 10.0.0.14}\nmonitoring: {host: {machine: 10.0.0.21}}\n"
    plan = host.plan(cluster(more))
    (config,) = [step.action for step in plan.steps if isinstance(step.action, ConfigureMonitoringProgram)]
    (targets,) = [file for file in config.files if file.path.endswith("targets.yml")]
    assert b"10.0.0.14:2381" in (targets.content or b"")
    assert plan.steps[-1].summary == "verify that Prometheus gets metrics from every member"


def test_another_version_is_installed_beside_and_then_run() -> None:
    host = settled(watched())
    found = names(host, watched("alertmanager: {version: 0.34.0}"))
    assert found == ["alertmanager-release", "alertmanager-config", "alertmanager-run", "targets"]


def test_a_program_that_was_tampered_with_is_installed_again() -> None:
    spec = watched()
    host = settled(spec)
    host.put(f"{PROMETHEUS.release_dir(monitoring_host(spec).prometheus.version)}/promtool", b"other", 0o755)
    assert names(host, spec) == ["prometheus-release", "prometheus-run", "targets"]


def test_a_program_that_stopped_is_started_and_proven() -> None:
    spec = watched()
    host = settled(spec)
    host.units[PROMETHEUS.unit] = replace(host.units[PROMETHEUS.unit], active=False, marker="")
    assert names(host, spec) == ["prometheus-run", "targets"]


def test_only_changed_receivers_get_a_test_alert() -> None:
    host = settled(watched(HOOK), secrets())
    assert "receivers" not in names(host, watched(HOOK + ", prometheus: {interval: 30s}"), secrets())
    plan = host.plan(watched(HOOK), secrets(b"another"))
    (config,) = [step.action for step in plan.steps if isinstance(step.action, ConfigureMonitoringProgram)]
    assert [file.path for file in config.files] == [TOKEN]
    assert [step.action.receivers for step in plan.steps if isinstance(step.action, VerifyAlertReceivers)] == [
        (("ops", "etcd-prod-a-ops"),)
    ]


def test_two_clusters_share_a_host_and_leave_each_other_alone() -> None:
    one, two = watched(HOOK), watched("receivers: [{name: b, webhook: {url: 'http://b/'}}]", name="prod-b")
    host = settled(one, secrets())
    before = {path: fact for path, fact in host.files.items() if "prod-a" in path}
    settled(two, host=host)
    assert {path: fact for path, fact in host.files.items() if "prod-a" in path} == before
    assert host.plan(one, secrets()).empty
    whole = yaml.safe_load(host.files["/etc/alertmanager/alertmanager.yml"].content or b"")
    assert [one["name"] for one in whole["receivers"]] == ["nobody", "etcd-prod-a-ops", "etcd-prod-b-b"]


def test_what_the_other_cluster_wants_otherwise_is_said() -> None:
    host = settled(watched(name="prod-b"))
    note, *_ = host.plan(watched("prometheus: {retention_time: 90d}")).notes
    assert "prod-b" in note
    assert "retention 30d" in note


def test_files_that_are_not_wanted_any_more_go_and_nobody_else_s() -> None:
    host = settled(watched())
    clusters = PROMETHEUS.clusters_dir
    for name in ("etcd-prod-a.own-1.rules.yml", "etcd-prod-ab.own-1.rules.yml", "etcd-prod-a.tls"):
        host.put(f"{clusters}/{name}", b"")
    (config,) = [s.action for s in host.plan(watched()).steps if isinstance(s.action, ConfigureMonitoringProgram)]
    assert config.remove == (f"{clusters}/etcd-prod-a.own-1.rules.yml",)


@pytest.mark.parametrize(
    ("severity", "pattern"),
    [("info", "info|warning|critical"), ("warning", "warning|critical"), ("critical", "critical")],
)
def test_routes_by_severity(severity: str, pattern: str) -> None:
    spec = watched(f"receivers: [{{name: a, severity: {severity}, webhook: {{url: 'http://x/'}}}}]")
    test, told = json.loads(alertmanager.render_alertmanager_fragment(spec, monitoring_host(spec)))["routes"]
    assert f'severity=~"{pattern}"' in told["matchers"]
    assert told["continue"] is True
    assert "continue" not in test


def test_secrets_are_files_and_never_text() -> None:
    spec = watched(
        "receivers: [{name: a, slack: {url: env:S, channel: '#x'}}, {name: b, email: {to: a@b.c, sender: d@e.f, "
        "server: 'm:25', user: u, password: env:P}}, {name: c, webhook: {secret_url: env:H}}]"
    )
    part = alertmanager.render_alertmanager_fragment(spec, monitoring_host(spec))
    for secret in alertmanager.receiver_secret_files(spec, monitoring_host(spec)):
        assert secret.path in part
    assert len(alertmanager.receiver_secret_files(spec, monitoring_host(spec))) == 3
    assert not {f"env:{name}" for name in "SPH"} & set(part.split('"'))


def test_a_part_that_somebody_changed_is_refused() -> None:
    host = settled(watched(HOOK), secrets())
    host.put("/etc/alertmanager/clusters/etcd-x.json", b"{}")
    with pytest.raises(Refused, match="was not written by etcd-flows"):
        host.plan(watched(HOOK), secrets())


def test_what_is_not_ours_is_not_touched() -> None:
    host, spec = settled(watched()), watched()
    assert monitoring_setup_errors(spec, host.facts(spec), None) == ()
    host.units[PROMETHEUS.unit] = MonitoringUnitFact(True, True, True, "/lib/systemd/system/prometheus.service")
    host.put("/etc/alertmanager/alertmanager.yml", b"route: {}\n")
    found = monitoring_setup_errors(spec, host.facts(spec), None)
    assert [str(one).splitlines()[0] for one in found] == [
        "10.0.0.21: prometheus.service (/lib/systemd/system/prometheus.service) already exists, and etcd-flows did not "
        "create it",
        "10.0.0.21: /etc/alertmanager/alertmanager.yml already exists, and etcd-flows did not create it",
    ]


def test_of_two_versions_the_newer_stays_until_no_file_wants_it() -> None:
    older, newer = watched("prometheus: {version: 3.5.3}"), watched("prometheus: {version: 3.10.0}", name="prod-b")
    host = settled(older)
    settled(newer, host=host)
    plan = host.plan(older)
    assert plan.empty, [step.summary for step in plan.steps]
    assert "Prometheus 3.10.0 is kept" in plan.notes[0]
    assert host.plan(newer).empty
    settled(watched("prometheus: {version: 3.5.3}", name="prod-b"), host=host)
    assert "prometheus-3.5.3" in (host.files[PROMETHEUS.unit_file].content or b"").decode()
    assert host.plan(older).empty


def test_a_newer_version_that_never_arrived_holds_nobody_up() -> None:
    older, newer = watched("prometheus: {version: 3.5.3}"), watched("prometheus: {version: 3.10.0}", name="prod-b")
    host = settled(older)
    for step in host.plan(newer).steps:
        if step.name != "prometheus-release":
            host.carry_out(step)
    settled(older, host=host)
    assert "prometheus-3.5.3" in (host.files[PROMETHEUS.unit_file].content or b"").decode()


def test_metrics_over_https_need_the_operator_s_ca() -> None:
    spec = watched(metrics="https")
    (refusal,) = monitoring_setup_errors(spec, SimulatedMonitoringHost().facts(spec), None)
    assert "there is no CA" in str(refusal)


def test_prometheus_gets_its_own_client_certificate_and_a_half_written_one_is_replaced(tmp_path: Path) -> None:
    monitoring = "monitoring: {host: {machine: 10.0.0.21}, metrics: {scheme: https}}\n"
    spec, host = cluster(f"{MINIMAL}pki: {{state_dir: {tmp_path}/state}}\n{monitoring}"), SimulatedMonitoringHost()
    authority, now = create_ca(spec.pki, spec.name, datetime.now(UTC)), datetime.now(UTC)
    step = plan_prometheus_client_cert(spec, host.facts(spec).host, authority)
    assert step is not None
    assert isinstance(step.action, WriteCertificates)
    written = written_by(step.action, authority, [(leaf, authority.issue(leaf, now)) for leaf in step.action.leaves])
    for done, file in enumerate(written, 1):
        host.put(file.path, file.content, file.mode, file.group)
        again = plan_prometheus_client_cert(spec, host.facts(spec).host, authority)
        assert (again is None) == (done == len(written)), file.path
    key = "/etc/prometheus/clusters/etcd-prod-a.tls/client.key"
    assert (host.files[key].mode, host.files[key].group) == (0o640, "prometheus")


def test_without_a_monitoring_host_there_is_nothing_to_plan() -> None:
    with pytest.raises(InputError, match="no monitoring host"):
        monitoring_host(cluster(MINIMAL + "monitoring: {}\n"))


def test_an_address_for_all_is_reached_on_loopback() -> None:
    spec = cluster(MINIMAL + "monitoring: {host: {machine: local, listen_address: '::'}}\n")
    watch = monitoring_host(spec)
    assert "--web.listen-address=[::]:9090" in program_arguments(watch, PROMETHEUS)
    (config,) = [
        s.action
        for s in SimulatedMonitoringHost().plan(spec).steps
        if isinstance(s.action, ConfigureMonitoringProgram) and s.action.name == "prometheus"
    ]
    (main,) = [file for file in config.files if file.path.endswith("prometheus.yml")]
    assert b"'[::1]:9093'" in (main.content or b"")
