"""Our own unit: etcd-flows has installed etcd, and systemd runs it as ``etcd.service``.

Hold: the unit stays enabled, but refuses every start while the state file has ``HELD=yes``; see
:func:`tasks.machines.hosts.kinds.own_setup.start_guard_script`. So holding a member only has to stop it.

The unit was tested on Debian 12 (systemd 252) and Debian 13 (systemd 257): with its own user, with a mount point as
data directory, and with directories created inside it later. ``systemd-analyze security`` rates it 1.4 ("OK") on both.
"""

import shlex

from tasks.base.config.cluster import Cluster, Host
from tasks.base.proxy import UNSET_PROXY_SETTING
from tasks.machines.hosts.data_dir_files import START_EMPTY_MARKER
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds.base import MEMBER_SETTINGS_FUNCTIONS
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER, OwnSetupHost, start_guard_script
from tasks.machines.hosts.kinds.systemd import UNIT_SETTINGS_FUNCTIONS, SystemdHost
from tasks.machines.hosts.systemd_units import SYSTEMD_UNIT, systemd_hardening_settings
from tasks.machines.hosts.unit_text import escape_specifiers, format_exec_line, quote_unit_word
from tasks.machines.ssh.scripts import PRINT_SYNC_COMMAND, FileWrite, load_script, shell_assignments, shell_function

_RESTART_WITH_SETTING_SCRIPT = load_script(__file__, "restart_with_setting.sh")

# An etcd that runs outside its unit would continue with the old data. One of another user has no access to that.
_CHECK_NO_ETCD_RUNS_SCRIPT = """
for process in /proc/[0-9]*/exe; do
  case $(readlink "$process" 2>/dev/null || :) in
    "$etcd" | "$etcd (deleted)" | "$etcd-v"*/etcd | "$etcd-v"*"/etcd (deleted)")
      case $(stat -c %u -- "${process%/exe}" 2>/dev/null) in 0 | "$(stat -L -c %u -- "$base")") ;; *) continue ;; esac
      echo "etcd is running outside its unit (${process%/exe}): stop whatever runs it, then run again" >&2
      exit 1 ;;
  esac
done
"""


class OwnUnitHost(SystemdHost, OwnSetupHost):
    """A host with the systemd unit of etcd-flows."""

    keeps_start_permit_until_ready = True

    @property
    def unit(self) -> str:
        """The name of our unit, which is the same on all hosts."""
        return SYSTEMD_UNIT

    def report_version_script(self, program: str, user: str) -> str:
        """Report the version of the installed program, and whether the unit's user may execute it."""
        return f"report_etcd {shlex.join([program, user])}"

    def report_service_script(self) -> str:
        """Also report where its next start gets its settings: someone may have added some."""
        return f"{super().report_service_script()}\nprint_unit_sources {self.unit}"

    def report_next_start_script(self, facts: HostFacts) -> str:
        """Our own unit file is left out: it is compared with the cluster file, and may be written without a restart."""
        find_member = 'etcd_pid=$(systemctl show -p MainPID --value -- "$etcd_runs")\n'
        functions = shell_assignments(etcd_runs=self.unit) + MEMBER_SETTINGS_FUNCTIONS + UNIT_SETTINGS_FUNCTIONS
        return f"{functions}{find_member}report_unit_start {shlex.quote(self.unit_file)}\n"

    def _shows_removal(self, exit_status: str) -> bool:
        """A member that the others have removed exits with status 0; one that is stopped kills itself."""
        return exit_status == "0"

    def _hold_script(self) -> str:
        """Stop the unit if there is one yet, and fail if the installed etcd runs outside it."""
        stop = f"""{self._is_current_script()} || systemctl daemon-reload
if [ "$(systemctl show -p LoadState --value {self.unit})" = loaded ]; then
{self.stop_script()}fi
"""
        paths = self.host.paths
        values = shell_assignments(etcd=f"{paths.install_dir}/etcd", base=paths.data_dir)
        return stop + values + _CHECK_NO_ETCD_RUNS_SCRIPT

    def start_script(self) -> str:
        """Enable and start the unit."""
        # An interrupted run may have enabled it without syncing that.
        start = f"sync_dirs /etc/systemd/system /etc/systemd/system/*/\n{self._start_unit_script()}"
        return f"if {self._is_current_script()}; then\n{start}else\n{self._enable_and_start_unit_script()}fi\n"

    def _is_current_script(self) -> str:
        """A test: whether the unit is enabled, and loaded as it is on the disk. A reload would prolong an outage."""
        show = f"systemctl show -p LoadState -p NeedDaemonReload -p UnitFileState {self.unit}"
        is_loaded = f'[ "$({show} | sort | paste -sd,)" = LoadState=loaded,NeedDaemonReload=no,UnitFileState=enabled ]'
        # The alias of an adopted unit is enough for that state, but starts nothing at boot.
        return f"[ -L /etc/systemd/system/multi-user.target.wants/{self.unit} ] && {is_loaded}"

    def restart_script(self) -> str:
        """Restart the unit, without enabling it."""
        return self.reload_script() + self.stop_script() + self._start_unit_script()

    def restart_and_defragment_script(self, setting: str) -> str:
        """Restart the unit with the setting, for this start only."""
        functions = shell_function("status", self.status_script()) + shell_function("restart", self.restart_script())
        return shell_assignments(setting=setting) + functions + _RESTART_WITH_SETTING_SCRIPT

    def get_system_user(self, cluster: Cluster) -> str:
        """The user of the unit."""
        return cluster.etcd.user

    @property
    def unit_file(self) -> str:
        """The path of ``etcd.service``."""
        return self.host.paths.unit_file

    def render_service_file(self, cluster: Cluster) -> FileWrite:
        """The unit."""
        return FileWrite(self.unit_file, render_etcd_unit(cluster, self.host).encode(), 0o644)


def _is_below(path: str, *roots: str) -> bool:
    return any(path == root or path.startswith(f"{root}/") for root in roots)


def render_etcd_unit(cluster: Cluster, host: Host) -> str:
    """``etcd.service``.

    There is no time limit for the start, since a member is ready only with a quorum, and the first member of a restored
    cluster waits for the second. After a failure etcd is restarted every five seconds, forever. The data directory is
    mounted first, and nothing else is writable. CPU and IO priority follow etcd's tuning guide (nice, ``ionice -c2
    -n0``). Without a state file, systemd does not start the unit. The permit to start without data is removed as soon
    as the member is ready. etcd would reach its peers through a web proxy in its environment, so it gets none.
    """
    paths = host.paths
    used_paths = (paths.data_dir, paths.install_dir, paths.env_file, paths.pki_dir)
    private_tmp = not any(_is_below(path, "/tmp", "/var/tmp") for path in used_paths)  # noqa: S108
    hidden_home = not any(_is_below(path, "/home", "/root", "/run/user") for path in used_paths)
    data = quote_unit_word(paths.data_dir)
    writable = quote_unit_word(f"-{paths.data_dir}")  # if it is missing, the check before the start says so
    remove_permit = f'rm -f "$ETCD_DATA_DIR/{START_EMPTY_MARKER}" && $({PRINT_SYNC_COMMAND}) "$ETCD_DATA_DIR"'
    return f"""# {MANAGED_FILE_HEADER}
[Unit]
Description=etcd member {escape_specifiers(host.name)} of cluster {escape_specifiers(cluster.name)}
Documentation=https://etcd.io/docs/
Wants=network-online.target
After=network-online.target time-sync.target nss-lookup.target
RequiresMountsFor={data}
Conflicts=etcd-member.service etcd2.service
StartLimitIntervalSec=0

[Service]
Type=notify
User={cluster.etcd.user}
Group={cluster.etcd.user}
EnvironmentFile={escape_specifiers(paths.env_file)}
EnvironmentFile={escape_specifiers(paths.state_file)}
{UNSET_PROXY_SETTING}
ExecStartPre={format_exec_line("/bin/sh", "-c", start_guard_script())}
ExecStart={format_exec_line(f"{paths.install_dir}/etcd")}
ExecStartPost={format_exec_line("/bin/sh", "-c", remove_permit)}
TimeoutStartSec=infinity
Restart=on-failure
RestartSec=5s
LimitNOFILE=65536

Nice=-10
IOSchedulingClass=best-effort
IOSchedulingPriority=0
MemoryLow={cluster.etcd.memory_low}
OOMScoreAdjust=-900

UMask=0077
{systemd_hardening_settings(writable, home=hidden_home, private_tmp=private_tmp)}
[Install]
WantedBy=multi-user.target
"""
