"""The demo's supervisor: etcd-flows has installed etcd below a prefix, and a supervisord runs it, without root.

Each member has its own supervisord, so several can share a machine. Nothing starts at boot.

Hold: etcd is stopped, and supervisord is shut down. If that is started again, the command of etcd still refuses to
start while the state file has ``HELD=yes``; see :func:`tasks.machines.hosts.kinds.own_setup.start_guard_script`.
"""

import re
import shlex
import sys
from pathlib import Path

from tasks.base.config.cluster import Cluster, Host
from tasks.errors import InputError
from tasks.machines.hosts.data_dir_files import START_EMPTY_MARKER
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts, ServiceFact
from tasks.machines.hosts.kinds.base import DirectorySpec
from tasks.machines.hosts.kinds.own_setup import MANAGED_FILE_HEADER, OwnSetupHost, start_guard_script
from tasks.machines.hosts.service_logs import REPORT_FUNCTIONS, explain_service_failure, has_rejected_data
from tasks.machines.ssh.scripts import FileWrite, load_script

_REPORT_PROGRAM_FUNCTIONS = load_script(__file__, "supervisor.sh")

_SOCKET_LIMIT = 100  # sun_path has 108 bytes (unix(7)); supervisor appends a process ID while it creates the socket

# supervisord runs nothing after a start, so this runs next to etcd ($$), until that has written its log or has ended.
_REMOVE_PERMIT_SCRIPT = (
    f'while [ -e "$ETCD_DATA_DIR/{START_EMPTY_MARKER}" ] && kill -0 $$ 2>/dev/null; do sleep 0.1; '
    f'! ls "$ETCD_DATA_DIR"/member/wal/*.wal >/dev/null 2>&1 || rm -f "$ETCD_DATA_DIR/{START_EMPTY_MARKER}"; done'
)

# supervisord takes a while to stop, and does not start anything while it stops.
_WAIT_FOR_SUPERVISOR_EXIT_SCRIPT = """
tries=0
while up; do
  tries=$(( tries + 1 ))
  if [ "$tries" -gt 100 ]; then echo "supervisord does not stop" >&2; exit 1; fi
  sleep 0.1
done
"""

_ACTIVE_STATE_BY_SUPERVISOR_STATE = {
    "RUNNING": "active",
    "STARTING": "activating",
    "BACKOFF": "activating",
    "STOPPING": "deactivating",
    "EXITED": "activating",  # autorestart=true
    "FATAL": "failed",
}


class SupervisorHost(OwnSetupHost):
    """A host whose member is the program ``etcd`` of a supervisord. All files belong to the user that runs it."""

    permits_shared_machine = True
    needs_root = False
    manager_name = "supervisor"
    stop_summary = "stop etcd and supervisor"
    file_owner = ""

    @property
    def _config_path(self) -> str:
        return f"{self.host.paths.prefix}/etc/supervisord.conf"

    @property
    def _log_dir(self) -> str:
        return f"{self.host.paths.prefix}/var/log"

    @property
    def _functions(self) -> str:
        # supervisorctl's exit codes: 0 done, 3 not running (status, pid), 4 no supervisord, others failed
        ctl = shlex.join([*supervisorctl_command(self.host), "-c", self._config_path])
        return f"""ctl() {{ {ctl} "$@" </dev/null; }}
up() {{ ctl pid >/dev/null 2>&1; }}
"""

    def report_version_script(self, program: str, user: str) -> str:
        """Report the version of the installed program; no other user has to execute it."""
        return f"report_etcd {shlex.join([program, ''])}"

    def report_service_script(self) -> str:
        """The status line of supervisorctl."""
        arguments = shlex.join([self._config_path, self._log_dir, *supervisorctl_command(self.host)])
        return f"{REPORT_FUNCTIONS}{_REPORT_PROGRAM_FUNCTIONS}report_supervisor etcd {arguments}"

    def report_next_start_script(self, facts: HostFacts) -> str:
        """Nothing: all its files are ours, and are compared with the cluster file."""
        return ""

    def parse_service(self, lines: FactLines) -> ServiceFact:
        """Translate the status line to the states of systemd."""
        if lines.first("service_supervisor") in (None, "none"):
            return ServiceFact(known=False)
        status = lines.first_text("service_supervisor").split()
        does_supervisord_run = len(status) > 1 and status[0] == "etcd"
        state = status[1] if does_supervisord_run else "STOPPED"
        pid = re.search(r" pid (\d+)", lines.first_text("service_supervisor"))
        report = lines.first_text("service_failure")
        return ServiceFact(
            known=True,
            active=_ACTIVE_STATE_BY_SUPERVISOR_STATE.get(state, "inactive"),
            enabled=does_supervisord_run,  # disabling a member shuts it down
            main_pid=int(pid[1]) if pid else 0,
            failure=explain_service_failure(report) if report else "",
            exits=lines.first("service_exits") == "yes",
            rejects_data=has_rejected_data(report),
        )

    def status_script(self) -> str:
        """Translate the status line of supervisorctl; restarts are not counted."""
        return f"""{self._functions}
line=$(ctl status etcd 2>&1) || true
pid=0; case $line in *" pid "*) pid=${{line##* pid }}; pid=${{pid%%,*}} ;; esac
case $line in *RUNNING*) echo "active $pid 0" ;; *STARTING* | *BACKOFF*) echo "activating $pid 0" ;;
  *FATAL*) echo "failed 0 0" ;; *) echo "inactive 0 0" ;; esac
"""

    def has_start_failed(self, pid: int, restarts: int) -> bool:
        """The start has always failed then, since supervisor reports a loading etcd as active."""
        return True

    def _hold_script(self) -> str:
        return self.stop_and_disable_script() + _WAIT_FOR_SUPERVISOR_EXIT_SCRIPT

    def stop_script(self) -> str:
        """Stop the program, and wait until its process has ended, as supervisorctl does."""
        return f"""{self._functions}
if up; then
  output=$(ctl stop etcd 2>&1) || case $output in *"not running"*) ;; *) echo "$output" >&2; exit 1 ;; esac
  remaining_pid=$(ctl pid etcd) || true
  case $remaining_pid in 0 | "") ;; *) echo "etcd is still running: $remaining_pid" >&2; exit 1 ;; esac
fi
"""

    def stop_and_disable_script(self) -> str:
        """Stop the program, then supervisord itself."""
        return f"{self.stop_script()}{self._functions}\nif up; then ctl shutdown >/dev/null; fi\n"

    def start_script(self) -> str:
        """Start supervisord and the program. As with systemd, it is no error if etcd exits."""
        return f"""{self.reload_script()}
output=$(ctl start etcd 2>&1) || case $output in
  *"already started"* | *"spawn error"* | *"abnormal termination"*) ;;
  *) echo "$output" >&2; exit 1 ;;
esac
"""

    def reload_script(self) -> str:
        """Start supervisord, or make it load a changed configuration."""
        daemon = shlex.join([supervisor_program_path(self.host, "supervisord"), "-c", self._config_path])
        return f"""{self._functions}
if up; then ctl update >/dev/null; else
  mkdir -p -- {shlex.join([f"{self.host.paths.prefix}/run", self._log_dir])}
  {daemon} </dev/null >/dev/null
fi
"""

    def restart_and_defragment_script(self, setting: str) -> str:
        """Run etcdutl while etcd is stopped: supervisor has no environment for a single start."""
        paths = self.host.paths
        return (
            f"{self.stop_script()}. {shlex.quote(paths.state_file)}\nended=0\n"
            f'{shlex.quote(paths.install_dir)}/etcdutl defrag --data-dir "$ETCD_DATA_DIR" >&2 || ended=$?\n'
            f"{self.start_script()}exit $ended\n"
        )

    @property
    def log_location(self) -> str:
        """The two log files."""
        return f"{self._log_dir}/etcd.log and supervisord.log next to it"

    def read_log_script(self, lines: int) -> str:
        """Print the end of etcd's log file."""
        return f"tail -n {lines} -- {shlex.quote(f'{self._log_dir}/etcd.log')}\n"

    def report_failure_script(self) -> str:
        """Print the problems in both log files; there are no properties of a unit before them."""
        logs = (shlex.quote(f"{self._log_dir}/{name}.log") for name in ("supervisord", "etcd"))
        return f"{REPORT_FUNCTIONS}echo; echo; " + "; ".join(f"log_report {log}" for log in logs)

    def get_data_owner(self, cluster: Cluster) -> str:
        """The user that runs supervisord."""
        return ""

    @property
    def service_paths(self) -> tuple[str, ...]:
        """The configuration of supervisord."""
        return (self._config_path,)

    @property
    def config_dirs(self) -> tuple[DirectorySpec, ...]:
        """Private directories for the settings, and for supervisord's configuration, socket and logs."""
        paths = self.host.paths
        names = (paths.env_file.rpartition("/")[0], f"{paths.prefix}/etc", f"{paths.prefix}/run", self._log_dir)
        return tuple(DirectorySpec(name, 0o700, "", "") for name in dict.fromkeys(names))

    def render_service_file(self, cluster: Cluster) -> FileWrite:
        """The configuration of supervisord."""
        return FileWrite(self._config_path, render_supervisor_config(cluster, self.host).encode(), 0o600, "", "")


def supervisor_program_path(host: Host, name: str) -> str:
    """Path of a program of supervisor: on this machine next to our Python, even if its venv is not in PATH."""
    path = Path(sys.executable).parent / name
    return str(path) if host.connection == "local" and path.exists() else name


def supervisorctl_command(host: Host) -> tuple[str, ...]:
    """The command line of ``supervisorctl``; on this machine our own client, which needs less CPU time."""
    program = supervisor_program_path(host, "supervisorctl")
    if program == "supervisorctl":
        return (program,)
    return (sys.executable, "-I", "-S", str(Path(__file__).with_name("supervisor_client.py")))


def render_supervisor_config(cluster: Cluster, host: Host) -> str:
    """``supervisord.conf`` (supervisor 4.3) for a member without systemd and without root.

    etcd gets the same environment file as under systemd, from a shell that replaces itself with etcd; the environment
    of the user that started supervisord is not passed on. The permit to start without data is removed as soon as there
    is a write-ahead log.

    Raises:
        InputError: The prefix is too long for a unix socket below it.
    """
    prefix, paths = host.paths.prefix, host.paths
    socket = f"{prefix}/run/supervisor.sock"
    if len(socket.encode()) > _SOCKET_LIMIT:
        raise InputError(
            f"{socket} is too long for a unix socket ({len(socket.encode())} bytes, maximum {_SOCKET_LIMIT})",
            host=host.name,
            remedy="choose a shorter directory",
        )
    program = shlex.quote(f"{paths.install_dir}/etcd")
    settings = f". {shlex.quote(paths.env_file)}; . {shlex.quote(paths.state_file)}"
    guard = f"({start_guard_script()}) || exit 1"
    script = f"set -a; {settings}; set +a; {guard}; ({_REMOVE_PERMIT_SCRIPT} &); exec {program}"
    command = shlex.join(["/usr/bin/env", "-i", "PATH=/usr/bin:/bin", "/bin/sh", "-c", script])

    def literal(text: str) -> str:
        return text.replace("%", "%%")  # supervisor expands %(name)s

    return f"""; {MANAGED_FILE_HEADER}
; Member {literal(host.name)} of cluster {literal(cluster.name)}.
[supervisord]
logfile={literal(prefix)}/var/log/supervisord.log
pidfile={literal(prefix)}/run/supervisord.pid
childlogdir={literal(prefix)}/var/log
directory={literal(prefix)}
umask=077
minfds=1024
silent=true

[unix_http_server]
file={literal(socket)}
chmod=0700

[rpcinterface:supervisor]
supervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface

[supervisorctl]
serverurl=unix://{literal(socket)}

[program:etcd]
command={literal(command)}
autostart=true
autorestart=true
startsecs=1
startretries=1000000
stopsignal=TERM
stopwaitsecs=60
redirect_stderr=true
stdout_logfile={literal(prefix)}/var/log/etcd.log
stdout_logfile_maxbytes=10MB
stdout_logfile_backups=2
"""
