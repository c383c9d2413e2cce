"""What uploads and downloads of large files share. Both work in ranges that are repeated when the connection breaks.

Each range is a separate command, small enough that a new connection is opened before one has moved 512 MiB, where SSH
exchanges new keys and paramiko has lost transports (:mod:`tasks.machines.ssh.connection`). Hosts need only coreutils
and flock; with zstd or gzip on the host, data is compressed where that is faster.
"""

import time
from collections.abc import Callable, Iterable

from tasks.base.run import announce_retry
from tasks.errors import CommandTimeout, HostError, TransientHostError
from tasks.machines.ssh.shell import Shell

DD_BLOCK_BYTES = 128 << 10
MIN_BYTES_PER_SECOND = 256 << 10  # bytes per second; a slower command is ended and started from scratch

# coreutils' own sha256sum takes five times as long as openssl, which uses the processor's SHA instructions.
CHECKSUM_FUNCTIONS = r"""
sum() { if command -v openssl >/dev/null; then openssl dgst -sha256 -r; else sha256sum; fi; }
sum_of() { got=$(sum <"$1"); echo "${got%% *}"; }
"""


def list_codecs_script(codecs: Iterable[str]) -> str:
    """Return a script that prints those of these programs that the host has, one in each line."""
    return f'for name in {" ".join(codecs)}; do if command -v "$name" >/dev/null; then echo "$name"; fi; done\n'


def incomplete_transfer_error(shell: Shell, remote: str, reason: str) -> HostError:
    """Return the error for a copy that differs from its file."""
    return HostError(
        f"{remote} was not transferred completely: {reason}",
        host=shell.host.name,
        state="the partial copy was deleted",
        remedy="check disks and memory on both machines, and whether a program writes to the file; then run again",
    )


class TransferRetryPolicy:
    """Retries as the cluster file says, but counts only the attempts since the last progress."""

    def __init__(self) -> None:
        self._failed_attempts = 0

    def record_progress(self) -> None:
        """Record that there was progress."""
        self._failed_attempts = 0

    def wait_or_raise(self, error: TransientHostError) -> None:
        """Wait before the next attempt, or give up and raise the error."""
        self._failed_attempts += 1
        delay = announce_retry("transfer file", error, self._failed_attempts)
        if delay is None:
            raise error
        time.sleep(delay)

    def run[T](self, command: Callable[[], T], *, retry_timeouts: bool = False) -> T:
        """Repeat a command, which must be safe to repeat, until it succeeds.

        Args:
            retry_timeouts: Whether to repeat it also if it did not end in time.
        """
        while True:
            try:
                return command()
            except TransientHostError as error:
                if isinstance(error, CommandTimeout) and not retry_timeouts:
                    raise
                self.wait_or_raise(error)


def timeout_for_bytes(count: int) -> float:
    """Timeout in seconds of a command that transfers or reads this many bytes."""
    return 60.0 + count / MIN_BYTES_PER_SECOND
