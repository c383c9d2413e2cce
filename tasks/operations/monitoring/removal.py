"""Removing a cluster from its monitoring host, for ``enable-monitoring --remove`` and destroy-cluster.

Files of other clusters are not changed. With the last cluster, all programs, their units and their configuration are
removed. Collected data and users are kept.
"""

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.machines.parallel import run_on_hosts
from tasks.machines.plans.model import Phase, Plan, Step, make_plan
from tasks.machines.plans.phases import host_phase
from tasks.operations.monitoring.actions import ConfigureMonitoringProgram, MonitoringConfigFile
from tasks.operations.monitoring.alertmanager import render_alertmanager_config
from tasks.operations.monitoring.facts import MonitoringFacts
from tasks.operations.monitoring.files import (
    CONFIGURABLE_PROGRAMS,
    monitoring_host,
    parse_unit_marker,
    receiver_test_record_path,
)
from tasks.operations.monitoring.flow_metrics import metrics_textfile_path
from tasks.operations.monitoring.plan import format_file_names, start_or_reload_action
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    MONITORING_PROGRAMS,
    PROGRAM_CLI_TOOLS,
    PROMETHEUS,
    get_program_cli,
    pending_reload_path,
    program_binary_path,
)
from tasks.operations.monitoring.shared_host import parse_alertmanager_fragment, with_newest_program_versions
from tasks.operations.monitoring.tasks import inspect_monitoring_host
from tasks.operations.monitoring.uninstall import plan_program_removal, plan_unused_grafana_removal
from tasks.operations.monitoring.verification import VerifyScrapeTargets


def inspect_and_plan_monitoring_removal(cluster: Cluster, flow: str) -> Plan:
    """Read the state of the monitoring host, and plan to remove the cluster from it.

    Returns:
        An empty plan if the cluster has no monitoring host; an empty plan with a note if the host is unreachable.
    """
    if cluster.monitoring_host is None:
        return make_plan(flow, cluster.name, [])
    host = cluster.monitoring_host.host
    facts, errors = run_on_hosts([host], lambda _: inspect_monitoring_host.submit(cluster))
    if errors:
        note = Message(
            f"{cluster.name} may still be monitored on {host.name}, which could not be checked (",
            errors[host.name].message,
            f"): run {flow} again once it responds, and keep the cluster file until then",
        )
        return make_plan(flow, cluster.name, [], [note])
    return plan_monitoring_removal(cluster, flow, facts[host.name])


def plan_monitoring_removal(cluster: Cluster, flow: str, facts: MonitoringFacts) -> Plan:
    """Plan to remove the cluster from the monitoring host with these facts; empty if nothing of it is there.

    Raises:
        Refused: Another cluster's part on the host can't be read.
    """
    return make_plan(flow, cluster.name, plan_stop_monitoring_phases(cluster, facts))


def plan_stop_monitoring_phases(cluster: Cluster, facts: MonitoringFacts) -> tuple[Phase, ...]:
    """Plan the phase that removes the cluster from the host in its cluster file; none if there is nothing to remove.

    Args:
        facts: Facts of that host, with the paths of :func:`tasks.operations.monitoring.files.monitoring_fact_paths`.

    Raises:
        Refused: Another cluster's part on the host can't be read.
    """
    host_name = monitoring_host(cluster).host.name
    other_parts = {
        path: text
        for path, text in facts.parts.items()
        if parse_alertmanager_fragment(path, text)["cluster"] != cluster.name
    }
    cluster_paths = _list_cluster_paths(cluster, facts)
    if other_parts or _has_other_clusters(cluster, facts):
        steps = _plan_removal_from_shared_host(cluster, facts, other_parts, cluster_paths)
        removal = plan_unused_grafana_removal(host_name, facts, other_parts)
    else:
        steps = []
        removal = plan_program_removal(host_name, facts, MONITORING_PROGRAMS, cluster_paths)
    phase = host_phase("remove-monitoring", f"stop monitoring {cluster.name} on {host_name}", [*steps, removal])
    return (phase,) if phase.steps else ()


def _list_cluster_paths(cluster: Cluster, facts: MonitoringFacts) -> tuple[str, ...]:
    """All files of this cluster on the host."""
    prefixes = tuple(f"{program.clusters_dir}/etcd-{cluster.name}." for program in CONFIGURABLE_PROGRAMS)
    config_paths = sorted(path for path in facts.below if path.startswith(prefixes))
    state_paths = (receiver_test_record_path(cluster), metrics_textfile_path(cluster.name))
    return (*config_paths, *(path for path in state_paths if facts.host.file(path).present))


def _has_other_clusters(cluster: Cluster, facts: MonitoringFacts) -> bool:
    """Whether Prometheus has files of other clusters."""
    prefix = f"{PROMETHEUS.clusters_dir}/etcd-"
    paths = [path for path in facts.below if path.startswith(prefix)]
    return any(not path.startswith(f"{prefix}{cluster.name}.") for path in paths)


def _plan_removal_from_shared_host(
    cluster: Cluster, facts: MonitoringFacts, other_parts: dict[str, str], cluster_paths: tuple[str, ...]
) -> list[Step]:
    """The steps that remove the cluster's files, and reload the programs for the clusters that remain."""
    if not cluster_paths:
        return []
    monitor = monitoring_host(with_newest_program_versions(cluster, monitoring_host(cluster), other_parts, facts.below))
    host_name = monitor.host.name
    config_text = render_alertmanager_config(other_parts)
    config = MonitoringConfigFile(ALERTMANAGER.config_file, config_text.encode(), 0o640, ALERTMANAGER.service)
    alertmanager_paths = tuple(path for path in cluster_paths if path.startswith(f"{ALERTMANAGER.config_dir}/"))
    prometheus_paths = tuple(path for path in cluster_paths if path not in alertmanager_paths)
    steps = []
    for program, files, paths in ((PROMETHEUS, (), prometheus_paths), (ALERTMANAGER, (config,), alertmanager_paths)):
        tool = program_binary_path(monitor, program, PROGRAM_CLI_TOOLS[program])
        configure = ConfigureMonitoringProgram(program.product.name, program.config_file, tool, files, paths, ())
        summary = f"remove {format_file_names(paths)}" if paths else "remove its receivers"
        steps.append(Step(host_name, f"{program.service}-config", f"{program.title}: {summary}", configure))
    for program in CONFIGURABLE_PROGRAMS:
        unit_text = (facts.host.file(program.unit_file).content or b"").decode(errors="replace")
        reload = start_or_reload_action(monitor, program, parse_unit_marker(unit_text))
        steps.append(Step(host_name, f"{program.service}-run", f"reload {program.title}", reload))
    reload_markers = tuple(pending_reload_path(program) for program in CONFIGURABLE_PROGRAMS)
    verify = VerifyScrapeTargets(cluster.name, (), get_program_cli(monitor, PROMETHEUS), reload_markers)
    steps.append(Step(host_name, "proof", "verify that both have loaded their configuration", verify))
    return steps
