"""Kills an etcd that takes long to stop, if its version survives that."""

from tasks.machines.ssh.scripts import shell_assignments, shell_function

# A stopping etcd waits until all watches have ended (seen on 3.6.16: 7 s with one `etcdctl watch`, up to 20 s with a
# kube-apiserver). A kill can corrupt the data of 3.5.0 to 3.5.2 (etcd issue 13766). The running program is asked for
# its version, since the one on the disk may have been replaced.
SAFE_TO_KILL_SCRIPT = """
killable() {  # what `etcd --version` prints
  case $1 in
    "etcd Version: 3."[0-4].* | "etcd Version: 3.5."[012][!0-9]*) return 1 ;;
    "etcd Version: 3."*) return 0 ;;
  esac
  return 1
}
"""

# The process chooses what /proc/PID/exe is: that path is run only if it is root's, and still the running program.
RUNNING_VERSION_SCRIPT = """
program=$(readlink "/proc/$pid/exe")
[ "${program##*/}" = etcd ] && [ "$program" -ef "/proc/$pid/exe" ] && run_trusted "$program" --version
"""

# On a busy host, the service manager may take longer than the timer to signal etcd. A member that is killed while it
# serves has its last writes only in its log, not marked as committed, and a snapshot of its directory lacks them. After
# SIGTERM it accepts no writes, and commits its database within 100 ms (etcd's backend batch interval).
_START_KILL_TIMER_SCRIPT = """
set -- $(status)
pid=$2 killer=
if [ "${pid:-0}" != 0 ] && killable "$(running_version 2>/dev/null)"; then  # kill 0 would end this script
  (sleep "$half_time"; kill -TERM "$pid"; sleep "$half_time"; kill -KILL "$pid") >/dev/null 2>&1 &
  killer=$!
fi
"""

_CANCEL_KILL_TIMER_SCRIPT = """
[ -z "$killer" ] || kill "$killer" 2>/dev/null || :
"""


def with_kill_timer(stop: str, seconds: float, status: str, version: str) -> str:
    """Return a script that stops etcd, and kills it if it has not stopped in time.

    Args:
        stop: The script that stops it.
        seconds: After which it is killed.
        status: See :meth:`tasks.machines.hosts.kinds.base.HostKind.status_script`.
        version: A script that prints what ``etcd --version`` does for the process ``$pid``.
    """
    return (
        shell_function("status", status)
        + shell_function("running_version", version)
        + shell_assignments(half_time=str(seconds / 2))
        + SAFE_TO_KILL_SCRIPT
        + _START_KILL_TIMER_SCRIPT
        + stop
        + _CANCEL_KILL_TIMER_SCRIPT
    )
