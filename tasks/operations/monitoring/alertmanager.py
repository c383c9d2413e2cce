"""Alertmanager's configuration on a monitoring host. Pure.

Alertmanager reads a single file. Each cluster therefore has its own part on the host, as JSON, and the file is
generated from all parts. A run never changes the parts of other clusters. Secrets are in separate files.
"""

import json
from collections.abc import Mapping
from typing import Any

from tasks.base.config.cluster import Cluster, MonitoringHost
from tasks.base.config.monitoring import (
    AlertReceiver,
    EmailSettings,
    OpsgenieSettings,
    PagerDutySettings,
    SlackSettings,
    WebhookSettings,
)
from tasks.base.config.secrets import SecretRef
from tasks.base.notifications.sending import IMPLICIT_TLS_PORT
from tasks.operations.monitoring.actions import MonitoringConfigFile, secret_config_file
from tasks.operations.monitoring.programs import ALERTMANAGER, render_managed_yaml
from tasks.operations.monitoring.shared_host import parse_alertmanager_fragment, shared_host_settings

#: Label of test alerts: the name of the receiver under test.
TEST_ALERT_LABEL = "etcd_flows_test"
TEST_ALERT_NAME = "EtcdFlowsTest"

_SEVERITIES = ("info", "warning", "critical")
#: Alerts that follow from a lost quorum; they are inhibited while it lasts.
_QUORUM_LOSS_SYMPTOMS = (
    *("EtcdMemberDown", "EtcdNoLeader", "EtcdLeaderChangesOften", "EtcdProposalsFail", "EtcdProposalsPending"),
    *("EtcdRequestsFail", "EtcdRequestsSlow", "EtcdPeersSlow"),
)
#: Alertmanager's default is empty. Slack would read <!channel> and links in a label that a host has reported.
_SLACK_TEXT = (
    '{{ range .Alerts }}{{ printf "%s. %s" .Annotations.summary .Annotations.description'
    ' | reReplaceAll "&" "&amp;" | reReplaceAll "<" "&lt;" | reReplaceAll ">" "&gt;" }}\n'
    "{{ with .Annotations.runbook_url }}Runbook: {{ . }}\n{{ end }}{{ end }}"
)

#: Labels that identify an alert's subject. A critical alert inhibits only warnings about the same subject.
ALERT_SUBJECT_LABELS = ("member", "store", "certificate", "grpc_service", "grpc_method", "To")


def alertmanager_fragment_path(cluster_name: str) -> str:
    """Path of a cluster's part on the monitoring host."""
    return f"{ALERTMANAGER.clusters_dir}/etcd-{cluster_name}.json"


def qualified_receiver_name(cluster_name: str, receiver: AlertReceiver) -> str:
    """The receiver's name in Alertmanager, unique among all clusters."""
    return f"etcd-{cluster_name}-{receiver.name}"


def receiver_secret_files(cluster: Cluster, monitor: MonitoringHost) -> tuple[MonitoringConfigFile, ...]:
    """Files with the secrets of a cluster's receivers."""
    return tuple(
        secret_config_file(ALERTMANAGER, _secret_path(cluster.name, receiver, name.removeprefix("secret_")), ref)
        for receiver in monitor.receivers
        for name, ref in receiver.integration
        if isinstance(ref, SecretRef)
    )


def _secret_path(cluster_name: str, receiver: AlertReceiver, secret_name: str) -> str:
    return f"{ALERTMANAGER.clusters_dir}/etcd-{cluster_name}.{receiver.name}.{secret_name}"


def render_alertmanager_fragment(cluster: Cluster, monitor: MonitoringHost) -> str:
    """A cluster's part: routes, receivers, and host settings for :mod:`tasks.operations.monitoring.shared_host`."""
    data = {
        "cluster": cluster.name,
        "routes": _build_routes(cluster.name, monitor),
        "receivers": build_receiver_configs(cluster, monitor),
        "settings": shared_host_settings(monitor),
    }
    return json.dumps(data, indent=1, sort_keys=True) + "\n"


def build_receiver_configs(cluster: Cluster, monitor: MonitoringHost) -> list[dict[str, Any]]:
    """The cluster's receivers in Alertmanager's format."""
    return [_build_receiver(cluster.name, receiver) for receiver in monitor.receivers]


def _build_routes(cluster_name: str, monitor: MonitoringHost) -> list[dict[str, Any]]:
    cluster_matcher, settings = f'cluster="{cluster_name}"', monitor.alertmanager
    test_routes = [
        {
            "receiver": qualified_receiver_name(cluster_name, receiver),
            "matchers": [cluster_matcher, f'{TEST_ALERT_LABEL}="{receiver.name}"'],
            "group_by": ["..."],
            "group_wait": "0s",
            "group_interval": "10s",
            "repeat_interval": "1h",
        }
        for receiver in monitor.receivers
    ]
    heartbeat_timing = {"group_wait": "0s", "group_interval": "1m", "repeat_interval": "5m"}
    default_timing = {
        "group_wait": settings.group_wait,
        "group_interval": settings.group_interval,
        "repeat_interval": settings.repeat_interval,
    }
    alert_routes = [
        {
            "receiver": qualified_receiver_name(cluster_name, receiver),
            "matchers": [cluster_matcher, f'{TEST_ALERT_LABEL}=""', f'severity=~"{_severity_pattern(receiver)}"'],
            "group_by": ["cluster", "alertname"],
            **(heartbeat_timing if receiver.heartbeat else default_timing),
            "continue": True,
        }
        for receiver in monitor.receivers
    ]
    return [*test_routes, *alert_routes]


def _severity_pattern(receiver: AlertReceiver) -> str:
    """Regular expression of the severities that a receiver gets. Only EtcdWatchdog has the severity ``none``."""
    return "none" if receiver.heartbeat else "|".join(_SEVERITIES[_SEVERITIES.index(receiver.severity) :])


def _build_receiver(cluster_name: str, receiver: AlertReceiver) -> dict[str, Any]:
    integration, common_settings = receiver.integration, {"send_resolved": not receiver.heartbeat}
    if isinstance(integration, WebhookSettings):
        webhook: dict[str, Any] = {**common_settings}
        webhook |= (
            {"url": integration.url} if integration.url else {"url_file": _secret_path(cluster_name, receiver, "url")}
        )
        if integration.token:
            webhook["http_config"] = {
                "authorization": {"credentials_file": _secret_path(cluster_name, receiver, "token")}
            }
        configs: dict[str, Any] = {"webhook_configs": [webhook]}
    elif isinstance(integration, SlackSettings):
        url = {"api_url_file": _secret_path(cluster_name, receiver, "url")}
        configs = {"slack_configs": [{**common_settings, **url, "channel": integration.channel, "text": _SLACK_TEXT}]}
    elif isinstance(integration, PagerDutySettings):
        severity = "{{ with .CommonLabels.severity }}{{ . }}{{ else }}critical{{ end }}"
        key = {"routing_key_file": _secret_path(cluster_name, receiver, "key")}
        configs = {"pagerduty_configs": [{**common_settings, **key, "url": integration.url, "severity": severity}]}
    elif isinstance(integration, OpsgenieSettings):
        priority = '{{ if eq .CommonLabels.severity "warning" "info" }}P3{{ else }}P1{{ end }}'
        key = {"api_key_file": _secret_path(cluster_name, receiver, "key")}
        configs = {"opsgenie_configs": [{**common_settings, **key, "api_url": integration.url, "priority": priority}]}
    else:
        configs = {"email_configs": [{**common_settings, **_build_email_config(cluster_name, receiver, integration)}]}
    return {"name": qualified_receiver_name(cluster_name, receiver), **configs}


def _build_email_config(cluster_name: str, receiver: AlertReceiver, mail: EmailSettings) -> dict[str, Any]:
    # On that port, Alertmanager starts with TLS; its `require_tls` means STARTTLS, which no server offers there.
    needs_starttls = mail.tls and not mail.server.endswith(f":{IMPLICIT_TLS_PORT}")
    config = {"to": mail.to, "from": mail.sender, "smarthost": mail.server, "require_tls": needs_starttls}
    if mail.user:
        config |= {"auth_username": mail.user, "auth_password_file": _secret_path(cluster_name, receiver, "password")}
    return config


def render_alertmanager_config(parts: Mapping[str, str]) -> str:
    """``alertmanager.yml``, generated from the parts of all clusters.

    Raises:
        Refused: A part can't be read.
    """
    routes: list[Any] = []
    receivers: list[Any] = [{"name": "nobody"}]
    for path in sorted(parts):
        fragment = parse_alertmanager_fragment(path, parts[path])
        routes += fragment["routes"]
        receivers += fragment["receivers"]
    data = {
        "route": {"receiver": "nobody", "routes": routes},
        "receivers": receivers,
        "inhibit_rules": _build_inhibit_rules(),
    }
    return render_managed_yaml(data)


def _build_inhibit_rules() -> list[dict[str, Any]]:
    """Inhibit rules for etcd-flows' alerts only: other alerts may have no ``cluster`` label, or different labels."""
    has_cluster_label = 'cluster!=""'
    return [
        {
            "source_matchers": ['alertname=~"EtcdQuorumLost|EtcdUnreachable"'],
            "target_matchers": [f'alertname=~"{"|".join(_QUORUM_LOSS_SYMPTOMS)}"'],
            "equal": ["cluster"],
        },
        {
            "source_matchers": ['severity="critical"', 'alertname=~"Etcd.+"', has_cluster_label],
            "target_matchers": ['severity=~"warning|info"', 'alertname=~"Etcd.+"', has_cluster_label],
            "equal": ["cluster", "alertname", *ALERT_SUBJECT_LABELS],
        },
    ]


def render_inhibit_rules() -> str:
    """Render only the inhibit rules, for your own Alertmanager."""
    comment = "Add these to inhibit_rules in the configuration of your Alertmanager."
    return render_managed_yaml({"inhibit_rules": _build_inhibit_rules()}, comment)
