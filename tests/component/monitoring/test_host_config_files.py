"""The files that enable-monitoring writes, checked by promtool and amtool as on the host."""

import hashlib
import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.operations.monitoring import targets
from tasks.operations.monitoring.alertmanager import receiver_secret_files
from tasks.operations.monitoring.files import MonitoringInputs, monitoring_host
from tasks.operations.monitoring.programs import PROMETHEUS
from tasks.operations.monitoring.prometheus import render_prometheus_files
from tests.support.monitoring.plans import apply_monitoring_plan, make_monitored_cluster
from tests.support.monitoring.programs import require_program

pytestmark = pytest.mark.component

ALL_RECEIVERS = """receivers: [
  {name: chat, slack: {url: env:S, channel: '#x'}},
  {name: mail, severity: critical, email: {to: a@b.c, sender: d@e.f, server: 'm:25', user: u, password: env:P}},
  {name: hook, webhook: {secret_url: env:H, token: env:T}},
  {name: open, severity: info, webhook: {url: 'https://x.example.com/a?b=c'}},
  {name: duty, severity: critical, pagerduty: {key: env:K}},
  {name: genie, severity: critical, opsgenie: {key: env:K}},
  {name: alive, heartbeat: true, webhook: {secret_url: env:A}},
]"""


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a host that monitors two clusters."""
    root = tmp_path_factory.mktemp("host")
    simulated_host = None
    for name in ("prod-a", "prod-b"):
        cluster = make_monitored_cluster(ALL_RECEIVERS, name=name)
        refs = receiver_secret_files(cluster, monitoring_host(cluster))
        sums = {ref.path: hashlib.sha256(str(ref.secret).encode()).hexdigest() for ref in refs}
        simulated_host = apply_monitoring_plan(cluster, MonitoringInputs({}, sums), simulated_host)
    assert simulated_host is not None
    for path, fact in simulated_host.files.items():
        if path.startswith("/etc/") and fact.kind == "file":
            (root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            (root / path[1:]).write_bytes(fact.content or b"")
    return root


def test_prometheus_accepts_its_configuration(host: Path) -> None:
    argv = [str(require_program("promtool")), "check", "config", str(host / "etc/prometheus/prometheus.yml")]
    process = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    assert "2 rule files found" in process.stdout


def test_alertmanager_accepts_its_configuration(host: Path) -> None:
    argv = [str(require_program("amtool")), "check-config", str(host / "etc/alertmanager/alertmanager.yml")]
    process = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    assert "15 receivers" in process.stdout


def test_a_message_to_slack_has_a_text_and_its_runbook(host: Path, tmp_path: Path) -> None:
    receivers = yaml.safe_load((host / "etc/alertmanager/alertmanager.yml").read_text())["receivers"]
    template = next(receiver["slack_configs"][0]["text"] for receiver in receivers if "slack_configs" in receiver)
    annotations = {"summary": "It is down", "description": "<!channel> & more", "runbook_url": "https://wiki/#down"}
    (tmp_path / "data.json").write_text(json.dumps({"alerts": [{"annotations": annotations}]}))
    (tmp_path / "none.tmpl").touch()
    options = ("--template.glob=none.tmpl", "--template.data=data.json", f"--template.text={template}")
    argv = [str(require_program("amtool")), "template", "render", *options]
    process = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert process.stdout == "It is down. &lt;!channel&gt; &amp; more\nRunbook: https://wiki/#down\n", process.stderr


@pytest.mark.parametrize(
    ("labels", "receivers"),
    [
        ("cluster=prod-a severity=critical", {"chat", "mail", "hook", "open", "duty", "genie"}),
        ("cluster=prod-a severity=none alertname=EtcdWatchdog", {"alive"}),
        ("cluster=prod-a severity=warning", {"chat", "hook", "open"}),
        ("cluster=prod-a severity=info", {"open"}),
        ("cluster=prod-a severity=info etcd_flows_test=mail", {"mail"}),
        ("cluster=other severity=critical", {"nobody"}),
    ],
)
def test_alerts_are_routed_to_the_matching_receivers(host: Path, labels: str, receivers: set[str]) -> None:
    config = f"--config.file={host / 'etc/alertmanager/alertmanager.yml'}"
    argv = [str(require_program("amtool")), "config", "routes", "test", config, *labels.split()]
    process = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=True)
    assert {name.removeprefix("etcd-prod-a-") for name in process.stdout.strip().split(",")} == receivers


def test_alert_rules_of_the_previous_cluster_file_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new heartbeat changes the limit of EtcdPeersSlow, which only enable-monitoring brings to Prometheus."""
    program_here = replace(PROMETHEUS, service=f"..{tmp_path}")
    monkeypatch.setattr(targets, "PROMETHEUS", program_here)
    cluster = make_monitored_cluster()
    monitor = monitoring_host(cluster)
    local_host = replace(monitor.host, connection="local", ssh=monitor.host.ssh.replace(sudo="none"))
    cluster = replace(cluster, monitoring_host=replace(monitor, host=local_host))
    Path(program_here.clusters_dir).mkdir()
    for name, text in render_prometheus_files(cluster).items():
        (Path(program_here.clusters_dir) / name).write_text(text)
    events: list[ProgressEvent] = []
    with subscribe_to_progress(events.append):
        targets.update_prometheus_targets(cluster)
        assert not events
        targets.update_prometheus_targets(replace(cluster, etcd=cluster.etcd.replace(heartbeat_ms=500)))
    (event,) = events
    assert event.kind == "warning"
    assert "run `etcd-flows enable-monitoring" in event.text
