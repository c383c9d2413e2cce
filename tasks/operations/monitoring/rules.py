"""A cluster's alert rules, as a Prometheus rule file. Pure.

The templates are in ``rules.yaml``. Each generated file selects only the series of its own cluster, so that several
clusters can share one Prometheus.
"""

import importlib.resources
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import yaml

from tasks.base.config.backup_age import CLOCK_SKEW_TOLERANCE, max_backup_age_seconds
from tasks.base.config.cluster import Cluster
from tasks.base.output.units import format_duration
from tasks.health.checks.backups import CHANGES_LATE_SECONDS, REPORT_INTERVAL_SECONDS
from tasks.health.checks.certificates import get_expiry_limits
from tasks.health.checks.clocks import CLOCK_WARNING_SECONDS
from tasks.health.checks.disks import DISK_FREE_WARNING_BYTES
from tasks.operations.monitoring.programs import PROMETHEUS, program_external_url, render_managed_yaml

#: The job under which members are scraped. Series of different members differ in ``instance`` only, the member's name:
#: etcd's own rules (contrib/mixin) aggregate ``without (instance)`` over all jobs whose names contain "etcd".
ETCD_SCRAPE_JOB = "etcd"
#: The job of the flows' metrics, read by node_exporter's textfile collector; not "etcd", for the same reason.
FLOWS_SCRAPE_JOB = "flows"
#: Runbook for all alerts, generated from docs/alerts.md; Prometheus on the monitoring host serves it.
ALERT_RUNBOOK_FILE = "alerts.html"

_SECONDS = {"s": 1, "m": 60, "h": 3600}


def promql_selector(cluster_name: str, *matchers: str, job: str = ETCD_SCRAPE_JOB) -> str:
    """Label selector, with braces, for the series of a cluster's members. Cluster names need no escaping in PromQL."""
    return "{" + ", ".join((f'job="{job}"', f'cluster="{cluster_name}"', *matchers)) + "}"


def alert_runbook_url(cluster: Cluster) -> str:
    """Path or URL of the runbook."""
    if cluster.monitoring and cluster.monitoring.runbooks:
        return cluster.monitoring.runbooks
    if cluster.monitoring_host:
        return f"{program_external_url(cluster.monitoring_host, PROMETHEUS)}/user/{ALERT_RUNBOOK_FILE}"
    return f"runbook/{ALERT_RUNBOOK_FILE}"  # among the files that the command `monitoring` exports


def render_alert_rules(cluster: Cluster) -> str:
    """Render the cluster's rule file for Prometheus, as YAML."""
    return render_managed_yaml(
        {"groups": build_alert_rule_groups(cluster)}, f"Alerts about etcd cluster {cluster.name}."
    )


def build_alert_rule_groups(cluster: Cluster) -> list[dict[str, Any]]:
    """The groups of the rule file, as Prometheus reads them."""
    published = cluster.monitoring is not None and cluster.monitoring.exports_flow_metrics
    continuous = cluster.snapshots.continuous.interval is not None
    applies = {  # groups and alerts that not every cluster has
        "backups": published and bool(cluster.snapshots.stores),
        "hosts": published,
        "watchdog": cluster.monitoring_host is not None,
        "EtcdCaEnds": not cluster.endpoints,
        "EtcdClockDrift": not cluster.endpoints,
        "EtcdDiskFull": not cluster.endpoints,
        "EtcdRequestsSlow": cluster.metrics_detail == "extensive",
        "EtcdChangesNotStored": continuous,
        "EtcdChangesNeverStored": continuous,
        "EtcdDrillSlow": cluster.drill.rto_seconds is not None,
    }
    values = _placeholder_values(cluster)
    return [
        {
            "name": f"etcd-{cluster.name}-{group}",
            "rules": [
                rule
                for template in templates
                if applies.get(template["alert"], True)
                for rule in _build_rules(cluster, template, values)
            ],
        }
        for group, templates in _load_templates().items()
        if applies.get(group, True)
    ]


@cache
def _load_templates() -> dict[str, list[dict[str, Any]]]:
    templates: dict[str, list[dict[str, Any]]] = yaml.safe_load(
        importlib.resources.files("tasks.operations.monitoring").joinpath("rules.yaml").read_text()
    )
    return templates


def _placeholder_values(cluster: Cluster) -> dict[str, object]:
    """The values of the placeholders in ``rules.yaml``."""
    name, backup_age, rto = cluster.name, max_backup_age_seconds(cluster), cluster.drill.rto_seconds or 0
    leaf_limits, ca_limits = get_expiry_limits(cluster, is_ca=False), get_expiry_limits(cluster, is_ca=True)
    drill_age = cluster.monitoring.alerts.drill_age.total_seconds() if cluster.monitoring else 0
    return {
        "etcd": promql_selector(name).strip("{}"),
        "flows": promql_selector(name, job=FLOWS_SCRAPE_JOB).strip("{}"),
        "name": name,
        "members": len(cluster.members),
        "spare": (len(cluster.members) - 1) // 2,
        # etcd's tuning guide: a heartbeat of 0.5 to 1.5 times the round trip. Longer round trips may cause elections.
        "round_trip": f"{1.5 * cluster.etcd.heartbeat_ms / 1000:g}",
        "backup_age": f"{backup_age:.0f}",
        "backup_age_critical": f"{3 * backup_age:.0f}",
        "backup_age_minutes": max(1, round(backup_age / 60)),
        "backup_age_words": format_duration(backup_age),
        "changes_age": f"{CHANGES_LATE_SECONDS + REPORT_INTERVAL_SECONDS:.0f}",
        "tolerated": f"{CLOCK_SKEW_TOLERANCE.total_seconds():.0f}",
        "drill_age": f"{drill_age:.0f}",
        "drill_age_words": format_duration(drill_age),
        "rto": f"{rto:g}",
        "rto_words": format_duration(rto),
        "certificate_warning": f"{leaf_limits.warning.total_seconds():.0f}",
        "certificate_critical": f"{leaf_limits.error.total_seconds():.0f}",
        "ca_warning": f"{ca_limits.warning.total_seconds():.0f}",
        "ca_critical": f"{ca_limits.error.total_seconds():.0f}",
        "renewal": "Renew it with the tool that manages the cluster."
        if cluster.is_externally_managed
        else f"The daily renewal has failed: renew-certificates {name} shows the reason.",
        "clock_offset": f"{CLOCK_WARNING_SECONDS:g}",
        "low_free": DISK_FREE_WARNING_BYTES,
    }


def _build_rules(
    cluster: Cluster, template: Mapping[str, Any], values: Mapping[str, object]
) -> Iterator[dict[str, Any]]:
    """The rules of an alert, one for each severity."""

    def fill_placeholders(text: object, **extra_values: object) -> str:
        return re.sub(r"<(\w+)>", lambda match: str({**values, **extra_values}[match[1]]), str(text))

    severities = template["severity"]
    patience = cluster.monitoring.alerts.patience if cluster.monitoring else 1.0
    for severity, limit in severities.items() if isinstance(severities, dict) else [(severities, "")]:
        duration, labels = fill_placeholders(template["for"]), {"severity": severity}
        if "<etcd>" in template["expr"]:
            # All alerts name the member in the same label. It is empty, and so dropped, in alerts about clusters.
            labels["member"] = "{{ $labels.instance }}"
        yield {
            "alert": template["alert"],
            "expr": fill_placeholders(template["expr"], limit=fill_placeholders(limit)),
            "for": duration if patience == 1 else _scale_duration(duration, patience),
            "labels": labels,
            "annotations": {
                "summary": fill_placeholders(template["summary"]),
                "description": fill_placeholders(template["description"]),
                "runbook_url": f"{alert_runbook_url(cluster)}#{template['alert'].lower()}",
            },
        }


def _scale_duration(duration: str, patience: float) -> str:
    """A duration multiplied by ``patience``, in whole milliseconds in Prometheus's notation."""
    return f"{round(int(duration[:-1]) * _SECONDS[duration[-1]] * patience * 1000)}ms"
