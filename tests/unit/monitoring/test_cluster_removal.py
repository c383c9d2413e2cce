"""Clusters that leave a monitoring host, played through on facts."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest
import yaml

from flows.reports.common import PlannedResult
from flows.steps import monitoring
from tasks.errors import HostUnreachable, LockHeld
from tasks.monitoring.files import monitoring_host
from tasks.monitoring.programs import ALERTMANAGER
from tests.support.monitoring.plans import settled, watched

MAIN = "/etc/prometheus/prometheus.yml"


def test_a_cluster_leaves_and_the_other_stays_as_it_is() -> None:
    one, two = watched(), watched("receivers: [{name: b, webhook: {url: 'http://b/'}}]", name="prod-b")
    host = settled(two, host=settled(one))
    host.put("/var/lib/node_exporter/textfile/etcd_flows_prod-a.prom", b"x 1\n")
    before = {path: fact for path, fact in host.files.items() if "prod-b" in path}
    steps = [step.name for step in host.leave(one)]
    assert steps == [
        "prometheus-config",
        "alertmanager-config",
        "prometheus-run",
        "alertmanager-run",
        "proof",
    ]
    assert not [path for path in host.files if "prod-a" in path]
    assert {path: fact for path, fact in host.files.items() if "prod-b" in path} == before
    whole = yaml.safe_load(host.files["/etc/alertmanager/alertmanager.yml"].content or b"")
    assert [told["name"] for told in whole["receivers"]] == ["nobody", "etcd-prod-b-b"]
    assert host.plan(two).empty
    assert host.leave(one) == []


def test_the_last_cluster_takes_the_programs_with_it_but_not_what_they_have_gathered() -> None:
    spec = watched()
    host = settled(spec)
    (step,) = host.leave(spec)
    assert "Prometheus" in step.summary
    assert host.units == {}
    assert not [path for path, fact in host.files.items() if fact.kind == "file"]
    assert host.leave(spec) == []
    settled(spec, host=host)


def test_what_is_not_ours_stays_when_the_last_cluster_leaves() -> None:
    host = settled(watched())
    host.put(MAIN, b"# theirs\n")
    host.leave(watched())
    assert MAIN in host.files


def test_a_program_that_an_upgrade_has_replaced_is_restarted() -> None:
    host = settled(watched())
    host.units[ALERTMANAGER.unit] = replace(host.units[ALERTMANAGER.unit], replaced=True)
    assert "restart Alertmanager" in [step.summary for step in host.plan(watched()).steps]


def test_a_monitoring_host_that_a_cluster_has_not_left_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else it would go on to send alerts, also about a cluster that was destroyed."""
    spec, down = watched(), HostUnreachable("timed out")
    name = monitoring_host(spec).host.name
    monkeypatch.setattr(monitoring, "inspect_monitoring_host", Mock())
    monkeypatch.setattr(monitoring, "collect_task_results", lambda _: ({}, {name: down}))
    shown = monitoring.plan_monitoring_removal(spec, "destroy-cluster")
    plan = monitoring.apply_monitoring_removal(spec, shown, "destroy-cluster").plan
    said = PlannedResult(plan, applied=True).as_text()
    assert f"prod-a may still be monitored on {name}" in said
    assert "run destroy-cluster again once it responds" in said
    locked = LockHeld("locked", state="this run has not changed any host")
    monkeypatch.setattr(monitoring, "apply_change", Mock(side_effect=locked))
    host = settled(spec)
    monkeypatch.setattr(monitoring, "collect_task_results", lambda _: ({name: host.facts(spec)}, {}))
    shown = monitoring.plan_monitoring_removal(spec, "destroy-cluster")
    with pytest.raises(LockHeld) as caught:
        monitoring.apply_monitoring_removal(spec, shown, "destroy-cluster")
    assert f"prod-a may still be monitored on {name}; all earlier steps are complete" in str(caught.value)
