"""How a script is sent to a host: a short fixed command line, everything else through standard input.

The remote command line is the same for every script, so nothing of a script, its data or its secrets appears in ``ps``
or in the logs of sshd and sudo. Standard input consists of, in this order: the sudo password and a newline (only if one
is configured), a marker line, the script's length, the script, the data that the script reads with ``head -c``.

Sudo may read the password or may not need it (NOPASSWD); the loop that searches for the marker discards what sudo left.
The script runs only if all of it has arrived: a connection that breaks never runs part of a script. Standard output
starts with the marker twice, when the shell has started and when the script starts. This separates the output from
messages of a login shell, and "never started" from "ran and failed". ``timeout`` on the host ends the command if the
worker disappears.
"""

import hashlib
import posixpath
import secrets
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from tasks.base.proxy import PROXY_VARIABLES
from tasks.errors import InputError

STDIN_CHUNK_BYTES = 128 * 1024
EXIT_SCRIPT_INCOMPLETE = 97  # exit code of the bootstrap when the script arrived incomplete
KILL_AFTER_SECONDS = 5.0  # seconds between SIGTERM and SIGKILL once the deadline has passed

# No backslashes and no single quotes: any login shell (sh, csh, fish) passes it on unchanged inside single quotes.
_BOOTSTRAP = (
    'echo "$1"; while IFS= read -r l; do [ "$l" = "$1" ] && break; done; '
    'IFS= read -r n || exit 97; s=$(head -c "$n"; echo x); [ "${#s}" -eq "$((n + 1))" ] || exit 97; '
    'echo "$1"; eval "${s%x}"'
)
#: Variables that a login's profile may export and that change what programs read and print. etcdctl and etcd refuse to
#: start if a variable and a flag set the same option (seen; etcd's pkg/flags), and many .bashrc files set those of
#: etcdctl. With POSIXLY_CORRECT, options after the first operand are not recognized (getopt_long(3)).
_UNSET_VARIABLES = (
    "ETCDCTL_API ETCDCTL_ENDPOINTS ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY ETCDCTL_USER ETCDCTL_PASSWORD "
    "ETCDCTL_AUTH_JWT_TOKEN ETCDCTL_WRITE_OUT ETCDCTL_HEX ETCDCTL_DEBUG ETCDCTL_INSECURE_TRANSPORT "
    "ETCDCTL_INSECURE_SKIP_TLS_VERIFY ETCDCTL_INSECURE_DISCOVERY ETCDCTL_DISCOVERY_SRV ETCDCTL_DISCOVERY_SRV_NAME "
    "ETCDCTL_DIAL_TIMEOUT ETCDCTL_COMMAND_TIMEOUT ETCDCTL_KEEPALIVE_TIME ETCDCTL_KEEPALIVE_TIMEOUT "
    "ETCDCTL_MAX_REQUEST_BYTES ETCDCTL_MAX_RECV_BYTES "
    "POSIXLY_CORRECT BLOCK_SIZE BLOCKSIZE DF_BLOCK_SIZE DU_BLOCK_SIZE LS_BLOCK_SIZE QUOTING_STYLE TIME_STYLE "
    "GREP_OPTIONS TAR_OPTIONS CDPATH SYSTEMD_COLORS SYSTEMD_LOG_LEVEL SYSTEMD_LOG_TARGET"
)
#: A login gets a web proxy from /etc/environment or its profile, and etcdctl, kubectl and promtool would use it. The
#: variables keep their values, but are no longer exported.
_HIDE_PROXY = "".join(
    f'[ -z "${{{name}-}}" ] || {{ proxy=${name}; unset {name}; {name}=$proxy; }}; ' for name in PROXY_VARIABLES
)
#: Gives the login's web proxy to the commands after it: the operator's own, which may need it.
EXPORT_PROXY_SCRIPT = f"export {' '.join(PROXY_VARIABLES)}\n"
_PRELUDE = (
    f"unset {_UNSET_VARIABLES}; {_HIDE_PROXY}"
    "set -eu; umask 077; export LC_ALL=C; "
    'PATH="${PATH:-/usr/local/bin:/usr/bin:/bin}:/usr/local/sbin:/usr/sbin:/sbin"; export PATH\n'
)


class WaitForOutput(bytes):
    """A piece that is not sent: sending continues when this text has appeared on standard output.

    When sudo rejects a password, it reads the next line as the next attempt. Without this pause one wrong password
    would count as three failed attempts, and could lock the account (pam_faillock).
    """


class BinaryReadable(Protocol):
    """A binary file, or an object with the same ``read``."""

    def read(self, size: int = -1, /) -> bytes:
        """Up to ``size`` bytes, empty at the end."""


StdinData = Iterable["bytes | bytearray | BinaryReadable"]


def shell_assignments(**values: str) -> str:
    """Return one quoted ``name=value`` line for each argument; a value may contain any character."""
    return "".join(f"{name}={shlex.quote(value)}\n" for name, value in values.items())


def shell_function(name: str, body: str) -> str:
    """Return the definition of a shell function. This is how a ``.sh`` file gets commands that depend on the host."""
    return f"{name}() {{\n{body.rstrip()}\n}}\n"


def load_script(module_file: str, name: str) -> str:
    """Read a ``.sh`` file that is next to a module.

    Call it at import only: a running flow keeps the parsers that it has imported, so an upgrade of etcd-flows must not
    change its scripts either.

    Args:
        module_file: ``__file__`` of the module.
        name: File name of the script.
    """
    return Path(module_file).with_name(name).read_text(encoding="utf-8")


PRIVILEGE_FUNCTIONS = load_script(__file__, "privileges.sh")
#: Prints the command that syncs the files after it. GNU's sync calls fsync(2) for each. That of uutils ignores them,
#: and waits for all disks; its -d is fdatasync(2), which may leave out owner and mode. Ubuntu also installs GNU's, as
#: gnusync. Without that, -f waits for one file system only.
PRINT_SYNC_COMMAND = "command -v gnusync || case $(sync --version) in (*GNU*) echo sync;; (*) echo sync -f;; esac"
_DURABLE_SCRIPT = load_script(__file__, "durable.sh")
DURABLE_FUNCTIONS = shell_function("sync_command", PRINT_SYNC_COMMAND) + _DURABLE_SCRIPT
#: The functions that every script has.
SCRIPT_FUNCTIONS = PRIVILEGE_FUNCTIONS + DURABLE_FUNCTIONS


def as_owner_script(directory: str, script: str) -> str:
    """Return a command that runs a script as the owner of a directory.

    The script is in the command line of a process, so it must not contain secrets.
    """
    return f"as_owner {shlex.join([directory, 'sh', '-euc', SCRIPT_FUNCTIONS + script])}\n"


def require_root_paths_script(paths: Iterable[str]) -> str:
    """Return commands that fail if another user than root can change what one of the paths refers to."""
    return "".join(f"require_root_path {shlex.quote(path)}\n" for path in dict.fromkeys(paths))


def remove_files_script(paths: Sequence[str]) -> str:
    """Return commands that remove files in directories of root, so that no power cut brings them back."""
    directories = dict.fromkeys(posixpath.dirname(path) for path in paths)
    return f"rm -f -- {shlex.join(paths)}\nsync_dirs {shlex.join(directories)}\n" if paths else ""


def create_marker_script(path: str) -> str:
    """Return commands that create an empty file in a directory of root, so that it survives a power cut."""
    return f": >{shlex.quote(path)}\nsync_dirs {shlex.quote(posixpath.dirname(path))}\n"


def new_script_marker() -> str:
    """A random marker line that occurs in no password and no login banner. It is not a secret."""
    return f"etcd-flows-{secrets.token_hex(8)}"


def build_remote_command(marker: str, timeout: float, *, sudo: bool, sudo_password: bool) -> str:
    """The fixed command line for the host's login shell.

    Args:
        timeout: Seconds after which the host itself ends the command.
        sudo_password: Whether the input starts with sudo's password.
    """
    sudo_prefix = ""
    if sudo:
        sudo_prefix = "sudo -k -S -p '' -- " if sudo_password else "sudo -n -- "
    deadline = f"timeout -k {KILL_AFTER_SECONDS:g} {timeout:.3f}"
    return f"env LC_ALL=C {sudo_prefix}{deadline} env LC_ALL=C sh -c '{_BOOTSTRAP}' etcd-flows {marker}"


def build_script_stdin(marker: str, script: str, data: StdinData, sudo_password: bytes | None) -> Iterator[bytes]:
    """The content of standard input, in pieces that are cheap to send.

    Raises:
        InputError: The script contains a NUL byte.
    """
    text = f"{_PRELUDE}{SCRIPT_FUNCTIONS}{script}".encode()
    if b"\0" in text:
        raise InputError("a script can't contain a NUL byte")
    head = f"{marker}\n{len(text)}\n".encode() + text
    return _stdin_chunks(head, data, sudo_password, f"{marker}\n".encode())


def _stdin_chunks(head: bytes, data: StdinData, sudo_password: bytes | None, marker_line: bytes) -> Iterator[bytes]:
    if sudo_password is not None:
        yield sudo_password + b"\n"
        yield WaitForOutput(marker_line)
    yield from _split_into_chunks(head)
    for source in data:
        if isinstance(source, WaitForOutput):
            yield source
        elif isinstance(source, (bytes, bytearray)):
            yield from _split_into_chunks(source)
        else:
            while piece := source.read(STDIN_CHUNK_BYTES):
                yield piece


def _split_into_chunks(block: bytes | bytearray) -> Iterator[bytes]:
    # paramiko's sendall copies the rest of its argument after each packet: large blocks would cost quadratic time.
    view = memoryview(block)
    for start in range(0, len(view), STDIN_CHUNK_BYTES):
        yield bytes(view[start : start + STDIN_CHUNK_BYTES])


def extract_script_output(marker: str, stdout: bytes) -> bytes | None:
    """The output of the script, or None if it never started."""
    line = f"{marker}\n".encode()
    parts = stdout.split(line, 2)
    return parts[2] if len(parts) == 3 else None


@dataclass(frozen=True)
class FileWrite:
    """A file to write."""

    path: str  # absolute
    content: bytes = field(repr=False)
    mode: int
    owner: str = "root"  # owner and group are set only where the script runs as root
    group: str = "root"

    @property
    def sha256(self) -> str:
        """SHA-256 of the content, in hex."""
        return hashlib.sha256(self.content).hexdigest()


_WRITE_FILE_SCRIPT = load_script(__file__, "write_file.sh")


def build_write_files_script(files: Sequence[FileWrite]) -> str:
    """The script that writes the files from its standard input, in order.

    Raises:
        InputError: A path is not absolute, not normalized, or contains a newline.
    """
    return _WRITE_FILE_SCRIPT + "".join(_write_file_command(file) for file in files)


def _write_file_command(file: FileWrite) -> str:
    directory, name = posixpath.split(file.path)
    if not file.path.startswith("/") or not name or posixpath.normpath(file.path) != file.path:
        raise InputError(f"{file.path!r} is not an absolute, normal path of a file")
    if any(character in file.path for character in "\n\0"):
        raise InputError(f"{file.path!r} contains a newline or a NUL")
    words = [directory, name, str(len(file.content)), f"{file.mode:04o}", f"{file.owner}:{file.group}"]
    return "put " + " ".join(shlex.quote(word) for word in words) + "\n"
