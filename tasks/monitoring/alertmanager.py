"""Alertmanager's configuration on a monitoring host. Pure.

Alertmanager reads a single file. Each cluster therefore has its own part on the host, as JSON, and the file is
generated from all parts. A run never changes the parts of other clusters. Secrets are in separate files.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from tasks.config.cluster import Cluster, MonitoringHost
from tasks.config.monitoring import (
    AlertReceiver,
    EmailSettings,
    OpsgenieSettings,
    PagerDutySettings,
    SlackSettings,
    WebhookSettings,
)
from tasks.config.secrets import SecretRef
from tasks.monitoring.actions import MonitoringConfigFile, secret_config_file
from tasks.monitoring.programs import ALERTMANAGER, render_managed_yaml
from tasks.monitoring.shared_host import parse_alertmanager_fragment, shared_host_settings

#: Label of test alerts: the name of the receiver under test.
TEST_ALERT_LABEL = "etcd_flows_test"
TEST_ALERT_NAME = "EtcdFlowsTest"

_SEVERITIES = ("info", "warning", "critical")
#: Alerts that follow from a lost quorum; they are inhibited while it lasts.
_FOLLOWS = (
    *("EtcdMemberDown", "EtcdNoLeader", "EtcdLeaderChangesOften", "EtcdProposalsFail", "EtcdProposalsPending"),
    *("EtcdRequestsFail", "EtcdRequestsSlow", "EtcdPeersSlow"),
)


#: Labels that identify an alert's subject. A critical alert inhibits only warnings about the same subject.
ALERT_SUBJECT_LABELS = ("member", "store", "certificate", "grpc_service", "grpc_method", "To")


def alertmanager_fragment_path(cluster: str) -> str:
    """Path of a cluster's part on the monitoring host."""
    return f"{ALERTMANAGER.clusters_dir}/etcd-{cluster}.json"


def qualified_receiver_name(cluster: str, receiver: AlertReceiver) -> str:
    """The receiver's name in Alertmanager, unique among all clusters."""
    return f"etcd-{cluster}-{receiver.name}"


def receiver_secret_files(cluster: Cluster, watch: MonitoringHost) -> tuple[MonitoringConfigFile, ...]:
    """Files with the secrets of a cluster's receivers."""
    return tuple(
        secret_config_file(ALERTMANAGER, _secret(cluster.name, receiver, name.removeprefix("secret_")), ref)
        for receiver in watch.receivers
        for name, ref in receiver.integration
        if isinstance(ref, SecretRef)
    )


def _secret(cluster: str, receiver: AlertReceiver, what: str) -> str:
    return f"{ALERTMANAGER.clusters_dir}/etcd-{cluster}.{receiver.name}.{what}"


def render_alertmanager_fragment(cluster: Cluster, watch: MonitoringHost) -> str:
    """A cluster's part: routes, receivers, and host settings for :mod:`tasks.monitoring.shared_host`."""
    data = {
        "cluster": cluster.name,
        "routes": _routes(cluster.name, watch),
        "receivers": build_receiver_configs(cluster, watch),
        "settings": shared_host_settings(watch),
    }
    return json.dumps(data, indent=1, sort_keys=True) + "\n"


def build_receiver_configs(cluster: Cluster, watch: MonitoringHost) -> list[dict[str, Any]]:
    """The cluster's receivers in Alertmanager's format."""
    return [_receiver(cluster.name, receiver) for receiver in watch.receivers]


def _routes(cluster: str, watch: MonitoringHost) -> list[dict[str, Any]]:
    ours, settings = f'cluster="{cluster}"', watch.alertmanager
    tests = [
        {
            "receiver": qualified_receiver_name(cluster, receiver),
            "matchers": [ours, f'{TEST_ALERT_LABEL}="{receiver.name}"'],
            "group_by": ["..."],
            "group_wait": "0s",
            "group_interval": "10s",
            "repeat_interval": "1h",
        }
        for receiver in watch.receivers
    ]
    heartbeat = {"group_wait": "0s", "group_interval": "1m", "repeat_interval": "5m"}
    usual = {
        "group_wait": settings.group_wait,
        "group_interval": settings.group_interval,
        "repeat_interval": settings.repeat_interval,
    }
    told = [
        {
            "receiver": qualified_receiver_name(cluster, receiver),
            "matchers": [ours, f'{TEST_ALERT_LABEL}=""', f'severity=~"{_wanted(receiver)}"'],
            "group_by": ["cluster", "alertname"],
            **(heartbeat if receiver.heartbeat else usual),
            "continue": True,
        }
        for receiver in watch.receivers
    ]
    return [*tests, *told]


def _wanted(receiver: AlertReceiver) -> str:
    """Regular expression of the severities that a receiver gets. Only EtcdWatchdog has the severity ``none``."""
    return "none" if receiver.heartbeat else "|".join(_SEVERITIES[_SEVERITIES.index(receiver.severity) :])


def _receiver(cluster: str, receiver: AlertReceiver) -> dict[str, Any]:
    way, told = receiver.integration, {"send_resolved": not receiver.heartbeat}
    if isinstance(way, WebhookSettings):
        hook: dict[str, Any] = {**told}
        hook |= {"url": way.url} if way.url else {"url_file": _secret(cluster, receiver, "url")}
        if way.token:
            hook["http_config"] = {"authorization": {"credentials_file": _secret(cluster, receiver, "token")}}
        configs: dict[str, Any] = {"webhook_configs": [hook]}
    elif isinstance(way, SlackSettings):
        url = {"api_url_file": _secret(cluster, receiver, "url")}
        configs = {"slack_configs": [{**told, **url, "channel": way.channel}]}
    elif isinstance(way, PagerDutySettings):
        severity = "{{ with .CommonLabels.severity }}{{ . }}{{ else }}critical{{ end }}"
        key = {"routing_key_file": _secret(cluster, receiver, "key")}
        configs = {"pagerduty_configs": [{**told, **key, "url": way.url, "severity": severity}]}
    elif isinstance(way, OpsgenieSettings):
        priority = '{{ if eq .CommonLabels.severity "warning" "info" }}P3{{ else }}P1{{ end }}'
        key = {"api_key_file": _secret(cluster, receiver, "key")}
        configs = {"opsgenie_configs": [{**told, **key, "api_url": way.url, "priority": priority}]}
    else:
        configs = {"email_configs": [{**told, **_mail(cluster, receiver, way)}]}
    return {"name": qualified_receiver_name(cluster, receiver), **configs}


def _mail(cluster: str, receiver: AlertReceiver, mail: EmailSettings) -> dict[str, Any]:
    config = {"to": mail.to, "from": mail.sender, "smarthost": mail.server, "require_tls": mail.tls}
    if mail.user:
        config |= {"auth_username": mail.user, "auth_password_file": _secret(cluster, receiver, "password")}
    return config


def render_alertmanager_config(parts: Mapping[str, str]) -> str:
    """``alertmanager.yml``, generated from the parts of all clusters.

    Raises:
        Refused: A part can't be read.
    """
    routes: list[Any] = []
    told: list[Any] = [{"name": "nobody"}]
    for path in sorted(parts):
        read = parse_alertmanager_fragment(path, parts[path])
        routes += read["routes"]
        told += read["receivers"]
    data = {
        "route": {"receiver": "nobody", "routes": routes},
        "receivers": told,
        "inhibit_rules": _inhibit_rules(),
    }
    return render_managed_yaml(data)


def _inhibit_rules() -> list[dict[str, Any]]:
    """Inhibit rules for etcd-flows' alerts only: other alerts may have no ``cluster`` label, or different labels."""
    ours = 'cluster!=""'
    return [
        {
            "source_matchers": ['alertname=~"EtcdQuorumLost|EtcdUnreachable"'],
            "target_matchers": [f'alertname=~"{"|".join(_FOLLOWS)}"'],
            "equal": ["cluster"],
        },
        {
            "source_matchers": ['severity="critical"', 'alertname=~"Etcd.+"', ours],
            "target_matchers": ['severity=~"warning|info"', 'alertname=~"Etcd.+"', ours],
            "equal": ["cluster", "alertname", *ALERT_SUBJECT_LABELS],
        },
    ]


def render_inhibit_rules() -> str:
    """Only the inhibit rules, for your own Alertmanager."""
    how = "Add these to inhibit_rules in the configuration of your Alertmanager."
    return render_managed_yaml({"inhibit_rules": _inhibit_rules()}, how)
