"""Prometheus's configuration."""

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster, MonitoringHost
from tasks.base.messages import Command, Message, Wording
from tasks.errors import InputError
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    NODE_EXPORTER,
    PROMETHEUS,
    program_local_address,
    render_managed_yaml,
)
from tasks.operations.monitoring.rules import ETCD_SCRAPE_JOB, FLOWS_SCRAPE_JOB, render_alert_rules

#: Jobs with which Prometheus monitors the programs on its own host.
SELF_MONITORING_JOBS = {PROMETHEUS: "prometheus", ALERTMANAGER: "alertmanager", NODE_EXPORTER: FLOWS_SCRAPE_JOB}


def render_prometheus_config(monitor: MonitoringHost) -> str:
    """``prometheus.yml``; clusters have their own files."""
    jobs: list[dict[str, Any]] = []
    for program, job in SELF_MONITORING_JOBS.items():
        entry: dict[str, Any] = {
            "job_name": job,
            "static_configs": [{"targets": [program_local_address(monitor, program)]}],
        }
        if program is NODE_EXPORTER:
            entry["honor_labels"] = True  # the flows' metrics have their own cluster label
        else:
            entry["scrape_interval"] = "5s"  # reloads and test alerts are verified by these metrics
        jobs.append(entry)
    alertmanager = {"static_configs": [{"targets": [program_local_address(monitor, ALERTMANAGER)]}]}
    interval = monitor.prometheus.interval
    data = {
        "global": {"scrape_interval": interval, "evaluation_interval": interval},
        "alerting": {"alertmanagers": [alertmanager]},
        "rule_files": ["clusters/*.rules.yml"],
        "scrape_config_files": ["clusters/*.scrape.yml"],
        "scrape_configs": jobs,
    }
    return render_managed_yaml(data)


# The scrape configuration of a cluster: its targets and their job, as files. Pure.
#
# The files of a cluster are named after it and refer to each other by relative paths, so that their directory can be
# anywhere. Prometheus reloads changed targets automatically (``file_sd_configs``).


def render_all_prometheus_files(cluster: Cluster, own_rules: Mapping[str, str]) -> dict[str, str]:
    """The files of one cluster, by name; all names start with ``etcd-NAME.``."""
    rule_files = {
        f"etcd-{cluster.name}.own-{number}.rules.yml": text for number, text in enumerate(own_rules.values(), 1)
    }
    return {**render_prometheus_files(cluster), **rule_files}


#: Oldest Prometheus version with ``scrape_config_files`` (changelog of Prometheus, 2.43).
MIN_PROMETHEUS_VERSION = "2.43"


def render_prometheus_files(cluster: Cluster) -> dict[str, str]:
    """The files that Prometheus needs for a cluster, by name.

    Raises:
        InputError: The cluster file has no monitoring section.
    """
    if cluster.monitoring is None:
        remedy: Wording = "add `monitoring: {}`, "
        if cluster.hosts:
            remedy += Message(
                "run ",
                Command("bootstrap-cluster", cluster=cluster).in_backticks,
                " so that the members serve metrics, ",
            )
        raise InputError(
            f"{cluster.name} is not monitored: its cluster file has no `monitoring` section",
            remedy=Message(remedy, "then run this again"),
        )
    name = f"etcd-{cluster.name}"
    return {
        f"{name}.rules.yml": render_alert_rules(cluster),
        f"{name}.scrape.yml": _render_scrape_config(cluster, name),
        f"{name}.targets.yml": render_managed_yaml(
            scrape_target_groups(cluster), f"The members of etcd cluster {cluster.name}."
        ),
    }


#: For an etcd that another tool has set up, which accepts any certificate of its CA on the client port, too.
SCRAPE_CERTIFICATE_WARNING = (
    "with metrics over https, Prometheus has a certificate that can also read and write all keys, including "
    "Kubernetes' Secrets, unless etcd's authentication is enabled; it is safer to set monitoring.metrics.scheme: http, "
    "and to limit the metrics port with a firewall"
)


def scrape_tls_dir_name(cluster: Cluster) -> str | None:
    """Directory next to those files for Prometheus's client certificate; None without TLS."""
    over_tls = any(member.metrics_scheme == "https" for member in cluster.members)
    return f"etcd-{cluster.name}.tls" if over_tls else None


def scrape_needs_client_certificate(cluster: Cluster) -> bool:
    """Whether members that serve metrics over TLS ask for one; not if the cluster file has only their CA."""
    return cluster.client_certificate is None or cluster.client_certificate.cert is not None


def scrape_server_name(cluster: Cluster) -> str | None:
    """The name that the members' certificates must have; None for the address of each target."""
    return cluster.client_certificate.server_name if cluster.client_certificate else None


def _render_scrape_config(cluster: Cluster, name: str) -> str:
    job: dict[str, object] = {"job_name": name, "scheme": cluster.members[0].metrics_scheme}
    tls_dir = scrape_tls_dir_name(cluster)
    if tls_dir:
        tls_config = {"ca_file": f"{tls_dir}/ca.crt"}
        if scrape_needs_client_certificate(cluster):
            tls_config |= {"cert_file": f"{tls_dir}/client.crt", "key_file": f"{tls_dir}/client.key"}
        if server_name := scrape_server_name(cluster):
            tls_config["server_name"] = server_name
        job["tls_config"] = tls_config
    job["file_sd_configs"] = [{"files": [f"{name}.targets.yml"]}]
    jobs = [job, *flow_metrics_scrape_jobs(cluster, name)]
    subject = "The job" if len(jobs) == 1 else "The jobs"
    return render_managed_yaml({"scrape_configs": jobs}, f"{subject} of etcd cluster {cluster.name}.")


def flow_metrics_scrape_jobs(cluster: Cluster, name: str) -> list[dict[str, Any]]:
    """The job for the flows' metrics: scrapes node_exporter and keeps only the metrics of this cluster."""
    settings = cluster.monitoring
    if settings is None or settings.textfile_directory is None or settings.host is not None:
        return []
    labels = {"job": FLOWS_SCRAPE_JOB, "cluster": cluster.name}
    own_metrics = {"source_labels": ["cluster", "__name__"], "regex": f"{re.escape(cluster.name)};etcd_flows_.+"}
    return [
        {
            "job_name": f"{name}-flows",
            "honor_labels": True,
            "params": {"collect[]": ["textfile"]},
            "static_configs": [{"targets": [settings.textfile_target], "labels": labels}],
            "metric_relabel_configs": [{**own_metrics, "action": "keep"}],
        }
    ]


def scrape_target_groups(cluster: Cluster) -> list[dict[str, Any]]:
    """The members' addresses and labels."""
    return [
        {
            "targets": [urlsplit(member.scrape_url).netloc],
            "labels": {"job": ETCD_SCRAPE_JOB, "cluster": cluster.name, "instance": member.name},
        }
        for member in cluster.members
    ]
