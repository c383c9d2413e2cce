"""Every alert rule under Prometheus's own rule tester: it fires when it should, and not in a healthy cluster."""

import re
import subprocess
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.base.config.monitoring import AlertSettings, MetricsSettings, MonitoringSettings
from tasks.base.config.restore import DrillSettings
from tasks.base.config.snapshots import ContinuousBackupSettings, StoreSettings
from tasks.operations.monitoring.rules import build_alert_rule_groups, render_alert_rules
from tests.support.config import etcd_specs as specs
from tests.support.monitoring.alert_cases import CASES, AlertCase, healthy_series
from tests.support.monitoring.plans import make_monitored_cluster
from tests.support.monitoring.programs import require_program

pytestmark = pytest.mark.component
ALERTS = Path(__file__).parents[3] / "docs" / "alerts.md"
_PLAIN = specs.make_cluster()
CLUSTER = replace(
    _PLAIN,
    snapshots=_PLAIN.snapshots.replace(
        stores=(StoreSettings(name="local", directory=Path("/srv")), StoreSettings(name="offsite")),
        continuous=ContinuousBackupSettings(interval=timedelta(seconds=10)),
    ),
    monitoring_host=make_monitored_cluster().monitoring_host,
    drill=DrillSettings(rto=timedelta(minutes=1)),
    monitoring=MonitoringSettings(
        metrics=MetricsSettings(detail="extensive"),
        textfile_directory=Path("/textfiles"),
        alerts=AlertSettings(backup_age=timedelta(hours=1), drill_age=timedelta(hours=5)),
    ),
)


def promtool(*words: str | Path) -> subprocess.CompletedProcess[str]:
    argv = [str(require_program("promtool")), *(str(word) for word in words)]
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=400)


def write_rules(directory: Path) -> Path:
    path = directory / "etcd-prod-a.rules.yml"
    path.write_text(render_alert_rules(CLUSTER))
    return path


def firing_expectation(case: AlertCase, at: int, count: int) -> dict[str, Any]:
    """Return the expectation for promtool that ``count`` alerts are firing at minute ``at``."""
    labels = f'alertname="{case.alert}", severity="{case.severity}", alertstate="firing"'
    samples = [{"labels": "{}", "value": count}] if count else []
    return {"expr": f"count(ALERTS{{{labels}}})", "eval_time": f"{at}m", "exp_samples": samples}


def build_rule_test(case: AlertCase) -> dict[str, Any]:
    series = {name: values for name, values in healthy_series().items() if not name.startswith(f"{case.without}{{")}
    questions = [firing_expectation(case, case.firing_at, case.count)]
    if case.not_firing_at is not None:
        questions.append(firing_expectation(case, case.not_firing_at, 0))
    input_series = [{"series": name, "values": values} for name, values in (series | case.series).items()]
    return {"name": case.alert, "interval": "1m", "input_series": input_series, "promql_expr_test": questions}


def test_each_alert_fires_when_it_should_and_not_before(tmp_path: Path) -> None:
    """Each alert's rules are tested alone, since promtool evaluates all rules of a file every minute."""
    groups = yaml.safe_load(write_rules(tmp_path).read_text())["groups"]
    all_rules = [rule for group in groups for rule in group["rules"]]
    files = []
    for alert in sorted({case.alert for case in CASES}):
        rules_of = [rule for rule in all_rules if rule["alert"] == alert]
        (tmp_path / f"{alert}.rules.yml").write_text(yaml.safe_dump({"groups": [{"name": alert, "rules": rules_of}]}))
        tests = [build_rule_test(case) for case in CASES if case.alert == alert]
        files.append(tmp_path / f"{alert}.yml")
        files[-1].write_text(yaml.safe_dump({"rule_files": [f"{alert}.rules.yml"], "tests": tests}))
    process = promtool("test", "rules", *files)
    assert process.returncode == 0, process.stdout + process.stderr


def test_a_member_that_returns_counts_as_connected(tmp_path: Path) -> None:
    """Probes of it failed for ten minutes, 0.24 a second as measured on loopback."""
    member_labels, peer = (f'job="etcd", cluster="prod-a", instance="etcd-0{number}"' for number in (1, 3))
    input_series = {
        f'etcd_network_peer_round_trip_time_seconds_count{{{member_labels}, To="e03"}}': "0+1x39 43+3.6x39 184+1x60",
        f'etcd_server_id{{{peer}, server_id="e03"}}': "1x39 stale _x38 1x60",
    }
    alerts = 'count(ALERTS{alertname="EtcdPeerDisconnected", alertstate="%s"})'
    expectations = [
        {"expr": alerts % "pending", "eval_time": "20m15s", "exp_samples": [{"labels": "{}", "value": 1}]},
        *({"expr": alerts % "firing", "eval_time": f"{at}s", "exp_samples": []} for at in range(1200, 1500, 15)),
    ]
    series = [{"series": name, "values": values} for name, values in input_series.items()]
    rule_test = {"interval": "15s", "input_series": series, "promql_expr_test": expectations}
    path = tmp_path / "test.yml"
    content = {"rule_files": [write_rules(tmp_path).name], "evaluation_interval": "15s", "tests": [rule_test]}
    path.write_text(yaml.safe_dump(content))
    process = promtool("test", "rules", path)
    assert process.returncode == 0, process.stdout + process.stderr


def test_no_alert_fires_in_a_healthy_cluster(tmp_path: Path) -> None:
    input_series = [{"series": name, "values": values} for name, values in healthy_series().items()]
    no_alerts = [
        {"expr": 'ALERTS{severity!="none"}', "eval_time": f"{at}m", "exp_samples": []} for at in (1, 15, 90, 350)
    ]
    healthy_test = {"name": "healthy", "interval": "1m", "input_series": input_series, "promql_expr_test": no_alerts}
    path = tmp_path / "test.yml"
    path.write_text(yaml.safe_dump({"rule_files": [write_rules(tmp_path).name], "tests": [healthy_test]}))
    process = promtool("test", "rules", path)
    assert process.returncode == 0, process.stdout + process.stderr


def test_the_rules_of_the_etcd_mixin_see_one_cluster_of_three(tmp_path: Path) -> None:
    """They aggregate `without (instance)` over jobs named like etcd: an extra label would split the cluster."""
    input_series = [{"series": name, "values": values} for name, values in healthy_series().items()]
    expected_samples = [{"labels": '{job="etcd", cluster="prod-a"}', "value": 3}]
    expression_test = {
        "expr": 'count without (instance) (up{job=~".*etcd.*"})',
        "eval_time": "5m",
        "exp_samples": expected_samples,
    }
    path = tmp_path / "test.yml"
    path.write_text(
        yaml.safe_dump(
            {"tests": [{"interval": "1m", "input_series": input_series, "promql_expr_test": [expression_test]}]}
        )
    )
    process = promtool("test", "rules", path)
    assert process.returncode == 0, process.stdout + process.stderr


def test_every_alert_has_a_case_and_a_text() -> None:
    alert_names = {
        (rule["alert"], rule["labels"]["severity"])
        for group in build_alert_rule_groups(CLUSTER)
        for rule in group["rules"]
    }
    assert {(case.alert, case.severity) for case in CASES} == alert_names
    headings = re.findall(r"^## (\w+)$", ALERTS.read_text(), re.MULTILINE)
    assert sorted(headings) == sorted({alert for alert, _ in alert_names})


def test_the_rules_pass_the_lint_of_promtool(tmp_path: Path) -> None:
    process = promtool("check", "rules", "--lint=all", "--lint-fatal", write_rules(tmp_path))
    assert process.returncode == 0, process.stdout + process.stderr


def test_an_alert_has_numbers_and_a_link_to_its_runbook(tmp_path: Path) -> None:
    (case,) = (case for case in CASES if (case.alert, case.severity) == ("EtcdQuotaNearlyUsed", "warning"))
    labels = {"severity": "warning", "job": "etcd", "cluster": "prod-a", "member": "etcd-01", "instance": "etcd-01"}
    annotations = {
        "summary": "the database of etcd-01 of prod-a nears its quota",
        "description": "86% of the quota of etcd-01 is used; at 100% all writes are refused.",
        "runbook_url": "http://127.0.0.1:9090/user/alerts.html#etcdquotanearlyused",
    }
    expected = {"exp_labels": labels, "exp_annotations": annotations}
    info_alert = {"exp_labels": labels | {"severity": "info"}, "exp_annotations": annotations}
    expectations = build_rule_test(case) | {
        "promql_expr_test": [],
        "alert_rule_test": [{"eval_time": "6m", "alertname": case.alert, "exp_alerts": [info_alert, expected]}],
    }
    write_rules(tmp_path)
    path = tmp_path / "test.yml"
    path.write_text(yaml.safe_dump({"rule_files": ["etcd-prod-a.rules.yml"], "tests": [expectations]}))
    process = promtool("test", "rules", path)
    assert process.returncode == 0, process.stdout + process.stderr
