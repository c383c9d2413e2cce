"""The programs on a monitoring host: releases, paths, ports and arguments."""

import posixpath
import re
from dataclasses import dataclass

import yaml

from tasks.base.config.cluster import MonitoringHost, bracket_ipv6
from tasks.base.config.monitoring import (
    TEXTFILE_DIRECTORY,
    AlertmanagerSettings,
    GrafanaSettings,
    NodeExporterSettings,
    PrometheusSettings,
)
from tasks.base.config.release import ReleaseSpec
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER
from tasks.machines.releases.sources import ReleaseProduct

#: e_machine (elf.h) of the architectures for which both Prometheus and etcd are released.
_MACHINES = {"amd64": 62, "arm64": 183, "ppc64le": 21, "s390x": 22, "riscv64": 243}


def _define_product(name: str, programs: tuple[str, ...]) -> ReleaseProduct:
    return ReleaseProduct(
        name=name,
        key=f"monitoring.{name}",
        page=f"https://github.com/prometheus/{name}/releases/download",
        tree="v{version}",
        stem=name + "-{version}.linux-{arch}",
        sums="sha256sums.txt",
        programs=programs,
        machines=_MACHINES,
    )


#: Since 12.1, Grafana's download page links to names with a build number; the names without one are published too.
_GRAFANA_PRODUCT = ReleaseProduct(
    name="grafana",
    key="monitoring.grafana",
    page="https://dl.grafana.com/oss/release",
    tree="",
    stem="grafana-{version}.linux-{arch}",
    sums="{tarball}.sha256",
    programs=("grafana",),
    machines={arch: _MACHINES[arch] for arch in ("amd64", "arm64")},
    program_dir="bin",
    other_top_directories=("grafana-v{version}", "grafana-{version}"),
)


@dataclass(frozen=True, eq=False)
class MonitoringProgram:
    """Prometheus, Alertmanager, Grafana or node_exporter, and its paths on a monitoring host.

    Args:
        service: Name of its unit (without the suffix), its system user and its directories.
        title: Display name, also used in the unit.
        config_format: Suffix of its main configuration file.
    """

    product: ReleaseProduct
    service: str
    title: str
    config_format: str = "yml"

    @property
    def unit(self) -> str:
        """Name of its unit."""
        return f"{self.service}.service"

    @property
    def unit_file(self) -> str:
        """Path of its unit file."""
        return f"/etc/systemd/system/{self.unit}"

    @property
    def config_dir(self) -> str:
        """Its configuration directory."""
        return f"/etc/{self.service}"

    @property
    def config_file(self) -> str:
        """Its main configuration file."""
        return f"{self.config_dir}/{self.service}.{self.config_format}"

    @property
    def clusters_dir(self) -> str:
        """Subdirectory with files that belong to one cluster each."""
        return f"{self.config_dir}/clusters"

    @property
    def data_dir(self) -> str:
        """Its data directory; no other program writes there."""
        return f"/var/lib/{self.service}"

    def release_dir(self, version: str) -> str:
        """Directory of an installed version."""
        return f"{MONITORING_INSTALL_DIR}/{self.product.name}-{version}"

    def binary_path(self, version: str, name: str) -> str:
        """Path of one binary of a version."""
        return posixpath.join(self.release_dir(version), self.product.program_dir, name)

    def receipt_path(self, version: str) -> str:
        """File that records what was installed."""
        return f"{self.release_dir(version)}/release.json"


#: Directory of all releases that etcd-flows installs on the monitoring host.
MONITORING_INSTALL_DIR = "/opt/etcd-flows"
#: Directory of the files that record pending reloads and tested receivers.
MONITORING_STATE_DIR = "/var/lib/etcd-flows/monitoring"
#: Environment variable that identifies the unit from which a process was started; still correct after a reboot.
UNIT_MARKER_VARIABLE = "ETCD_FLOWS_UNIT"

PROMETHEUS = MonitoringProgram(_define_product("prometheus", ("prometheus", "promtool")), "prometheus", "Prometheus")
ALERTMANAGER = MonitoringProgram(
    _define_product("alertmanager", ("alertmanager", "amtool")), "alertmanager", "Alertmanager"
)
NODE_EXPORTER = MonitoringProgram(
    _define_product("node_exporter", ("node_exporter",)), "node_exporter", "node_exporter"
)
GRAFANA = MonitoringProgram(_GRAFANA_PRODUCT, "grafana", "Grafana", "ini")
#: The programs, in the order of their setup.
MONITORING_PROGRAMS = (NODE_EXPORTER, ALERTMANAGER, PROMETHEUS, GRAFANA)

#: Command-line tools that check a configuration and query the running program.
PROGRAM_CLI_TOOLS = {ALERTMANAGER: "amtool", PROMETHEUS: "promtool"}
#: Programs that can reload their configuration; the others are restarted.
RELOADABLE_PROGRAMS = (ALERTMANAGER, PROMETHEUS)


class GoYamlDumper(yaml.SafeDumper):
    """Also quotes what only Go's parser takes for a boolean or a number, such as the names ``n`` and ``1e3``."""


GoYamlDumper.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile(r"[yYnN]$"), list("yYnN"))
GoYamlDumper.add_implicit_resolver(
    "tag:yaml.org,2002:float", re.compile(r"[-+]?(0o\d+|\d[\d_]*(\.\d*)?([eE][-+]?\d+)?)$"), list("-+0123456789")
)


def render_managed_yaml(data: object, *comments: str) -> str:
    """A YAML file with the header by which ``has_managed_header`` recognizes it."""
    head = "".join(f"# {line}\n" for line in (*comments, MANAGED_FILE_HEADER))
    return head + yaml.dump(data, Dumper=GoYamlDumper, sort_keys=False, width=10_000, allow_unicode=True)


def list_enabled_programs(monitor: MonitoringHost) -> tuple[MonitoringProgram, ...]:
    """List the programs that the cluster file asks for, in the order of their setup."""
    return tuple(program for program in MONITORING_PROGRAMS if getattr(monitor, program.product.name))


def get_monitoring_program(name: str) -> MonitoringProgram:
    """The program with this product name."""
    return {program.product.name: program for program in MONITORING_PROGRAMS}[name]


def pending_reload_path(program: MonitoringProgram) -> str:
    """Path of the file that exists while the running program has not loaded its current configuration."""
    return f"{MONITORING_STATE_DIR}/{program.service}.pending"


def program_release(monitor: MonitoringHost, program: MonitoringProgram) -> ReleaseSpec:
    """Version and source of the program, from the cluster file."""
    settings = program_settings(monitor, program)
    return settings.release.for_version(settings.version)


_Settings = PrometheusSettings | AlertmanagerSettings | NodeExporterSettings | GrafanaSettings


def program_settings(monitor: MonitoringHost, program: MonitoringProgram) -> _Settings:
    """The settings in the cluster file of one of :func:`list_enabled_programs`."""
    settings: _Settings = getattr(monitor, program.product.name)
    return settings


def program_binary_path(monitor: MonitoringHost, program: MonitoringProgram, name: str) -> str:
    """Path of a binary of the program, from the release in the cluster file."""
    return program.binary_path(program_release(monitor, program).version, name)


def program_listen_address(monitor: MonitoringHost, program: MonitoringProgram) -> str:
    """``address:port`` to listen on; always loopback for node_exporter, since Prometheus runs on the same host."""
    address = "127.0.0.1" if program is NODE_EXPORTER else bracket_ipv6(monitor.listen_address)
    return f"{address}:{program_settings(monitor, program).port}"


def program_local_address(monitor: MonitoringHost, program: MonitoringProgram) -> str:
    """``address:port`` for connections from the same host."""
    address, _, port = program_listen_address(monitor, program).rpartition(":")
    loopback_by_wildcard = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - set in the cluster file
    return f"{loopback_by_wildcard.get(address, address)}:{port}"


@dataclass(frozen=True)
class ProgramCli:
    """How to query a program on its own host, with the tool of its release."""

    tool: str
    url: str

    def build_command(self, *command: str, **flags: str) -> tuple[str, ...]:
        """A command of the tool, with its flags where both tools accept them."""
        return (self.tool, *command, *(f"--{name.replace('_', '.')}={value}" for name, value in flags.items()))

    def amtool_command(self, *command: str) -> tuple[str, ...]:
        """An amtool command for the running Alertmanager."""
        return self.build_command(*command, alertmanager_url=self.url)


def get_program_cli(monitor: MonitoringHost, program: MonitoringProgram) -> ProgramCli:
    """How to query Prometheus or Alertmanager."""
    return ProgramCli(
        program_binary_path(monitor, program, PROGRAM_CLI_TOOLS[program]),
        f"http://{program_local_address(monitor, program)}",
    )


def program_external_url(monitor: MonitoringHost, program: MonitoringProgram) -> str:
    """URL of a program for users, without a trailing slash; for links to it."""
    settings = program_settings(monitor, program)
    if not isinstance(settings, NodeExporterSettings) and settings.external_url:
        return settings.external_url.rstrip("/")
    is_wildcard = monitor.listen_address in ("0.0.0.0", "::")  # noqa: S104 - set in the cluster file
    address = bracket_ipv6(monitor.host.address if is_wildcard else monitor.listen_address)
    return f"http://{address}:{settings.port}"


#: Directory that Prometheus serves below ``/user/``, to everyone who can reach it.
PROMETHEUS_PAGES_DIR = f"{PROMETHEUS.config_dir}/pages"


def grafana_path_options(monitor: MonitoringHost) -> tuple[str, ...]:
    """The options with which Grafana's server and its command line find the release and the configuration."""
    release_dir = GRAFANA.release_dir(program_release(monitor, GRAFANA).version)
    return f"--homepath={release_dir}", f"--config={GRAFANA.config_file}"


def program_arguments(monitor: MonitoringHost, program: MonitoringProgram) -> tuple[str, ...]:
    """The command-line arguments of the program."""
    if program is GRAFANA:
        return ("server", *grafana_path_options(monitor))
    web_options: tuple[str, ...] = (f"--web.listen-address={program_listen_address(monitor, program)}",)
    if program is NODE_EXPORTER:
        collector_options = ("--collector.disable-defaults", "--collector.textfile")
        return (*collector_options, f"--collector.textfile.directory={TEXTFILE_DIRECTORY}", *web_options)
    web_options += (f"--web.external-url={program_external_url(monitor, program)}", "--web.route-prefix=/")
    if program is ALERTMANAGER:
        return (
            f"--config.file={program.config_file}",
            f"--storage.path={program.data_dir}",
            "--cluster.listen-address=",  # no clustering with other Alertmanagers
            "--enable-feature=receiver-name-in-metrics",  # required to verify receivers with test alerts; since 0.27
            *web_options,
        )
    settings = monitor.prometheus
    size_options = (f"--storage.tsdb.retention.size={settings.retention_size}B",) if settings.retention_size else ()
    return (
        f"--config.file={program.config_file}",
        f"--storage.tsdb.path={program.data_dir}",
        f"--storage.tsdb.retention.time={settings.retention_time}",
        f"--web.user-assets={PROMETHEUS_PAGES_DIR}",
        *size_options,
        *web_options,
    )
