"""The monitoring host and its receivers in the cluster file."""

import pytest

from tasks.base.config.cluster import MonitoringHost
from tasks.base.config.monitoring import EmailSettings, SlackSettings, WebhookSettings
from tasks.base.config.secrets import SecretRef
from tasks.errors import InputError
from tests.support.config.cluster_files import MINIMAL, cluster_file_problems, load_cluster_text, parse_cluster_text


def load_monitoring_host(text: str) -> MonitoringHost:
    """Load a cluster file with ``monitoring: {TEXT}``, and return its monitoring host."""
    monitoring_host = load_cluster_text(
        f"{MINIMAL}ssh: {{user: ops, port: 2222}}\nmonitoring: {{{text}}}\n"
    ).monitoring_host
    assert monitoring_host is not None
    return monitoring_host


def test_there_is_no_monitoring_host_by_default() -> None:
    assert load_cluster_text(MINIMAL + "monitoring: {}\n").monitoring_host is None


def test_the_monitoring_host_inherits_ssh_settings_that_it_does_not_override() -> None:
    host = load_monitoring_host("host: {machine: 10.0.0.21, ssh: {user: mon}}").host
    assert (host.name, host.connection, host.ssh.address) == ("10.0.0.21", "ssh", "10.0.0.21")
    assert (host.ssh.user, host.ssh.port) == ("mon", 2222)


def test_the_monitoring_host_may_be_a_member_or_the_local_machine() -> None:
    assert load_monitoring_host("host: {machine: etcd-02}").host.address == "10.0.0.12"
    local_host = load_monitoring_host("host: {machine: local}").host
    assert (local_host.connection, local_host.name) == ("local", "local")


def test_all_hosts_include_the_monitoring_host_once() -> None:
    names = {}
    for machine in ("etcd-02", "10.0.0.21"):
        cluster = load_cluster_text(f"{MINIMAL}monitoring: {{host: {{machine: {machine}}}}}\n")
        names[machine] = [host.name for host in cluster.all_hosts]
    assert names["etcd-02"] == ["etcd-01", "etcd-02", "etcd-03"]
    assert names["10.0.0.21"] == ["etcd-01", "etcd-02", "etcd-03", "10.0.0.21"]


def test_webhook_slack_and_email_receivers_are_parsed() -> None:
    text = (
        "host: {machine: local}, receivers: ["
        "{name: a, webhook: {secret_url: env:HOOK, token: file:/t}}, {name: b, slack: {url: env:S, channel: '#x'}},"
        "{name: c, severity: critical, email: {to: a@b.c, sender: d@e.f, server: 'm:25', user: u, password: env:P}}]"
    )
    hook, slack, mail = load_monitoring_host(text).receivers
    assert hook.integration == WebhookSettings(secret_url=SecretRef("env", "HOOK"), token=SecretRef("file", "/t"))
    assert slack.integration == SlackSettings(url=SecretRef("env", "S"), channel="#x")
    assert mail.integration == EmailSettings(
        to="a@b.c", sender="d@e.f", server="m:25", user="u", password=SecretRef("env", "P")
    )
    assert [receiver.severity for receiver in (hook, slack, mail)] == ["warning", "warning", "critical"]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("receivers: [{name: a}]", "one of webhook, slack, pagerduty, opsgenie and email; found none"),
        ("receivers: [{name: a, webhook: {}}]", "one of url and secret_url"),
        ("receivers: [{name: a, webhook: {url: 'http://x/', secret_url: env:X}}]", "one of url and secret_url"),
        ("receivers: [{name: a, webhook: {url: 'http://u:p@x/'}}]", "without a login"),
        ("receivers: [{name: a, slack: {url: 'https://hooks.example.com/T0/B0', channel: x}}]", "secret"),
        (
            "receivers: [{name: a, webhook: {url: 'http://x/'}}, {name: a, webhook: {url: 'http://y/'}}]",
            "another receiver has the name a",
        ),
        ("prometheus: {port: 9093}", "9093 is used twice"),
        ("grafana: {port: 9090}", "9090 is used twice"),
        ("grafana: {password: hunter2hunter2}", "secret"),
        ("prometheus: {retention_time: forever}", "not a duration"),
        ("alertmanager: {version: '0.33'}", "three numbers"),
    ],
)
def test_invalid_receivers_and_program_settings_are_refused(text: str, words: str) -> None:
    problems = cluster_file_problems(f"{MINIMAL}monitoring: {{host: {{machine: 10.0.0.21}}, {text}}}\n")
    assert any(words in str(problem) for problem in problems), problems


@pytest.mark.parametrize(
    ("text", "port"), [("", 3000), ("grafana: true", 3000), ("grafana: {port: 3001}", 3001), ("grafana: false", None)]
)
def test_grafana_is_on_unless_it_is_switched_off(text: str, port: int | None) -> None:
    grafana = load_monitoring_host(f"host: {{machine: 10.0.0.21}}, {text}").grafana
    assert (grafana and grafana.port) == port


def test_a_member_as_monitoring_host_needs_free_ports_and_systemd() -> None:
    problems = cluster_file_problems(MINIMAL + "monitoring: {host: {machine: etcd-01}, prometheus: {port: 2379}}\n")
    assert any("2379 is used twice" in str(problem) for problem in problems)
    assert cluster_file_problems(
        MINIMAL.replace("10.0.0.11}", "10.0.0.11, service: supervisor, prefix: /srv/x}")
        + "monitoring: {host: {machine: etcd-01}}\n"
    )


def test_listening_beyond_loopback_causes_a_warning() -> None:
    (warning,) = parse_cluster_text(
        MINIMAL + "monitoring: {host: {machine: local, listen_address: 10.0.0.1}}\n"
    ).warnings
    assert "can silence alerts" in warning.message


def test_receivers_are_named_once_for_prefect_and_alertmanager() -> None:
    receivers = "receivers: [{name: a, webhook: {url: 'http://x/'}}]"
    alone = parse_cluster_text(f"{MINIMAL}{receivers}\n")
    assert (alone.cluster.monitoring, [*alone.warnings]) == (None, []), "no member has to serve metrics for that"
    for text in (
        f"{receivers}\nmonitoring: {{host: {{machine: local}}}}",
        f"monitoring: {{host: {{machine: local}}, {receivers}}}",
    ):
        cluster = parse_cluster_text(f"{MINIMAL}{text}\n").cluster
        assert cluster.monitoring_host
        assert cluster.receivers == cluster.monitoring_host.receivers == alone.cluster.receivers
    with pytest.raises(InputError, match="two places"):
        parse_cluster_text(f"{MINIMAL}{receivers}\nmonitoring: {{{receivers}}}\n")
