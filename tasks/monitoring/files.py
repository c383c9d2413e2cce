"""The files that a monitoring host needs for one cluster, by program, and Prometheus's client certificate."""

from __future__ import annotations

import hashlib
import importlib.resources
import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime

import yaml

from tasks.config.cluster import Cluster, MonitoringHost
from tasks.config.etcd import build_common_name
from tasks.config.monitoring import TEXTFILE_DIRECTORY
from tasks.config.secrets import resolve_secret
from tasks.errors import InputError
from tasks.etcd.unit import MANAGED_FILE_HEADER
from tasks.hosts.facts import FileFact, HostFacts
from tasks.hosts.gather import FactQuery
from tasks.hosts.services import systemd_hardening_settings
from tasks.monitoring import alertmanager, prometheus
from tasks.monitoring.actions import MonitoringConfigFile
from tasks.monitoring.flow_metrics import metrics_textfile_path
from tasks.monitoring.programs import (
    ALERTMANAGER,
    MONITORING_PROGRAMS,
    MONITORING_STATE_DIR,
    NODE_EXPORTER,
    PROMETHEUS,
    PROMETHEUS_PAGES_DIR,
    RELOADABLE_PROGRAMS,
    UNIT_MARKER_VARIABLE,
    MonitoringProgram,
    pending_reload_path,
    program_arguments,
    program_binary_path,
    program_release,
)
from tasks.monitoring.prometheus import scrape_tls_dir_name
from tasks.monitoring.rules import ALERT_RUNBOOK_FILE
from tasks.pki.authority import CertificateAuthority
from tasks.pki.certificates import CertificateSpec
from tasks.pki.plan import WriteCertificates
from tasks.pki.renewal import PKI_WRITE_MARKER as WRITING
from tasks.pki.renewal import RENEW_AT_HALF_LIFETIME, CertificateDecision, decide_cert_renewal
from tasks.plans.model import Step

#: Programs with a configuration and a command-line client.
CONFIGURABLE_PROGRAMS = (PROMETHEUS, ALERTMANAGER)


#: Main configuration files.
MAIN_CONFIG_PATHS = tuple(one.config_file for one in CONFIGURABLE_PROGRAMS)


def has_managed_header(seen: FileFact) -> bool:
    """Whether etcd-flows wrote the file, according to its header."""
    return seen.content is not None and b"Written by etcd-flows" in seen.content


@dataclass(frozen=True)
class MonitoringInputs:
    """Inputs of the plan, in addition to the cluster file and the facts.

    Args:
        own_rules: The operator's rule files: content by path.
        secrets: SHA-256 of each secret, by path on the monitoring host.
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
            remedy="add `monitoring: {host: {machine: ADDRESS}}`; for your own Prometheus, run: "
            f"{cluster.command('monitoring')}",
        )
    return cluster.monitoring_host


def prometheus_client_cert_dir(cluster: Cluster) -> str | None:
    """Directory with Prometheus's client certificate, its key and the members' CA; None without TLS."""
    folder = scrape_tls_dir_name(cluster)
    return f"{PROMETHEUS.clusters_dir}/{folder}" if folder else None


def receiver_test_record_path(cluster: Cluster) -> str:
    """Path of the file that records a successful test of the receivers."""
    return f"{MONITORING_STATE_DIR}/etcd-{cluster.name}.told"


def receiver_test_digest(cluster: Cluster, watch: MonitoringHost, inputs: MonitoringInputs) -> str:
    """Content of that file after a successful test. It changes with the receivers and their secrets."""
    text = hashlib.sha256(json.dumps(alertmanager.build_receiver_configs(cluster, watch), sort_keys=True).encode())
    for path in sorted(secret.path for secret in alertmanager.receiver_secret_files(cluster, watch)):
        text.update(f"\0{path}\0{inputs.secrets[path]}".encode())
    return f"{text.hexdigest()}\n"


def monitoring_fact_paths(cluster: Cluster) -> tuple[frozenset[str], frozenset[str]]:
    """Paths to check on the host: (existence and checksum only, content too)."""
    watch = monitoring_host(cluster)
    own_rules = dict.fromkeys(map(str, watch.rules), "")  # only the names matter here
    contents = {*MAIN_CONFIG_PATHS, receiver_test_record_path(cluster)}
    contents.add(alertmanager.alertmanager_fragment_path(cluster.name))
    contents |= {
        f"{PROMETHEUS.clusters_dir}/{name}" for name in prometheus.render_all_prometheus_files(cluster, own_rules)
    }
    stat = {metrics_textfile_path(cluster.name), f"{PROMETHEUS_PAGES_DIR}/{ALERT_RUNBOOK_FILE}"}
    stat |= {secret.path for secret in alertmanager.receiver_secret_files(cluster, watch)}
    contents |= {one.unit_file for one in MONITORING_PROGRAMS}
    for one in MONITORING_PROGRAMS:
        version = program_release(watch, one).version
        contents.add(one.receipt_path(version))
        stat |= {
            pending_reload_path(one),
            one.data_dir,
            *(one.binary_path(version, name) for name in one.product.programs),
        }
    if client := prometheus_client_cert_dir(cluster):
        stat.add(f"{client}/client.key")
        contents |= {f"{client}/{name}" for name in ("client.crt", "ca.crt", WRITING)}
    return frozenset(stat), frozenset(contents)


def monitoring_fact_query(cluster: Cluster) -> FactQuery:
    """The query for the facts of the monitoring host."""
    host, (stat, contents) = monitoring_host(cluster).host, monitoring_fact_paths(cluster)
    etcd, user = f"{host.paths.install_dir}/etcd", PROMETHEUS.service
    return FactQuery(host.name, stat - contents, contents, PROMETHEUS.data_dir, etcd, user, "systemd")


def render_program_files(
    cluster: Cluster, one: MonitoringProgram, inputs: MonitoringInputs, parts: Mapping[str, str], ca: bytes | None
) -> tuple[MonitoringConfigFile, ...]:
    """All files of a program that this run manages.

    Args:
        parts: The parts of Alertmanager's configuration, by path on the host, including this cluster's.
        ca: CA certificate with which Prometheus verifies the members' metrics over https.
    """
    watch = monitoring_host(cluster)
    unit = MonitoringConfigFile(one.unit_file, render_monitoring_unit(watch, one).encode())
    if one is PROMETHEUS:
        own = prometheus.render_all_prometheus_files(cluster, inputs.own_rules)
        named = {f"{one.clusters_dir}/{name}": text for name, text in own.items()}
        named[one.config_file] = prometheus.render_prometheus_config(watch)
        found = [MonitoringConfigFile(path, text.encode()) for path, text in named.items()]
        page = importlib.resources.files("tasks.monitoring").joinpath(ALERT_RUNBOOK_FILE).read_bytes()
        found.append(MonitoringConfigFile(f"{PROMETHEUS_PAGES_DIR}/{ALERT_RUNBOOK_FILE}", page))
        client = prometheus_client_cert_dir(cluster)
        if client and ca:
            found.append(MonitoringConfigFile(f"{client}/ca.crt", ca))
        return (*found, unit)
    if one is ALERTMANAGER:
        path = alertmanager.alertmanager_fragment_path(cluster.name)
        whole = alertmanager.render_alertmanager_config(parts)
        group = one.service
        return (
            *alertmanager.receiver_secret_files(cluster, watch),
            MonitoringConfigFile(path, parts[path].encode(), 0o640, group),
            MonitoringConfigFile(one.config_file, whole.encode(), 0o640, group),
            unit,
        )
    return (unit,)


def render_monitoring_unit(watch: MonitoringHost, one: MonitoringProgram) -> str:
    """The systemd unit. The program has no privileges and can write only to its data directory."""
    command = " ".join((program_binary_path(watch, one, one.service), *program_arguments(watch, one)))
    writable = one.data_dir if one is not NODE_EXPORTER else ""
    reads = TEXTFILE_DIRECTORY if one is NODE_EXPORTER else one.data_dir
    # node_exporter does not reload anything.
    reload = "ExecReload=/bin/kill -HUP $MAINPID\n" if one in RELOADABLE_PROGRAMS else ""
    text = f"""# {MANAGED_FILE_HEADER}
[Unit]
Description={one.title}, set up by etcd-flows
Wants=network-online.target
After=network-online.target time-sync.target nss-lookup.target
RequiresMountsFor={reads}
StartLimitIntervalSec=0

[Service]
Type=exec
User={one.service}
Group={one.service}
Environment={UNIT_MARKER_VARIABLE}=
ExecStart={command}
{reload}Restart=on-failure
RestartSec=5s
TimeoutStopSec=60s
LimitNOFILE=65536

UMask=0027
{systemd_hardening_settings(writable)}
[Install]
WantedBy=multi-user.target
"""
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    return text.replace(f"Environment={UNIT_MARKER_VARIABLE}=\n", f"Environment={UNIT_MARKER_VARIABLE}={digest}\n")


def parse_unit_marker(unit: str) -> str:
    """The value of :data:`UNIT_MARKER_VARIABLE` in a unit."""
    return unit.partition(f"Environment={UNIT_MARKER_VARIABLE}=")[2].partition("\n")[0]


_LARGEST = 1 << 20  # maximum size of an operator's rule file, in bytes


def read_monitoring_inputs(cluster: Cluster) -> MonitoringInputs:
    """Read the inputs. Only checksums of secrets are kept, to compare them with the files on the monitoring host.

    Raises:
        InputError: A rule file or a secret can't be read; nothing was changed.
    """
    watch = monitoring_host(cluster)
    secrets = {
        file.path: hashlib.sha256(resolve_secret(file.secret).reveal().encode()).hexdigest()
        for file in alertmanager.receiver_secret_files(cluster, watch)
        if file.secret
    }
    rules = {}
    for path in watch.rules:
        try:
            text = path.read_text()
            groups = yaml.safe_load(text)
        except (OSError, UnicodeDecodeError, yaml.YAMLError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it is not YAML"
            raise _unusable(str(path), reason or "unreadable") from error
        if not isinstance(groups, dict) or "groups" not in groups or len(text) > _LARGEST:
            raise _unusable(str(path), "it is not a Prometheus rule file")
        rules[str(path)] = text
    return MonitoringInputs(rules, secrets)


def _unusable(path: str, reason: str) -> InputError:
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
    folder = prometheus_client_cert_dir(cluster)
    if folder is None or authority is None:
        return None
    host, pki = monitoring_host(cluster).host, cluster.pki
    name, group = build_common_name(host.name, "-prometheus"), PROMETHEUS.service
    leaf = CertificateSpec("client", name, None, ("client",), (), pki.key_type, pki.leaf_days, 0o640, group)
    place = replace(host, paths=replace(host.paths, pki_dir=folder))
    verdict = decide_cert_renewal(
        place, leaf, facts, authority.trusted or (authority.cert,), datetime.now(UTC), renew_at
    )
    if isinstance(verdict, CertificateDecision) and verdict.keep:
        return None
    why = (
        verdict.reason if isinstance(verdict, CertificateDecision) else "another CA has signed it, or it can't be read"
    )
    action = WriteCertificates(host.name, folder, authority.fingerprint, (leaf,), False, False, (), False)
    return Step(host.name, "prometheus-client", "issue Prometheus's client certificate", action, why)
