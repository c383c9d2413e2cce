"""A cluster on lab hosts, its monitoring host, and the receivers of its alerts."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tasks.base.config.load import load_cluster
from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.certificates import CertificateSpec
from tests.lab.debian import PackagesUnavailable
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import run_outside_lab
from tests.support.cli.cluster_cli import CliResult, ClusterCli
from tests.support.cli.fixtures import MakeProduct
from tests.support.monitoring.grafana import stand_in_grafana_release
from tests.support.monitoring.mirror import alertmanager_templates, ensure_monitoring_mirror
from tests.support.monitoring.sinks import SLACK, Mailbox, WebhookSink, run_mail_server

TIMEOUT_SECONDS = 120.0
PROMETHEUS = "http://127.0.0.1:9090"
ALERTMANAGER = "http://127.0.0.1:9093"
UNITS = ("prometheus", "alertmanager", "node_exporter", "grafana")
LAB_GATEWAY = "198.18.0.1"
TOKEN, SLACK_KEY = "t0p-secret", "sl4ck-secret"
PAGING_KEY = "5f0c2d9e5f0c2d9e5f0c2d9e5f0c2d9e"
OWN_RULES = """\
groups:
  - name: team
    interval: 1s
    rules:
      - alert: TeamMemberGone
        expr: up{job="etcd", cluster="prod-a"} == 0
        labels: {severity: critical}
"""


@dataclass
class MonitoredCluster:
    """Three members, a monitoring host, and the operator."""

    product: ClusterCli
    hosts: list[LabHost]
    monitoring_host: LabHost
    content: dict[str, Any]
    hook: WebhookSink
    mail: Mailbox

    def update_monitoring_settings(self, **keys: Any) -> None:
        """Update the ``monitoring`` section of the cluster file."""
        monitoring = {**self.content["monitoring"], **keys}
        self.content = {**self.content, "monitoring": monitoring}
        self.product.write(self.content)

    def enable(self, code: int = 0) -> CliResult:
        """Run enable-monitoring."""
        result = self.product.run("enable-monitoring")
        assert result.code == code, result.output
        return result

    def query(self, expr: str) -> list[dict[str, Any]]:
        """Return the result of an instant query."""
        tool = "$(echo /opt/etcd-flows/prometheus-*/promtool)"
        series: list[dict[str, Any]] = json.loads(
            self.monitoring_host.exec(f"{tool} query instant -o json {PROMETHEUS} '{expr}'")
        )
        return series

    def alert_states(self, alert: str) -> dict[str, str]:
        """Return an alert's state in Alertmanager by member: ``active``, or ``suppressed`` if it is inhibited."""
        tool = "$(echo /opt/etcd-flows/alertmanager-*/amtool)"
        words = f"alert query --alertmanager.url {ALERTMANAGER} --inhibited --active -o json alertname={alert}"
        alerts = json.loads(self.monitoring_host.exec(f"{tool} {words}"))
        return {entry["labels"].get("member", ""): entry["status"]["state"] for entry in alerts}

    def was_notified(self, alert: str, status: str, **labels: str) -> bool:
        """Return whether the webhook, Slack and mail have all received the alert with this status."""
        webhook_alerts = [
            entry for entry in self.hook.alerts(alert, status) if labels.items() <= entry["labels"].items()
        ]
        head = f"[{status.upper()}"
        titles = (self.hook.titles(), self.mail.subjects())
        return bool(webhook_alerts) and all(
            any(t.startswith(head) and alert in t for t in receiver_titles) for receiver_titles in titles
        )

    def pids(self) -> list[str]:
        """Return the process id and the restart count of each program."""
        command = "systemctl show -p MainPID -p NRestarts -p ExecMainStartTimestamp --value"
        return [self.monitoring_host.exec(f"{command} {unit}") for unit in UNITS]


def issue_server_certificate(product: ClusterCli, name: str, address: str) -> tuple[Path, Path]:
    """Issue a certificate for ``address`` with the cluster's CA; return certificate and key files."""
    authority = load_ca(load_cluster(str(product.file)).cluster.pki)
    assert authority is not None
    certificate = authority.issue(
        CertificateSpec(name, name, None, ("server",), (address,), "ec-p256", 30), datetime.now(UTC)
    )
    cert, key = product.directory / f"{name}.crt", product.directory / f"{name}.key"
    cert.write_bytes(certificate.cert_pem)
    key.write_bytes(certificate.key_pem)
    key.chmod(0o600)
    return cert, key


def issue_expired_certificate(product: ClusterCli) -> dict[str, str]:
    """Return a client certificate of the cluster's CA that expired yesterday, and its key, by file name."""
    authority = load_ca(load_cluster(str(product.file)).cluster.pki)
    assert authority is not None
    assert authority.key is not None
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "old")]))
        .issuer_name(authority.cert.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=2))
        .not_valid_after(now - timedelta(days=1))
    )
    key_format = (Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    cert_pem = builder.sign(authority.key, SHA256()).public_bytes(Encoding.PEM)
    return {"client.crt": cert_pem.decode(), "client.key": key.private_bytes(*key_format).decode()}


def wait_for_monitoring(condition: Callable[[], object], description: str) -> None:
    """Wait until ``what()`` is true; fail with ``description`` after :data:`TIMEOUT_SECONDS`."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < end, f"not within {TIMEOUT_SECONDS:g} s: {description}"
        time.sleep(0.5)


def release_settings() -> dict[str, Any]:
    """Return the keys of the ``monitoring`` section that install the programs from a mirror."""
    try:
        top, versions = run_outside_lab(ensure_monitoring_mirror)
    except PackagesUnavailable as error:
        pytest.skip(f"NOT RUN: {error}")
    return {name: {"version": version, "release": {"source": str(top)}} for name, version in versions.items()}


def install_alertmanager_templates(host: LabHost) -> None:
    """Write the files without which Debian's build of Alertmanager does not start."""
    host.exec("mkdir -p /usr/share/prometheus/alertmanager")
    for path, text in alertmanager_templates().items():
        host.write(path, text)


def receiver_settings(hook: WebhookSink) -> list[dict[str, Any]]:
    """Return one receiver of each kind, with all secrets set by reference."""
    mail = {"to": "oncall@example.com", "sender": "etcd@example.com", "server": f"{LAB_GATEWAY}:1587"}
    return [
        {"name": "oncall", "webhook": {"url": f"{hook.url}/oncall", "token": "env:ALERT_TOKEN"}},
        {"name": "chat", "slack": {"url": "env:SLACK_URL", "channel": "#etcd"}},
        {"name": "alive", "heartbeat": True, "webhook": {"url": f"{hook.url}/alive", "token": "env:ALERT_TOKEN"}},
        {"name": "duty", "pagerduty": {"key": "env:PAGING_KEY", "url": f"{hook.url}/pagerduty"}},
        {"name": "genie", "opsgenie": {"key": "env:PAGING_KEY", "url": f"{hook.url}/opsgenie/"}},
        {"name": "mail", "email": {**mail, "user": "etcd", "password": "env:SMTP_PASSWORD"}},
    ]


@contextmanager
def monitored_lab_cluster(lab: Lab, make_product: MakeProduct, hook: WebhookSink) -> Iterator[MonitoredCluster]:
    """Bootstrap members without monitoring, then add a ``monitoring`` section with metrics over https.

    To keep tests short, alerts fire after a thirtieth of their default delay.
    """
    keys = release_settings()
    product, (*hosts, watcher) = make_product(), lab.boot_fresh_hosts(4)
    install_alertmanager_templates(watcher)
    keys["grafana"] = {"release": stand_in_grafana_release()}
    keys["prometheus"]["interval"] = "1s"
    keys["alertmanager"] |= {"group_wait": "1s", "group_interval": "1s"}
    (product.directory / "team.rules.yml").write_text(OWN_RULES)
    monitoring = {
        "metrics": {"scheme": "https"},
        "host": {"machine": watcher.address, "ssh": dict(watcher.ssh_spec()["ssh"])},
        "receivers": receiver_settings(hook),
        "rules": ["./team.rules.yml"],
        "alerts": {"patience": 0.03, "backup_age": "0.5m"},
        **keys,
    }
    content = product.write_cluster_file(
        hosts, etcd={"quota": "16MiB"}, snapshots=product.snapshot_settings, clients={}
    )
    product.bootstrap()
    content["monitoring"] = monitoring
    product.write(content)
    cert, key = issue_server_certificate(product, "mail", LAB_GATEWAY)
    watcher.exec("mkdir -p /etc/ssl/certs")  # the host trusts it like a company's CA
    watcher.write("/etc/ssl/certs/company.pem", (product.state_dir / "ca.crt").read_text())
    with run_mail_server(LAB_GATEWAY, 1587, str(cert), str(key)) as mail:
        product.environ |= {
            "ALERT_TOKEN": TOKEN,
            "PAGING_KEY": PAGING_KEY,
            "SLACK_URL": f"{hook.url}{SLACK}{SLACK_KEY}",
            "SMTP_PASSWORD": mail.password,
        }
        yield MonitoredCluster(product, hosts, watcher, content, hook, mail)
