"""Removing clusters from a simulated monitoring host."""

from dataclasses import replace

import pytest
import yaml

from tasks.base.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.operations.monitoring.files import monitoring_host
from tasks.operations.monitoring.lock import lock_for_monitoring_removal
from tasks.operations.monitoring.programs import ALERTMANAGER
from tasks.operations.monitoring.removal import inspect_and_plan_monitoring_removal
from tests.support.monitoring.plans import apply_monitoring_plan, make_monitored_cluster

MAIN = "/etc/prometheus/prometheus.yml"


def test_removing_a_cluster_leaves_the_other_unchanged() -> None:
    first, second = (
        make_monitored_cluster(),
        make_monitored_cluster("receivers: [{name: b, webhook: {url: 'http://b/'}}]", name="prod-b"),
    )
    host = apply_monitoring_plan(second, host=apply_monitoring_plan(first))
    host.put("/var/lib/node_exporter/textfile/etcd_flows_prod-a.prom", b"x 1\n")
    before = {path: fact for path, fact in host.files.items() if "prod-b" in path}
    steps = [step.name for step in host.remove_cluster(first)]
    assert steps == [
        "prometheus-config",
        "alertmanager-config",
        "prometheus-run",
        "alertmanager-run",
        "proof",
    ]
    assert not [path for path in host.files if "prod-a" in path]
    assert {path: fact for path, fact in host.files.items() if "prod-b" in path} == before
    config = yaml.safe_load(host.files["/etc/alertmanager/alertmanager.yml"].content or b"")
    assert [receiver["name"] for receiver in config["receivers"]] == ["nobody", "etcd-prod-b-b"]
    assert host.plan(second).empty
    assert host.remove_cluster(first) == []


def test_removing_the_last_cluster_removes_the_programs_and_keeps_their_data() -> None:
    cluster = make_monitored_cluster()
    host = apply_monitoring_plan(cluster)
    (step,) = host.remove_cluster(cluster)
    assert "Prometheus" in step.summary
    assert host.units == {}
    assert not [path for path, fact in host.files.items() if fact.kind == "file"]
    assert host.remove_cluster(cluster) == []
    apply_monitoring_plan(cluster, host=host)


def test_a_foreign_configuration_is_kept_when_the_last_cluster_is_removed() -> None:
    host = apply_monitoring_plan(make_monitored_cluster())
    host.put(MAIN, b"# theirs\n")
    host.remove_cluster(make_monitored_cluster())
    assert MAIN in host.files


def test_a_program_that_an_upgrade_has_replaced_is_restarted() -> None:
    host = apply_monitoring_plan(make_monitored_cluster())
    host.units[ALERTMANAGER.unit] = replace(host.units[ALERTMANAGER.unit], replaced=True)
    assert "restart Alertmanager" in [step.summary for step in host.plan(make_monitored_cluster()).steps]


def make_cluster_with_unreachable_monitor() -> Cluster:
    cluster = make_monitored_cluster()
    monitor = monitoring_host(cluster)
    host = replace(monitor.host, ssh=monitor.host.ssh.replace(port=1), address="127.0.0.1")
    return replace(cluster, monitoring_host=replace(monitor, host=host))


def test_an_unreachable_monitoring_host_is_noted_in_an_empty_plan() -> None:
    """It would continue to send alerts, also about a cluster that was destroyed."""
    plan = inspect_and_plan_monitoring_removal(make_cluster_with_unreachable_monitor(), "destroy-cluster")
    (note,) = plan.notes
    assert plan.empty
    assert str(note).startswith("prod-a may still be monitored on 10.0.0.21")
    assert "run destroy-cluster again once it responds" in note


def test_a_failed_lock_says_that_the_cluster_may_still_be_monitored() -> None:
    lock = lock_for_monitoring_removal(make_cluster_with_unreachable_monitor(), "destroy-cluster")
    with pytest.raises(EtcdFlowsError) as excinfo, lock:
        pass
    assert excinfo.value.state == "prod-a may still be monitored on 10.0.0.21; all earlier steps are complete"
