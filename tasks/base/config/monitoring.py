"""The cluster file's section for monitoring: what members export, what scrapes it, and who is notified."""

import re
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator

from tasks.base.config.hosts import SshSection
from tasks.base.config.release import ReleaseSource
from tasks.base.config.values import (
    Address,
    ByteSize,
    ConfigSection,
    Duration,
    InvalidConfigValue,
    IpAddress,
    Port,
    SecretReference,
    WorkerPath,
    config_field,
    config_section,
    convert_to_prometheus_duration,
    pattern_validator,
    short_name_validator,
    validate_address,
)

#: Directory on the monitoring host; node_exporter exports its ``.prom`` files.
TEXTFILE_DIRECTORY = "/var/lib/node_exporter/textfile"


def validate_host_and_port(value: str) -> str:
    """Validate ``HOST:PORT``, and return it in canonical form, with an IPv6 address in brackets."""
    host, colon, port = value.rpartition(":")
    if not colon or not re.fullmatch(r"[0-9]{1,5}", port) or not 0 < int(port) < 65536:
        raise InvalidConfigValue("this is not HOST:PORT", "10.0.0.5:9100")
    bare_host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    address = validate_address(bare_host)
    return f"[{address}]:{int(port)}" if ":" in address else f"{address}:{int(port)}"


def validate_literal_text(value: str) -> str:
    """Refuse what Prometheus and Alertmanager would run as a template, and Grafana would replace with a variable."""
    if not value.isprintable():
        raise InvalidConfigValue("this contains a character that is not printable", "type the value again")
    if re.search(r"\{\{|\$\w*\{", value):
        raise InvalidConfigValue("{{ and ${ would be read as a template", "remove it; in a URL, write { as %7B")
    return value


def validate_percent_signs(url: str) -> str:
    """Refuse a URL that Go can't parse: a program that is given one does not start."""
    if re.search(r"%(?![0-9A-Fa-f]{2})", url.partition("?")[0]):
        raise InvalidConfigValue("in a URL, % is followed by two hexadecimal digits", "write a percent sign as %25")
    return url


HostAndPort = Annotated[str, AfterValidator(validate_host_and_port)]
ProgramVersion = Annotated[
    str,
    pattern_validator(
        r"v?\d{1,4}\.\d{1,4}\.\d{1,4}(-rc\.\d{1,3})?", "this is not a version", "three numbers: `3.13.7`"
    ),
    AfterValidator(lambda value: value.removeprefix("v")),
]
#: A duration of Prometheus and Alertmanager, with one unit.
PromDuration = Annotated[str, AfterValidator(convert_to_prometheus_duration)]
PromRetention = Annotated[str, AfterValidator(lambda value: convert_to_prometheus_duration(value, is_retention=True))]
WebhookUrl = Annotated[
    str,
    pattern_validator(
        r"https?://[^\s/?#@]+(/[^\s#]{0,1000})?",
        "an address is http(s)://HOST/PATH, without a login",
        "`https://alerts.example.com/`; a webhook with a login needs secret_url",
    ),
    AfterValidator(validate_literal_text),
    AfterValidator(validate_percent_signs),
]
MailAddress = Annotated[
    str,
    pattern_validator(r"[^\s@<>,;\"]{1,64}@[A-Za-z0-9.-]{1,255}", "this is not an email address", "oncall@example.com"),
    AfterValidator(validate_literal_text),
]
SlackChannel = Annotated[
    str,
    pattern_validator(r"[#@]?[^\s#@]{1,80}", "this is neither a channel nor a user"),
    AfterValidator(validate_literal_text),
]
#: A path or URL; ``#`` and an alert's name are appended.
RunbookLocation = Annotated[
    str,
    pattern_validator(
        r"[^\s#{}\x00-\x1f]{1,500}",
        "this is neither a path nor a URL without #",
        "https://wiki.example.com/etcd-alerts",
    ),
    AfterValidator(validate_literal_text),
]


class MetricsSettings(ConfigSection):
    """What every member exports."""

    scheme: Literal["http", "https"] = config_field(
        "http",
        "Default and recommended: http, as metrics contain names and numbers, no keys or values; a firewall can limit "
        "who reads them. With https, Prometheus needs a client certificate from the cluster's CA, which etcd also "
        "accepts on its client port. So https is refused unless etcd's authentication is enabled: see `clients`. "
        "Each host has such a certificate, metrics-etcd-client.",
        "http",
    )
    detail: Literal["basic", "extensive"] = config_field(
        "basic",
        "extensive adds histograms of every gRPC call's duration, hundreds of series per member. Default: basic.",
        "extensive",
    )


class MonitoringHostSection(ConfigSection):
    """The monitoring host."""

    machine: Address = config_field(
        ...,
        "Where Prometheus, Alertmanager and Grafana run: the name of a host in this file, `local` (the machine that "
        "the flow runs on), or the address of another machine. Several clusters may share one.",
        "10.0.0.21",
    )
    ssh: SshSection = config_section(
        "Login settings of that machine; each key overrides the one in the top-level `ssh`.", {"user": "ubuntu"}
    )
    listen_address: IpAddress = config_field(
        "127.0.0.1",
        "IP address for Prometheus, Alertmanager and Grafana. Default: loopback, as anyone who can reach the first two "
        "sees all metrics and can silence alerts. Set another address only if a firewall or a proxy with a login "
        "protects it.",
        "10.0.0.21",
    )


_RELEASE_EXAMPLE = {"source": "/srv/prometheus-releases"}


def _external_url_field(program: str, example: str) -> Any:
    return config_field(
        None,
        f"URL at which people reach {program}, for links to it; a reverse proxy there must strip the path of "
        "this URL. Default: from `host.listen_address`; if that is loopback, the links work only on the monitoring "
        "host.",
        example,
    )


class PrometheusSettings(ConfigSection):
    """Prometheus."""

    version: ProgramVersion = config_field(
        "3.13.7", "Version, 2.43 or newer. Default: the long-term support release.", "3.13.7"
    )
    release: ReleaseSource = config_section("Where the release comes from.", _RELEASE_EXAMPLE)
    port: Port = config_field(9090, "Its port. Default: 9090, Prometheus's own.", 19090)
    external_url: WebhookUrl | None = _external_url_field("Prometheus", "https://prometheus.example.com/")
    interval: PromDuration = config_field(
        "15s", "Interval between two scrapes. Default: 15s, which is short enough to show an election.", "30s"
    )
    retention_time: PromRetention = config_field("30d", "How long to keep metrics. Default: 30d.", "90d")
    retention_size: ByteSize | None = config_field(
        None,
        "Disk space for metrics; the oldest are removed first. Default: no limit. Each member produces about 20 MiB "
        "a day.",
        "20GiB",
    )


class AlertmanagerSettings(ConfigSection):
    """Alertmanager."""

    version: ProgramVersion = config_field("0.35.1", "Version, 0.27 or newer. Default: the newest known one.", "0.35.1")
    release: ReleaseSource = config_section("Where the release comes from.", _RELEASE_EXAMPLE)
    port: Port = config_field(9093, "Its port. Default: 9093, Alertmanager's own.", 19093)
    external_url: WebhookUrl | None = _external_url_field("Alertmanager", "https://alerts.example.com/")
    group_wait: PromDuration = config_field(
        "30s",
        "How long to wait for further alerts before the first notification. Default: 30s, Alertmanager's own.",
        "10s",
    )
    group_interval: PromDuration = config_field(
        "5m",
        "How long to wait, after a notification, before notifying about further alerts of the same name and cluster. "
        "Default: 5m, Alertmanager's own.",
        "1m",
    )
    repeat_interval: PromDuration = config_field(
        "4h", "How long to wait before repeating a notification. Default: 4h, Alertmanager's own.", "12h"
    )


class NodeExporterSettings(ConfigSection):
    """node_exporter on the monitoring host; exports what the flows know about backups, drills and restores."""

    version: ProgramVersion = config_field("1.13.1", "Version. Default: the newest known one.", "1.13.1")
    release: ReleaseSource = config_section("Where the release comes from.", _RELEASE_EXAMPLE)
    port: Port = config_field(9100, "Its port, on loopback. Default: 9100, node_exporter's own.", 19100)


class GrafanaSettings(ConfigSection):
    """Grafana."""

    version: ProgramVersion = config_field(
        "12.4.14", "Version; our settings are for 11.6 to 12.4. Default: 12.4.14.", "12.4.14"
    )
    release: ReleaseSource = config_section("Where the release comes from.", {"source": "/srv/grafana-releases"})
    port: Port = config_field(3000, "Its port. Default: 3000, Grafana's own.", 13000)
    external_url: WebhookUrl | None = _external_url_field("Grafana", "https://grafana.example.com/")
    password: SecretReference | None = config_field(
        None,
        "Password of the user admin, by reference; at least 8 characters. Default: a generated one, which is kept in "
        "the state directory.",
        "env:GRAFANA_PASSWORD",
    )


def _expand_grafana_switch(value: Any) -> Any:
    """Turn ``true`` into the default settings, and ``false`` into None."""
    if value is True:
        return {}
    return None if value is False else value


class WebhookSettings(ConfigSection):
    """An HTTP server that alerts are posted to."""

    url: WebhookUrl | None = config_field(
        None,
        "Its address, if that is not a secret. Default: none; set either this or `secret_url`.",
        "https://alerts.example.com/",
    )
    secret_url: SecretReference | None = config_field(
        None, "Its address by reference, if the address is a secret. Default: none.", "env:ALERT_HOOK"
    )
    token: SecretReference | None = config_field(
        None, "Bearer token, by reference. Default: none.", "file:/run/secrets/alert-token"
    )


class SlackSettings(ConfigSection):
    """A channel of Slack, or of a compatible server (Mattermost)."""

    url: SecretReference = config_field(
        ..., "Address of the incoming webhook, by reference; it is a secret.", "env:SLACK_URL"
    )
    channel: SlackChannel = config_field(..., "The channel or user to notify.", "#etcd")


class PagerDutySettings(ConfigSection):
    """A service of PagerDuty."""

    key: SecretReference = config_field(
        ..., "Integration key of the service (Events API v2), by reference; it is a secret.", "env:PAGERDUTY_KEY"
    )
    url: WebhookUrl = config_field(
        "https://events.pagerduty.com/v2/enqueue",
        "Where events are sent. Default: PagerDuty's servers in the USA.",
        "https://events.eu.pagerduty.com/v2/enqueue",
    )


class OpsgenieSettings(ConfigSection):
    """A team's integration in Opsgenie, or in Jira Service Management."""

    key: SecretReference = config_field(
        ..., "API key of the integration, by reference; it is a secret.", "env:OPSGENIE_KEY"
    )
    url: WebhookUrl = config_field(
        "https://api.opsgenie.com/",
        "Its API; for Jira Service Management, its successor, `https://api.atlassian.com/jsm/ops/integration/`. "
        "Default: Opsgenie's servers in the USA.",
        "https://api.eu.opsgenie.com/",
    )


class EmailSettings(ConfigSection):
    """A mailbox."""

    to: MailAddress = config_field(..., "Email address of the recipient.", "oncall@example.com")
    sender: MailAddress = config_field(..., "Email address of the sender.", "etcd@example.com")
    server: HostAndPort = config_field(..., "Mail server, with its port.", "mail.example.com:587")
    user: str | None = config_field(None, "User to log in as. Default: no login.", "etcd")
    password: SecretReference | None = config_field(
        None, "Password of that user, by reference. Default: none, no login.", "env:SMTP_PASSWORD"
    )
    tls: bool = config_field(
        True,
        "Whether to require STARTTLS; port 465 always has TLS. Default: true, since alerts name your hosts.",
        False,
    )


class AlertReceiver(ConfigSection):
    """Who is notified, and of what."""

    name: Annotated[str, short_name_validator("receiver", "oncall")] = config_field(
        ..., "Name of the receiver, shown in reports.", "oncall"
    )
    severity: Literal["info", "warning", "critical"] = config_field(
        "warning", "Lowest severity that it is notified of: info, warning or critical. Default: warning.", "critical"
    )
    heartbeat: bool = config_field(
        False,
        "Whether this is an external heartbeat service, which notifies you when its calls stop. Each check calls it "
        "while backups and messages work; with a monitoring host, Alertmanager does that instead. Default: false.",
        True,
    )
    webhook: WebhookSettings | None = config_field(
        None,
        "An HTTP server. Default: none; set one of webhook, slack, pagerduty, opsgenie and email.",
        {"url": "https://alerts.example.com/"},
    )
    slack: SlackSettings | None = config_field(
        None, "A Slack channel. Default: none.", {"url": "env:SLACK_URL", "channel": "#etcd"}
    )
    pagerduty: PagerDutySettings | None = config_field(
        None, "A PagerDuty service. Default: none.", {"key": "env:PAGERDUTY_KEY"}
    )
    opsgenie: OpsgenieSettings | None = config_field(
        None, "An Opsgenie integration. Default: none.", {"key": "env:OPSGENIE_KEY"}
    )
    email: EmailSettings | None = config_field(
        None,
        "A mailbox. Default: none.",
        {"to": "oncall@example.com", "sender": "etcd@example.com", "server": "mail.example.com:587"},
    )

    @property
    def integration(self) -> WebhookSettings | SlackSettings | PagerDutySettings | OpsgenieSettings | EmailSettings:
        """The integration that is set."""
        return self.slack or self.pagerduty or self.opsgenie or self.email or self.webhook or WebhookSettings()


class AlertSettings(ConfigSection):
    """When alerts fire."""

    backup_age: Duration | None = config_field(
        None,
        "Maximum age of the newest backup in a store. Default: 1.5 times the longest interval of "
        "`snapshots.schedule`, so "
        "that one missed backup is noticed before the next is due; 36h without a schedule.",
        "9h",
    )
    drill_age: Duration = config_field("35d", "Maximum age of the last successful restore drill. Default: 35d.", "10d")
    patience: float = config_field(
        1.0,
        "Factor for the time that a condition must last before an alert fires (a member that is down: 2 minutes). "
        "Default: 1. Use more for unreliable networks or an `interval` above 30s.",
        2,
        ge=0,
        le=20,
    )


class MonitoringSettings(ConfigSection):
    """Monitoring."""

    metrics: MetricsSettings = config_section(
        "What every member exports on `hosts[].metrics_address`.", {"detail": "extensive"}
    )
    runbooks: RunbookLocation | None = config_field(
        None,
        "Path or URL of the runbook that alerts link to. Default: a page that Prometheus on the monitoring host "
        "serves; for your own Prometheus, `runbook/alerts.html`, the page's path among the exported files.",
        "https://wiki.example.com/etcd-alerts",
    )
    host: MonitoringHostSection | None = config_field(
        None,
        "Where enable-monitoring installs Prometheus, Alertmanager and Grafana. Default: nowhere. For your own "
        "Prometheus, use the command `monitoring`.",
        {"machine": "10.0.0.21"},
    )
    prometheus: PrometheusSettings = config_section("Prometheus on the monitoring host.", {"retention_time": "90d"})
    alertmanager: AlertmanagerSettings = config_section(
        "Alertmanager on the monitoring host.", {"repeat_interval": "12h"}
    )
    node_exporter: NodeExporterSettings = config_section(
        "node_exporter on the monitoring host, for metrics of the flows.", {"port": 19100}
    )
    grafana: Annotated[
        GrafanaSettings | None, BeforeValidator(_expand_grafana_switch, json_schema_input_type=GrafanaSettings | bool)
    ] = config_section(
        "Grafana on the monitoring host, with the data source and the dashboards; `false` if you have your own.",
        {"password": "env:GRAFANA_PASSWORD"},
    )
    receivers: tuple[AlertReceiver, ...] = config_field(
        (),
        "The same as the top-level `receivers`, which need no section `monitoring`; use only one of the two.",
        [{"name": "oncall", "webhook": {"url": "https://alerts.example.com/"}}],
        max_length=20,
    )
    rules: tuple[WorkerPath, ...] = config_field(
        (),
        "Your own rule files, on the worker, loaded in addition. Default: none.",
        ["./team.rules.yml"],
        max_length=20,
    )
    textfile_directory: WorkerPath | None = config_field(
        None,
        "Directory on the worker that a node_exporter there reads (--collector.textfile.directory). Flows write "
        "metrics about backups, drills, restores, certificates and clocks into it. Default: none. With a "
        "monitoring `host`, it is not needed; your own Prometheus needs it to notice missing backups.",
        "/var/lib/prometheus/node-exporter",
    )
    textfile_target: HostAndPort = config_field(
        "127.0.0.1:9100",
        "HOST:PORT at which your Prometheus reaches that node_exporter. Default: its usual port, on Prometheus's own "
        "machine.",
        "10.0.0.5:9100",
    )
    alerts: AlertSettings = config_section("When some alerts fire.", {"drill_age": "10d"})

    @property
    def exports_flow_metrics(self) -> bool:
        """Whether Prometheus gets metrics of the flows."""
        return self.textfile_directory is not None or self.host is not None
