"""What the kinds have in common whose members systemd runs."""

import re
from abc import abstractmethod
from collections.abc import Mapping
from typing import ClassVar

from tasks.base.config.cluster import Cluster
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import ServiceFact
from tasks.machines.hosts.kinds.base import HostKind
from tasks.machines.hosts.service_logs import REPORT_FUNCTIONS, explain_service_failure, has_rejected_data
from tasks.machines.hosts.static_pods import KUBE_APISERVER_CERT_PATH, KUBEADM_MANIFEST_PATH
from tasks.machines.hosts.systemd_units import SYSTEMCTL_STOP
from tasks.machines.ssh.scripts import load_script

_REPORT_UNIT_FUNCTIONS = load_script(__file__, "systemd.sh")
#: Shell functions that read what a unit would start.
UNIT_SETTINGS_FUNCTIONS = load_script(__file__, "unit_settings.sh")

#: How a process has ended, by systemd's ExecMainCode, which is si_code of waitid(2).
_PROCESS_ENDINGS = {"1": "exited", "2": "killed", "3": "exited"}
#: A wrapper exits with these if SIGINT, SIGKILL or SIGTERM has ended etcd.
_STATUSES_AFTER_STOP = ("0", "130", "137", "143")


class SystemdHost(HostKind):
    """A host whose member is a systemd unit."""

    manager_name = "systemd"
    start_summary = "start etcd now and at every boot"
    enabled_note = " and starts at boot"
    reload_note = ", then run `systemctl daemon-reload`"
    required_programs: ClassVar[tuple[str, ...]] = ("systemctl", "useradd")
    neighbor_manifest_paths = (KUBEADM_MANIFEST_PATH,)
    neighbor_certificate_paths = (KUBE_APISERVER_CERT_PATH,)

    @property
    @abstractmethod
    def unit(self) -> str:
        """Name of the unit."""

    def report_service_script(self) -> str:
        """The properties of the unit."""
        return f"{REPORT_FUNCTIONS}{_REPORT_UNIT_FUNCTIONS}report_systemd {self.unit}"

    def parse_service(self, lines: FactLines) -> ServiceFact:
        """Parse the properties of the unit."""
        states = dict(line.partition("=")[::2] for line in lines.first_text("service_systemd").splitlines())
        if states.get("LoadState", "not-found") == "not-found":
            return ServiceFact(known=False)
        exits = self._exits_by_itself(states)
        is_removed = exits and states.get("ActiveState") == "inactive"
        failure = "etcd has ended by itself, as a member does that the others have removed" if is_removed else ""
        report = lines.first_text("service_failure")
        if report:
            failure = explain_service_failure(report)
        return ServiceFact(
            known=True,
            active=states.get("ActiveState", "inactive"),
            enabled=states.get("UnitFileState", "").startswith("enabled"),
            main_pid=int(states.get("MainPID") or 0),
            stale=states.get("NeedDaemonReload") == "yes",
            unit_settings=tuple(re.findall(r"\b(ETCD_[A-Z0-9_]+)=", states.get("Environment", ""))),
            drop_ins=tuple(states.get("DropInPaths", "").split()),
            failure=failure,
            exits=exits,
            rejects_data=is_removed or has_rejected_data(report),
        )

    def _exits_by_itself(self, states: Mapping[str, str]) -> bool:
        """Whether etcd ends by itself whenever it is started, from the properties of its unit."""
        if int(states.get("MainPID") or 0):
            return False
        ending = _PROCESS_ENDINGS.get(states.get("ExecMainCode", ""), "not started")
        restarts = int(states.get("NRestarts") or 0)
        if states.get("ActiveState") == "activating":
            # "not started" is also the moment in which systemd restarts a process that was killed once.
            return (ending == "exited" and restarts >= 1) or (ending == "not started" and restarts >= 2)
        status = states.get("ExecMainStatus", "")
        has_failed = states.get("ActiveState") == "failed" and status not in _STATUSES_AFTER_STOP
        return ending == "exited" and (has_failed or self._shows_removal(status))

    @abstractmethod
    def _shows_removal(self, exit_status: str) -> bool:
        """Whether this exit status of a unit that is not restarted means that the others have removed the member."""

    def status_script(self) -> str:
        """Print three properties of the unit."""
        return f"""active= pid= restarts=0
for word in $(systemctl show -p ActiveState -p MainPID -p NRestarts {self.unit}); do
  case $word in
    ActiveState=*) active=${{word#*=}} ;; MainPID=*) pid=${{word#*=}} ;; NRestarts=*) restarts=${{word#*=}} ;;
  esac
done
echo "$active $pid $restarts"
"""

    def ready_test_script(self) -> str:
        """With ``Type=notify``, the unit becomes active when etcd has joined and can serve."""
        return '[ "$1" = active ]'

    def _forget_failure_script(self) -> str:
        """Reset the unit's failure: for systemd, a unit whose process was killed has failed."""
        return f"systemctl reset-failed {self.unit} 2>/dev/null || :\n"

    def stop_script(self) -> str:
        """Stop the unit; that also cancels a start that is still waiting."""
        return f"""{SYSTEMCTL_STOP} {self.unit}
remaining_pid=$(systemctl show -p MainPID {self.unit})
remaining_pid=${{remaining_pid#MainPID=}}
if [ "$remaining_pid" != 0 ]; then echo "etcd is still running: $remaining_pid" >&2; exit 1; fi
"""

    def stop_and_disable_script(self) -> str:
        """Stop and disable the unit; its file may already have been removed."""
        disable = f"if systemctl -q cat {self.unit} >/dev/null 2>&1; then systemctl_durably disable {self.unit}; fi\n"
        return self.stop_script() + disable

    def _enable_and_start_unit_script(self) -> str:
        """Enabling a unit also reloads systemd (systemctl(1))."""
        return f"systemctl_durably enable {self.unit}\n{self._start_unit_script()}"

    def _start_unit_script(self) -> str:
        """A unit that failed too often is started as well."""
        # This also resets the restart counter, which gates use to detect a unit that does not stay up.
        reset = f"systemctl reset-failed {self.unit} 2>/dev/null || true\n"
        return f"{reset}systemctl --no-block start {self.unit}\n"

    def reload_script(self) -> str:
        """Make systemd reload its unit files."""
        return "systemctl daemon-reload\n"

    @property
    def log_location(self) -> str:
        """The commands that show the journal."""
        name = self.unit.removesuffix(".service")
        return f"`systemctl status {name}` and `journalctl -u {name}` on the host"

    def read_log_script(self, lines: int) -> str:
        """Print the unit's journal."""
        # With --since, journalctl of systemd 252 selects the oldest lines instead of the newest.
        return f"journalctl -u {self.unit} -n {lines} --no-pager -q -o short-unix\n"

    def report_failure_script(self) -> str:
        """Print the unit's properties, and the problems in its journal."""
        return f"{REPORT_FUNCTIONS}unit_report {self.unit}"

    def get_key_permissions(self, cluster: Cluster) -> tuple[int, str]:
        """The keys belong to root, and etcd reads them through its group."""
        return 0o640, cluster.etcd.user

    @property
    def service_paths(self) -> tuple[str, ...]:
        """The unit of etcd-flows."""
        return (self.host.paths.unit_file,)

    def forget_service_script(self) -> str:
        """Reload systemd."""
        return self.reload_script()
