"""``etcd-flows monitoring``: files for your own Prometheus, Alertmanager, Grafana or Prometheus operator.

Rules, targets and dashboards are those of :mod:`tasks.operations.monitoring`. Sources for the operator: its API
reference and its ``pkg/prometheus/promcfg.go`` (a ``jobName`` would replace the label ``job`` of the targets).
"""

import importlib.resources
import json
import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import yaml
from pydantic_core import from_json

from deployments.cli.cluster_files import work_on_cluster
from deployments.cli.command_builder import (
    CommandWithProgress,
    cluster_argument,
    json_option,
)
from deployments.cli.output import print_report
from tasks.base.config.clients import PROMETHEUS_COMMON_NAME
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.config.ownership import describe_foreign_control
from tasks.base.local.invoking_user import as_invoking_user, get_invoking_directory
from tasks.base.local.output_files import (
    OutputFile,
    check_output_files,
    make_output_directory,
    read_replaceable_file,
    write_output_files,
)
from tasks.base.output.blocks import Block, CommandLine, Text, Verbatim
from tasks.base.output.report import RenderOnly, Report
from tasks.data.clients.issued_certificates import (
    describe_issued_certificate,
    read_issued_certificates,
    record_certificate,
)
from tasks.data.clients.metrics_access import check_certificate_can_be_exported
from tasks.errors import InputError
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.pki.authority import load_ca
from tasks.machines.pki.certificates import format_utc_minute, is_issued_by, parse_pem_certificates
from tasks.machines.pki.client import check_client_cert_not_expired, ensure_client_certificate, prometheus_cert_spec
from tasks.operations.monitoring.alertmanager import render_inhibit_rules
from tasks.operations.monitoring.grafana import (
    DEFAULT_SCRAPE_INTERVAL,
    GRAFANA_PROVISIONING_DIR,
    MIN_GRAFANA_VERSION,
    read_grafana_dashboards,
    render_grafana_files,
)
from tasks.operations.monitoring.programs import GoYamlDumper
from tasks.operations.monitoring.prometheus import (
    MIN_PROMETHEUS_VERSION,
    SCRAPE_CERTIFICATE_WARNING,
    flow_metrics_scrape_jobs,
    render_prometheus_files,
    scrape_needs_client_certificate,
    scrape_server_name,
    scrape_target_groups,
    scrape_tls_dir_name,
)
from tasks.operations.monitoring.rules import ALERT_RUNBOOK_FILE, alert_runbook_url, build_alert_rule_groups

#: Manifest of the Secret with the client certificate. No other manifest contains a private key.
_SECRET_FILE = "etcd-{}.secret.yaml"  # noqa: S105 - a file's name
#: Keys of a Secret of the type ``kubernetes.io/tls``, and the corresponding files of a TLS directory.
_TLS_FILES_BY_SECRET_KEY = {"ca.crt": "ca.crt", "tls.crt": "client.crt", "tls.key": "client.key"}
#: What all releases have in the files of an export: the header of YAML, a dashboard's tag, a sentence of the runbook.
_EXPORT_MARKS = re.compile(
    rb'\A(#.*\n)*# Written by etcd-flows|"tags": \[[^]]*"etcd-flows"|<p>Each alert of etcd-flows'
)


class MonitoringExportReport(Report):
    """Output of ``monitoring``."""

    directory: Path
    files: list[str]
    changed: list[str]
    """Files that were new or different."""
    instructions: RenderOnly[list[Block]]

    def render(self) -> Iterator[Block]:
        """Yield the files, then how to use them."""
        for name in self.files:
            yield Text(f"{self.directory / name}: {'written' if name in self.changed else 'unchanged'}")
        yield Text("")
        yield from self.instructions


@dataclass(frozen=True)
class MonitoringExportRequest:
    """The options of the command."""

    target: str
    directory: Path | None
    prometheus_url: str | None
    release: str


@click.command(
    "monitoring",
    cls=CommandWithProgress,
    examples=("prod-a --for prometheus-operator", "prod-a /etc/prometheus/etcd --prometheus-url http://10.0.0.21:9090"),
)
@cluster_argument
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False), required=False)
@click.option(
    "--for",
    "target",
    type=click.Choice(["prometheus", "prometheus-operator"]),
    default="prometheus",
    show_default=True,
    help="Program that reads the files.",
)
@click.option("--prometheus-url", metavar="URL", help="Also write Grafana's data source, for Prometheus at this URL.")
@click.option(
    "--release",
    metavar="NAME",
    default="kube-prometheus-stack",
    show_default=True,
    help="Helm release of kube-prometheus-stack.",
)
@json_option
def run_monitoring(
    cluster_name: str, directory: Path | None, *, target: str, prometheus_url: str | None, release: str, as_json: bool
) -> int:
    """Export alert rules and dashboards for your Prometheus.

    Also writes the scrape configuration, and a client certificate if the members serve metrics over TLS. DIRECTORY is
    by default etcd-CLUSTER in the current directory.
    """
    cluster = work_on_cluster(load_cluster(cluster_name).cluster)
    request = MonitoringExportRequest(target, directory, prometheus_url, release)
    directory = request.directory or get_invoking_directory() / f"etcd-{cluster.name}"
    check_certificate_can_be_exported(cluster)
    if not cluster.is_externally_managed:  # an adoption may have left it in the file, and its user is an admin
        cluster = replace(cluster, client_certificate=None)
    client_files = _load_client_files(cluster)
    files = _render_files(cluster, request, str(directory.resolve()), client_files)
    with as_invoking_user():
        with suppress(OSError):  # first, so that no other user can create it after the check; writing reports an error
            directory.mkdir(exist_ok=True)
        if not request.directory and (problem := describe_foreign_control(directory)):
            raise InputError(f"{directory} is not used, since {problem}", remedy="name a directory for the files")
        changed = write_changed_files(directory, files, _list_own_tls_files(cluster, directory, client_files))
    if client_files and not cluster.client_certificate:
        _record_exported_certificate(cluster, client_files)
    instructions = [
        *_render_instructions(request, directory.resolve()),
        *_render_client_instructions(cluster, request, directory.resolve(), client_files),
    ]
    if "://" not in alert_runbook_url(cluster):
        page = directory / "runbook" / ALERT_RUNBOOK_FILE
        instructions.append(Text(f"Alerts have no runbook link yet: publish {page}, and set monitoring.runbooks."))
    report = MonitoringExportReport(
        directory=directory, files=sorted(files), changed=changed, instructions=instructions
    )
    return print_report(report, as_json=as_json)


def _render_files(
    cluster: Cluster, request: MonitoringExportRequest, directory: str, client_files: Mapping[str, str]
) -> dict[str, str]:
    """All files, by path relative to the directory."""
    prometheus_files = render_prometheus_files(cluster)
    page = importlib.resources.files("tasks.operations.monitoring").joinpath(ALERT_RUNBOOK_FILE).read_text()
    common_files = {"alertmanager/inhibit_rules.yml": render_inhibit_rules(), f"runbook/{ALERT_RUNBOOK_FILE}": page}
    if request.target == "prometheus-operator":
        return _render_operator_files(cluster, request.release, client_files) | common_files
    tls_files = {f"{scrape_tls_dir_name(cluster)}/{name}": text for name, text in client_files.items()}
    return (
        prometheus_files
        | tls_files
        | common_files
        | render_grafana_files(directory, request.prometheus_url, _get_scrape_interval(cluster))
    )


def _load_client_files(cluster: Cluster) -> dict[str, str]:
    """Client certificate, key and CA for metrics over TLS, by file name; empty without TLS or without the CA's key."""
    if scrape_tls_dir_name(cluster) and (configured := cluster.client_certificate):
        check_client_cert_not_expired(configured)
        paths = {"ca.crt": configured.ca, "client.crt": configured.cert, "client.key": configured.key}
        try:
            return {name: path.read_text("utf-8-sig") for name, path in paths.items() if path}
        except OSError as error:
            raise InputError(f"{error.filename} can't be read: {error.strerror}", remedy="check it") from error
    now = datetime.now(UTC)
    authority = load_ca(cluster.pki) if scrape_tls_dir_name(cluster) else None
    if authority is None or not authority.can_issue:
        return {}
    client = ensure_client_certificate(cluster.pki, authority, now, prometheus_cert_spec(cluster.pki))
    pair = {"client.crt": client.cert.read_text(), "client.key": client.key.read_text()}
    return {"ca.crt": authority.cert_pem.decode(), **pair}


def _record_exported_certificate(cluster: Cluster, client_files: Mapping[str, str]) -> None:
    (certificate,) = parse_pem_certificates(client_files["client.crt"].encode())
    ca = next(ca for ca in parse_pem_certificates(client_files["ca.crt"].encode()) if is_issued_by(certificate, [ca]))
    record = describe_issued_certificate(PROMETHEUS_COMMON_NAME, "monitoring", cluster.pki.leaf_days, certificate, ca)
    record_certificate(cluster, record, read_issued_certificates(cluster))


def _get_scrape_interval(cluster: Cluster) -> str:
    """The scrape interval: that of our Prometheus, otherwise Grafana's default."""
    return cluster.monitoring_host.prometheus.interval if cluster.monitoring_host else DEFAULT_SCRAPE_INTERVAL


def write_changed_files(directory: Path, contents: Mapping[str, str], own_names: Collection[str] = ()) -> list[str]:
    """Write the files that differ, each atomically, since Prometheus may be reading them; returns their names.

    Only the owner can read a file that contains a private key.

    Args:
        own_names: Files of an earlier export whose content does not show that.

    Raises:
        InputError: A file is not from an earlier export, or it can't be read or written.
    """
    files = [
        OutputFile(
            directory / name,
            text.encode(),
            0o600 if "PRIVATE KEY" in text else 0o644,
            (lambda _content: True) if name in own_names else _is_exported_file,
        )
        for name, text in contents.items()
    ]
    remedy = "name another directory for the files, or move yours away"
    for file in check_output_files(files, remedy):
        make_output_directory(file.path.parent)
    return [str(path.relative_to(directory)) for path in write_output_files(files, remedy)]


def _is_exported_file(content: bytes) -> bool:
    return _EXPORT_MARKS.search(content) is not None


def _list_own_tls_files(cluster: Cluster, directory: Path, client_files: Mapping[str, str]) -> list[str]:
    """List the certificates and the key of an earlier export; none if the operator has put their own there."""
    tls_dir = scrape_tls_dir_name(cluster)
    scrape_config = read_replaceable_file(directory / f"etcd-{cluster.name}.scrape.yml") or b""
    if not (client_files and _is_exported_file(scrape_config) and f"{tls_dir}/".encode() in scrape_config):
        return []
    previous = read_replaceable_file(directory / f"{tls_dir}/client.crt")
    if previous is not None and not cluster.client_certificate:
        try:
            subjects = {
                parse_pem_certificates(pem)[0].subject for pem in (previous, client_files["client.crt"].encode())
            }
        except ValueError:
            return []
        if len(subjects) > 1:
            return []
    return [f"{tls_dir}/{name}" for name in client_files]


def _render_instructions(request: MonitoringExportRequest, directory: Path) -> Iterator[Block]:
    """Yield how to use the files."""
    if request.target == "prometheus-operator":
        yield Text("Apply them in the namespace of kube-prometheus-stack:")
        yield CommandLine(f"kubectl apply -n monitoring -f {shlex.quote(str(directory))}", indent=2)
        yield Text(
            f"These files are for the Helm release {request.release}; if yours has another name, use --release NAME."
        )
        inhibit_setting = "alertmanager.config.inhibit_rules of the Helm values"
    else:
        yield Text(f"Add to the prometheus.yml of Prometheus {MIN_PROMETHEUS_VERSION} or newer:")
        yield Verbatim(f"  rule_files: [{directory}/*.rules.yml]\n  scrape_config_files: [{directory}/*.scrape.yml]")
        yield Text(
            f"For Grafana {MIN_GRAFANA_VERSION} or newer: copy or link the files in "
            f"{directory / GRAFANA_PROVISIONING_DIR} into its provisioning directory, or import the "
            "dashboards manually."
        )
        inhibit_setting = "its inhibit_rules"
    yield Text(f"For Alertmanager: add the rules in {directory}/alertmanager/inhibit_rules.yml to {inhibit_setting}.")


def _render_client_instructions(
    cluster: Cluster, request: MonitoringExportRequest, directory: Path, client_files: Mapping[str, str]
) -> Iterator[Block]:
    """Yield what to do about the client certificate; nothing if the members serve metrics without one."""
    tls_dir = scrape_tls_dir_name(cluster)
    if tls_dir is None or not scrape_needs_client_certificate(cluster):
        return
    if cluster.is_externally_managed:
        yield Text(f"Warning: {SCRAPE_CERTIFICATE_WARNING}.", "warning")
    on_kubernetes = request.target == "prometheus-operator"
    if client_files:
        end = format_utc_minute(parse_pem_certificates(client_files["client.crt"].encode())[0].not_valid_after_utc)
        key_file = _SECRET_FILE.format(cluster.name) if on_kubernetes else f"{tls_dir}/client.key"
        yield Text(f"{directory / key_file} contains a private key: do not commit it.", "warning")
        if cluster.client_certificate:
            renewal = "It is a copy of client_certificate: run this command again whenever you replace that."
        else:
            renewal = "Run this command weekly to renew it in time."
        yield Text(f"Its certificate expires on {end}. {renewal}", indent=2)
        if not on_kubernetes:
            yield Text("Change the file's owner to the user of Prometheus; from then on, run this as root.", indent=2)
        if not on_kubernetes and not cluster.client_certificate:
            yield Text(f"For root to find the CA, set pki.state_dir to {cluster.pki.state_dir}.", indent=2)
        return
    cert, key = "metrics-etcd-client.crt", "metrics-etcd-client.key"
    yield Text(f"The members require a client certificate, and the CA's key is not in {cluster.pki.state_dir}.")
    yield Text(f"Take ca.crt, {cert} and {key} from {cluster.hosts[0].paths.pki_dir} on a member,", indent=2)
    if on_kubernetes:
        sources = f"--from-file=ca.crt --from-file=tls.crt={cert} --from-file=tls.key={key}"
        yield CommandLine(
            f"kubectl -n monitoring create secret generic etcd-{cluster.name}-client {sources}", "and run", 2
        )
    else:
        yield Text(f"and save them as ca.crt, client.crt and client.key in {directory / tls_dir}", indent=2)


def _build_manifest(
    kind: str, version: str, name: str, labels: Mapping[str, str], content: Mapping[str, object]
) -> dict[str, Any]:
    metadata = {"name": name, "labels": {"app.kubernetes.io/managed-by": "etcd-flows", **labels}}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **content}


def _dump_manifests(manifests: list[dict[str, Any]]) -> str:
    return f"# {MANAGED_FILE_HEADER}\n" + yaml.dump_all(
        manifests, Dumper=GoYamlDumper, sort_keys=False, width=10_000, allow_unicode=True
    )


def _render_operator_files(cluster: Cluster, release: str, client: Mapping[str, str]) -> dict[str, str]:
    """Manifests for kube-prometheus-stack, whose Prometheus selects them by the name of its Helm release."""
    name, selected = f"etcd-{cluster.name}", {"release": release}
    groups = {"spec": {"groups": build_alert_rule_groups(cluster)}}
    rules = _build_manifest("PrometheusRule", "monitoring.coreos.com/v1", name, selected, groups)
    scrape_configs = [
        (name, _build_member_scrape_config(cluster)),
        *((str(job["job_name"]), _build_flow_scrape_config(job)) for job in flow_metrics_scrape_jobs(cluster, name)),
    ]
    scrape_manifests = [
        _build_manifest(
            "ScrapeConfig", "monitoring.coreos.com/v1alpha1", config_name, selected, {"spec": scrape_config}
        )
        for config_name, scrape_config in scrape_configs
    ]
    dashboards = [
        # Without line breaks: kubectl keeps a second copy in an annotation of limited size.
        _build_manifest(
            "ConfigMap",
            "v1",
            f"etcd-flows-{file.removesuffix('.json')}",
            {"grafana_dashboard": "1"},
            {"data": {file: json.dumps(from_json(text), ensure_ascii=False)}},
        )
        for file, text in read_grafana_dashboards().items()
    ]
    files = {
        f"{name}.yaml": _dump_manifests([rules, *scrape_manifests]),
        "etcd-dashboards.yaml": _dump_manifests(dashboards),
    }
    if client:
        data = {
            "type": "kubernetes.io/tls" if scrape_needs_client_certificate(cluster) else "Opaque",
            "stringData": {key: client[file] for key, file in _TLS_FILES_BY_SECRET_KEY.items() if file in client},
        }
        files[_SECRET_FILE.format(cluster.name)] = _dump_manifests(
            [_build_manifest("Secret", "v1", f"{name}-client", {}, data)]
        )
    return files


def _build_member_scrape_config(cluster: Cluster) -> dict[str, object]:
    scrape_config: dict[str, object] = {"staticConfigs": scrape_target_groups(cluster)}
    if scrape_tls_dir_name(cluster) is not None:
        ca, cert, key = (
            {"name": f"etcd-{cluster.name}-client", "key": secret_key} for secret_key in _TLS_FILES_BY_SECRET_KEY
        )
        tls_config: dict[str, object] = {"ca": {"secret": ca}}
        if scrape_needs_client_certificate(cluster):
            tls_config |= {"cert": {"secret": cert}, "keySecret": key}
        if server_name := scrape_server_name(cluster):
            tls_config["serverName"] = server_name
        scrape_config |= {"scheme": "HTTPS", "tlsConfig": tls_config}
    return scrape_config


def _build_flow_scrape_config(job: Mapping[str, Any]) -> dict[str, object]:
    names = {"source_labels": "sourceLabels"}
    relabelings = [
        {names.get(key, key): value for key, value in rule.items()} for rule in job["metric_relabel_configs"]
    ]
    return {
        "honorLabels": job["honor_labels"],
        "params": job["params"],
        "staticConfigs": job["static_configs"],
        "metricRelabelings": relabelings,
    }
