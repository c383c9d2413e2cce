"""Another tool's unit: ``etcd.existing`` names a systemd unit, such as that of Debian's package or of Kubespray.

Hold: that unit knows nothing of the state file, so it is stopped and disabled. The next start enables it again. Its
files are never changed.
"""

from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds.other_setup import OtherSetupHost
from tasks.machines.hosts.kinds.systemd import UNIT_SETTINGS_FUNCTIONS, SystemdHost
from tasks.machines.ssh.scripts import load_script

_FUNCTIONS = load_script(__file__, "other_unit.sh")


class OtherUnitHost(OtherSetupHost, SystemdHost):
    """A host with the systemd unit of another tool."""

    required_programs = (*SystemdHost.required_programs, "systemd-run")

    @property
    def unit(self) -> str:
        """The name in ``etcd.existing``."""
        return self.host.existing

    def _functions_script(self) -> str:
        return UNIT_SETTINGS_FUNCTIONS + _FUNCTIONS

    def report_service_script(self) -> str:
        """Also report its settings: the other tool may have changed them."""
        return f"{super().report_service_script()}\nreport_other_settings"

    def report_next_start_script(self, facts: HostFacts) -> str:
        """All files of the unit count."""
        return "etcd_find\nreport_unit_start ''\n"

    def _shows_removal(self, exit_status: str) -> bool:
        """No status shows that: the unit may run a wrapper, which also exits when etcd is stopped."""
        return False

    def _service_status_script(self) -> str:
        return SystemdHost.status_script(self)

    def _report_service_failure_script(self) -> str:
        return SystemdHost.report_failure_script(self)

    def _hold_script(self) -> str:
        return self.stop_and_disable_script()

    def stop_script(self) -> str:
        """Stop the temporary unit of a member that joins, and the other tool's unit."""
        return f"etcd_end_join\n{super().stop_script()}"

    def _start_service_script(self) -> str:
        return self._enable_and_start_unit_script()
