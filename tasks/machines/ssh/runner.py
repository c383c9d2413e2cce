"""Runs one command over an SSH connection or on this machine, and transfers its data at full speed.

Fabric's own runners read standard input one character at a time, with pauses, and join all captured output again for
every piece (8 MiB on one line took 10 s). So only Fabric's connections are used.
"""

import contextlib
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

lazy import paramiko

from tasks.base.polling import poll_for
from tasks.machines.ssh.errors import MAX_OUTPUT_BYTES, ConnectionLost, OutputLimitExceeded, ProcessTimedOut
from tasks.machines.ssh.scripts import WaitForOutput

_READ_BYTES = 64 * 1024
RESPONSE_SECONDS = 5.0  # after a timeout, to find out whether the host still responds
_SUDO_WAIT_SECONDS = (
    30.0  # directory services can be slow; a sudo refusal with customized text is noticed only after this
)


@dataclass(frozen=True)
class ProcessResult:
    """Exit code and output of a command."""

    code: int
    stdout: bytes
    stderr: bytes


class Process(Protocol):
    """A command, on a host or on this machine, as :func:`run_process` needs it."""

    def start(self, command: str, /) -> None:
        """Start a command line."""

    def read(self, size: int, /) -> bytes:
        """Read at most this many bytes of standard output; none at its end."""

    def read_error(self, size: int, /) -> bytes:
        """As :meth:`read`, for standard error."""

    def write(self, data: bytes, /) -> None:
        """Write all of the data to standard input."""

    def end_input(self) -> None:
        """Close standard input."""

    def ended(self) -> bool:
        """Whether the command has ended."""

    def wait(self) -> int:
        """Wait until the command has ended; returns its exit status."""

    def responds(self) -> bool:
        """After a timeout: whether the command is slow, rather than its host unreachable."""

    def kill(self) -> None:
        """End the command, and interrupt all threads that read or write."""

    def close(self) -> None:
        """Free all resources."""


class RemoteProcess:
    """A command on a remote host, in a new SSH session."""

    def __init__(self, channel: paramiko.Channel) -> None:
        self._channel, self._transport = channel, channel.get_transport()
        self.start = channel.exec_command
        self.read, self.read_error = channel.recv, channel.recv_stderr
        self.write, self.end_input = channel.sendall, channel.shutdown_write
        self.ended = channel.exit_status_ready
        self.kill = self.close = channel.close

    def wait(self) -> int:
        """Wait until the command has ended; returns its exit status.

        Raises:
            ConnectionLost: The channel closed without an exit status.
        """
        code = int(self._channel.recv_exit_status())
        if code == -1:
            for _ in poll_for(1.0, interval=0.01):  # the transport is marked as ended slightly after its channels
                if not self._transport.is_active():
                    raise ConnectionLost(str(self._transport.get_exception() or "connection closed by the host"))
        return code

    def responds(self) -> bool:
        """Whether the host responds, but has not reported the end of the command before that.

        If it does not respond, or if the report was delayed until now, the network was interrupted.
        """
        ended: bool = self.ended()
        try:
            self._transport.open_session(timeout=RESPONSE_SECONDS).close()
        except paramiko.ChannelException:
            pass  # a refusal is a response
        except paramiko.SSHException, OSError, EOFError:
            return False
        return ended or not self.ended()


class LocalProcess:
    """A command on this machine, in its own process group."""

    _process: Any = None

    def start(self, command: str) -> None:
        """Start a command line.

        With ``exec``, ``timeout`` replaces the shell: it then leads the session and can't create its own group.
        """
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(  # noqa: S603 - the command is ours, from tasks.machines.ssh.scripts
            ["/bin/sh", "-c", f"exec {command}"], stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
        )
        self.read, self.read_error = self._process.stdout.read1, self._process.stderr.read1
        self.end_input, self.wait = self._process.stdin.close, self._process.wait

    def write(self, data: bytes) -> None:
        """Write and flush all of the data."""
        self._process.stdin.write(data)
        self._process.stdin.flush()

    def ended(self) -> bool:
        """Whether the command has ended."""
        return self._process.poll() is not None

    def responds(self) -> bool:
        """See :meth:`RemoteProcess.responds`."""
        return True

    def kill(self) -> None:
        """Kill the whole process group, if the command was started."""
        with contextlib.suppress(ProcessLookupError, PermissionError, AttributeError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def close(self) -> None:
        """Close the pipes and reap the process."""
        with contextlib.suppress(OSError), self._process or contextlib.nullcontext():
            pass


def run_process(process: Process, command: str, pieces: Iterator[bytes], timeout: float) -> ProcessResult:
    """Run a command until it ends.

    Args:
        pieces: Its standard input. A command may end without reading all of it.

    Raises:
        ProcessTimedOut: It did not end within ``timeout`` seconds.
        OutputLimitExceeded: It printed more than :data:`MAX_OUTPUT_BYTES`.
        ConnectionLost: See :meth:`RemoteProcess.wait` and :meth:`RemoteProcess.responds`.
        BaseException: Raised by ``pieces``; the command was stopped.
    """
    stdout: list[bytes] = []
    stderr: list[bytes] = []
    errors: list[BaseException] = []
    timeout_errors: list[Exception] = []

    def kill_after_timeout() -> None:
        responds = process.responds()
        timeout_errors.append(
            ProcessTimedOut(timeout) if responds else ConnectionLost(f"no response within {timeout:g} s")
        )
        with contextlib.suppress(OSError, EOFError):  # the caller may close the connection meanwhile
            process.kill()

    timer = threading.Timer(timeout, kill_after_timeout)
    timer.daemon = True
    timer.start()  # before the command, because starting it can already hang
    try:
        process.start(command)
        threads = [
            threading.Thread(target=_send_input, args=(process, pieces, stdout, stderr, errors), daemon=True),
            threading.Thread(target=_collect_output, args=(process, process.read_error, stderr, errors), daemon=True),
        ]
        for thread in threads:
            thread.start()
        _collect_output(process, process.read, stdout, errors)
        for thread in threads:
            thread.join()
        if errors:
            raise errors[0]
        code = -1 if timeout_errors else process.wait()
    except BaseException:
        process.kill()
        raise
    finally:
        timer.cancel()
        process.close()
    if timeout_errors:
        raise timeout_errors[0]
    return ProcessResult(code, b"".join(stdout), b"".join(stderr))


def _collect_output(
    process: Process,
    read: Callable[[int], bytes],
    chunks: list[bytes],
    errors: list[BaseException],
) -> None:
    remaining_bytes = MAX_OUTPUT_BYTES
    while data := read(_READ_BYTES):
        remaining_bytes -= len(data)
        if remaining_bytes < 0:
            errors.append(OutputLimitExceeded())
            process.kill()
            break
        chunks.append(data)


def _send_input(
    process: Process,
    pieces: Iterator[bytes],
    stdout: list[bytes],
    stderr: list[bytes],
    errors: list[BaseException],
) -> None:
    """Send all of the input, then end of file."""
    try:
        for piece in pieces:
            if not isinstance(piece, WaitForOutput):
                try:
                    process.write(piece)
                except OSError, EOFError:
                    break
            elif not _wait_for_output(piece, process, stdout, stderr):
                break
    except BaseException as error:  # noqa: BLE001 - raised by the caller
        errors.append(error)
        process.kill()
    with contextlib.suppress(OSError, EOFError):
        process.end_input()  # a process that can't be killed (sudo) ends when its input ends


def _wait_for_output(piece: WaitForOutput, process: Process, stdout: list[bytes], stderr: list[bytes]) -> bool:
    """Wait until the remote side is ready; false if sudo refused the password or the time is up."""
    for _ in poll_for(_SUDO_WAIT_SECONDS, interval=0.01):
        if process.ended() or b"".join(stdout).find(piece) >= 0:
            break
        if b"try again" in b"".join(stderr).lower():
            return False
    return b"".join(stdout).find(piece) >= 0
