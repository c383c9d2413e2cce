"""A file on a host that has no name, so that nothing has to remove it, whatever happens to the worker or the host.

A process on the host keeps it open, and commands read it through ``/proc``. That process outlasts a connection, so a
transfer can be resumed. It ends when nobody reads the file any more; the kernel then frees the disk space.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from tasks.base.untrusted_input import UInt64, build_validated, translate_parse_errors
from tasks.machines.ssh.download import pull_open_file
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import Shell

#: Seconds without a read after which the file is freed; as long as a host waits for the holder of its lock.
MAX_IDLE_SECONDS = 120

_HOLD_SCRIPT = load_script(__file__, "hold_unnamed_file.sh")
# The ID of the process may have been reused.
_IS_HELD = """[ "$(stat -L -c '%d %i %s' "/proc/$holder/fd/3" 2>/dev/null)" = "$identity" ]"""
_OPEN_SCRIPT = f"""
{_IS_HELD} || {{ echo "it is gone: it was not read for too long, or the host was restarted" >&2; exit 1; }}
exec 3<"/proc/$holder/fd/3"
flock -s 3
touch -c /proc/self/fd/3
"""


def hold_unnamed_file_function() -> str:
    """Define the shell function ``hold_unnamed_file``, which takes over the file of descriptor 3."""
    return shell_assignments(patience=str(MAX_IDLE_SECONDS)) + _HOLD_SCRIPT


@dataclass(frozen=True)
class UnnamedFile:
    """A file that ``hold_unnamed_file`` has taken over; ``holder`` is the ID of the process that keeps it open."""

    holder: UInt64
    device: UInt64
    inode: UInt64
    size: UInt64

    @classmethod
    def parse(cls, host_name: str, text: str) -> UnnamedFile:
        """Parse what ``hold_unnamed_file`` has printed.

        Raises:
            CommandFailed: The text is something else.
        """
        with translate_parse_errors(host_name):
            holder, device, inode, size = map(int, text.split())
            return build_validated(cls, holder=holder, device=device, inode=inode, size=size)

    def pull(self, shell: Shell, name: str) -> Iterator[bytes]:
        """Yield the content; ``name`` is for messages. See :func:`~tasks.machines.ssh.download.pull_open_file`."""
        return pull_open_file(shell, name, self._assignments + _OPEN_SCRIPT)

    def free(self, shell: Shell) -> None:
        """Free the disk space now.

        Raises:
            HostError: The command could not be run.
        """
        shell.run(f'{self._assignments}if {_IS_HELD}; then kill "$holder"; fi\n', what="freeing a temporary file")

    @property
    def _assignments(self) -> str:
        return shell_assignments(holder=str(self.holder), identity=f"{self.device} {self.inode} {self.size}")
