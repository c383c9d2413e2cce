"""A simulated monitoring host: steps change its facts, so that plans can be applied without a host."""

import hashlib
import json
from collections.abc import Iterable
from dataclasses import replace

from flows.enable_monitoring import plan_monitoring
from tasks.base.config.cluster import Cluster
from tasks.machines.hosts.facts import DataDirFact, FileFact, HostFacts, ServiceFact
from tasks.machines.install.actions import EnsureSystemUser
from tasks.machines.plans.model import Plan, Step
from tasks.operations.monitoring import actions
from tasks.operations.monitoring.facts import MonitoringFacts, MonitoringUnitFact
from tasks.operations.monitoring.files import MonitoringInputs, monitoring_fact_paths
from tasks.operations.monitoring.grafana import GRAFANA_PASSWORD_FILE
from tasks.operations.monitoring.grafana_password import EnsureGeneratedPassword
from tasks.operations.monitoring.grafana_verification import VerifyGrafana
from tasks.operations.monitoring.plan import diff_monitoring_host
from tasks.operations.monitoring.programs import (
    ALERTMANAGER,
    GRAFANA,
    MONITORING_PROGRAMS,
    get_monitoring_program,
    pending_reload_path,
)
from tasks.operations.monitoring.removal import plan_stop_monitoring_phases
from tasks.operations.monitoring.verification import VerifyAlertReceivers, VerifyScrapeTargets


def bare_machine_facts(name: str) -> HostFacts:
    """Return the facts of a bare machine."""
    data = DataDirFact("absent", (), "", 0, False, 1 << 40)
    return HostFacts(
        *(name, name, "amd64", "x86_64", "debian", "12", "6", 252, "root", 2, 8 << 30, 0.0, 0.0, (), None, False),
        ServiceFact(False),
        data,
        {},
    )


class SimulatedMonitoringHost:
    """The files, units and accounts of a monitoring host, shared by all clusters that it monitors."""

    def __init__(self) -> None:
        self.files: dict[str, FileFact] = {}
        self.units: dict[str, MonitoringUnitFact] = {}
        self.accounts: set[str] = set()
        self.generated_secrets: dict[str, str] = {}  # checksums of the files in the state directory

    def facts(self, cluster: Cluster) -> MonitoringFacts:
        """Return the facts that a run for this cluster would observe."""
        stat, contents = monitoring_fact_paths(cluster)
        all_files = {path: self.files.get(path, FileFact(path, "absent")) for path in stat | contents}
        visible_files = {
            path: fact if path in contents else replace(fact, content=None) for path, fact in all_files.items()
        }
        roots = tuple(f"{program.clusters_dir}/" for program in MONITORING_PROGRAMS)
        child_paths = frozenset(path for path in self.files if path.startswith(roots))
        child_paths |= {path.rpartition("/")[0] for path in self.files if path.endswith("/release.json")}
        parts = {
            path: (fact.content or b"").decode()
            for path, fact in self.files.items()
            if path.startswith(f"{ALERTMANAGER.clusters_dir}/") and path.endswith(".json")
        }
        host = replace(bare_machine_facts("watcher"), files=visible_files)
        return MonitoringFacts(host, dict(self.units), frozenset(self.accounts), child_paths, parts)

    def plan(self, cluster: Cluster, inputs: MonitoringInputs | None = None) -> Plan:
        """Return the current plan of enable-monitoring."""
        inputs = inputs or MonitoringInputs({}, {})
        inputs = replace(inputs, secrets={**self.generated_secrets, **inputs.secrets})
        return plan_monitoring(diff_monitoring_host(cluster, self.facts(cluster), inputs, None))

    def put(self, path: str, content: bytes, mode: int = 0o644, group: str = "root") -> None:
        """Write a file on the host."""
        digest = hashlib.sha256(content).hexdigest()
        self.files[path] = FileFact(path, "file", mode, "root", group, len(content), digest, content)

    def apply_step(self, step: Step) -> None:
        """Apply a step to the host's files, units and accounts."""
        match step.action:
            case EnsureSystemUser(user=user):
                self.accounts.add(user)
            case actions.InstallMonitoringProgram(name=name, version=version):
                self._install(name, version)
            case actions.ConfigureMonitoringProgram() as action:
                self._configure(action)
            case actions.StartOrReloadProgram() as action:
                unit = get_monitoring_program(action.name)
                self.units[unit.unit] = MonitoringUnitFact(True, True, True, unit.unit_file, action.marker)
                self.put(pending_reload_path(unit), b"")
            case VerifyScrapeTargets(reload_markers=markers):
                self._delete(markers)
            case EnsureGeneratedPassword():
                self.put(GRAFANA_PASSWORD_FILE, b"generated", 0o640, GRAFANA.service)
                self.generated_secrets[GRAFANA_PASSWORD_FILE] = hashlib.sha256(b"generated").hexdigest()
            case VerifyGrafana():
                self._delete([pending_reload_path(GRAFANA)])
            case VerifyAlertReceivers(record=record, digest=digest):
                self.put(record, digest.encode())
            case actions.RemoveMonitoringPrograms() as action:
                self._remove(action)
            case _:
                raise AssertionError(f"the simulation does not know {step.action}")

    def remove_cluster(self, cluster: Cluster) -> list[Step]:
        """Apply the plan that stops monitoring a cluster, and return its steps."""
        steps = [step for phase in plan_stop_monitoring_phases(cluster, self.facts(cluster)) for step in phase.steps]
        for step in steps:
            self.apply_step(step)
        return steps

    def _delete(self, paths: Iterable[str]) -> None:
        for path in paths:
            self.files.pop(path, None)

    def _remove(self, action: actions.RemoveMonitoringPrograms) -> None:
        homes = tuple(home.removesuffix("*") for home in action.release_dirs)
        for path in list(self.files):
            if path in action.paths or (homes and path.startswith(homes)):
                del self.files[path]
        for unit in action.units:
            self.units.pop(unit, None)

    def _install(self, name: str, version: str) -> None:
        program = get_monitoring_program(name)
        sums = {}
        for binary in program.product.programs:
            self.put(program.binary_path(version, binary), binary.encode(), 0o755)
            sums[binary] = hashlib.sha256(binary.encode()).hexdigest()
        self.put(program.receipt_path(version), json.dumps({"binaries": sums}).encode())

    def _configure(self, action: actions.ConfigureMonitoringProgram) -> None:
        self.put(pending_reload_path(get_monitoring_program(action.name)), b"")
        for file in action.files:
            content = file.content if file.content is not None else str(file.secret).encode()
            self.put(file.path, content, file.mode, file.group)
        self._delete(action.remove)
        for path, owner in action.dirs:
            parent = path.removesuffix("/textfile")
            self.files[parent] = FileFact(parent, "dir", 0o755, owner, owner)
