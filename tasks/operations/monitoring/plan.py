"""The steps that bring a monitoring host in line with a cluster file. Pure.

A marker file on the host shows that a program has not loaded its current configuration yet, so that the next run
completes an interrupted one.
"""

import hashlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace

from pydantic_core import from_json

from tasks.base.config.cluster import Cluster, MonitoringHost
from tasks.base.config.monitoring import TEXTFILE_DIRECTORY
from tasks.base.messages import NO_CLUSTER, Command, Message, Wording
from tasks.machines.hosts.facts import FileFact
from tasks.machines.install.actions import EnsureSystemUser
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.plans.model import Action, Step
from tasks.operations.monitoring.actions import (
    ConfigureMonitoringProgram,
    InstallMonitoringProgram,
    MonitoringConfigFile,
    StartOrReloadProgram,
)
from tasks.operations.monitoring.alertmanager import (
    alertmanager_fragment_path,
    qualified_receiver_name,
    render_alertmanager_fragment,
)
from tasks.operations.monitoring.facts import MonitoringFacts, program_unit_fact
from tasks.operations.monitoring.files import (
    MAIN_CONFIG_PATHS,
    MonitoringInputs,
    has_managed_header,
    list_shared_paths,
    monitoring_host,
    parse_unit_marker,
    plan_prometheus_client_cert,
    receiver_test_digest,
    receiver_test_record_path,
    render_monitoring_unit,
    render_program_files,
)
from tasks.operations.monitoring.flow_metrics import metrics_textfile_path
from tasks.operations.monitoring.grafana import GRAFANA_PASSWORD_FILE
from tasks.operations.monitoring.grafana_password import EnsureGeneratedPassword
from tasks.operations.monitoring.grafana_verification import VerifyGrafana
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    GRAFANA,
    NODE_EXPORTER,
    PROGRAM_CLI_TOOLS,
    PROMETHEUS,
    RELOADABLE_PROGRAMS,
    MonitoringProgram,
    get_program_cli,
    grafana_path_options,
    list_enabled_programs,
    pending_reload_path,
    program_binary_path,
    program_local_address,
    program_release,
    program_settings,
)
from tasks.operations.monitoring.shared_host import shared_host_conflict_notes, with_newest_program_versions
from tasks.operations.monitoring.uninstall import plan_unused_grafana_removal
from tasks.operations.monitoring.verification import VerifyAlertReceivers, VerifyScrapeTargets


@dataclass(frozen=True)
class MonitoringChanges:
    """The steps that a monitoring host needs, by purpose; empty or None where it needs none.

    Args:
        cluster: The cluster with the versions of the programs that run on the host afterwards.
        starts: Start, reload or restart the programs.
        grafana_removal: Removes Grafana, once no cluster on the host asks for it any more.
    """

    cluster: Cluster
    accounts: tuple[Step, ...]
    installs: tuple[Step, ...]
    client_certificate: Step | None
    grafana_password: Step | None
    grafana_removal: Step | None
    configurations: tuple[Step, ...]
    starts: tuple[Step, ...]
    scrape_verification: Step | None
    grafana_verification: Step | None
    receiver_test: Step | None
    notes: tuple[Wording, ...]


@dataclass(frozen=True)
class _Setup:
    """Everything that the steps are computed from.

    Args:
        monitor: Settings of the monitoring host after this run.
        facts: Facts of the host; ``parts`` already contains this cluster's new part.
    """

    cluster: Cluster
    monitor: MonitoringHost
    facts: MonitoringFacts
    inputs: MonitoringInputs
    authority: CertificateAuthority | None

    def make_step(self, name: str, summary: str, action: Action, why: str = "") -> Step:
        return Step(self.monitor.host.name, name, summary, action, why)


def diff_monitoring_host(
    cluster: Cluster, facts: MonitoringFacts, inputs: MonitoringInputs, authority: CertificateAuthority | None
) -> MonitoringChanges:
    """Compare the monitoring host with the cluster file, and return the steps that remove the differences.

    Args:
        facts: Facts of the monitoring host, with the paths of
            :func:`tasks.operations.monitoring.files.monitoring_fact_paths`.
        authority: The cluster's CA, without its key; None if there is none on this machine.

    Raises:
        InputError: The cluster has no monitoring host.
        Refused: Another cluster's part on the host can't be read.
    """
    requested = monitoring_host(cluster)
    parts = {**facts.parts, alertmanager_fragment_path(cluster.name): render_alertmanager_fragment(cluster, requested)}
    cluster = with_newest_program_versions(cluster, requested, parts, facts.below)
    setup = _Setup(cluster, monitoring_host(cluster), replace(facts, parts=parts), inputs, authority)
    client_certificate = plan_prometheus_client_cert(cluster, facts.host, authority)
    grafana_password = _plan_generated_password(setup)
    credentials = {PROMETHEUS: client_certificate, GRAFANA: grafana_password}
    installs, configurations, starts = list[Step | None](), list[Step | None](), list[Step | None]()
    for program in list_enabled_programs(requested):
        install = _plan_install(setup, program, program_release(requested, program).version)
        configuration = _plan_configuration(setup, program)
        is_changed = bool(install or configuration or credentials.get(program))
        installs.append(install)
        configurations.append(configuration)
        starts.append(_plan_start(setup, program, is_changed=is_changed))
    receiver_test = _plan_receiver_test(setup)
    needs_verification = any(starts) or receiver_test is not None
    conflict_notes = shared_host_conflict_notes(cluster, requested, setup.monitor, facts.parts)
    return MonitoringChanges(
        cluster=cluster,
        accounts=tuple(_plan_accounts(setup)),
        installs=tuple(filter(None, installs)),
        client_certificate=client_certificate,
        grafana_password=grafana_password,
        grafana_removal=plan_unused_grafana_removal(requested.host.name, facts, parts),
        configurations=tuple(filter(None, configurations)),
        starts=tuple(filter(None, starts)),
        scrape_verification=_plan_scrape_verification(setup) if needs_verification else None,
        grafana_verification=_plan_grafana_verification(setup) if needs_verification else None,
        receiver_test=receiver_test,
        notes=(*conflict_notes, *_missing_alert_notes(setup)),
    )


def _missing_alert_notes(setup: _Setup) -> Iterator[Wording]:
    """Notes about what alerts still need: receivers, and metrics from check-cluster."""
    if not setup.monitor.receivers:
        yield "the cluster file has no receivers: alerts are visible, but nobody is notified"
    if not setup.facts.host.file(metrics_textfile_path(setup.cluster.name)).present:
        yield Message(
            "alerts about backups, certificates, clocks and disks need an hourly check-cluster: keep ",
            Command("serve", cluster=NO_CLUSTER).in_backticks,
            " or a worker running",
        )


def _plan_accounts(setup: _Setup) -> Iterator[Step]:
    for program in list_enabled_programs(setup.monitor):
        if program.service not in setup.facts.accounts:
            action = EnsureSystemUser(program.service, program.data_dir)
            summary = f"create the system user {program.service}"
            yield setup.make_step(f"{program.service}-account", summary, action, "user or group is missing")


def _plan_install(setup: _Setup, program: MonitoringProgram, version: str) -> Step | None:
    if version != program_release(setup.monitor, program).version:
        return None  # another cluster needs a newer version; its runs install it
    why = _find_install_reason(setup, program, version)
    if not why:
        return None
    summary = f"install {program.title} {version} in {program.release_dir(version)}"
    action = InstallMonitoringProgram(program.product.name, version, setup.facts.host.arch)
    return setup.make_step(f"{program.service}-release", summary, action, why)


def _find_install_reason(setup: _Setup, program: MonitoringProgram, version: str) -> str:
    """Why this version has to be installed; empty if it is installed and intact."""
    receipt = setup.facts.host.file(program.receipt_path(version)).content
    if receipt is None:
        return "it is not installed"
    try:
        checksums = from_json(receipt)["binaries"]
    except ValueError, KeyError, TypeError:
        return "the installed files are not recorded"
    for name in program.product.programs:
        binary = setup.facts.host.file(program.binary_path(version, name))
        if not binary.present:
            return f"{binary.path} is missing"
        if binary.sha256 is not None and checksums.get(name) != binary.sha256:
            return f"{binary.path} has changed since it was installed"
    return ""


def _plan_generated_password(setup: _Setup) -> Step | None:
    """The step for Grafana's password, unless the cluster file sets it, or host and state directory have the same."""
    if setup.monitor.grafana is None or setup.monitor.grafana.password:
        return None
    fact = setup.facts.host.file(GRAFANA_PASSWORD_FILE)
    checksum = setup.inputs.secrets.get(GRAFANA_PASSWORD_FILE)
    if checksum and (fact.sha256, fact.mode, fact.group) == (checksum, 0o640, GRAFANA.service):
        return None
    if fact.present:
        summary = "copy Grafana's password to the state directory"
    elif checksum:
        summary = "copy Grafana's password from the state directory"
    else:
        summary = "generate Grafana's password, and keep it in the state directory"
    return setup.make_step("grafana-password", summary, EnsureGeneratedPassword(), "the cluster file sets none")


def _plan_configuration(setup: _Setup, program: MonitoringProgram) -> Step | None:
    ca = setup.authority.cert_pem if setup.authority else None
    files = render_program_files(setup.cluster, program, setup.inputs, setup.facts.parts, ca)
    file_facts = setup.facts.host.files
    changed_files = tuple(file for file in files if not _is_current(file, file_facts.get(file.path), setup.inputs))
    obsolete_paths = _find_obsolete_paths(setup, program, {file.path for file in files})
    missing_dirs = _find_missing_dirs(setup, program)
    if not changed_files and not obsolete_paths and not missing_dirs:
        return None
    why = "it differs from the cluster file" if program_unit_fact(setup.facts, program).loaded else "not there yet"
    tool = ""
    if program in PROGRAM_CLI_TOOLS:
        tool = program_binary_path(setup.monitor, program, PROGRAM_CLI_TOOLS[program])
    action = ConfigureMonitoringProgram(
        program.product.name, program.config_file, tool, changed_files, obsolete_paths, missing_dirs
    )
    verb = "check and write" if tool else "write"
    summary = f"{verb} {format_file_names(file.path for file in changed_files) or 'directories'}"
    if obsolete_paths:
        summary += f"; remove {format_file_names(obsolete_paths)}"
    return setup.make_step(f"{program.service}-config", summary, action, why)


def format_file_names(paths: Iterable[str]) -> str:
    """Join the names of files, without their directories, with commas."""
    return ", ".join(path.rpartition("/")[2] for path in paths)


def _is_current(file: MonitoringConfigFile, fact: FileFact | None, inputs: MonitoringInputs) -> bool:
    if fact is None or fact.kind != "file" or (fact.mode, fact.group) != (file.mode, file.group):
        return False
    checksum = inputs.secrets[file.path] if file.content is None else hashlib.sha256(file.content).hexdigest()
    return fact.sha256 == checksum


def _find_obsolete_paths(setup: _Setup, program: MonitoringProgram, managed_paths: Collection[str]) -> tuple[str, ...]:
    """Obsolete files of the program, shared or of this cluster. The cluster's TLS directory is kept."""
    prefix = f"{program.clusters_dir}/etcd-{setup.cluster.name}."
    kept_paths = {*managed_paths, f"{prefix}tls"}
    files = setup.facts.host.files
    shared_paths = [path for path in list_shared_paths(program) if path not in managed_paths and files[path].present]
    shared_paths = [path for path in shared_paths if path not in MAIN_CONFIG_PATHS or has_managed_header(files[path])]
    cluster_paths = sorted(path for path in setup.facts.below if path.startswith(prefix) and path not in kept_paths)
    return (*shared_paths, *cluster_paths)


def _find_missing_dirs(setup: _Setup, program: MonitoringProgram) -> tuple[tuple[str, str], ...]:
    """Path and owner of each directory to create."""
    if setup.facts.host.file(program.data_dir).present:
        return ()
    if program is NODE_EXPORTER:
        return ((TEXTFILE_DIRECTORY, "root"),)
    return ((program.data_dir, program.service),)


def _plan_start(setup: _Setup, program: MonitoringProgram, *, is_changed: bool) -> Step | None:
    unit = program_unit_fact(setup.facts, program)
    marker = parse_unit_marker(render_monitoring_unit(setup.monitor, program))
    needs_reload = is_changed or setup.facts.host.file(pending_reload_path(program)).present
    needs_restart = unit.marker != marker or unit.replaced
    if unit.active and unit.enabled and not needs_restart and not needs_reload:
        return None
    if not unit.active:
        summary, why = f"start {program.title}", "it is not running"
    elif needs_restart or program not in RELOADABLE_PROGRAMS:
        summary, why = f"restart {program.title}", "it was started with different settings"
    else:
        summary, why = f"reload {program.title}", "its configuration has changed"
    action = start_or_reload_action(setup.monitor, program, marker)
    return setup.make_step(f"{program.service}-run", summary, action, why)


def start_or_reload_action(monitor: MonitoringHost, program: MonitoringProgram, marker: str) -> StartOrReloadProgram:
    """Create the action that makes a program run with its current configuration.

    Args:
        marker: The marker of the unit from which the program must have been started; otherwise it is restarted.
    """
    if program is PROMETHEUS:
        cli = get_program_cli(monitor, program)
        ready_command = cli.build_command("check", "ready", url=cli.url)
    elif program is ALERTMANAGER:
        ready_command = get_program_cli(monitor, program).amtool_command("config", "show")
    else:  # they come without a client, so the kernel is asked whether their port is in the state LISTEN (0A)
        socket_pattern = f":{program_settings(monitor, program).port:04X} 0*:0000 0A "
        ready_command = ("grep", "-qs", socket_pattern, "/proc/net/tcp", "/proc/net/tcp6")
    release_dir = program.release_dir(program_release(monitor, program).version)
    return StartOrReloadProgram(program.product.name, release_dir, marker, ready_command)


def _plan_scrape_verification(setup: _Setup) -> Step:
    action = VerifyScrapeTargets(
        setup.cluster.name,
        tuple((host.name, host.scrape_url) for host in setup.cluster.hosts),
        get_program_cli(setup.monitor, PROMETHEUS),
        tuple(map(pending_reload_path, (NODE_EXPORTER, ALERTMANAGER, PROMETHEUS))),
    )
    return setup.make_step("targets", "verify that Prometheus gets metrics from every member", action)


def _plan_grafana_verification(setup: _Setup) -> Step | None:
    monitor = setup.monitor
    if monitor.grafana is None:
        return None
    cli = (program_binary_path(monitor, GRAFANA, "grafana"), "cli", *grafana_path_options(monitor))
    action = VerifyGrafana(setup.cluster.name, f"http://{program_local_address(monitor, GRAFANA)}", cli)
    summary = "verify that Grafana has the data source and the dashboards, and that a query returns data"
    return setup.make_step("grafana", summary, action)


def _plan_receiver_test(setup: _Setup) -> Step | None:
    cluster, monitor = setup.cluster, setup.monitor
    digest = receiver_test_digest(cluster, monitor, setup.inputs)
    record_path = receiver_test_record_path(cluster)
    if not monitor.receivers or setup.facts.host.file(record_path).content == digest.encode():
        return None
    action = VerifyAlertReceivers(
        cluster.name,
        tuple((receiver.name, qualified_receiver_name(cluster.name, receiver)) for receiver in monitor.receivers),
        get_program_cli(monitor, PROMETHEUS),
        get_program_cli(monitor, ALERTMANAGER),
        record_path,
        digest,
    )
    summary = f"send a test alert to {', '.join(receiver.name for receiver in monitor.receivers)}"
    return setup.make_step("receivers", summary, action, "they have not been tested with their current settings")
