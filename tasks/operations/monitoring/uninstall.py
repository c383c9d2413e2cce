"""The steps that uninstall programs from a monitoring host. Their data and their users are kept. Pure."""

from collections.abc import Iterable, Mapping

from tasks.machines.plans.model import Step
from tasks.operations.monitoring.actions import RemoveMonitoringPrograms
from tasks.operations.monitoring.facts import MonitoringFacts, program_unit_fact
from tasks.operations.monitoring.files import (
    CONFIGURABLE_PROGRAMS,
    MAIN_CONFIG_PATHS,
    has_managed_header,
    list_shared_paths,
)
from tasks.operations.monitoring.grafana import GRAFANA_CONFIG_DIRS, GRAFANA_PASSWORD_FILE
from tasks.operations.monitoring.programs import (
    GRAFANA,
    MONITORING_INSTALL_DIR,
    MONITORING_STATE_DIR,
    PROMETHEUS,
    PROMETHEUS_PAGES_DIR,
    MonitoringProgram,
    pending_reload_path,
)
from tasks.operations.monitoring.shared_host import is_program_required


def plan_unused_grafana_removal(host_name: str, facts: MonitoringFacts, parts: Mapping[str, str]) -> Step | None:
    """The step that removes our Grafana, if none of the clusters with these parts asks for it."""
    if is_program_required(GRAFANA, parts):
        return None
    return plan_program_removal(host_name, facts, [GRAFANA])


def plan_program_removal(
    host_name: str,
    facts: MonitoringFacts,
    unused_programs: Iterable[MonitoringProgram],
    cluster_paths: tuple[str, ...] = (),
) -> Step | None:
    """The step that stops and removes those of the programs that etcd-flows installed; None if there is nothing to do.

    Args:
        cluster_paths: Files of a cluster, which are removed too.
    """
    programs = [
        program
        for program in unused_programs
        if has_managed_header(facts.host.file(program.unit_file)) or program_unit_fact(facts, program).marker
    ]
    if not programs and not cluster_paths:
        return None
    paths = [path for program in programs for path in (pending_reload_path(program), *list_shared_paths(program))]
    paths = [path for path in paths if path not in MAIN_CONFIG_PATHS or has_managed_header(facts.host.file(path))]
    if GRAFANA in programs:
        paths.insert(0, GRAFANA_PASSWORD_FILE)
    config_dirs = [directory for program in programs for directory in _list_config_dirs(program)]
    action = RemoveMonitoringPrograms(
        tuple(program.unit for program in programs),
        (*paths, *cluster_paths),
        tuple(program.release_dir("*") for program in programs),
        (*config_dirs, MONITORING_INSTALL_DIR, MONITORING_STATE_DIR),
    )
    titles = ", ".join(program.title for program in programs)
    summary = f"stop and remove {titles}; data is kept" if programs else "remove the cluster's remaining files"
    return Step(host_name, "remove", summary, action, "no cluster on this host needs that")


def _list_config_dirs(program: MonitoringProgram) -> tuple[str, ...]:
    """Directories to remove if they are empty, innermost first."""
    if program is GRAFANA:
        return GRAFANA_CONFIG_DIRS
    if program not in CONFIGURABLE_PROGRAMS:
        return ()
    page_dirs = [PROMETHEUS_PAGES_DIR] if program is PROMETHEUS else []
    return (program.clusters_dir, *page_dirs, program.config_dir)
