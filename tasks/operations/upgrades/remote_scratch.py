"""A private directory on the machine of a rehearsal, which is removed whatever happens to the worker.

It needs no root access there. A watchdog on the machine ends what runs in it and removes it if the worker sends no more
heartbeats; the next rehearsal there removes what a reboot has left. If the login is root's, etcd's programs
run as in :mod:`tasks.base.local.unprivileged`.
"""

import contextlib
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import replace

from tasks.base.config.cluster import DrillHost
from tasks.base.config.release import RELEASE_ARCH_BY_MACHINE, ReleaseSpec
from tasks.base.local.unprivileged import DROP_ROOT_COMMAND, UNPRIVILEGED_ID
from tasks.base.output.units import format_size
from tasks.errors import EtcdFlowsError, SnapshotError
from tasks.machines.etcd.startup import MIN_READ_BYTES_PER_SECOND
from tasks.machines.install.binaries import InstallRelease, install_etcd_release
from tasks.machines.releases.etcd_tools import fetch_etcd_release
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import ScriptOutput, Shell, open_shell
from tasks.machines.ssh.transfer import timeout_for_bytes

#: Bytes for the programs of one release, compressed and not.
ETCD_BINARIES_DISK_BYTES = 256 << 20
_MAX_SILENCE_SECONDS = 900  # seconds without a heartbeat until the watchdog acts, in addition to the longest transfer

#: The directory's path for etcd's programs, whose user may be unable to enter the directories above it.
SHARED_SCRATCH_PATH = "/proc/self/fd/7"

#: Ends the processes in files `pid` of the directory, unless a number belongs to another process by now. Ours have the
#: directory in their command line, or in that of their parent.
KILL_SCRATCH_PROCESSES_SCRIPT = """
for process in $(cat "$place"/pid "$place"/*/pid 2>/dev/null || :); do
  parent=$(sed -n 's/^PPid:[[:space:]]*//p' "/proc/$process/status" 2>/dev/null) || continue
  if cat "/proc/$process/cmdline" "/proc/$parent/cmdline" 2>/dev/null | tr '\\0' ' ' | grep -qF -- "$place/"; then
    kill -9 "$process" 2>/dev/null || :
  fi
done
"""

# A killed process may still create a file.
_REMOVE = f"""{KILL_SCRATCH_PROCESSES_SCRIPT}
rm -rf -- "$place" 2>/dev/null || {{ sleep 1; rm -rf -- "$place"; }}
"""

# The watchdog: $1 is the directory, $2 the maximum age of the heartbeat in seconds.
_WATCH = f"""
place=$1
while sleep 5; do
  seen=$(stat -c %Y -- "$place/beat" 2>/dev/null) || break
  [ "$(( $(date +%s) - seen ))" -lt "$2" ] || break
done
{_REMOVE}"""

_CREATE_SCRATCH_DIR_SCRIPT = load_script(__file__, "create_scratch_dir.sh")


class RemoteScratchDir:
    """The directory, from :func:`remote_scratch_directory`.

    Args:
        directory: Its path.
        data_bytes: Size of the data that is read and written in it, for timeouts.
        drops_root: Whether etcd's programs run as another user.

    Attributes:
        launcher: Words to put in front of each of etcd's programs in a script; may be empty.
    """

    def __init__(self, shell: Shell, directory: str, machine: str, data_bytes: int, *, drops_root: bool) -> None:
        self.launcher = shlex.join(DROP_ROOT_COMMAND) if drops_root else ""
        self.shell = shell
        self.directory = directory
        self._arch = RELEASE_ARCH_BY_MACHINE.get(machine, machine)
        self.data_bytes = data_bytes

    def run(self, script: str, what: str, *, check: bool = True, seconds: float = 0.0) -> ScriptOutput:
        """Run a script in the directory, ``$place``; this is also a heartbeat."""
        prelude = f'{shell_assignments(place=self.directory)}: >"$place/beat"\ncd -- "$place"\nexec 7<.\n'
        return self.shell.run(
            prelude + script, timeout=max(seconds, timeout_for_bytes(self.data_bytes)), check=check, what=what
        )

    def install_etcd(self, release: ReleaseSpec, name: str = "bin") -> str:
        """Install etcd's programs in a directory below; returns its path."""
        cached_release, host, install_dir = (
            fetch_etcd_release(release, self._arch),
            self.shell.host,
            f"{self.directory}/{name}",
        )
        scratch_host = replace(host, paths=replace(host.paths, install_dir=install_dir, record_dir=self.directory))
        action = InstallRelease(cached_release.version, cached_release.arch)
        install_etcd_release(self.shell, action, scratch_host, cached_release, launcher=self.launcher)
        return install_dir

    def share_with_etcd(self, data_dirs: Iterable[str]) -> None:
        """Let etcd's programs read all that is here now, and write to these directories, which are created if needed.

        Call this once, before they run, and use no path in these directories afterwards.

        Args:
            data_dirs: Relative to the directory.
        """
        script = f'set -- {shlex.join(data_dirs)}\nmkdir -p -- "$@"\n'
        if self.launcher:
            script += f'chgrp -R {UNPRIVILEGED_ID} .\nchmod -R g+rX .\nchown -R {UNPRIVILEGED_ID} -- "$@"\n'
        self.run(script, "preparing the directory for etcd")


@contextlib.contextmanager
def remote_scratch_directory(
    drill_host: DrillHost, data_bytes: int, needed: int, purpose: str
) -> Iterator[RemoteScratchDir]:
    """Create a directory on a machine; it is removed, with all that runs in it, when the block ends.

    Args:
        data_bytes: Size of the data to work with.
        needed: Bytes that must be free there.
        purpose: What needs them, for the message.

    Raises:
        SnapshotError: There is not enough disk space.
        HostError: The machine is unreachable, or a command fails there.
    """
    max_silence_seconds = _MAX_SILENCE_SECONDS + data_bytes // MIN_READ_BYTES_PER_SECOND
    assignments = shell_assignments(
        parent=drill_host.directory,
        needed=str(needed),
        patience=str(max_silence_seconds),
        watch=_WATCH,
        unprivileged=str(UNPRIVILEGED_ID),
    )
    with open_shell(drill_host.host) as shell:
        free_bytes, *created = shell.run(
            assignments + _CREATE_SCRATCH_DIR_SCRIPT, what="creating a directory for the drill"
        ).text.splitlines()
        if not created:
            raise SnapshotError(
                f"{drill_host.directory} has {format_size(int(free_bytes))} free, {format_size(needed)} is "
                f"needed (for {purpose})",
                host=drill_host.host.name,
                state="nothing was written there",
                remedy="free up disk space there, or set another directory: drill.directory in the cluster file",
            )
        directory, machine, user = created
        try:
            yield RemoteScratchDir(shell, directory, machine, data_bytes, drops_root=user == "root")
        finally:
            with contextlib.suppress(EtcdFlowsError):  # then the watchdog does it
                remove = f"{shell_assignments(place=directory)}{_REMOVE}"
                shell.run(remove, timeout=timeout_for_bytes(data_bytes), what="removing the drill's data")
