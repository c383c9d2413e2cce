"""The files that a monitoring host needs for one cluster, by program, and Prometheus's client certificate."""

import hashlib
import importlib.resources
import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import yaml

from tasks.base.config.cluster import Cluster, MonitoringHost
from tasks.base.config.etcd import build_common_name
from tasks.base.config.monitoring import TEXTFILE_DIRECTORY
from tasks.base.config.secrets import read_regular_file, resolve_secret
from tasks.base.config.yaml_loaders import SafeLoader
from tasks.base.messages import Command, Message
from tasks.base.proxy import UNSET_PROXY_SETTING
from tasks.errors import InputError
from tasks.machines.hosts.facts import FileFact, HostFacts
from tasks.machines.hosts.gather import FactQuery
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.hosts.kinds.own_unit import OwnUnitHost
from tasks.machines.hosts.systemd_units import systemd_hardening_settings
from tasks.machines.hosts.unit_text import format_exec_line
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.certificates import CertificateSpec
from tasks.machines.pki.renewal import PKI_WRITE_MARKER as WRITING
from tasks.machines.pki.renewal import RENEW_AT_HALF_LIFETIME, CertificateDecision, decide_cert_renewal
from tasks.machines.pki.writing import WriteCertificates
from tasks.machines.plans.model import Step
from tasks.operations.monitoring import alertmanager, grafana, prometheus
from tasks.operations.monitoring.actions import MonitoringConfigFile, secret_config_file
from tasks.operations.monitoring.flow_metrics import metrics_textfile_path
from tasks.operations.monitoring.grafana_password import read_grafana_password
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    GRAFANA,
    MONITORING_PROGRAMS,
    MONITORING_STATE_DIR,
    NODE_EXPORTER,
    PROMETHEUS,
    PROMETHEUS_PAGES_DIR,
    RELOADABLE_PROGRAMS,
    UNIT_MARKER_VARIABLE,
    MonitoringProgram,
    list_enabled_programs,
    pending_reload_path,
    program_arguments,
    program_binary_path,
    program_release,
)
from tasks.operations.monitoring.prometheus import scrape_tls_dir_name
from tasks.operations.monitoring.rules import ALERT_RUNBOOK_FILE

#: Programs with a configuration and a command-line client.
CONFIGURABLE_PROGRAMS = (PROMETHEUS, ALERTMANAGER)


#: Main configuration files.
MAIN_CONFIG_PATHS = tuple(program.config_file for program in (*CONFIGURABLE_PROGRAMS, GRAFANA))


def has_managed_header(file: FileFact) -> bool:
    """Whether etcd-flows wrote the file, according to its header."""
    return file.content is not None and b"Written by etcd-flows" in file.content


@dataclass(frozen=True)
class MonitoringInputs:
    """Inputs of the plan, in addition to the cluster file and the facts.

    Args:
        own_rules: The operator's rule files: content by path.
        secrets: SHA-256 of each secret, by path on the monitoring host; without a password that is yet to be generated.
    """

    own_rules: Mapping[str, str]
    secrets: Mapping[str, str]


def monitoring_host(cluster: Cluster) -> MonitoringHost:
    """The settings of the monitoring host.

    Raises:
        InputError: The cluster file has no monitoring host.
    """
    if cluster.monitoring_host is None:
        raise InputError(
            f"{cluster.name} has no monitoring host: its cluster file has no `monitoring.host`",
            remedy=Message(
                "add `monitoring: {host: {machine: ADDRESS}}`; for your own Prometheus, run: ",
                Command("monitoring", cluster=cluster),
            ),
        )
    return cluster.monitoring_host


def prometheus_client_cert_dir(cluster: Cluster) -> str | None:
    """Directory with Prometheus's client certificate, its key and the members' CA; None without TLS."""
    directory = scrape_tls_dir_name(cluster)
    return f"{PROMETHEUS.clusters_dir}/{directory}" if directory else None


def receiver_test_record_path(cluster: Cluster) -> str:
    """Path of the file that records a successful test of the receivers."""
    return f"{MONITORING_STATE_DIR}/etcd-{cluster.name}.told"


def receiver_test_digest(cluster: Cluster, monitor: MonitoringHost, inputs: MonitoringInputs) -> str:
    """Content of that file after a successful test. It changes with the receivers and their secrets."""
    digest = hashlib.sha256(json.dumps(alertmanager.build_receiver_configs(cluster, monitor), sort_keys=True).encode())
    for path in sorted(secret.path for secret in alertmanager.receiver_secret_files(cluster, monitor)):
        digest.update(f"\0{path}\0{inputs.secrets[path]}".encode())
    return f"{digest.hexdigest()}\n"


def monitoring_fact_paths(cluster: Cluster) -> tuple[frozenset[str], frozenset[str]]:
    """Paths to check on the host: (existence and checksum only, content too)."""
    monitor = monitoring_host(cluster)
    own_rules = dict.fromkeys(map(str, monitor.rules), "")  # only the names matter here
    content_paths = {*MAIN_CONFIG_PATHS, receiver_test_record_path(cluster)}
    content_paths.add(alertmanager.alertmanager_fragment_path(cluster.name))
    content_paths |= {
        f"{PROMETHEUS.clusters_dir}/{name}" for name in prometheus.render_all_prometheus_files(cluster, own_rules)
    }
    stat_paths = {metrics_textfile_path(cluster.name), f"{PROMETHEUS_PAGES_DIR}/{ALERT_RUNBOOK_FILE}"}
    stat_paths |= {secret.path for secret in alertmanager.receiver_secret_files(cluster, monitor)}
    content_paths |= {program.unit_file for program in MONITORING_PROGRAMS}
    stat_paths |= {*grafana.list_grafana_host_paths(), grafana.GRAFANA_PASSWORD_FILE}
    for program in list_enabled_programs(monitor):
        version = program_release(monitor, program).version
        content_paths.add(program.receipt_path(version))
        stat_paths |= {
            pending_reload_path(program),
            program.data_dir,
            *(program.binary_path(version, name) for name in program.product.programs),
        }
    if cert_dir := prometheus_client_cert_dir(cluster):
        stat_paths.add(f"{cert_dir}/client.key")
        content_paths |= {f"{cert_dir}/{name}" for name in ("client.crt", "ca.crt", WRITING)}
    return frozenset(stat_paths), frozenset(content_paths)


def list_shared_paths(program: MonitoringProgram) -> tuple[str, ...]:
    """List the files of a program that belong to no single cluster: its configuration, pages and unit."""
    if program is GRAFANA:
        return (*grafana.list_grafana_host_paths(), program.unit_file)
    configs = [program.config_file] if program in CONFIGURABLE_PROGRAMS else []
    pages = [f"{PROMETHEUS_PAGES_DIR}/{ALERT_RUNBOOK_FILE}"] if program is PROMETHEUS else []
    return (*configs, *pages, program.unit_file)


def monitoring_fact_query(cluster: Cluster) -> FactQuery:
    """The query for the facts of the monitoring host."""
    host, (stat_paths, content_paths) = monitoring_host(cluster).host, monitoring_fact_paths(cluster)
    etcd, user = f"{host.paths.install_dir}/etcd", PROMETHEUS.service
    kind = OwnUnitHost(host)  # it always has systemd, and units of ours
    return FactQuery(host.name, stat_paths - content_paths, content_paths, PROMETHEUS.data_dir, etcd, user, kind)


def render_program_files(
    cluster: Cluster, program: MonitoringProgram, inputs: MonitoringInputs, parts: Mapping[str, str], ca: bytes | None
) -> tuple[MonitoringConfigFile, ...]:
    """All files of a program that this run manages.

    Args:
        parts: The parts of Alertmanager's configuration, by path on the host, including this cluster's.
        ca: CA certificate with which Prometheus verifies the members' metrics over https.
    """
    monitor = monitoring_host(cluster)
    unit = MonitoringConfigFile(program.unit_file, render_monitoring_unit(monitor, program).encode())
    if program is PROMETHEUS:
        cluster_files = prometheus.render_all_prometheus_files(cluster, inputs.own_rules)
        texts_by_path = {f"{program.clusters_dir}/{name}": text for name, text in cluster_files.items()}
        texts_by_path[program.config_file] = prometheus.render_prometheus_config(monitor)
        files = [MonitoringConfigFile(path, text.encode()) for path, text in texts_by_path.items()]
        page = importlib.resources.files("tasks.operations.monitoring").joinpath(ALERT_RUNBOOK_FILE).read_bytes()
        files.append(MonitoringConfigFile(f"{PROMETHEUS_PAGES_DIR}/{ALERT_RUNBOOK_FILE}", page))
        cert_dir = prometheus_client_cert_dir(cluster)
        if cert_dir and ca:
            files.append(MonitoringConfigFile(f"{cert_dir}/ca.crt", ca))
        return (*files, unit)
    if program is ALERTMANAGER:
        path = alertmanager.alertmanager_fragment_path(cluster.name)
        config_text = alertmanager.render_alertmanager_config(parts)
        group = program.service
        return (
            *alertmanager.receiver_secret_files(cluster, monitor),
            MonitoringConfigFile(path, parts[path].encode(), 0o640, group),
            MonitoringConfigFile(program.config_file, config_text.encode(), 0o640, group),
            unit,
        )
    if program is GRAFANA and monitor.grafana:
        texts_by_path = grafana.render_grafana_host_files(monitor)
        files = [MonitoringConfigFile(path, text.encode()) for path, text in texts_by_path.items()]
        if monitor.grafana.password:
            files.append(secret_config_file(program, grafana.GRAFANA_PASSWORD_FILE, monitor.grafana.password))
        return (*files, unit)
    return (unit,)


def render_monitoring_unit(monitor: MonitoringHost, program: MonitoringProgram) -> str:
    """The systemd unit. The program has no privileges and can write only to its data directory."""
    command = format_exec_line(
        program_binary_path(monitor, program, program.service), *program_arguments(monitor, program)
    )
    writable_dir = program.data_dir if program is not NODE_EXPORTER else ""
    required_dir = TEXTFILE_DIRECTORY if program is NODE_EXPORTER else program.data_dir
    # Grafana's own unit allows such memory, which plugins may need.
    hardening = systemd_hardening_settings(writable_dir, deny_write_execute=program is not GRAFANA)
    reload = "ExecReload=/bin/kill -HUP $MAINPID\n" if program in RELOADABLE_PROGRAMS else ""
    # Grafana would query Prometheus through a web proxy. The others use one only if their configuration says so.
    unset_proxy = f"{UNSET_PROXY_SETTING}\n" if program is GRAFANA else ""
    text = f"""# {MANAGED_FILE_HEADER}
[Unit]
Description={program.title}, set up by etcd-flows
Wants=network-online.target
After=network-online.target time-sync.target nss-lookup.target
RequiresMountsFor={required_dir}
StartLimitIntervalSec=0

[Service]
Type=exec
User={program.service}
Group={program.service}
Environment={UNIT_MARKER_VARIABLE}=
{unset_proxy}ExecStart={command}
{reload}Restart=on-failure
RestartSec=5s
TimeoutStopSec=60s
LimitNOFILE=65536

UMask=0027
{hardening}
[Install]
WantedBy=multi-user.target
"""
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    return text.replace(f"Environment={UNIT_MARKER_VARIABLE}=\n", f"Environment={UNIT_MARKER_VARIABLE}={digest}\n")


def parse_unit_marker(unit: str) -> str:
    """The value of :data:`UNIT_MARKER_VARIABLE` in a unit."""
    return unit.partition(f"Environment={UNIT_MARKER_VARIABLE}=")[2].partition("\n")[0]


_MAX_RULE_FILE_BYTES = 1 << 20  # maximum size of an operator's rule file, in bytes


def read_monitoring_inputs(cluster: Cluster) -> MonitoringInputs:
    """Read the inputs. Only checksums of secrets are kept, to compare them with the files on the monitoring host.

    Raises:
        InputError: A rule file or a secret can't be read; nothing was changed.
    """
    monitor = monitoring_host(cluster)
    secrets = {
        file.path: hashlib.sha256(resolve_secret(file.secret).reveal().encode()).hexdigest()
        for file in alertmanager.receiver_secret_files(cluster, monitor)
        if file.secret
    }
    if monitor.grafana and (password := read_grafana_password(cluster, monitor.grafana.password)):
        secrets[grafana.GRAFANA_PASSWORD_FILE] = hashlib.sha256(password.reveal().encode()).hexdigest()
    return MonitoringInputs({str(path): read_rule_file(path) for path in monitor.rules}, secrets)


def read_rule_file(path: Path) -> str:
    """Read one of the operator's rule files.

    Raises:
        InputError: It can't be read, or is no rule file.
    """
    try:
        text = read_regular_file(path, _MAX_RULE_FILE_BYTES)[0].decode("utf-8-sig")
        groups = yaml.load(text, SafeLoader)  # noqa: S506 - a SafeLoader
    except (OSError, UnicodeDecodeError, yaml.YAMLError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not YAML"
        raise _rule_file_error(str(path), reason or "unreadable") from error
    if not isinstance(groups, dict) or "groups" not in groups:
        raise _rule_file_error(str(path), "it is not a Prometheus rule file")
    return text


def _rule_file_error(path: str, reason: str) -> InputError:
    return InputError(
        f"the rule file {path} can't be used: {reason}",
        remedy="correct it, or remove it from `monitoring.rules`; `promtool check rules` shows more",
    )


def plan_prometheus_client_cert(
    cluster: Cluster, facts: HostFacts, authority: CertificateAuthority | None, renew_at: float = RENEW_AT_HALF_LIFETIME
) -> Step | None:
    """The step that issues Prometheus's client certificate; None if the current one can stay or none is needed.

    Prometheus reads the files at each new connection and needs no reload (prometheus/common, config/http_config.go).
    """
    directory = prometheus_client_cert_dir(cluster)
    if directory is None or authority is None:
        return None
    host, pki = monitoring_host(cluster).host, cluster.pki
    name, group = build_common_name(host.name, "-prometheus"), PROMETHEUS.service
    leaf = CertificateSpec("client", name, None, ("client",), (), pki.key_type, pki.leaf_days, 0o640, group)
    cert_host = replace(host, paths=replace(host.paths, pki_dir=directory))
    decision = decide_cert_renewal(
        cert_host, leaf, facts, authority.trusted or (authority.cert,), datetime.now(UTC), renew_at
    )
    if isinstance(decision, CertificateDecision) and decision.keep:
        return None
    why = (
        decision.reason
        if isinstance(decision, CertificateDecision)
        else "another CA has signed it, or it can't be read"
    )
    action = WriteCertificates(host.name, directory, authority.fingerprint, (leaf,), False, False, (), False)
    return Step(host.name, "prometheus-client", "issue Prometheus's client certificate", action, why)
