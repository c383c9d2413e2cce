"""The plans of enable-monitoring: set up a monitoring host, and remove a cluster from it. Pure.

Order: create accounts and install programs; write the configuration, after each program's own tool has checked it;
start, reload or restart the programs; verify. A note on the host marks each program that has not loaded its current
configuration yet, so that the next run completes an interrupted one.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import replace

from tasks.config.cluster import Cluster, MonitoringHost
from tasks.config.command_line import format_cli_command
from tasks.config.monitoring import TEXTFILE_DIRECTORY
from tasks.errors import EtcdFlowsError, Refused
from tasks.etcd.actions import EnsureSystemUser
from tasks.hosts.facts import FileFact
from tasks.monitoring import alertmanager
from tasks.monitoring.actions import (
    ConfigureMonitoringProgram,
    InstallMonitoringProgram,
    MonitoringConfigFile,
    RemoveMonitoringPrograms,
    StartOrReloadProgram,
)
from tasks.monitoring.facts import MonitoringFacts, program_unit_fact
from tasks.monitoring.files import (
    CONFIGURABLE_PROGRAMS,
    MAIN_CONFIG_PATHS,
    MonitoringInputs,
    MonitoringPlanInputs,
    has_managed_header,
    monitoring_host,
    parse_unit_marker,
    plan_prometheus_client_cert,
    prometheus_client_cert_dir,
    receiver_test_digest,
    receiver_test_record_path,
    render_monitoring_unit,
    render_program_files,
)
from tasks.monitoring.flow_metrics import metrics_textfile_path
from tasks.monitoring.programs import (
    ALERTMANAGER,
    MONITORING_INSTALL_DIR,
    MONITORING_PROGRAMS,
    MONITORING_STATE_DIR,
    NODE_EXPORTER,
    PROGRAM_CLI_TOOLS,
    PROMETHEUS,
    PROMETHEUS_PAGES_DIR,
    RELOADABLE_PROGRAMS,
    MonitoringProgram,
    get_program_cli,
    pending_reload_path,
    program_binary_path,
    program_listen_address,
    program_release,
)
from tasks.monitoring.rules import ALERT_RUNBOOK_FILE
from tasks.monitoring.shared_host import (
    parse_alertmanager_fragment,
    shared_host_conflict_notes,
    with_newest_program_versions,
)
from tasks.monitoring.verification import VerifyAlertReceivers, VerifyScrapeTargets
from tasks.pki.authority import CertificateAuthority
from tasks.plans.model import Phase, Plan, Step, make_plan
from tasks.plans.phases import HostPhase

MONITORING_FLOW_NAME = "enable-monitoring"


def plan_monitoring_host(
    cluster: Cluster, facts: MonitoringFacts, inputs: MonitoringInputs, authority: CertificateAuthority | None
) -> Plan:
    """The complete plan.

    Args:
        facts: Facts of the monitoring host, with the paths of :func:`tasks.monitoring.files.monitoring_fact_paths`.

    Raises:
        InputError: The cluster has no monitoring host.
        Refused: Another cluster's part on the host can't be read.
    """
    asked = monitoring_host(cluster)
    parts = {
        **facts.parts,
        alertmanager.alertmanager_fragment_path(cluster.name): alertmanager.render_alertmanager_fragment(
            cluster, asked
        ),
    }
    settled = with_newest_program_versions(cluster, asked, parts, facts.below)
    scene = MonitoringPlanInputs(settled, monitoring_host(settled), replace(facts, parts=parts), inputs, authority)
    configured = {one: _configure(scene, one) for one in MONITORING_PROGRAMS}
    client = plan_prometheus_client_cert(scene.cluster, facts.host, authority)
    changed = {one for one, step in configured.items() if step}
    changed |= {PROMETHEUS} if client else set()
    installs = _installs(scene, asked)
    replaced = {step.action.name for step in installs if isinstance(step.action, InstallMonitoringProgram)}
    changed |= {one for one in MONITORING_PROGRAMS if one.product.name in replaced}
    runs = {one: _run(scene, one, changed=one in changed) for one in MONITORING_PROGRAMS}
    told = _test_receivers(scene)
    pending = any(runs.values()) or told
    phases = [
        HostPhase("install-programs", "prepare the monitoring host", (*_accounts(scene), *installs)),
        HostPhase("configure-host", "configure", tuple(step for step in (client, *configured.values()) if step)),
        HostPhase("start-programs", "run", tuple(step for step in runs.values() if step)),
        HostPhase(
            "verify-monitoring", "verify", tuple(step for step in (_verify(scene) if pending else None, told) if step)
        ),
    ]
    return make_plan(
        MONITORING_FLOW_NAME,
        cluster.name,
        phases,
        (*shared_host_conflict_notes(cluster, asked, scene.watch, facts.parts), *_missing_alert_notes(scene)),
    )


def _missing_alert_notes(scene: MonitoringPlanInputs) -> tuple[str, ...]:
    """Notes about what alerts still need: receivers, and metrics from check-cluster."""
    found = []
    if not scene.watch.receivers:
        found.append("the cluster file has no receivers: alerts are visible, but nobody is notified")
    if not scene.facts.host.file(metrics_textfile_path(scene.cluster.name)).present:
        found.append(
            "alerts about backups, certificates, clocks and disks need an hourly check-cluster: "
            f"`{format_cli_command('serve')}` or a worker runs it"
        )
    return tuple(found)


def _accounts(scene: MonitoringPlanInputs) -> list[Step]:
    return [
        scene.make_step(
            f"{one.service}-account",
            f"create the system user {one.service}",
            EnsureSystemUser(one.service, one.data_dir),
            "user or group is missing",
        )
        for one in MONITORING_PROGRAMS
        if one.service not in scene.facts.accounts
    ]


def _installs(scene: MonitoringPlanInputs, asked: MonitoringHost) -> list[Step]:
    found = []
    for one in MONITORING_PROGRAMS:
        version = program_release(asked, one).version
        if version != program_release(scene.watch, one).version:
            continue  # another cluster needs a newer version; its runs install it
        why = _why_install(scene, one, version)
        if why:
            summary = f"install {one.title} {version} in {one.release_dir(version)}"
            install = InstallMonitoringProgram(one.product.name, version, scene.facts.host.arch)
            found.append(scene.make_step(f"{one.service}-release", summary, install, why))
    return found


def _why_install(scene: MonitoringPlanInputs, one: MonitoringProgram, version: str) -> str:
    content = scene.facts.host.file(one.receipt_path(version)).content
    if content is None:
        return "it is not installed"
    try:
        sums = json.loads(content)["binaries"]
    except (ValueError, KeyError, TypeError):
        return "the installed files are not recorded"
    for name in one.product.programs:
        seen = scene.facts.host.file(one.binary_path(version, name))
        if not seen.present:
            return f"{seen.path} is missing"
        if seen.sha256 is not None and sums.get(name) != seen.sha256:
            return f"{seen.path} has changed since it was installed"
    return ""


def _configure(scene: MonitoringPlanInputs, one: MonitoringProgram) -> Step | None:
    ca = scene.authority.cert_pem if scene.authority else None
    wanted = render_program_files(scene.cluster, one, scene.inputs, scene.facts.parts, ca)
    differing = tuple(file for file in wanted if not _same(file, scene.facts.host.files.get(file.path), scene.inputs))
    stale = _stale(scene, one, {file.path for file in wanted})
    dirs = _dirs(scene, one)
    if not differing and not stale and not dirs:
        return None
    why = "not there yet" if not program_unit_fact(scene.facts, one).loaded else "it differs from the cluster file"
    tool = program_binary_path(scene.watch, one, PROGRAM_CLI_TOOLS[one]) if one in PROGRAM_CLI_TOOLS else ""
    action = ConfigureMonitoringProgram(one.product.name, one.config_file, tool, differing, stale, dirs)
    names = _names(file.path for file in differing) or "directories"
    gone = f"; remove {_names(stale)}" if stale else ""
    verb = "check and write" if tool else "write"
    return scene.make_step(f"{one.service}-config", f"{verb} {names}{gone}", action, why)


def _names(paths: Iterable[str]) -> str:
    return ", ".join(path.rpartition("/")[2] for path in paths)


def _same(file: MonitoringConfigFile, seen: FileFact | None, inputs: MonitoringInputs) -> bool:
    if seen is None or seen.kind != "file" or (seen.mode, seen.group) != (file.mode, file.group):
        return False
    known = inputs.secrets[file.path] if file.content is None else hashlib.sha256(file.content).hexdigest()
    return seen.sha256 == known


def _stale(scene: MonitoringPlanInputs, one: MonitoringProgram, wanted: set[str]) -> tuple[str, ...]:
    """Obsolete files of the program, shared or of this cluster. The cluster's TLS directory is kept."""
    prefix = f"{one.clusters_dir}/etcd-{scene.cluster.name}."
    kept, files = {*wanted, f"{prefix}tls"}, scene.facts.host.files
    shared = [path for path in _configuration(one) if path not in wanted and files[path].present]
    shared = [path for path in shared if path not in MAIN_CONFIG_PATHS or has_managed_header(files[path])]
    return (*shared, *sorted(path for path in scene.facts.below if path.startswith(prefix) and path not in kept))


def _dirs(scene: MonitoringPlanInputs, one: MonitoringProgram) -> tuple[tuple[str, str], ...]:
    if scene.facts.host.file(one.data_dir).present:
        return ()
    return ((TEXTFILE_DIRECTORY, "root"),) if one is NODE_EXPORTER else ((one.data_dir, one.service),)


def _run(scene: MonitoringPlanInputs, one: MonitoringProgram, *, changed: bool) -> Step | None:
    unit = program_unit_fact(scene.facts, one)
    marker = parse_unit_marker(render_monitoring_unit(scene.watch, one))
    pending = scene.facts.host.file(pending_reload_path(one)).present
    same = unit.marker == marker and not unit.replaced
    if unit.active and unit.enabled and same and not pending and not changed:
        return None
    if not unit.active:
        summary, why = f"start {one.title}", "it is not running"
    elif not same or one not in RELOADABLE_PROGRAMS:
        summary, why = f"restart {one.title}", "it was started with different settings"
    else:
        summary, why = f"reload {one.title}", "its configuration has changed"
    return scene.make_step(f"{one.service}-run", summary, start_or_reload_action(scene.watch, one, marker), why)


def start_or_reload_action(watch: MonitoringHost, one: MonitoringProgram, marker: str) -> StartOrReloadProgram:
    """The action that makes a program run with its current configuration; see :class:`StartOrReloadProgram`."""
    ready: tuple[str, ...] = ()
    if one in CONFIGURABLE_PROGRAMS:
        asked = get_program_cli(watch, one)
        ready = (
            asked.build_command("check", "ready", url=asked.url)
            if one is PROMETHEUS
            else asked.amtool_command("config", "show")
        )
    return StartOrReloadProgram(one.product.name, one.release_dir(program_release(watch, one).version), marker, ready)


def _verify(scene: MonitoringPlanInputs) -> Step:
    action = VerifyScrapeTargets(
        scene.cluster.name,
        tuple((host.name, host.scrape_url) for host in scene.cluster.hosts),
        get_program_cli(scene.watch, PROMETHEUS),
        tuple(map(pending_reload_path, MONITORING_PROGRAMS)),
    )
    return scene.make_step("targets", "verify that Prometheus gets metrics from every member", action)


def _test_receivers(scene: MonitoringPlanInputs) -> Step | None:
    wanted = receiver_test_digest(scene.cluster, scene.watch, scene.inputs)
    seen = scene.facts.host.file(receiver_test_record_path(scene.cluster)).content
    if not scene.watch.receivers or seen == wanted.encode():
        return None
    receivers = tuple(
        (one.name, alertmanager.qualified_receiver_name(scene.cluster.name, one)) for one in scene.watch.receivers
    )
    action = VerifyAlertReceivers(
        scene.cluster.name,
        receivers,
        get_program_cli(scene.watch, PROMETHEUS),
        get_program_cli(scene.watch, ALERTMANAGER),
        receiver_test_record_path(scene.cluster),
        wanted,
    )
    names = ", ".join(name for name, _ in receivers)
    return scene.make_step(
        "receivers", f"send a test alert to {names}", action, "they have not been tested with their current settings"
    )


def monitoring_setup_errors(
    cluster: Cluster, facts: MonitoringFacts, authority: CertificateAuthority | None
) -> tuple[EtcdFlowsError, ...]:
    """Errors that prevent the setup."""
    watch = monitoring_host(cluster)
    remedy = f"choose another machine; for your own Prometheus, run: {cluster.command('monitoring')}. Only if nobody "
    remedy += "uses this program, uninstall it and delete its configuration"
    found = [
        Refused(f"{what} already exists, and etcd-flows did not create it", host=watch.host.name, remedy=remedy)
        for what in _foreign(watch, facts)
    ]
    found += _ports_in_use(watch, facts)
    if prometheus_client_cert_dir(cluster) and authority is None:
        found.append(
            Refused(
                f"there is no CA in {cluster.pki.state_dir}, but metrics over https require its certificate",
                remedy=f"run `{cluster.command('bootstrap-cluster')}` first, or copy that directory from the machine "
                "that created the cluster",
            )
        )
    return tuple(found)


def _foreign(watch: MonitoringHost, facts: MonitoringFacts) -> Iterator[str]:
    """Units and configurations that etcd-flows did not write."""
    for one in MONITORING_PROGRAMS:
        unit, seen = program_unit_fact(facts, one), facts.host.file(one.unit_file)
        if (unit.loaded and unit.fragment != one.unit_file) or (
            seen.content is not None and not has_managed_header(seen)
        ):
            yield f"{one.unit} ({unit.fragment})"
    for path in MAIN_CONFIG_PATHS:
        if facts.host.file(path).content is not None and not has_managed_header(facts.host.file(path)):
            yield path


def _ports_in_use(watch: MonitoringHost, facts: MonitoringFacts) -> Iterator[Refused]:
    """Ports on which another process listens. Our own units are ignored, since they may swap ports."""
    units = {one.unit for one in MONITORING_PROGRAMS}
    for one in MONITORING_PROGRAMS:
        address, _, port = program_listen_address(watch, one).rpartition(":")
        others = [
            socket
            for socket in facts.sockets
            if socket.conflicts_with(address.strip("[]"), int(port))
            and not (socket.unit in units or (not socket.pid and program_unit_fact(facts, one).active))
        ]
        if others:
            unit = others[0].unit
            stop = f"; or, only if nobody needs {unit}: systemctl disable --now {unit}" * unit.endswith(".service")
            yield Refused(
                f"port {port}, for {one.title}, is in use by {others[0].holder}",
                host=watch.host.name,
                remedy=f"set `monitoring.{one.product.name}.port` to a free port{stop}",
            )


# Removing a cluster from a monitoring host.
#
# Files of other clusters are not changed. With the last cluster, all programs, their units and their configuration are
# removed. Collected data and users are kept.


def plan_stop_monitoring_phases(cluster: Cluster, facts: MonitoringFacts) -> tuple[Phase, ...]:
    """Remove the cluster from the host in its cluster file; no phases if there is nothing to remove.

    Args:
        facts: Facts of that host, with the paths of :func:`tasks.monitoring.files.monitoring_fact_paths`.

    Raises:
        Refused: Another cluster's part on the host can't be read.
    """
    host = monitoring_host(cluster).host.name
    parts = {path: parse_alertmanager_fragment(path, text) for path, text in facts.parts.items()}
    others = {path: text for path, text in facts.parts.items() if parts[path]["cluster"] != cluster.name}
    there, strangers = _files(cluster, facts), _has_other_clusters(cluster, facts)
    steps = _leave(cluster, facts, others, there) if others or strangers else plan_program_removal(host, facts, there)
    return (HostPhase("remove-monitoring", f"stop monitoring {cluster.name} on {host}", tuple(steps)),) if steps else ()


def _files(cluster: Cluster, facts: MonitoringFacts) -> tuple[str, ...]:
    """All files of this cluster on the host."""
    beginnings = tuple(f"{one.clusters_dir}/etcd-{cluster.name}." for one in CONFIGURABLE_PROGRAMS)
    found = {path for path in facts.below if path.startswith(beginnings)}
    known = (receiver_test_record_path(cluster), metrics_textfile_path(cluster.name))
    return (*sorted(found), *(path for path in known if facts.host.file(path).present))


def _has_other_clusters(cluster: Cluster, facts: MonitoringFacts) -> bool:
    """Whether Prometheus has files of other clusters."""
    beginning = f"{PROMETHEUS.clusters_dir}/etcd-"
    files = [path for path in facts.below if path.startswith(beginning)]
    return any(not path.startswith(f"{beginning}{cluster.name}.") for path in files)


def _leave(cluster: Cluster, facts: MonitoringFacts, others: dict[str, str], there: tuple[str, ...]) -> list[Step]:
    if not there:
        return []
    watch = monitoring_host(with_newest_program_versions(cluster, monitoring_host(cluster), others, facts.below))
    host, whole = watch.host.name, alertmanager.render_alertmanager_config(others)
    main = MonitoringConfigFile(ALERTMANAGER.config_file, whole.encode(), 0o640, ALERTMANAGER.service)
    told = tuple(path for path in there if path.startswith(f"{ALERTMANAGER.config_dir}/"))
    scraped = tuple(path for path in there if path not in told)
    steps = []
    for one, files, gone in ((PROMETHEUS, (), scraped), (ALERTMANAGER, (main,), told)):
        tool = program_binary_path(watch, one, PROGRAM_CLI_TOOLS[one])
        action = ConfigureMonitoringProgram(one.product.name, one.config_file, tool, files, gone, ())
        summary = f"remove {_names(gone)}" if gone else "remove its receivers"
        steps.append(Step(host, f"{one.service}-config", f"{one.title}: {summary}", action))
    for one in (PROMETHEUS, ALERTMANAGER):
        marker = parse_unit_marker((facts.host.file(one.unit_file).content or b"").decode(errors="replace"))
        steps.append(
            Step(host, f"{one.service}-run", f"reload {one.title}", start_or_reload_action(watch, one, marker))
        )
    notes = tuple(pending_reload_path(one) for one in (PROMETHEUS, ALERTMANAGER))
    prove = VerifyScrapeTargets(cluster.name, (), get_program_cli(watch, PROMETHEUS), notes)
    steps.append(Step(host, "proof", "verify that both have loaded their configuration", prove))
    return steps


def plan_program_removal(host: str, facts: MonitoringFacts, more: tuple[str, ...]) -> list[Step]:
    """The step that stops and removes the programs that etcd-flows installed; empty if there is nothing to remove."""
    mine = [
        one
        for one in MONITORING_PROGRAMS
        if has_managed_header(facts.host.file(one.unit_file)) or program_unit_fact(facts, one).marker
    ]
    if not mine and not more:
        return []
    paths = [path for one in mine for path in (*_configuration(one), pending_reload_path(one))]
    folders = [folder for one in mine for folder in _folders(one)]
    homes = tuple(one.release_dir("*") for one in mine)
    paths = [path for path in paths if path not in MAIN_CONFIG_PATHS or has_managed_header(facts.host.file(path))]
    units = tuple(one.unit for one in mine)
    action = RemoveMonitoringPrograms(
        units, (*paths, *more), homes, (*folders, MONITORING_INSTALL_DIR, MONITORING_STATE_DIR)
    )
    titles = ", ".join(one.title for one in mine)
    summary = f"stop and remove {titles}; data is kept" if mine else "remove the cluster's remaining files"
    return [Step(host, "remove", summary, action, "no cluster is monitored here")]


def _configuration(one: MonitoringProgram) -> tuple[str, ...]:
    """Configuration and unit of a program; no files of clusters."""
    own = [one.config_file] if one in CONFIGURABLE_PROGRAMS else []
    pages = [f"{PROMETHEUS_PAGES_DIR}/{ALERT_RUNBOOK_FILE}"] if one is PROMETHEUS else []
    return (*own, *pages, one.unit_file)


def _folders(one: MonitoringProgram) -> tuple[str, ...]:
    """Directories to remove if they are empty, innermost first."""
    pages = [PROMETHEUS_PAGES_DIR] if one is PROMETHEUS else []
    return (one.clusters_dir, *pages, one.config_dir) if one in CONFIGURABLE_PROGRAMS else ()
